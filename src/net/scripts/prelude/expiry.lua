-- The expiries of the ownership hash. Requires `deadline`.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- ARGV: 1 expiry mode (see prelude/lease.lua), 2 this member's TTL in ms.
local owners_key = KEYS[1]
local expiries_key = KEYS[2]
local has_field_ttl = ARGV[1] == 'f'
local ttl = tonumber(ARGV[2])

local function expire_in(ms, ...)
  local names = {...}
  local scores = {}
  if has_field_ttl then return redis.call('HPEXPIRE', owners_key, ms, 'FIELDS', #names, ...) end
  for i, name in ipairs(names) do scores[2 * i - 1], scores[2 * i] = now + ms, name end
  redis.call('ZADD', expiries_key, unpack(scores))
end

local function remaining(name)
  if has_field_ttl then return redis.call('HPTTL', owners_key, 'FIELDS', 1, name)[1] end
  local score = redis.call('ZSCORE', expiries_key, name)
  return score and score - now or -1
end

-- Undoes the effect of a clock that was set back, which shows as a process field that outlasts its
-- member's TTL. A member without one, such as a foreign member, loses only the time that the clock lost.
local function shorten_expiries(fields)
  local ttls = {}
  local step = 0
  for name, token in pairs(fields) do
    local member_ttl = tonumber(string.match(name, '^process:%x+,(%d+)'))
    if member_ttl then
      ttls[token] = member_ttl
      step = math.max(step, remaining(name) - member_ttl)
    end
  end
  if step == 0 then return end
  for name, token in pairs(fields) do
    local left = remaining(name)
    local limit = ttls[token] or left > step and math.max(ttl, left - step) or left
    if left > limit then expire_in(limit, name) end
  end
end
