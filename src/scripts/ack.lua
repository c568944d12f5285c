-- Acknowledges the entries that this member owns.
--
-- KEYS: 1-3 see prelude/group.lua.
-- ARGV: 1-6 see prelude/group.lua, 7.. entry IDs in ascending order.
-- Reply: one character per ID: `d` acknowledged, `x` not owned. If no other member has pending
--   entries in this range, the per-entry check can be skipped. Each `y` then stands for an
--   unspecified ID that was not pending.
local count = #ARGV - 6
local function acknowledge(ids, from)
  local count = 0
  for i = from, #ids, 1000 do
    local last = math.min(i + 999, #ids)
    count = count + redis.call('XACK', stream, group, unpack(ids, i, last))
    if delete_on_ack then redis.call('XDEL', stream, unpack(ids, i, last)) end
  end
  return count
end
local members = redis.call('XPENDING', stream, group)[4] or {}
local function is_only_owner()
  -- Querying a member costs about as much as listing a few entries.
  if (#members - 1) * 8 > count then return false end
  local has_pending = false
  for _, other in ipairs(members) do
    if other[1] == member then
      has_pending = true
    elseif redis.call('XPENDING', stream, group, ARGV[7], ARGV[#ARGV], 1, other[1])[1] then
      return false
    end
  end
  return has_pending
end
if is_only_owner() then
  local acked = acknowledge(ARGV, 7)
  return string.rep('d', acked) .. string.rep('y', count - acked)
end
local owned, pending = {}, redis.call('XPENDING', stream, group, ARGV[7], ARGV[#ARGV], count, member)
for _, entry in ipairs(pending) do owned[entry[1]] = true end
local acked, results = {}, {}
for i = 7, #ARGV do
  local id = ARGV[i]
  if owned[id] or #pending == count and #redis.call('XPENDING', stream, group, id, id, 1, member) == 1 then
    acked[#acked + 1] = id
    results[#results + 1] = 'd'
  else
    results[#results + 1] = 'x'
  end
end
acknowledge(acked, 1)
return table.concat(results)
