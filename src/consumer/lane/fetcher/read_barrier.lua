-- Writes a barrier key, so that a WAIT after it covers every entry of the stream. An idle lane writes nothing.
--
-- KEYS: 1 stream, 2 the barrier key.
-- ARGV (optional): 1 the ID up to which the entries need no barrier, or `-` to write it in any case.
-- Reply: nil if nothing was written. Otherwise the ID of the last entry, or 0-0 if there is none or ARGV is empty.
local after = ARGV[1]
local last = after and redis.call('XREVRANGE', KEYS[1], '+', after == '-' and '-' or '(' .. after, 'COUNT', 1)[1]
if after and after ~= '-' and not last then return false end

redis.call('SET', KEYS[2], '', 'PX', 1000)
return last and last[1] or '0-0'
