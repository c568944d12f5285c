-- Reads keys from the indexes of several partitions. Skips an index unless it has every entry that its stream ever had.
--
-- KEYS: the stream and the index of each partition.
-- ARGV: 1 the topic's partition count, 2 how many keys to omit in the first partition, and then the keys.
-- Reply: the number of partitions that were finished, the number of keys that were read in the next one, the missed entries,
--   1 if a key can be in several partitions, the offsets of the partition and of the key with each value, and the offsets of
--   the skipped partitions.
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

local keys, done, step = #ARGV - 2, tonumber(ARGV[2]), 16
-- The previous script has stopped at large values.
if done > 0 then step = 1 end

-- Reads the keys after `done`, a few at a time, until their values exceed the limit.
local function read_values(index, offset)
  repeat
    local last = math.min(keys, done + step)
    for k, value in ipairs(redis.call('HMGET', index.key, unpack(ARGV, done + 3, last + 2))) do
      if value then
        values[#values + 1], values[#values + 2], values[#values + 3] = offset, done + k - 1, value
        -- A single key is rarely in a second partition, so a further script would save no work.
        if keys > 1 then bytes = bytes + 2 * #value end
        if 16 * #value > MAX_BYTES then step = 1 end
      end
    end
    done = last
  until done == keys or bytes >= 4 * MAX_BYTES
end

local checked = 0
-- XINFO copies two entries, which is about four times as fast as returning them.
while 2 * checked < #KEYS and bytes < 4 * MAX_BYTES do
  local index = read_index(KEYS[2 * checked + 1], KEYS[2 * checked + 2])
  if has_all_entries(index) then
    read_values(index, checked)
    if index.routes ~= '' and tonumber(index.routes) ~= tonumber(ARGV[1]) then is_mixed = 1 end
    if done < keys then break end
    missed = missed + index.missed
  else
    skipped[#skipped + 1], is_mixed = checked, 1
  end
  checked, done = checked + 1, 0
end
return {checked, done, missed, is_mixed, values, skipped}
