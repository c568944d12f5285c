-- Publishes messages and updates the source's high-water mark and the dedupe marker. Undoes its
-- writes if an XADD fails. An invalid mark sorts below all IDs.
--
-- KEYS: 1 high-water mark hash, 2 marker, each external payload, each message's stream.
-- ARGV: 1 source, 2 position, 3 marker TTL in ms, 4 payload count, 5 payload TTL in ms, the bodies,
--   then for each message an argument count and its XADD arguments after the key.
-- Reply: {'forwarded', entry IDs...}, {'already'} or {'behind', mark}.
local mark = redis.call('HGET', KEYS[1], ARGV[1])
local is_duplicate = redis.call('EXISTS', KEYS[2]) == 1
if string.find(mark or '', '^%d+%-%d+$') and not id_less(mark, ARGV[2]) then
  if is_duplicate or not id_less(ARGV[2], mark) then return {'already'} end
  return {'behind', mark}
end

local payloads = tonumber(ARGV[4])
if not is_duplicate then
  -- Run the undo commands as no-ops, to raise any permission error before publishing.
  redis.call('DEL', KEYS[2])
  if not mark then redis.call('HDEL', KEYS[1], ARGV[1]) end
  if #KEYS > 3 + payloads then redis.call('XDEL', KEYS[3 + payloads], '0-0') end
  for k = 1, payloads do redis.call('SET', KEYS[2 + k], ARGV[5 + k], 'PX', ARGV[5]) end
end

redis.call('HSET', KEYS[1], ARGV[1], ARGV[2])
if is_duplicate then return {'already'} end

redis.call('SET', KEYS[2], '', 'PX', ARGV[3])
local reply = {'forwarded'}
local i = 6 + payloads
for k = 3 + payloads, #KEYS do
  local arg_count = tonumber(ARGV[i])
  local id = redis.pcall('XADD', KEYS[k], unpack(ARGV, i + 1, i + arg_count))
  if type(id) == 'table' then
    for j = 2, #reply do redis.call('XDEL', KEYS[payloads + j + 1], reply[j]) end
    redis.call('DEL', unpack(KEYS, 2, 2 + payloads))
    if mark then
      redis.call('HSET', KEYS[1], ARGV[1], mark)
    else
      redis.call('HDEL', KEYS[1], ARGV[1])
    end
    return id
  end
  reply[#reply + 1] = id
  i = i + arg_count + 1
end

return reply
