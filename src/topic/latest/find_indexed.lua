-- Reads a key from the indexes of several partitions. Skips an index unless it has every entry that its stream ever had.
--
-- KEYS: the stream and the index of each partition.
-- ARGV: 1 the key, 2 the topic's partition count.
-- Reply: the number of partitions that were checked, their missed entries, 1 if a key can be in several partitions, the
--   offset and the value of each partition that has the key, and the offsets of the skipped partitions.
local missed, is_mixed, values, skipped, bytes = 0, 0, {}, {}, 0

-- Only XINFO shows an entry that was removed before the index had it.
local function has_all_entries(index)
  if index.count == 0 and redis.call('EXISTS', index.stream) == 0 then return true end
  local info, added, newest = redis.pcall('XINFO', 'STREAM', index.stream), nil, index.last
  for i = 1, #info, 2 do
    local name, value = info[i], info[i + 1]
    if name == 'entries-added' then
      added = value
    elseif value and (name == 'first-entry' or name == 'last-entry') then
      if name == 'last-entry' then newest = value[1] end
      for _, field in ipairs(value[2]) do bytes = bytes + #field end
    end
  end
  return added == index.count and newest == index.last
end

local checked = 0
-- XINFO copies two entries, which is about four times as fast as returning them.
while 2 * checked < #KEYS and bytes < 4 * MAX_BYTES do
  local index = read_index(KEYS[2 * checked + 1], KEYS[2 * checked + 2])
  if has_all_entries(index) then
    local value = redis.call('HGET', index.key, ARGV[1])
    if value then values[#values + 1], values[#values + 2] = checked, value end
    if index.routes ~= '' and tonumber(index.routes) ~= tonumber(ARGV[2]) then is_mixed = 1 end
    missed = missed + index.missed
  else
    skipped[#skipped + 1], is_mixed = checked, 1
  end
  checked = checked + 1
end
return {checked, missed, is_mixed, values, skipped}
