-- The fields of the ownership hash and their expiries. Requires `deadline` and `map`.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- ARGV: 1 expiry mode (see consumer/leases/prelude/lease.lua), 2 this member's TTL in ms.
local owners_key = KEYS[1]
local expiries_key = KEYS[2]
local has_field_ttl = ARGV[1] == 'f'
local ttl = tonumber(ARGV[2])

-- Splits a list into parts that `unpack` accepts.
local function chunks(list)
  local parts = {}
  for i = 1, #list, 1000 do parts[#parts + 1] = {unpack(list, i, math.min(i + 999, #list))} end
  return parts
end

-- Adds the fields with these names to the table `fields`, if they exist.
local function read_fields(names, fields)
  for _, part in ipairs(chunks(names)) do
    for i, value in ipairs(redis.call('HMGET', owners_key, unpack(part))) do fields[part[i]] = value or nil end
  end
  return fields
end

local function read_all_fields() return to_map(redis.call('HGETALL', owners_key)) end

local function delete_field(name)
  redis.call('HDEL', owners_key, name)
  redis.call('ZREM', expiries_key, name)
end

local function delete_expired()
  -- The set is left over if the server was upgraded.
  if has_field_ttl then return redis.call('DEL', expiries_key) end
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', expiries_key, '-inf', now)) do delete_field(name) end
end

local function expire_in(ms, names)
  for _, part in ipairs(chunks(names)) do
    if has_field_ttl then
      redis.call('HPEXPIRE', owners_key, ms, 'FIELDS', #part, unpack(part))
    else
      local scores = {}
      for i, name in ipairs(part) do scores[2 * i - 1], scores[2 * i] = now + ms, name end
      redis.call('ZADD', expiries_key, unpack(scores))
    end
  end
end

-- Returns the remaining ms of each field, or a negative number if it has no expiry.
local function read_remaining(fields)
  local remaining = {}
  if not has_field_ttl then
    local scores = to_map(redis.call('ZRANGEBYSCORE', expiries_key, '-inf', '+inf', 'WITHSCORES'))
    for name in pairs(fields) do remaining[name] = scores[name] and scores[name] - now or -1 end
    return remaining
  end

  local names = {}
  for name in pairs(fields) do names[#names + 1] = name end
  for _, part in ipairs(chunks(names)) do
    for i, ms in ipairs(redis.call('HPTTL', owners_key, 'FIELDS', #part, unpack(part))) do remaining[part[i]] = ms end
  end
  return remaining
end

-- Adds missing expiries, and returns the remaining ms of each field.
--
-- Also undoes the effect of a clock that was set back, which shows as a process field that outlasts its
-- member's TTL. A member without one, such as a foreign member, loses only the time that the clock lost.
local function repair_expiries(fields)
  local remaining = read_remaining(fields)
  local ttls = {}
  local step = 0
  for name, token in pairs(fields) do
    local member_ttl = tonumber(string.match(name, '^process:%x+,(%d+)'))
    if member_ttl then
      ttls[token] = member_ttl
      step = math.max(step, remaining[name] - member_ttl)
    end
  end

  for name, left in pairs(remaining) do
    if left < 0 then
      remaining[name] = ttl
    elseif step > 0 then
      local limit = ttls[fields[name]] or left > step and math.max(ttl, left - step) or left
      remaining[name] = math.min(left, limit)
    end
    if remaining[name] ~= left then expire_in(remaining[name], {name}) end
  end
  return remaining
end
