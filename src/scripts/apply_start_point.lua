-- Moves all positions to a start point, unless another instance is running.
--
-- KEYS: 1 position hash, 2 metadata hash, 3 ownership hash, 4 expiry set.
-- ARGV: 1 start point label, 2 this instance's presence field, then for each partition its number,
--   position value and ordinal (or empty).
-- Reply: an empty string on success, `done` if already applied, or the presence field of another
--   live instance.
local positions_key, meta_key, owners_key, expiries_key = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local now = now_ms()
if redis.call('HGET', meta_key, 'startFrom') == ARGV[1] then return 'done' end
for _, field in ipairs(redis.call('HKEYS', owners_key)) do
  if string.sub(field, 1, 2) == 'i:' and field ~= ARGV[2] and not is_expired(expiries_key, field, now) then
    return field
  end
end
for i = 3, #ARGV, 3 do
  -- Only a reset moves the high-water mark of a transactional handler.
  if redis.call('HGET', meta_key, ARGV[i] .. ':mark') == '1' then
    redis.call('HSET', positions_key, '__reset:' .. ARGV[i], string.match(ARGV[i + 1], '^[^|]*'))
  end
  redis.call('HSET', positions_key, ARGV[i], ARGV[i + 1])
  -- The checkpoint of a spread topic must not undo the move.
  redis.call('HDEL', meta_key, ARGV[i] .. ':history')
  if ARGV[i + 2] ~= '' then redis.call('HSET', meta_key, ARGV[i] .. ':ordinal', ARGV[i + 2]) end
end
redis.call('HSET', meta_key, 'startFrom', ARGV[1])
return ''
