-- Raises the stored partition count. Never lowers it, so concurrent growth keeps the larger count.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 partition count.
-- Reply: 1 if the count was raised, else 0.
local stored = tonumber(redis.call('HGET', KEYS[1], 'partitions') or '')
if stored and stored >= tonumber(ARGV[1]) then return 0 end
redis.call('HSET', KEYS[1], 'partitions', ARGV[1])
return 1
