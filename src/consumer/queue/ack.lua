-- Acknowledges the entries that this member owns.
--
-- KEYS: 1-3 see prelude/group.lua.
-- ARGV: 1-6 see prelude/group.lua, 7.. entry IDs in ascending order.
-- Reply: one character per entry: `d` acknowledged, `x` not owned. If the entries were not checked
--   individually, each `y` stands for an unspecified entry that was not owned.
local count = #ARGV - 6
local first = ARGV[7]
local last = ARGV[#ARGV]

local function list_owned(from, to, limit)
  return redis.call('XPENDING', stream, group, from, to, limit, member)
end

local function acknowledge(ids, from)
  local acked = 0
  for i = from, #ids, 1000 do
    local to = math.min(i + 999, #ids)
    if delete_on_ack then check_permission('XDEL', stream, first) end
    acked = acked + redis.call('XACK', stream, group, unpack(ids, i, to))
    if delete_on_ack then redis.call('XDEL', stream, unpack(ids, i, to)) end
  end
  return acked
end

-- Querying a member costs about as much as listing this many entries.
local QUERY_COST = 8

local function group_size()
  for _, info in ipairs(redis.pcall('XINFO', 'GROUPS', stream)) do
    if info[2] == group then return info[4] end
  end
  return 0
end

-- Returns false if the check would cost more than listing the entries.
local function is_only_owner()
  if count < QUERY_COST or group_size() > count then return false end
  local owners = redis.call('XPENDING', stream, group)[4] or {}
  if (#owners - 1) * QUERY_COST > count then return false end

  local is_owner = false
  for _, owner in ipairs(owners) do
    if owner[1] == member then
      is_owner = true
    elseif redis.call('XPENDING', stream, group, first, last, 1, owner[1])[1] then
      return false
    end
  end
  return is_owner
end

if is_only_owner() then
  local acked = acknowledge(ARGV, 7)
  return string.rep('d', acked) .. string.rep('y', count - acked)
end

local owned = {}
local pending = list_owned(first, last, count)
for _, entry in ipairs(pending) do owned[entry[1]] = true end
local acked = {}
local results = {}
for i = 7, #ARGV do
  local id = ARGV[i]
  if owned[id] or #pending == count and #list_owned(id, id, 1) == 1 then
    acked[#acked + 1] = id
    results[#results + 1] = 'd'
  else
    results[#results + 1] = 'x'
  end
end

acknowledge(acked, 1)
return table.concat(results)
