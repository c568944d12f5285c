-- Deletes the fields that still hold the token. Deleting a presence field also deletes `takes:<id>`
-- and `stamp:<id>`.
--
-- Only the assignment task may run this script, because a concurrent renewal would restore the
-- leases. The deadline prevents a delayed call from releasing a reacquired lease.
--
-- KEYS: 1 ownership hash, 2 expiry set, 3 wake-up stream.
-- ARGV: 1 expiry mode (see prelude/lease.lua), 2 TTL in ms, 3 partition count, 4 lease token, the
--   fields, the deadline (see net/scripts/prelude/deadline.lua).
-- Reply: the number of fields released.
local partitions = tonumber(ARGV[3])
local token = ARGV[4]
local released = 0

-- A few members of a work queue search for the jobs that were left, because some may be busy.
local SEARCHERS = 3

local function searchers(fleet)
  local names = {}
  for i = 1, #fleet.members do
    if #names == SEARCHERS then break end
    -- The checksum varies with the members, so the same ones are not always chosen.
    names[#names + 1] = fleet.members[(fleet.checksum + i) % #fleet.members + 1].incarnation
  end
  return table.concat(names, ' ')
end

local function wake_successors()
  local fields = read_all_fields()
  local fleet = parse_fleet(fields, partitions)
  if #fleet.members == 0 then return redis.pcall('DEL', wakeups_key) end
  if partitions == 0 then return wake_members(searchers(fleet), token) end

  local owners = {}
  for p = 0, partitions - 1 do owners[p] = fields[tostring(p)] end
  wake_members(affected_members(fleet, partitions, owners), token)
end

for i = 5, #ARGV - 1 do
  local field = ARGV[i]
  if redis.call('HGET', owners_key, field) == token then
    delete_field(field)
    if string.sub(field, 1, 2) == 'i:' then
      delete_field('takes:' .. string.sub(field, 3))
      delete_field('stamp:' .. string.sub(field, 3))
    end
    released = released + 1
  end
end

-- The next renewal runs a survey (see renew.lua), and the last member leaves no key behind.
if released > 0 then delete_field(SUMMARY) end
if released > 0 then wake_successors() end
return released
