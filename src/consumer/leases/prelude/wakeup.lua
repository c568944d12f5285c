-- Wakes the members after a change of the ownership hash. Requires `fleet` and `plan`.
--
-- KEYS: 3 wake-up stream.
local wakeups_key = KEYS[3]

-- Lists the members that should acquire or release a partition. They do not know of this member's adoptions.
local function affected_members(fleet, partitions, owners)
  local affected = {}
  for p, planned in pairs(compute_plan(fleet, partitions, owners, nil, {})) do
    if planned.token ~= owners[p] then affected[#affected + 1] = incarnation_of(owners[p] or planned.token) end
  end
  return table.concat(affected, ' ')
end

-- The `affected` members other than `token` renew at once, and the rest poll. Each entry replaces
-- the previous one. It is only a hint, so errors are ignored.
local function wake_members(affected, token)
  local others = string.gsub(affected, incarnation_of(token) or '^$', '')
  redis.pcall('XADD', wakeups_key, 'MAXLEN', 1, '*', 'affected', others)
  redis.pcall('PEXPIRE', wakeups_key, ttl)
end
