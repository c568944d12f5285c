-- Removes a group member that has no pending entries.
--
-- KEYS: 1 stream, 2 metadata hash.
-- ARGV: 1 group, 2 member, 3 the member's loss counter field.
-- Reply: 0 if the member has pending entries, else 1.
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then return 0 end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
redis.call('HDEL', KEYS[2], ARGV[3])
return 1
