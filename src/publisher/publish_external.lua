-- Appends an entry and stores its external payload.
--
-- KEYS: 1 stream, 2 payload, 3 payload index.
-- ARGV: 1 payload TTL in ms (or 0), 2 body, 3.. the XADD arguments after the key.
-- Reply: the entry ID.
check_payload(KEYS[2], KEYS[3])
local id = redis.pcall('XADD', KEYS[1], unpack(ARGV, 3))
if type(id) ~= 'table' then store_payload(KEYS[2], KEYS[3], id, ARGV[1], ARGV[2]) end
return id
