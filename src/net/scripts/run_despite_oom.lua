-- Runs one command even if the server has reached maxmemory.
--
-- KEYS: 1 any key in the command's hash slot.
-- ARGV: the command and its arguments.
-- Reply: the command's reply.
return redis.pcall(unpack(ARGV))
