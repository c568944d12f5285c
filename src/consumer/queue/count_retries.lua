-- Counts the retries that are scheduled, due or in flight.
--
-- KEYS: 1 delay queue, 2 retry stream, 3 item hash.
-- ARGV: 1 see net/scripts/prelude/memory.lua.
-- Reply: the count, and 1 if the retries have used up their memory budget, else 0.
local count = redis.call('ZCARD', KEYS[1]) + redis.call('XLEN', KEYS[2])
local exceeds = count > 0 and exceeds_budget(KEYS, 200)
if exceeds == nil then return request_reading() end
return {count, exceeds and 1 or 0}
