-- Sets one position, even backwards, and deletes its reset marker and processed ranges. Used for
-- resets and recreated streams.
--
-- KEYS: 1 position hash, 2 ownership hash, 3 expiry set, 4 metadata hash.
-- ARGV: 1 lease token, 2 expiry mode, 3 partition, 4 position value, 5 expected reset
--   marker (or empty).
-- Reply: one character, as in commit_positions.lua.
local positions_key = KEYS[1]
local partition = ARGV[3]
local value = ARGV[4]
local expected_marker = ARGV[5]
local lease_error = check_lease(KEYS[2], KEYS[3], ARGV[1], ARGV[2], ARGV[3])
if lease_error then return lease_error end

local marker = pending_reset(redis.call('HGET', positions_key, '__reset:' .. partition))
if marker and marker ~= expected_marker then return 'r' end

redis.call('HDEL', KEYS[4], partition .. ':processed')
redis.call('HSET', positions_key, partition, value)
redis.call('HDEL', positions_key, '__reset:' .. partition)
return 'd'
