-- Makes an index refuse the appends that were routed with fewer partitions.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 the partition count, 2 the lowest millisecond for the next ID, or empty.
-- Reply: the stream's last ID.
local index = read_index(KEYS[1], KEYS[2])
index.partitions = math.max(index.partitions, ARGV[1])
if (tonumber(ARGV[2]) or 0) > (tonumber(index.floor) or 0) then index.floor = ARGV[2] end
write_index(index)
local _, _, last = stream_counts(KEYS[1])
return last
