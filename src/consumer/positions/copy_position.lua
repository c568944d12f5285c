-- Stores the copied position of an ordered lane, unless the server's replication ID has changed. After a
-- failover, the position may be beyond entries that the lane has not read.
--
-- KEYS: 1 checkpoints.
-- ARGV: 1 field, 2 position, 3 the replication ID at the lane's last check.
-- Reply: 1 if stored, else 0, also if INFO is unavailable.
local info = redis.pcall('INFO', 'replication')
if type(info) ~= 'string' or not string.find(info, 'master_replid:' .. ARGV[3], 1, true) then return 0 end

redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])
return 1
