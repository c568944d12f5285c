-- Writes a barrier key, so that a WAIT after it covers every entry of the stream. An idle lane writes nothing.
--
-- KEYS: 1 stream, 2 the barrier key.
-- ARGV: 1 the ID up to which the entries need no barrier, or `-` to write it in any case.
-- Reply: the ID of the last entry, 0-0 if there is none, or nil if nothing was written.
local is_forced = ARGV[1] == '-'
local last = redis.call('XREVRANGE', KEYS[1], '+', is_forced and '-' or '(' .. ARGV[1], 'COUNT', 1)[1]
if not last and not is_forced then return false end

redis.call('SET', KEYS[2], '', 'PX', 1000)
return last and last[1] or '0-0'
