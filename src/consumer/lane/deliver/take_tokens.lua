-- Reserves time slots for handler calls (GCRA). The key holds the start of the first free slot, in Unix µs.
--
-- KEYS: 1 rate limit.
-- ARGV: 1 the total length of the slots, 2 the longest wait for which they are reserved, 3 an upper bound on any
--   wait, which applies if the clock was set back or the limit was raised. All in µs.
-- Reply: the time until the first free slot in µs. Nothing is reserved if it exceeds ARGV[2].
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local stored = (tonumber(redis.call('GET', KEYS[1])) or 0) - now
local wait = math.max(0, math.min(stored, tonumber(ARGV[3])))
local taken = wait <= tonumber(ARGV[2]) and wait + ARGV[1] or wait
if taken ~= stored then
  redis.call('SET', KEYS[1], string.format('%.0f', now + taken), 'PX', string.format('%.0f', taken / 1000 + 2))
end
return wait
