-- Reads the memory of the cluster node that has a key.
--
-- KEYS: 1 any key of the node.
-- Reply: the results of `server_memory`, and 1 if the eviction policy has evicted any key, else 0.
local used, limit, evicts = server_memory()
local stats = evicts == 1 and redis.pcall('INFO', 'stats')
local has_evicted = type(stats) == 'string' and string.find(stats, '\nevicted_keys:[1-9]')
return {used, limit, evicts, has_evicted and 1 or 0}
