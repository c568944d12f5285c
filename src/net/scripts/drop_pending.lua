-- Acknowledges one chunk of pending entries. The call that acknowledges the last chunk also moves
-- the group, so entries delivered from the new position are never dropped.
--
-- KEYS: 1 stream.
-- ARGV: 1 group, 2 chunk size, 3 target ID, 4 ENTRIESREAD value.
-- Reply: the number of entries acknowledged.
local pending = redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', ARGV[2])
local ids = {}
for i, entry in ipairs(pending) do ids[i] = entry[1] end
if #ids > 0 then redis.call('XACK', KEYS[1], ARGV[1], unpack(ids)) end
if #ids < tonumber(ARGV[2]) then redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], ARGV[3], 'ENTRIESREAD', ARGV[4]) end
return #ids
