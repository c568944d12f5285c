-- Loads or sets the delivery count of an ordered consumer's replayed message, or removes the message.
--
-- KEYS: 1 retry stream, 2 ownership hash, 3 expiry set, 4 dead-letter stream, 5 dead-letter metadata.
-- ARGV: 1 lease token, 2 expiry mode, 3 partition, 4 `count`, `remove` or
--   `dead-letter`, 5 entry ID, 6 the new count, if any, or 6.. see consumer/lane/deliver/prelude/dead_letter.lua.
-- Reply: `x` if the entry does not exist. Otherwise the number of deliveries without a result, an
--   empty string after `remove`, or the result of `append_dead_letter`.
local stream, owners_key, expiries_key, dead_letters_key, records_key = unpack(KEYS)
local operation = ARGV[4]
local id = ARGV[5]
local field = 'r' .. id
if check_lease(owners_key, expiries_key, ARGV[1], ARGV[2], ARGV[3]) then
  return redis.error_reply('NOLEASE this instance does not own the partition')
end

if #redis.call('XRANGE', stream, id, id) == 0 then return 'x' end

local function remove()
  redis.call('XDEL', stream, id)
  redis.call('HDEL', records_key, field)
  return ''
end

-- A message that cannot be removed must not be delivered or dead-lettered either.
check_permission('XDEL', stream, id)
check_permission('HDEL', records_key, field)

if operation == 'remove' then return remove() end
if operation == 'dead-letter' then return append_dead_letter(dead_letters_key, 6, remove) end
if ARGV[6] then redis.call('HSET', records_key, field, ARGV[6]) end
return string.match(redis.call('HGET', records_key, field) or '', '^%d+$') or '0'
