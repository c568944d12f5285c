-- Stores the baseline of a partition's backlog, without recreating a deleted topic.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 field, 2 value.
-- Reply: 1 if it was stored, else 0.
if redis.call('EXISTS', KEYS[1]) == 0 then return 0 end

redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])
return 1
