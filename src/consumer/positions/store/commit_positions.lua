-- Commits the positions of several partitions. An unchanged position is not rewritten, so positions
-- strictly increase in the server's command log. A forward reset (see reset_positions.lua) rejects only
-- the positions before its target, so that the next owner repeats nothing if this one stops first.
--
-- KEYS: 1 position hash, 2 metadata hash, 3 ownership hash, 4 expiry set.
-- ARGV: 1 lease token, 2 expiry mode (see consumer/leases/prelude/lease.lua), then for each partition its number,
--   position value, ordinal (or empty) and processed ranges (or empty).
-- Reply: one character per partition: `d` committed, `m` lease missing, `o` owned by another
--   instance, `r` reset pending, `b` behind the stored position.
local positions_key = KEYS[1]
local meta_key = KEYS[2]
local owners_key = KEYS[3]
local expiries_key = KEYS[4]
local token = ARGV[1]
local has_field_ttl = ARGV[2] == 'f'

local function is_behind(value, stored)
  -- Fast path: IDs whose parts have equal lengths compare as strings.
  if value > stored
    and string.find(value, '-', 1, true) == string.find(stored, '-', 1, true)
    and string.find(value, '|', 1, true) == string.find(stored, '|', 1, true) then
    return false
  end
  return is_valid_position(stored) and id_less(value, stored)
end

local partitions = {}
local fields = {}
for i = 3, #ARGV, 4 do
  partitions[#partitions + 1] = ARGV[i]
  fields[#fields + 1] = ARGV[i]
  fields[#fields + 1] = '__reset:' .. ARGV[i]
end

-- Like `check_lease`, but with one command for all partitions.
local owners = redis.call('HMGET', owners_key, unpack(partitions))
if not has_field_ttl then
  local now = now_ms()
  for i, expiry in ipairs(redis.call('ZMSCORE', expiries_key, unpack(partitions))) do
    if expiry and tonumber(expiry) <= now then owners[i] = false end
  end
end

local current = redis.call('HMGET', positions_key, unpack(fields))
local results = {}
local new_positions = {}
local new_meta = {}
for i, partition in ipairs(partitions) do
  local value = ARGV[4 * i]
  local ordinal = ARGV[4 * i + 1]
  local processed = ARGV[4 * i + 2]
  local stored = current[2 * i - 1]
  local reset = pending_reset(current[2 * i])
  if not owners[i] then
    results[i] = 'm'
  elseif owners[i] ~= token then
    results[i] = 'o'
  elseif reset and reset ~= redis.call('HGET', meta_key, partition .. ':forward') then
    results[i] = 'r'
  elseif stored and is_behind(value, stored) then
    results[i] = reset and 'r' or 'b'
  else
    results[i] = 'd'
    if stored ~= value then
      new_positions[#new_positions + 1] = partition
      new_positions[#new_positions + 1] = value
    end
    if ordinal ~= '' then
      new_meta[#new_meta + 1] = partition .. ORDINAL_SUFFIX
      new_meta[#new_meta + 1] = ordinal
    end
    if processed ~= '' then
      new_meta[#new_meta + 1] = partition .. ':processed'
      new_meta[#new_meta + 1] = value .. ' ' .. processed
    end
  end
end

if #new_positions > 0 then redis.call('HSET', positions_key, unpack(new_positions)) end
if #new_meta > 0 then redis.call('HSET', meta_key, unpack(new_meta)) end
return table.concat(results)
