-- Returns the point of the stream that an index has reached.
--
-- KEYS: 1 stream, 2 index.
-- Reply: the epoch, the ID and ordinal of that point, the number of missed entries, and 1 if the values are valid.
local index = read_index(KEYS[1], KEYS[2])
if count_missed(index, is_current(index)) then return {index.epoch, index.last, index.count, index.missed, 1} end

-- The result of the restart that the next writer makes.
local _, removed = stream_counts(KEYS[1])
return {index.epoch + 1, '0-0', removed, 0, 0}
