-- Appends an entry unless its dedupe marker exists.
--
-- KEYS: 1 stream, 2 marker, 3.. as for `append_entries`.
-- ARGV: 1 to 3 as for every append, 4 marker TTL in ms, 5 the ID for `entry_id`, 6.. as for `append_entries`.
-- Reply: the entry ID, or `=<marker value>` for a duplicate.
local id = redis.call('GET', KEYS[2])
if id and id ~= '' then return '=' .. id end

-- An empty marker counts as absent. Writing it raises any permission error before the append.
redis.call('SET', KEYS[2], '', 'PX', ARGV[4])
id = append_entries(3, 6, entry_id(KEYS[1], ARGV[5]))
if type(id) ~= 'table' then redis.call('SET', KEYS[2], id, 'PX', ARGV[4]) end
return id
