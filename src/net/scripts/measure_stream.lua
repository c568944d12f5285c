-- Estimates the size of a stream from a limited number of its nodes, or else from its newest entry.
--
-- KEYS: 1 stream.
-- Reply: the size in bytes, and the ID of the newest entry or 0-0.
local newest = redis.call('XREVRANGE', KEYS[1], '+', '-', 'COUNT', 1)[1]
if not newest then return {0, '0-0'} end
local bytes = tonumber(redis.pcall('MEMORY', 'USAGE', KEYS[1], 'SAMPLES', 1000))
return {bytes or #table.concat(newest[2]) * redis.call('XLEN', KEYS[1]), newest[1]}
