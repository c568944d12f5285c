-- Runs XAUTOCLAIM, but skips trimmed entries if a live member may still be processing one.
-- XAUTOCLAIM drops them from the pending list, regardless of their idle time.
--
-- KEYS: 1 stream.
-- ARGV: 1 group, 2 member, 3 minimum idle time in milliseconds, 4 cursor, 5 maximum count,
--   6 the lowest ID that a live member may own.
-- Reply: as for XAUTOCLAIM.
local stream = KEYS[1]
local group = ARGV[1]
local cursor = ARGV[4]
local oldest = redis.call('XPENDING', stream, group, ARGV[6], '+', 1)[1]
if oldest then
  local first = to_map(redis.call('XINFO', 'STREAM', stream))['first-entry']
  if not first then return {'0-0', {}, {}} end
  if id_less(oldest[1], first[1]) and id_less(cursor, first[1]) then cursor = first[1] end
end

return redis.call('XAUTOCLAIM', stream, group, ARGV[2], ARGV[3], cursor, 'COUNT', ARGV[5], 'JUSTID')
