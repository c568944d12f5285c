-- Adds an entry to the delay queue and acknowledges it in one step.
--
-- KEYS: 1-3 see prelude/group.lua, 4 delay queue, 5 item hash.
-- ARGV: 1-6 see prelude/group.lua, 7 entry ID, 8 item ID, 9 delay in ms, 10.. message fields.
-- Reply: `d` if the item is stored, now or by an earlier call, or `x` if this member does not own
--   the entry.
local queue_key = KEYS[4]
local items_key = KEYS[5]
local id = ARGV[7]
local item_id = ARGV[8]

-- In a spread topic, the caller checks the owner and acknowledges.
local has_stream = stream ~= KEYS[2]
if has_stream and #redis.call('XPENDING', stream, group, id, id, 1, member) == 0 then
  return redis.call('HEXISTS', items_key, item_id) == 1 and 'd' or 'x'
end

check_permission('ZADD', queue_key, 0, item_id)
if has_stream then
  check_permission('XACK', stream, group, id)
  if delete_on_ack then check_permission('XDEL', stream, id) end
end

local due = now_ms() + ARGV[9]
redis.call('HSET', items_key, item_id, cmsgpack.pack({'1', unpack(ARGV, 10)}))
redis.call('ZADD', queue_key, string.format('%.0f', due), item_id)
if not has_stream then return 'd' end

redis.call('XACK', stream, group, id)
if delete_on_ack then redis.call('XDEL', stream, id) end
return 'd'
