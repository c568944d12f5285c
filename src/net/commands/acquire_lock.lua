-- Acquires or renews a single-key lock.
--
-- KEYS: 1 lock, 2 optionally an ownership hash. The tokens are then lease tokens, and a holder loses the lock
--   with its presence field.
-- ARGV: 1 token, 2 TTL in ms.
-- Reply: 1 if the token holds the lock, else 0.

-- A lock outlasts its TTL if the server's clock was set back, so a waiter shortens it. The limit is generous,
-- because the holder's TTL can be longer than the waiter's.
local MAX_WAIT_MS = 60000

local holder = redis.call('GET', KEYS[1])
local function is_member()
  return not KEYS[2] or redis.call('HGET', KEYS[2], 'i:' .. string.match(holder, '^[^|]*')) == holder
end

if holder == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
elseif holder and is_member() then
  redis.call('PEXPIRE', KEYS[1], math.max(tonumber(ARGV[2]), MAX_WAIT_MS), 'LT')
  return 0
else
  redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
end

return 1
