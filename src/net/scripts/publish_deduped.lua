-- Appends an entry unless its dedupe marker exists.
--
-- KEYS: 1 stream, 2 marker, 3 external payload (optional).
-- ARGV: marker TTL in ms; with a payload, its TTL in ms and the body; the XADD arguments after the key.
-- Reply: the entry ID, or `=<marker value>` for a duplicate.
local id = redis.call('GET', KEYS[2])
if id and id ~= '' then return '=' .. id end

-- An empty marker counts as absent. Writing it raises any permission error before the append.
redis.call('SET', KEYS[2], '', 'PX', ARGV[1])
local first = 2
if KEYS[3] then
  redis.call('SET', KEYS[3], ARGV[3], 'PX', ARGV[2])
  first = 4
end

id = redis.pcall('XADD', KEYS[1], entry_id(KEYS[1], ARGV[first]), unpack(ARGV, first + 1))
if type(id) == 'table' then
  -- A failed cleanup must not hide the XADD error.
  if KEYS[3] then redis.pcall('DEL', KEYS[3]) end
  return id
end

redis.call('SET', KEYS[2], id, 'PX', ARGV[1])
return id
