-- Publishes messages and updates the source's high-water mark and the dedupe marker. Undoes those
-- writes if an XADD fails. An invalid mark sorts below all IDs.
--
-- The first source ID to use a name keeps the plain mark and markers, which clients without source
-- IDs also use. Those of any other end in '@' and the ID.
--
-- Caller: idempotency/forwarder.rs.
-- KEYS: 1 high-water mark hash, 2 hash of first source IDs, 3 plain marker, 4 marker with the source
--   ID, each external payload and its index, each message's stream, and with `keep_latest` each message's index.
-- ARGV: 1 to 3 as for every append, 4 source, 5 position, 6 the source's field in the hash of first source IDs,
--   7 source ID, 8 marker TTL in ms, 9 the consumer's field in that hash, 10 payload count, 11 payload TTL in ms (or 0),
--   for each payload the number of its message and the body, and then the entry of each message.
-- Reply: {'forwarded', entry IDs...}, {'already'} or {'behind', mark}.
local source = ARGV[4]
local position = ARGV[5]
local source_id = ARGV[7]
local marker = KEYS[3]
local first_id = redis.call('HGET', KEYS[2], ARGV[6])
if not first_id then
  redis.call('HSET', KEYS[2], ARGV[6], source_id)
elseif first_id ~= source_id then
  source = source .. '@' .. source_id
  marker = KEYS[4]
end

-- A replay of dead letters looks for forwarding consumers by their current names.
local consumer = ARGV[9]
if consumer ~= ARGV[6] and not redis.call('HGET', KEYS[2], consumer) then
  redis.call('HSET', KEYS[2], consumer, source_id)
end

local mark = redis.call('HGET', KEYS[1], source)
local is_duplicate = redis.call('EXISTS', marker) == 1
if string.find(mark or '', '^%d+%-%d+$') and not id_less(mark, position) then
  if is_duplicate or not id_less(position, mark) then return {'already'} end
  return {'behind', mark}
end

local payloads = tonumber(ARGV[10])
local first_stream = 5 + 2 * payloads
local messages = #ARGV - 11 - 2 * payloads
local partitions = {}
if not is_duplicate then
  -- Once the mark has moved, a retry replies `already`. So check the later commands first, including those of the undo.
  check_permission('SET', marker, '')
  check_permission('DEL', marker)
  if not mark then check_permission('HDEL', KEYS[1], source) end
  if messages > 1 then check_permission('XDEL', KEYS[first_stream], '0-0') end
  for k = 1, payloads do check_payload(KEYS[3 + 2 * k], KEYS[4 + 2 * k]) end
  for k = first_stream, first_stream + messages - 1 do
    partitions[KEYS[k]] = partitions[KEYS[k]] or open_partition(KEYS[k], KEYS[k + messages], ARGV[1], 1)
  end
end

redis.call('HSET', KEYS[1], source, position)
if is_duplicate then return {'already'} end

redis.call('SET', marker, '', 'PX', ARGV[8])
local reply = {'forwarded'}
for k = 1, messages do
  local entry = ARGV[#ARGV - messages + k]
  local id = add_entry(partitions[KEYS[first_stream + k - 1]], entry, true, cmsgpack.unpack(entry))
  if type(id) == 'table' then
    for j = 2, #reply do redis.call('XDEL', KEYS[first_stream + j - 2], reply[j]) end
    redis.call('DEL', marker)
    if mark then
      redis.call('HSET', KEYS[1], source, mark)
    else
      redis.call('HDEL', KEYS[1], source)
    end
    return id
  end
  reply[#reply + 1] = id
end

for k = 1, payloads do
  -- Payload k has the keys 3 + 2k and 4 + 2k. ARGV[10 + 2k] is the number of its message, and ARGV[11 + 2k] its body.
  store_payload(KEYS[3 + 2 * k], KEYS[4 + 2 * k], reply[1 + ARGV[10 + 2 * k]], ARGV[11], ARGV[11 + 2 * k])
end
for _, partition in pairs(partitions) do close_partition(partition) end
return reply
