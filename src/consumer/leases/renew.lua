-- Renews this instance's heartbeat and leases, acquires its share of the free partitions, and
-- reports the partitions it should release. The steps are at the end.
--
-- Most renewals read only the leases and this member's fields. A survey also reads all members,
-- computes the plan and stores a summary. While the summary is valid, only the members that it
-- names as affected run another survey. A wrong summary can delay a rebalance, but grants no lease.
-- It is valid until the length of the hash changes, a field can have expired, or a third of the TTL
-- has passed. Foreign members do not maintain it, so beside them every renewal is a survey.
--
-- KEYS: 1 ownership hash, 2 expiry set, 3 wake-up stream.
-- ARGV: 1 and 2 for prelude/expiry.lua, the fields of `RenewRequest` in renew.rs, and the deadline.
--   Lists are separated by spaces, and a silent member is `<instance ID>=<stamp>`.
-- Reply: {'superseded', token} if a newer process holds the presence field, {'removed'} if another
-- member has removed this one. Otherwise:
--    1 held partitions
--    2 partitions to release
--    3 restored partitions, preceded by `p` if the presence field was restored
--    4 ms until a field can next expire, HLEN, the server time, a checksum of the members,
--      `all` or `owners`, and the instance IDs of the removed members
--    5 the names and values of all fields, or of the leases and their owners' presence and stamp fields
local partitions = tonumber(ARGV[3])
local presence = ARGV[4]
local token = ARGV[5]
local phase = ARGV[6]
local max = math.min(tonumber(ARGV[7]), partitions)
local may_acquire = ARGV[8] == '1'
local was_held = parse_set(ARGV[9])
local adopted = parse_set(ARGV[10])
local excluded = ARGV[11]
local deferred = ARGV[12]
local process_field = ARGV[13]
local wants_members = ARGV[14] == '1'
local stamp = ARGV[15] ~= '' and ARGV[15] or nil
local silent = ARGV[16]

local stamp_field = stamp_field_of(presence)
local limits_field = limits_field_of(presence)
local limits = (max < partitions or excluded ~= '') and max .. ' ' .. excluded or nil

-- Up to this many members are listed in every reply.
local MAX_ALWAYS_LISTED = 16

-- This member's fields and the summary by name, and the lease tokens by partition.
local own = {}
local owners = {}
local has_written = false

-- Sets a field of `own` or `owners`, or deletes it if `value` is nil.
local function write(fields, name, value)
  if fields[name] == value then return end
  if value then redis.call('HSET', owners_key, name, value) else delete_field(name) end
  fields[name] = value
  has_written = true
end

local function held_partitions()
  local held = {}
  for p = 0, partitions - 1 do
    if owners[p] == token then held[#held + 1] = p end
  end
  return held
end

-- A failover can restore the entries of an earlier process with this instance ID.
local function is_predecessor(other)
  local pattern = '^process:%x+,%d+,(%d+)'
  for name, value in pairs(read_all_fields()) do
    local started = value == other and string.match(name, pattern)
    if started then return tonumber(started) < tonumber(string.match(process_field, pattern)) end
  end
end

-- Frees the leases of an earlier process with this instance ID, which fences its commits. A foreign
-- member keeps its leases, because its commits are not fenced.
local function free_leases_of_predecessor()
  local instance = string.sub(presence, 3) .. '|'
  for p, owner in pairs(owners) do
    if owner ~= token and string.sub(owner, 1, #instance) == instance and incarnation_of(owner) then
      write(owners, p, nil)
    end
  end
end

-- Frees the leases of the members that are still silent, and takes them out of the plan. Their process
-- fields stay, which step 2 relies on. Returns their instance IDs.
local function remove_silent_members()
  local removed = {}
  for instance, last_stamp in string.gmatch(silent, '(%S+)=(%S+)') do
    local other = 'i:' .. instance
    local fields = read_fields({other, stamp_field_of(other)}, {})
    local other_token = fields[other]
    local is_silent = fields[stamp_field_of(other)] == last_stamp
    -- A stamp starts with the incarnation of its writer. A newer process with that instance ID must not be removed.
    if is_silent and other_token and incarnation_of(other_token) == string.sub(last_stamp, 1, 8) then
      for p, owner in pairs(owners) do
        if owner == other_token then write(owners, p, nil) end
      end
      write(fields, other, nil)
      delete_field(stamp_field_of(other))
      delete_field(limits_field_of(other))
      removed[#removed + 1] = instance
    end
  end
  return removed
end

-- Restores the leases that were deleted while valid, and returns part 3 of the reply.
local function restore_leases()
  local restored = own[presence] and {} or {'p'}
  for p = 0, partitions - 1 do
    if was_held[p] and not owners[p] then
      write(owners, p, token)
      restored[#restored + 1] = p
    end
  end
  return restored
end

local function can_adopt()
  if not may_acquire or not next(adopted) or #held_partitions() >= max then return false end
  local is_excluded = parse_set(excluded)
  for p in pairs(adopted) do
    if not owners[p] and not is_excluded[p] then return true end
  end
end

local function needs_survey(summary)
  return has_written or not summary
    or now < summary.valid_from or now >= summary.valid_until
    -- Members learn of new partitions at different times, and must not take turns to survey.
    or summary.partitions < partitions
    or summary.length ~= redis.call('HLEN', owners_key)
    or string.find(summary.affected, incarnation_of(token), 1, true)
    or can_adopt()
end

-- Acquires this member's part of the plan, and returns the partitions that it should release.
local function rebalance(fleet)
  local me = fleet.by_token[token]
  local plan = compute_plan(fleet, partitions, owners, me, adopted)
  local is_deferred = parse_set(fleet.has_foreign and deferred or '')
  local surplus = {}
  for p = 0, partitions - 1 do
    if plan[p] == me and not owners[p] and not is_deferred[p] then write(owners, p, token) end
    if plan[p] ~= me and owners[p] == token then surplus[#surplus + 1] = p end
  end
  return surplus
end

-- Returns the new summary and the partitions to release.
local function survey()
  local fields = read_all_fields()
  local next_expiry = ttl
  for name, left in pairs(repair_expiries(fields)) do
    local is_renewed = fields[name] == token or name == limits_field or name == stamp_field
      or name == SUMMARY or name == FOREIGN_FULL
    if left < next_expiry and not is_renewed then next_expiry = left end
  end

  local fleet = parse_fleet(fields, partitions)
  local surplus = {}
  local affected = ''
  -- A work queue has no partitions to assign.
  if partitions > 0 then
    limit_foreign_members(fleet, fields, partitions, owners, adopted)
    if may_acquire then surplus = rebalance(fleet) end
    affected = affected_members(fleet, partitions, owners)
  end

  local summary = {
    valid_from = now,
    -- Foreign members move leases without updating the summary.
    valid_until = fleet.has_foreign and now or now + math.min(next_expiry, ttl / 3),
    next_expiry = now + next_expiry,
    length = redis.call('HLEN', owners_key) + (fields[SUMMARY] and 0 or 1),
    partitions = partitions,
    members = #fleet.members,
    checksum = fleet.checksum,
    affected = affected,
  }
  store_summary(summary)
  return summary, surplus
end

-- Lists the leases and their owners' presence and stamp fields, in the format of HGETALL.
local function list_owners()
  local list = {}
  local names = {}
  local is_seen = {}
  for p, owner in pairs(owners) do
    list[#list + 1] = string.format('%d', p)
    list[#list + 1] = owner
    if not is_seen[owner] then
      local other = 'i:' .. string.match(owner, '^[^|]*')
      names[#names + 1] = other
      names[#names + 1] = stamp_field_of(other)
    end
    is_seen[owner] = true
  end

  for name, value in pairs(read_fields(names, {})) do
    list[#list + 1] = name
    list[#list + 1] = value
  end
  return list
end

-- 1. Read this member's fields and the leases.
delete_expired()
local wanted = {presence, process_field, limits_field, stamp_field, SUMMARY}
for p = 0, partitions - 1 do wanted[#wanted + 1] = p end
for name, value in pairs(read_fields(wanted, {})) do
  if type(name) == 'number' then owners[name] = value else own[name] = value end
end

-- 2. Of two processes with the same instance ID, the newer one continues. A member that was removed
-- must first give up its partitions, even if they are free: a successor may have come and gone.
local rival = own[presence] ~= token and own[presence]
if phase == 'first' or rival and is_predecessor(rival) then
  free_leases_of_predecessor()
elseif rival then
  -- The newer process may have died.
  repair_expiries(read_all_fields())
  return {'superseded', rival}
elseif phase == 'again' and stamp and own[process_field] and not own[stamp_field] then
  -- A removal deletes the stamp and keeps the process field. If the hash was deleted, both are missing.
  return {'removed'}
end

-- 3. Write the missing fields. After a deletion, neither acquire nor release, because other members'
-- leases may have been deleted too. Nothing was deleted if a failover has restored a predecessor.
local restored = phase == 'again' and restore_leases() or {}
if rival then restored = {} end
if restored[1] then may_acquire = false end
write(own, presence, token)
write(own, process_field, token)
write(own, limits_field, limits)
-- A new stamp is no reason for a survey.
if stamp then redis.call('HSET', owners_key, stamp_field, stamp) else write(own, stamp_field, nil) end

-- 4. Remove silent members. Rebalance, unless the summary shows that this member has nothing to do.
local removed = remove_silent_members()
local summary = parse_summary(own[SUMMARY])
local surplus = {}
local runs_survey = needs_survey(summary)
if runs_survey then
  -- Only a change wakes others, or affected members would wake each other in turn. A release has already done so.
  local has_changed = has_written or summary and summary.length ~= redis.call('HLEN', owners_key)
  summary, surplus = survey()
  if has_changed and partitions > 0 then wake_members(summary.affected, token) end
end

-- 5. Extend this member's fields. This comes last, because their old expiries show a survey that the
-- clock was set back.
local held = held_partitions()
local renewed = {presence, process_field}
if limits then renewed[#renewed + 1] = limits_field end
if stamp then renewed[#renewed + 1] = stamp_field end
for _, p in ipairs(held) do renewed[#renewed + 1] = p end
expire_in(ttl, renewed)

local lists_all = wants_members or runs_survey or summary.members <= MAX_ALWAYS_LISTED
return {
  table.concat(held, ' '),
  table.concat(surplus, ' '),
  table.concat(restored, ' '),
  string.format('%.0f %.0f %.0f %.0f %s %s', summary.next_expiry - now, summary.length, now, summary.checksum,
    lists_all and 'all' or 'owners', table.concat(removed, ' ')),
  lists_all and redis.call('HGETALL', owners_key) or list_owners(),
}
