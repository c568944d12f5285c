-- Checks whether the cluster node of a key has a connected replica.
--
-- KEYS: 1 any key of the node.
-- Reply: 1 if so, else 0, also if INFO is unavailable.
local info = redis.pcall('INFO', 'replication')
return type(info) == 'string' and string.find(info, 'state=online', 1, true) and 1 or 0
