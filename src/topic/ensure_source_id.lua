-- Stores a topic's source ID, unless it has a valid one.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 the ID, a positive integer of at most 19 digits.
-- Reply: the stored ID.
local stored = redis.call('HGET', KEYS[1], 'sourceId') or ''
if #stored <= 19 and string.find(stored, '^[1-9]%d*$') then return stored end

redis.call('HSET', KEYS[1], 'sourceId', ARGV[1])
return ARGV[1]
