-- Runs before and after a handler's commands, in the same transaction. Records whether one of them
-- failed, because the reply to EXEC can be lost. Does nothing if INFO is unavailable.
--
-- KEYS: 1 high-water mark.
-- ARGV: nothing before the commands. After them, 1 a description of the messages, 2 the ID of the first.
-- Reply: 1 if the description was stored as the partition's error, else 0.
local info = redis.pcall('INFO', 'stats')
local count = type(info) == 'string' and string.match(info, 'total_error_replies:(%d+)')
if not count then return 0 end
if not ARGV[1] then
  redis.call('HSET', KEYS[1], 'errors', count)
elseif redis.call('HGET', KEYS[1], 'errors') ~= count then
  redis.call('HSET', KEYS[1], 'error', ARGV[1], 'first', ARGV[2])
  return 1
end

return 0
