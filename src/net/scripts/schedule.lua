-- Adds an item to a delay queue. Times use the server clock.
--
-- KEYS: 1 delay queue, 2 item hash, 3 scheduler lock, 4 dedupe marker (optional).
-- ARGV: 1 `after` or `at`, 2 time in ms, 3 item, 4 scheduler token, 5 lock TTL in ms, 6 marker TTL in ms.
-- Reply: `<due> <item ID>`, followed by ` !` if the caller took the lock; `=<marker value>` for a
--   duplicate; or `far` if the item is due in more than ten years.
local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.ceil(micros / 1000)
local due = tonumber(ARGV[2])
if ARGV[1] == 'after' then due = due + now end
if due - now > 315576000000 then return 'far' end
if KEYS[4] then
  local marker = redis.call('GET', KEYS[4])
  if marker and marker ~= '' then return '=' .. marker end
  redis.call('SET', KEYS[4], '', 'PX', ARGV[6])
end

-- Items with the same due time must sort in insertion order.
local last = redis.call('ZREVRANGEBYSCORE', KEYS[1], due, due, 'LIMIT', 0, 1)[1]
last = last and tonumber(string.sub(last, 1, 16))

-- From 2^53 on, adding 1 has no effect, and the loop below would not end.
if last and last >= micros and last < 9.007e15 then micros = last + 1 end
local next_due = redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2]

-- The current lock holder would notice too late that a new first item is due soon.
local takes_lock = due - now < 2000 and (not next_due or tonumber(next_due) > due)
if takes_lock then redis.call('SET', KEYS[3], ARGV[4], 'PX', ARGV[5]) end
local id
repeat
  id = string.format('%016.0f-%s', micros, ARGV[4])
  micros = micros + 1
until redis.call('HSETNX', KEYS[2], id, ARGV[3]) == 1
redis.call('ZADD', KEYS[1], due, id)
local reply = string.format('%.0f %s', due, id)
if KEYS[4] then redis.call('SET', KEYS[4], '~' .. reply, 'PX', ARGV[6]) end
return takes_lock and reply .. ' !' or reply
