-- Creates or trims a reply stream, and restarts its TTL. It always writes, so a WAIT after it covers all earlier replies.
--
-- KEYS: 1 the reply stream. For fenced requests also 2 its epoch, 3 the topic's transactional reply handlers.
-- ARGV: 1 the TTL in milliseconds, 2 the lowest ID to keep.
-- Reply: the seconds and microseconds of the server time, 1 if the stream was created, and the epoch. That is 0
-- while no fenced request may be sent.

-- Without these, a request would be executed although its reply cannot be read.
check_permission('XREAD', 'STREAMS', KEYS[1], '$')
check_permission('XTRIM', KEYS[1], 'MINID', '0')

local created = 0
if redis.call('PEXPIRE', KEYS[1], ARGV[1]) == 1 then
  redis.call('XTRIM', KEYS[1], 'MINID', ARGV[2])
else
  created = 1
  redis.call('XADD', KEYS[1], 'MAXLEN', 0, '*', '', '')
  redis.call('PEXPIRE', KEYS[1], ARGV[1])
end

local time = redis.call('TIME')
local epoch = 0
if KEYS[2] then
  redis.call(created == 1 and 'HSET' or 'HSETNX', KEYS[2], 'epoch', time[1] .. string.format('%06d', time[2]))
  redis.call('PEXPIRE', KEYS[2], ARGV[1])
  if redis.call('EXISTS', KEYS[3]) == 1 then
    redis.call('HSETNX', KEYS[3], '', '')
    if #redis.call('HGETALL', KEYS[3]) > 2 then epoch = redis.call('HGET', KEYS[2], 'epoch') end
  end
end

return {time[1], time[2], created, epoch}
