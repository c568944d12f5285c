-- Acquires or renews a single-key lock.
--
-- KEYS: 1 lock.
-- ARGV: 1 token, 2 TTL in ms.
-- Reply: 1 if the token holds the lock, else 0.
local holder = redis.call('GET', KEYS[1])
if holder == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
elseif holder then
  -- The lock outlasts its TTL if the server's clock was set back.
  redis.call('PEXPIRE', KEYS[1], ARGV[2], 'LT')
  return 0
else
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end

return 1
