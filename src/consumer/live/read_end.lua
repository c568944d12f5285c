-- Returns the end of a partition's stream.
--
-- KEYS: 1 stream, 2 index.
-- Reply: the last ID, the number of entries ever added, and the epoch of the index.
local added, _, last = stream_counts(KEYS[1])
return {last, added, read_index(KEYS[1], KEYS[2]).epoch}
