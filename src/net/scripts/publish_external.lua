-- Stores an external payload and appends its entry. Deletes the payload if XADD fails.
--
-- KEYS: 1 stream, 2 payload.
-- ARGV: 1 payload TTL in ms, 2 body, 3.. the XADD arguments after the key.
-- Reply: the entry ID.
redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[1])
local id = redis.pcall('XADD', KEYS[1], unpack(ARGV, 3))
if type(id) == 'table' then redis.pcall('DEL', KEYS[2]) end
return id
