-- Deletes a lock or an idempotency claim if it holds the token.
--
-- KEYS: 1 lock.
-- ARGV: 1 token.
-- Reply: 1 if the key was deleted, else 0.
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
return redis.call('DEL', KEYS[1])
