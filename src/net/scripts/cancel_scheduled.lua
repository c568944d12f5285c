-- Removes an item from a delay queue.
--
-- KEYS: 1 delay queue, 2 item hash.
-- ARGV: 1 item ID.
-- Reply: 1 if the item existed, else 0.
local removed = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('HDEL', KEYS[2], ARGV[1])
return removed
