-- Appends a reply in a handler's transaction, after detect_errors.lua. Withholds it if a command has failed or errors
-- cannot be detected, because only the reply to EXEC shows which message lacks effects.
--
-- KEYS: 1 high-water mark, 2 the reply stream.
-- ARGV: the arguments of XADD after the key.
-- Reply: 1 if the reply was withheld, else 0.
local detected = redis.call('HMGET', KEYS[1], 'errors', 'error')
if detected[2] or not detected[1] then return 1 end

-- The caller has chosen the name, so a key of another type must not stop the partition.
redis.pcall('XADD', KEYS[2], unpack(ARGV))
return 0
