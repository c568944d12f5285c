-- Resets the idle time of this member's in-flight entries without changing their delivery counts.
-- Skips trimmed entries, which XCLAIM would drop from the pending list.
--
-- KEYS: 1 stream.
-- ARGV: 1 group, 2 member, 3.. entry IDs in ascending order.
-- Reply: the IDs of the entries that this member no longer owns.
local stream = KEYS[1]
local group = ARGV[1]
local member = ARGV[2]
local count = #ARGV - 2
local owned = {}
local pending = redis.call('XPENDING', stream, group, ARGV[3], ARGV[#ARGV], count, member)
for _, entry in ipairs(pending) do owned[entry[1]] = true end
local first = to_map(redis.call('XINFO', 'STREAM', stream))['first-entry']
local ids = {}
local not_owned = {}
for i = 3, #ARGV do
  local id = ARGV[i]
  -- A full list may have ended before this ID, because the member can own other entries in the range.
  if owned[id] or #pending == count and #redis.call('XPENDING', stream, group, id, id, 1, member) == 1 then
    if first and not id_less(id, first[1]) then ids[#ids + 1] = id end
  else
    not_owned[#not_owned + 1] = id
  end
end

for i = 1, #ids, 1000 do
  local args = {unpack(ids, i, math.min(i + 999, #ids))}
  args[#args + 1] = 'JUSTID'
  redis.call('XCLAIM', stream, group, member, 0, unpack(args))
end

return not_owned
