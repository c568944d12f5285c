-- Checks whether a key outside the key prefix holds a stream. The key is not declared, so that an
-- ACL that hides it records no violation.
--
-- KEYS: 1 any permitted key in the same hash slot.
-- ARGV: 1 the key to check.
-- Reply: 1 for a stream, else nil.
return redis.acl_check_cmd('TYPE', ARGV[1]) and redis.call('TYPE', ARGV[1]).ok == 'stream'
