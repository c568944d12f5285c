-- Sets a field of the position metadata, if this instance holds the partition's lease.
--
-- KEYS: 1 metadata hash, 2 ownership hash, 3 expiry set.
-- ARGV: 1 lease token, 2 expiry mode, 3 partition, 4 field, 5 value.
-- Reply: one character, as in commit_positions.lua.
local lease_error = check_lease(KEYS[2], KEYS[3], ARGV[1], ARGV[2], ARGV[3])
if lease_error then return lease_error end
redis.call('HSET', KEYS[1], ARGV[4], ARGV[5])
return 'd'
