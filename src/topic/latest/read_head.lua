-- Returns the point of the stream that an index has reached.
--
-- KEYS: 1 stream, 2 index.
-- Reply: the values of an `IndexHead`, in their order.
local index = read_index(KEYS[1], KEYS[2])
local current = is_current(index)
local has_values = count_missed(index, current)
if not has_values then
  -- The result of the restart that the next writer makes.
  local _, removed = stream_counts(KEYS[1])
  index.epoch, index.last, index.count, index.missed, current = index.epoch + 1, '0-0', removed, 0, false
end
return {index.epoch, index.last, index.count, index.missed, has_values and 1 or 0, current and 1 or 0,
  index.partitions, index.removals, index.routes}
