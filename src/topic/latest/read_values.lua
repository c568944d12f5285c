-- Reads values of an index, if it has all entries of its stream.
--
-- KEYS: 1 stream, 2 index.
-- ARGV: the keys.
-- Reply: the value of each key, or nil if the index lacks entries.
return is_current(read_index(KEYS[1], KEYS[2])) and redis.call('HMGET', KEYS[2], unpack(ARGV))
