-- Registers a consumer of a topic.
--
-- KEYS: 1 consumer registry, 2 the consumer's position hash.
-- ARGV: 1 consumer name, 2 commit mode, 3 the mode of an unregistered consumer without positions, or empty.
-- Reply: an empty string on success, `m<mode>` if the name has progress of another kind,
--   or `o<name>` if another consumer exists and either of the two deletes messages.
local name = ARGV[1]
local mode = ARGV[2]

-- A scan registers the consumers of other clients with a timestamp instead of a mode.
local function kind(value) return string.match(value or '', '^%a+') end

local registered = redis.call('HGET', KEYS[1], name)
if not kind(registered) then registered = redis.call('EXISTS', KEYS[2]) == 1 and 'positions' or ARGV[3] end
local starts_committing = registered == 'nothing' and mode == 'positions'
if kind(registered) and kind(registered) ~= kind(mode) and not starts_committing then return 'm' .. registered end

local all = redis.call('HGETALL', KEYS[1])
for i = 1, #all, 2 do
  local deletes = mode == 'group, deleting' or all[i + 1] == 'group, deleting'
  if deletes and all[i] ~= name and kind(all[i + 1]) then return 'o' .. all[i] end
end

redis.call('HSET', KEYS[1], name, mode)
return ''
