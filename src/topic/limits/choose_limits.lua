-- Replaces a topic's stored retention limits, unless they were changed since the caller read them.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 the version read, 2.. field names and values, which include a newer version.
-- Reply: 0 if the stored version is newer, else 1.
local version = tonumber(redis.call('HGET', KEYS[1], 'retentionVersion') or '') or 0
if version > tonumber(ARGV[1]) then return 0 end

redis.call('HSET', KEYS[1], unpack(ARGV, 2))
return 1
