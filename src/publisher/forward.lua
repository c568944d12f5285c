-- Publishes the outputs of consecutive source messages, with a dedupe marker for each, and then moves the source's
-- high-water mark. Stops before a message whose write fails, and undoes that one. An invalid mark sorts below all IDs.
--
-- The first source ID to use a name keeps the plain mark and markers, which clients without source
-- IDs also use. Those of any other end in '@' and the ID.
--
-- Caller: idempotency/forward_call.rs.
-- KEYS: 1 high-water mark hash, 2 hash of first source IDs, each source message's plain marker and marker with the source
--   ID, each external payload and its index, each output's stream, and with `keep_latest` each output's index.
-- ARGV: 1 to 3 as for every append, 4 source, 5 number of source messages, 6 the source's field in the hash of first
--   source IDs, 7 source ID, 8 marker TTL in ms, 9 the consumer's field in that hash, 10 payload count, 11 payload TTL in
--   ms (or 0), for each payload the number of its output and the body, for each source message its position and number of
--   outputs, and then the entry of each output. The positions ascend.
-- Reply: the mark before the call, and then for one or more source messages: the ID of each output, 'already' or 'behind'.
--   If the first message fails, its error.
local source = ARGV[4]
local source_id = ARGV[7]
local marker_offset = 1
local first_id = redis.call('HGET', KEYS[2], ARGV[6])
if not first_id then
  redis.call('HSET', KEYS[2], ARGV[6], source_id)
elseif first_id ~= source_id then
  source = source .. '@' .. source_id
  marker_offset = 2
end

-- A replay of dead letters looks for forwarding consumers by their current names.
local consumer = ARGV[9]
if consumer ~= ARGV[6] and not redis.call('HGET', KEYS[2], consumer) then
  redis.call('HSET', KEYS[2], consumer, source_id)
end

-- Add 2s for source message s, 2k for payload k, and k for output k.
local messages, payloads = tonumber(ARGV[5]), tonumber(ARGV[10])
local payload_keys, positions = 1 + 2 * messages, 10 + 2 * payloads
local streams, entries = 2 + 2 * messages + 2 * payloads, 11 + 2 * payloads + 2 * messages
local outputs = #ARGV - entries

local mark = string.match(redis.call('HGET', KEYS[1], source) or '', '^%d+%-%d+$')
local reply = {mark or ''}
local first, done, is_behind = 1, 0, false
while mark and first <= messages and not id_less(mark, ARGV[positions + 2 * first]) do
  local is_known = redis.call('EXISTS', KEYS[marker_offset + 2 * first]) == 1
    or not id_less(ARGV[positions + 2 * first], mark)
  reply[#reply + 1] = is_known and 'already' or 'behind'
  is_behind = is_behind or not is_known
  first, done = first + 1, done + ARGV[positions + 2 * first + 1]
end
-- The caller may have to block at such a message, and no later one may overtake it.
if is_behind or first > messages then return reply end

-- Once a marker is set, a retry replies `already`. So check the later commands first, including those of the undo.
check_permission('HSET', KEYS[1], source, '')
check_permission('DEL', KEYS[marker_offset + 2 * first])
if outputs > messages then check_permission('XDEL', KEYS[streams + 1], '0-0') end
for k = 1, payloads do check_payload(KEYS[payload_keys + 2 * k], KEYS[payload_keys + 2 * k + 1]) end
local counts, partitions = {}, {}
for k = done + 1, outputs do counts[KEYS[streams + k]] = (counts[KEYS[streams + k]] or 0) + 1 end
for k = done + 1, outputs do
  local stream = KEYS[streams + k]
  partitions[stream] = partitions[stream] or open_partition(stream, KEYS[streams + outputs + k], ARGV[1], counts[stream])
end

local ids, has_undone = {}, false

-- Appends the outputs after `done` up to `last`, or none of them. Returns the error.
local function append(last)
  -- An undo discards the unwritten changes of the indexes, and the stream may have been trimmed since the earlier ones.
  if last > done + 1 and #KEYS > streams + outputs then
    for _, partition in pairs(partitions) do
      if partition.index.values then close_partition(partition) end
    end
  end

  for k = done + 1, last do
    local entry = ARGV[entries + k]
    local id = add_entry(partitions[KEYS[streams + k]], entry, true, cmsgpack.unpack(entry))
    if type(id) == 'table' then
      for j = done + 1, k - 1 do
        redis.call('XDEL', KEYS[streams + j], ids[j])
        ids[j], has_undone = nil, true
      end
      return id
    end
    ids[k] = id
  end
  for k = done + 1, last do reply[#reply + 1] = ids[k] end
end

local position
for s = first, messages do
  local marker, last = KEYS[marker_offset + 2 * s], done + ARGV[positions + 2 * s + 1]
  local set = redis.pcall('SET', marker, '', 'NX', 'PX', ARGV[8])
  local failure = set and set.err and set
  if not set then
    reply[#reply + 1] = 'already'
  elseif not failure then
    failure = append(last)
    if failure then redis.call('DEL', marker) end
  end

  if failure and s == 1 then return failure end
  if failure then break end
  position, done = ARGV[positions + 2 * s], last
end

if position then redis.call('HSET', KEYS[1], source, position) end
for k = 1, payloads do
  local id, key = ids[tonumber(ARGV[10 + 2 * k])], payload_keys + 2 * k
  if id then store_payload(KEYS[key], KEYS[key + 1], id, ARGV[11], ARGV[11 + 2 * k]) end
end
-- An index must not get an output that was undone.
if not has_undone then
  for _, partition in pairs(partitions) do close_partition(partition) end
end
return reply
