-- Removes the values that deletions hide, or those deletions themselves.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: 1 `older` or `equal`: how a value's ID must compare with the given one, 2 the number of deletions that the next
--   search must find again, 3.. pairs of a key and an ID.
-- Reply: the keys whose values were removed.
local keys, removed = {}, {}
for i = 3, #ARGV, 2 do keys[#keys + 1] = ARGV[i] end
for i, value in ipairs(keys[1] and redis.call('HMGET', KEYS[2], unpack(keys)) or {}) do
  local id = value and select(2, cmsgpack.unpack_one(value))
  if id and (ARGV[1] == 'equal' and id == ARGV[2 + 2 * i] or ARGV[1] == 'older' and id_less(id, ARGV[2 + 2 * i])) then
    removed[#removed + 1] = keys[i]
  end
end

local is_silent = removed[1] and ARGV[1] == 'older'
if is_silent or ARGV[2] ~= '0' then
  local index = read_index(KEYS[1], KEYS[2])
  -- The result is odd, and so differs from the default of `read_index`.
  if is_silent then index.removals = index.removals + 1 + index.removals % 2 end
  index.deletions = index.deletions + ARGV[2]
  write_index(index)
end
if removed[1] then redis.call('HDEL', KEYS[2], unpack(removed)) end
return removed
