-- Renews this instance's heartbeat and leases, acquires its share of the free partitions, and
-- reports the partitions it should release.
--
-- Every member computes the same plan on each renewal. Free partitions go to the least loaded
-- member. Partitions then move from the most to the least loaded member until their loads differ
-- by at most one. A balanced assignment is left unchanged.
--
-- Foreign members (other RedisEvents implementations, whose token has no incarnation) take up to
-- ceil(partitions / members). While one is alive, no member gives up partitions below that share.
-- Once they have left a partition unassigned, the `foreign-full` field ends further offers.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- ARGV (lists are separated by spaces):
--    1 expiry mode, see prelude/lease.lua
--    2 TTL in ms
--    3 partition count
--    4 presence field
--    5 lease token
--    6 `first` for the first renewal, `again` if the previous one is still valid, else `back`
--    7 maximum number of partitions
--    8 `1` if acquiring and releasing are allowed, else `0`
--    9 partitions with a valid lease
--   10 partitions to acquire and keep regardless of the plan
--   11 excluded partitions
--   12 partitions not to acquire yet while a foreign member is alive, because it may still read them
--   13 process field (see `LeaseHolder::process_field`)
--   14 deadline, see prelude/deadline.lua
-- Reply: {'superseded', token} if a newer process holds the presence field. Otherwise:
--    1 held partitions
--    2 partitions to release
--    3 restored partitions, preceded by `p` if the presence field was restored
--    4 ms until another member's field next expires (or -1), HLEN, and the server time
--    5 the fields and values of the ownership hash
local partitions = tonumber(ARGV[3])
local presence = ARGV[4]
local token = ARGV[5]
local phase = ARGV[6]
local max = math.min(tonumber(ARGV[7]), partitions)
local may_acquire = ARGV[8] == '1'
local process_field = ARGV[13]

local function parse_set(text)
  local set = {}
  for p in string.gmatch(text, '%d+') do set[tonumber(p)] = true end
  return set
end

-- Only streamlane tokens end in an incarnation.
local function is_native(value) return string.find(value, '#%x%x%x%x%x%x%x%x$') end

local valid = parse_set(ARGV[9])
local adopted = parse_set(ARGV[10])
local excluded = ARGV[11]
if not has_field_ttl then
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', expiries_key, '-inf', now)) do
    redis.call('HDEL', owners_key, name)
    redis.call('ZREM', expiries_key, name)
  end
end

local function extend(...) expire_in(ttl, ...) end

local before = to_map(redis.call('HGETALL', owners_key))
shorten_expiries(before)
local presence_token = before[presence]

-- A failover can restore the entries of an earlier process with this instance ID.
local function is_predecessor(other)
  local pattern = '^process:%x+,%d+,(%d+)'
  for name, value in pairs(before) do
    local started = value == other and string.match(name, pattern)
    if started then return tonumber(started) < tonumber(string.match(process_field, pattern)) end
  end
end

local replaces = phase == 'first' or presence_token and presence_token ~= token and is_predecessor(presence_token)
if presence_token and presence_token ~= token and not replaces then
  -- Only add missing expiries, in case the newer process has died.
  for _, name in ipairs(redis.call('HKEYS', owners_key)) do
    if remaining(name) < 0 then extend(name) end
  end
  return {'superseded', presence_token}
end

if has_field_ttl then redis.call('DEL', expiries_key) end
if presence_token ~= token then redis.call('HSET', owners_key, presence, token) end
if not before[process_field] then redis.call('HSETNX', owners_key, process_field, token) end
extend(presence, process_field)

-- Free the leases of an earlier process with this instance ID, which fences its commits. A foreign
-- member keeps its leases, because its commits are not fenced.
if replaces then
  local instance = string.sub(presence, 3) .. '|'
  for p = 0, partitions - 1 do
    local owner = redis.call('HGET', owners_key, p)
    if owner and owner ~= token and string.sub(owner, 1, #instance) == instance and is_native(owner) then
      redis.call('HDEL', owners_key, p)
      redis.call('ZREM', expiries_key, p)
      before[tostring(p)] = nil
    end
  end
end

-- Restore leases that were deleted while valid. Such a renewal neither acquires nor releases,
-- because other members' leases may have been deleted too. Nothing was deleted if a failover has
-- restored the entries of an earlier process, so those leases are not reported.
local restored = {}
if phase == 'again' then
  if not presence_token then restored[1] = 'p' end
  for p = 0, partitions - 1 do
    if valid[p] and not before[tostring(p)] and redis.call('HSETNX', owners_key, p, token) == 1 then
      extend(tostring(p))
      if not replaces then restored[#restored + 1] = p end
    end
  end
end

may_acquire = may_acquire and not restored[1]

-- Publish this member's maximum and excluded partitions.
local limits_field = 'takes:' .. string.sub(presence, 3)
if max < partitions or excluded ~= '' then
  redis.call('HSET', owners_key, limits_field, max .. ' ' .. excluded)
  extend(limits_field)
elseif (replaces or before[limits_field]) and redis.call('HDEL', owners_key, limits_field) == 1 then
  redis.call('ZREM', expiries_key, limits_field)
end

-- Read the members and add missing expiries.
local fields = {}
local members = {}
local by_token = {}
local has_foreign = false
local next_expiry = -1
local all = redis.call('HGETALL', owners_key)
for i = 1, #all, 2 do
  local name = all[i]
  local value = all[i + 1]
  fields[name] = value
  if value ~= token and name ~= limits_field and name ~= 'foreign-full' then
    local ttl_left = remaining(name)
    if ttl_left < 0 then
      extend(name)
      ttl_left = ttl
    end
    if next_expiry < 0 or ttl_left < next_expiry then next_expiry = ttl_left end
  end
  if string.sub(name, 1, 2) == 'i:' and not by_token[value] then
    local member = {id = string.sub(name, 3), value = value, load = 0, movable = {}, max = partitions, excluded = {}}
    members[#members + 1], by_token[value] = member, member
    member.is_native = is_native(value)
    has_foreign = has_foreign or not member.is_native
  end
end

table.sort(members, function(a, b) return a.value < b.value end)
local foreign_share = has_foreign and math.ceil(partitions / #members) or 0
for _, member in ipairs(members) do
  if not member.is_native then
    member.max = foreign_share
  elseif fields['takes:' .. member.id] then
    local limit, rest = string.match(fields['takes:' .. member.id], '^(%d+)(.*)')
    member.max = tonumber(limit or partitions)
    member.excluded = parse_set(rest or '')
  end
end

-- The value of `foreign-full` names the partition count and members, so a change allows a new offer.
local is_foreign_full = false
if has_foreign or fields['foreign-full'] then
  local layout = {partitions}
  for _, member in ipairs(members) do layout[#layout + 1] = member.value end
  layout = redis.sha1hex(table.concat(layout, ' '))
  is_foreign_full = fields['foreign-full'] == layout
  for p in pairs(adopted) do is_foreign_full = is_foreign_full or has_foreign and not fields[tostring(p)] end
  if is_foreign_full then
    redis.call('HSET', owners_key, 'foreign-full', layout)
    extend('foreign-full')
  elseif redis.call('HDEL', owners_key, 'foreign-full') == 1 then
    redis.call('ZREM', expiries_key, 'foreign-full')
  end
end

-- Compute the plan.
local self = by_token[token]
local plan = {}

local function assign(p, member)
  plan[p] = member
  member.load = member.load + 1
  if member ~= self or not adopted[p] then member.movable[#member.movable + 1] = p end
end

local function least_loaded(p)
  local least
  for _, member in ipairs(members) do
    if member.load < member.max and not member.excluded[p] and (not least or member.load < least.load) then least = member end
  end
  return least
end

local function move_one_from(member)
  for i = #member.movable, 1, -1 do
    local p = member.movable[i]
    local target = least_loaded(p)
    if target and (member.excluded[p] or member.load > member.max or member.load > foreign_share and target.load + 2 <= member.load) then
      member.load = member.load - 1
      table.remove(member.movable, i)
      assign(p, target)
      return true
    end
  end
end

for p = 0, partitions - 1 do
  local member = by_token[fields[tostring(p)]]
  if member then assign(p, member) end
end

for _, member in ipairs(members) do
  if is_foreign_full and not member.is_native then member.max = math.min(member.max, member.load) end
end

for p = 0, partitions - 1 do
  if not fields[tostring(p)] then
    local wanted = adopted[p] and self.load < self.max and not self.excluded[p]
    local member = wanted and self or least_loaded(p)
    if member then assign(p, member) end
  end
end

local balanced = {}
while true do
  local most_loaded
  for _, member in ipairs(members) do
    if not balanced[member] and (not most_loaded or member.load > most_loaded.load) then most_loaded = member end
  end
  if not most_loaded then break end
  if move_one_from(most_loaded) then balanced = {} else balanced[most_loaded] = true end
end

-- Apply this member's part of the plan.
local held = {}
local surplus = {}
local deferred = parse_set(has_foreign and ARGV[12] or '')
for p = 0, partitions - 1 do
  local name = tostring(p)
  if may_acquire and not fields[name] and plan[p] == self and not deferred[p] then
    redis.call('HSET', owners_key, name, token)
    fields[name] = token
    all[#all + 1], all[#all + 2] = name, token
  end
  if fields[name] == token then
    held[#held + 1] = p
    if may_acquire and plan[p] ~= self then surplus[#surplus + 1] = p end
  end
end

for i = 1, #held, 1000 do extend(unpack(held, i, math.min(i + 999, #held))) end
return {table.concat(held, ' '), table.concat(surplus, ' '), table.concat(restored, ' '),
  string.format('%.0f %.0f %.0f', next_expiry, redis.call('HLEN', owners_key), now), all}
