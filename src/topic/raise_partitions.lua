-- Raises the stored partition count. Never lowers it, so concurrent growth keeps the larger count.
-- Replaces a value that `TopicRecord::parse` rejects.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 partition count.
-- Reply: 1 if the count was raised, else 0.
local stored = tonumber(string.match(redis.call('HGET', KEYS[1], 'partitions') or '', '^%s*%+?(%d+)%s*$') or 0)
if stored >= tonumber(ARGV[1]) and stored <= 65536 then return 0 end
redis.call('HSET', KEYS[1], 'partitions', ARGV[1])
return 1
