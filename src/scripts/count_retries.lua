-- Counts the retries that are scheduled, due or in flight. Without the ZCARD permission it counts at
-- most 1000 scheduled retries.
--
-- KEYS: 1 delay queue, 2 retry stream.
-- Reply: the count.
local scheduled = redis.pcall('ZCARD', KEYS[1])
if type(scheduled) ~= 'number' then scheduled = #redis.call('ZRANGE', KEYS[1], 0, 999) end
return scheduled + redis.call('XLEN', KEYS[2])
