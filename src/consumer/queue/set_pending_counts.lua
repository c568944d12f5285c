-- Sets the delivery counts and the owners of this member's pending entries. Skips trimmed entries,
-- which XCLAIM would drop from the pending list.
--
-- KEYS: 1 stream.
-- ARGV: 1 group, 2 member, 3.. the ID, count and new owner of each entry.
-- Reply: the IDs that XCLAIM dropped because they were deleted with XDEL.
local stream = KEYS[1]
local group = ARGV[1]
local member = ARGV[2]
local deleted = {}
local first = to_map(redis.call('XINFO', 'STREAM', stream))['first-entry']
for i = 3, #ARGV, 3 do
  local id = ARGV[i]
  if first and not id_less(id, first[1]) and #redis.call('XPENDING', stream, group, id, id, 1, member) == 1 then
    if #redis.call('XCLAIM', stream, group, ARGV[i + 2], 0, id, 'RETRYCOUNT', ARGV[i + 1], 'JUSTID') == 0 then
      deleted[#deleted + 1] = id
    end
  end
end

return deleted
