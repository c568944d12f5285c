-- Fails if append.lua would fail, because of a permission, the type of a key or a growth. Writes nothing.
--
-- KEYS: 1 stream, 2 index, 3 the index of the partition that a growth would add first.
-- ARGV: 1 the partition count with which the keys were routed.
-- Reply: 1.
check_permission('XADD', KEYS[1], '*', 'b', '')
check_permission('HSET', KEYS[2], '', '')
local index = read_index(KEYS[1], KEYS[2])
local count = math.max(index.partitions, read_index(KEYS[1], KEYS[3]).partitions)
if count > tonumber(ARGV[1]) then return redis.error_reply('GROWN the topic now has ' .. count .. ' partitions') end

if not is_current(index) then
  count_missed(index, false)
  check_permission('XRANGE', KEYS[1], '+', '-')
end
return 1
