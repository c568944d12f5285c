-- Adds entries that an index lacks. If there are none, continues the search for deletions.
--
-- A search starts once the deletions are an eighth of the index, so its cost for each is constant.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 the maximum number of entries to add, 2 the number of values to search. If both are 0, it only reports work.
-- Reply: 1 if there is more work, 1 while `keep_latest` is being turned on, the partition count, the bytes searched,
--   and the key and value of each deletion that was found.
check_permission('HSET', KEYS[2], '', '')
local index = read_index(KEYS[1], KEYS[2])
local more = {1, 0, index.partitions, 0, {}}
if not is_current(index) then
  if ARGV[1] ~= '0' then catch_up(index, tonumber(ARGV[1])) end
  return more
end

local before = pack_head(index)
if not count_missed(index, true) then
  restart_index(index)
  return more
end

local bytes, found = 0, {}
local size = index.deletions > 0 and redis.call('HLEN', KEYS[2])
local starts = index.cursor == '0' and size and (size <= 1000 or 8 * index.deletions > size)
if starts or index.cursor ~= '0' then
  if ARGV[2] == '0' then return more end
  if starts then index.deletions = 0 end
  local page = redis.call('HSCAN', KEYS[2], index.cursor, 'COUNT', ARGV[2])
  index.cursor = page[1]
  for i = 1, #page[2], 2 do
    local key, value = page[2][i], page[2][i + 1]
    bytes = bytes + #value
    -- The caller parses the value, so a match in a body does no harm.
    if key ~= '' and string.find(value, 'streamlane-deletion', 1, true) then found[#found + 1] = {key, value} end
  end
end

if pack_head(index) ~= before then write_index(index) end
return {index.cursor == '0' and 0 or 1, now_ms() < index.starts_until and 1 or 0, index.partitions, bytes, found}
