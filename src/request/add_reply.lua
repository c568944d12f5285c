-- Appends a reply in a handler's transaction. A key of another type must not fail the commit and stop the partition,
-- because the caller has chosen its name.
--
-- KEYS: 1 the reply stream.
-- ARGV: the arguments of XADD after the key.
-- Reply: 0.
redis.pcall('XADD', KEYS[1], unpack(ARGV))
return 0
