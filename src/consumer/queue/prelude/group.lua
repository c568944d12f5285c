-- Reads the common arguments of a consumer group lane and checks its lease. Requires `lease`.
--
-- The scripts also check an entry's owner. Otherwise a member presumed dead could acknowledge an
-- entry that another member is processing.
--
-- A spread topic has the stream in another slot. A script then gets either the stream as all three
-- keys and no lease token, or the ownership hash in place of the stream.
--
-- KEYS: 1 stream, 2 ownership hash, 3 expiry set.
-- ARGV: 1 group, 2 member, 3 lease token (or empty), 4 expiry mode, 5 partition,
--   6 `x` to delete acknowledged entries, else `k`.
local stream = KEYS[1]
local group = ARGV[1]
local member = ARGV[2]
local delete_on_ack = ARGV[6] == 'x'
local lease_error = check_lease(KEYS[2], KEYS[3], ARGV[3], ARGV[4], ARGV[5])
if lease_error == 'm' then return redis.error_reply('NOLEASE the partition is unassigned') end
if lease_error then return redis.error_reply('NOTOWNER the partition is owned by another instance') end
