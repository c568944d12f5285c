-- Creates or trims a reply stream, and restarts its TTL. It always writes, so a WAIT after it covers all earlier replies.
--
-- KEYS: 1 the reply stream.
-- ARGV: 1 the TTL in milliseconds, 2 the lowest ID to keep.
-- Reply: the seconds and microseconds of the server time, and 1 if the stream was created.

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
return {time[1], time[2], created}
