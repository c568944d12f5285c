-- Acknowledges the entries that this member owns.
--
-- KEYS: 1-3 see prelude/group.lua.
-- ARGV: 1-6 see prelude/group.lua, 7.. entry IDs in ascending order.
-- Reply: one character per ID: `d` acknowledged, `x` not owned. If no other member has pending
--   entries, the per-entry check is skipped and each `y` stands for an unspecified ID that was not
--   pending.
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
if #members == 1 and members[1][1] == member then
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
