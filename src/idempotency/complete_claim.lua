-- Marks an idempotency key as completed, unless another caller has set it.
--
-- KEYS: 1 marker.
-- ARGV: 1 claim token, 2 new value, 3 TTL in ms.
-- Reply: 1 if the token still held the claim, 2 if the key was already completed, else 0.
local holder = redis.call('GET', KEYS[1])
if holder == ARGV[2] then return 2 end
if holder and holder ~= ARGV[1] then return 0 end
redis.call('SET', KEYS[1], ARGV[2], 'PX', ARGV[3])
return holder and 1 or 0
