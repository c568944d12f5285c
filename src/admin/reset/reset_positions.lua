-- Stores the reset markers and positions of several partitions.
--
-- A forward reset must not repeat messages. The marker has the format of RedisEvents, so a copy of it
-- in the metadata field `<partition>:forward` records that.
--
-- KEYS: 1 position hash, 2 metadata hash.
-- ARGV: for each partition its number, marker and position value, and the ID of the position that the
--   caller has checked, or empty if messages may be repeated.
-- Reply: nil.
local positions_key, meta_key = unpack(KEYS)

for i = 1, #ARGV, 4 do
  local partition, marker, value, checked = unpack(ARGV, i, i + 3)
  local marker_field = '__reset:' .. partition
  local forward_field = partition .. ':forward'
  local stored, earlier = unpack(redis.call('HMGET', positions_key, partition, marker_field))

  -- A rewind that is not applied yet has already given up the later progress.
  local follows_rewind = earlier and earlier ~= redis.call('HGET', meta_key, forward_field)
  if checked ~= '' and not follows_rewind then
    redis.call('HSET', meta_key, forward_field, marker)
    local has_advanced = stored and is_valid_position(stored) and id_less(checked, stored)
    if has_advanced and id_less(value, stored) then value = stored end
  end

  redis.call('HSET', positions_key, marker_field, marker, partition, value)
end
