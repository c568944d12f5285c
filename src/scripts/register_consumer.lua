-- Registers a consumer of a topic.
--
-- KEYS: 1 consumer registry, 2 the consumer's position hash.
-- ARGV: 1 consumer name, 2 commit mode.
-- Reply: an empty string on success, `m<mode>` if the name is registered with an incompatible mode,
--   or `o<name>` if another consumer exists and either of the two deletes messages.
local name, mode = ARGV[1], ARGV[2]
local function is_group(value) return string.sub(value, 1, 5) == 'group' end
local registered = redis.call('HGET', KEYS[1], name)
if not registered and redis.call('EXISTS', KEYS[2]) == 1 then registered = 'positions' end
if registered and is_group(registered) ~= is_group(mode) then return 'm' .. registered end
local all = redis.call('HGETALL', KEYS[1])
for i = 1, #all, 2 do
  if all[i] ~= name and (mode == 'group, deleting' or all[i + 1] == 'group, deleting') then return 'o' .. all[i] end
end
redis.call('HSET', KEYS[1], name, mode)
return ''
