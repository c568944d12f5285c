-- Appends a reply in a handler's transaction, after detect_errors.lua. Withholds it if a command has failed or errors
-- cannot be detected, because only the reply to EXEC shows which message lacks effects.
--
-- KEYS: 1 high-water mark, 2 the reply stream, 3 the stream's epoch if the request is fenced.
-- ARGV: 1 the call, and then the arguments of XADD after the key.
-- Reply: 1 if the reply was withheld, else 0.
local detected = redis.call('HMGET', KEYS[1], 'errors', 'error')
local is_withheld = detected[2] or not detected[1]

-- The caller has chosen the name, so a key of another type must not stop the partition.
local added
if not is_withheld then
  added = redis.pcall('XADD', KEYS[2], unpack(ARGV, 2))
elseif KEYS[3] then
  added = redis.pcall('XADD', KEYS[2], 'NOMKSTREAM', '*', 'i', ARGV[1], 's', 'committed', 't', '', 'b', '')
end

-- The caller must not conclude from a missing entry that the request has had no effect.
if KEYS[3] and type(added) ~= 'string' then redis.pcall('DEL', KEYS[3]) end
return is_withheld and 1 or 0
