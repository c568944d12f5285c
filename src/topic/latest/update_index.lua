-- Adds entries that an index lacks. If there are none, continues the search for deletions.
--
-- A search starts once the deletions are an eighth of the index, so its cost for each is constant.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 the maximum number of entries to add, 2 the number of values to search.
-- Reply: 1 if there is more work, 1 while `keep_latest` is being turned on, the bytes searched,
--   and the key and value of each deletion that was found.
check_permission('HSET', KEYS[2], '', '')
local index = read_index(KEYS[1], KEYS[2])
if not is_current(index) then
  catch_up(index, tonumber(ARGV[1]))
  return {1, 0, 0, {}}
end

local before = pack_head(index)
if not count_missed(index, true) then
  restart_index(index)
  return {1, 0, 0, {}}
end

local bytes, found = 0, {}
local size = index.deletions > 0 and redis.call('HLEN', KEYS[2])
local starts = index.cursor == '0' and size and (size <= 1000 or 8 * index.deletions > size)
if starts then index.deletions = 0 end
if starts or index.cursor ~= '0' then
  local page = redis.call('HSCAN', KEYS[2], index.cursor, 'COUNT', ARGV[2])
  index.cursor = page[1]
  for i = 1, #page[2], 2 do
    local key, value = page[2][i], page[2][i + 1]
    bytes = bytes + #value
    -- The caller parses the value, so a match in a body does no harm.
    if key ~= '' and string.find(value, 'streamlane-deletion', 1, true) then found[#found + 1] = {key, value} end
  end
end

if pack_head(index) ~= before then redis.call('HSET', KEYS[2], '', pack_head(index)) end
return {index.cursor == '0' and 0 or 1, now_ms() < index.starts_until and 1 or 0, bytes, found}
