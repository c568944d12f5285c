-- Reads the memory of the cluster node that has a key.
--
-- KEYS: 1 any key of the node.
-- Reply: the results of `server_memory`.
return {server_memory()}
