-- Republishes a dead letter and records the replay.
--
-- KEYS: 1 dead-letter stream, 2 dead-letter metadata, 3 target stream, 4 external payload and 5 its index (optional).
-- ARGV: dead-letter ID; with a payload, its TTL in ms (or 0) and the body; the new ID for `entry_id`, or
--   `create` to also create the target stream;
--   the message fields.
-- Reply: `d<new ID>`, `a<record>` if already replayed, `g` if the dead letter is missing, or `n` if
--   the target stream is missing.
local dead_letters_key, records_key, stream = unpack(KEYS)
local id = ARGV[1]
local record = redis.call('HGET', records_key, id)
if record then return 'a' .. record end
if #redis.call('XRANGE', dead_letters_key, id, id) == 0 then return 'g' end

-- Everything that can fail precedes XADD, because a replay without its record would be repeated.
check_permission('HSET', records_key, id, '')
prune_records(dead_letters_key, records_key)
local now = now_ms()

local first = 2
local payload = KEYS[4]
if payload then
  check_payload(payload, KEYS[5])
  first = 4
end

-- Without KEYS[3], the caller publishes: ARGV[2] is the new ID, or is missing to only run the checks.
local new_id = ARGV[2]
if stream and ARGV[first] == 'create' then
  new_id = redis.pcall('XADD', stream, '*', unpack(ARGV, first + 1))
elseif stream then
  new_id = redis.pcall('XADD', stream, 'NOMKSTREAM', entry_id(stream, ARGV[first]), unpack(ARGV, first + 1))
end

if type(new_id) == 'table' then return new_id end
if not new_id then return 'n' end

if payload then store_payload(payload, KEYS[5], new_id, ARGV[2], ARGV[3]) end
redis.call('HSET', records_key, id, string.format('%.0f', now) .. ' ' .. new_id)
return 'd' .. new_id
