-- Fails if publish_latest.lua would fail, because of a permission or the type of a key. Writes nothing.
--
-- KEYS: 1 stream, 2 index.
-- Reply: 1.
check_permission('XADD', KEYS[1], '*', 'b', '')
check_permission('HSET', KEYS[2], '', '')
local index = read_index(KEYS[1], KEYS[2])
if not is_current(index) then
  count_missed(index, false)
  check_permission('XRANGE', KEYS[1], '+', '-')
end
return 1
