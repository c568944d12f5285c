-- Stores the reset markers and positions of several partitions.
--
-- A forward reset must not repeat messages. The marker has the format of RedisEvents, so a copy of it
-- in the metadata field `<partition>:forward` records that.
--
-- KEYS: 1 position hash, 2 metadata hash.
-- ARGV: for each partition its number, marker and position value, the ID of the position that the
--   caller has checked (or empty if messages may be repeated), and the ordinal (or empty).
-- Reply: nil.
local positions_key, meta_key = unpack(KEYS)

for i = 1, #ARGV, 5 do
  local partition, marker, value, checked, ordinal = unpack(ARGV, i, i + 4)
  local marker_field = '__reset:' .. partition
  local forward_field = partition .. ':forward'
  local stored, earlier = unpack(redis.call('HMGET', positions_key, partition, marker_field))

  -- A rewind that is not applied yet has already given up the later progress.
  local follows_rewind = earlier and earlier ~= redis.call('HGET', meta_key, forward_field)
  if checked ~= '' and not follows_rewind then
    redis.call('HSET', meta_key, forward_field, marker)
    local has_advanced = stored and is_valid_position(stored) and id_less(checked, stored)
    if has_advanced and id_less(value, stored) then
      value = stored
      ordinal = ''
    end
  end

  redis.call('HSET', positions_key, marker_field, marker, partition, value)

  -- The reset is valid without its ordinal, and an error would leave the other partitions as they are.
  if ordinal ~= '' then redis.pcall('HSET', meta_key, partition .. ORDINAL_SUFFIX, ordinal) end
end
