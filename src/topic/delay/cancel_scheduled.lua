-- Removes an item from a delay queue.
--
-- KEYS: 1 delay queue, 2 item hash, 3 marker of the call (optional).
-- ARGV: 1 item ID, 2 its expected score (empty for any), 3 marker TTL in ms.
-- Reply: 1 if the item was removed, else 0; or `=<first reply>` if the call has already run.
if KEYS[3] then
  local marker = redis.call('GET', KEYS[3])
  if marker then return '=' .. marker end
  check_permission('SET', KEYS[3], '')
end

if ARGV[2] ~= '' and tonumber(redis.call('ZSCORE', KEYS[1], ARGV[1])) ~= tonumber(ARGV[2]) then return 0 end

check_permission('HDEL', KEYS[2], '')
local removed = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('HDEL', KEYS[2], ARGV[1])
if KEYS[3] then redis.call('SET', KEYS[3], removed, 'PX', ARGV[3]) end
return removed
