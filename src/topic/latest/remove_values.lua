-- Removes values from an index, unless they were replaced since the caller read them.
--
-- KEYS: 1 index.
-- ARGV: pairs of a key and its value.
-- Reply: nil.
for i = 1, #ARGV, 2 do
  if redis.call('HGET', KEYS[1], ARGV[i]) == ARGV[i + 1] then redis.call('HDEL', KEYS[1], ARGV[i]) end
end
