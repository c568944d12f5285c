-- Appends an entry unless its dedupe marker exists.
--
-- KEYS: 1 stream, 2 marker, and optionally 3 the index of latest messages, or 3 an external payload and 4 its index.
-- ARGV: marker TTL in ms; with a payload, its TTL in ms (or 0) and the body; the XADD arguments after the key.
-- Reply: the entry ID, or `=<marker value>` for a duplicate.
local id = redis.call('GET', KEYS[2])
if id and id ~= '' then return '=' .. id end

-- An empty marker counts as absent. Writing it raises any permission error before the append.
redis.call('SET', KEYS[2], '', 'PX', ARGV[1])
local first = 2
if KEYS[4] then
  check_payload(KEYS[3], KEYS[4])
  first = 4
end

if #KEYS == 3 then
  id = append_latest(KEYS[1], KEYS[3], ARGV, first)
else
  id = redis.pcall('XADD', KEYS[1], entry_id(KEYS[1], ARGV[first]), unpack(ARGV, first + 1))
end
if type(id) == 'table' then return id end

if KEYS[4] then store_payload(KEYS[3], KEYS[4], id, ARGV[2], ARGV[3]) end
redis.call('SET', KEYS[2], id, 'PX', ARGV[1])
return id
