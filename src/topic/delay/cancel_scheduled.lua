-- Removes an item from a delay queue.
--
-- KEYS: 1 delay queue, 2 item hash, 3 marker of the call (optional).
-- ARGV: 1 item ID, 2 marker TTL in ms.
-- Reply: 1 if the item existed, else 0; or `=<first reply>` if the call has already run.
if KEYS[3] then
  local marker = redis.call('GET', KEYS[3])
  if marker then return '=' .. marker end
  check_permission('SET', KEYS[3], '')
end

check_permission('HDEL', KEYS[2], '')
local removed = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('HDEL', KEYS[2], ARGV[1])
if KEYS[3] then redis.call('SET', KEYS[3], removed, 'PX', ARGV[2]) end
return removed
