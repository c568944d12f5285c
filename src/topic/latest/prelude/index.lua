-- Changes a partition's index. Requires `head`, `map` and `work`.

local function pack_head(index)
  return cmsgpack.pack(index.epoch, index.last, index.count, index.missed, index.starts_until, index.deletions,
    index.cursor, index.partitions, index.floor, index.routes, index.removals)
end

-- Stores the head, and the last value of each key that `apply_entry` has received.
local function write_index(index)
  -- Lua passes at most 8,000 arguments.
  local values = index.values or {}
  for i = 2001, #values, 2000 do redis.call('HSET', index.key, unpack(values, i, math.min(#values, i + 1999))) end
  redis.call('HSET', index.key, '', pack_head(index), unpack(values, 1, math.min(#values, 2000)))
  index.values, index.places = nil, nil
end

-- Empties the index. It then lacks all entries that the stream still has.
local function restart_index(index)
  local _, removed = stream_counts(index.stream)
  redis.call('UNLINK', index.key)
  index.epoch, index.last, index.count, index.missed = index.epoch + 1, '0-0', removed, 0
  index.deletions, index.cursor = 0, '0'
  write_index(index)
end

-- Applies the next entry of the stream. `entry` has its fields as MessagePack strings. Call `write_index` afterwards.
local function apply_entry(index, id, entry, key, type)
  if index.epoch == 0 then index.epoch = (string.match(id, '^%d+') % 2 ^ 40 + 1) * 1024 end
  index.last, index.count = id, index.count + 1
  if key == '' then return end

  if type == 'streamlane-deletion' then index.deletions = index.deletions + 1 end
  local value, values, places = '\217' .. string.char(#id) .. id .. entry, index.values, index.places
  -- Most scripts apply one entry, and need no second table.
  if not values then
    index.values = {key, value}
    return
  elseif not places then
    places = {[values[1]] = 1}
    index.places = places
  end
  local place = places[key] or #values + 1
  places[key], values[place], values[place + 1] = place, key, value
end

-- Stores at most `limit` of the entries that the index lacks. Returns whether it is then current.
local function catch_up(index, limit)
  if not count_missed(index, false) then restart_index(index) end
  index.routes = '?'

  local bytes = 0
  for _ = 1, limit do
    local entry = bytes < MAX_BYTES and redis.call('XRANGE', index.stream, '(' .. index.last, '+', 'COUNT', '1')[1]
    if not entry then break end

    local values = to_map(entry[2])
    -- A body that is stored externally is deleted with its entry, so the index needs a copy.
    local payload = values.b == '' and string.match(values.x or '', '^%x+')
    local body = payload and redis.call('GET', string.gsub(index.key, 'xl:(%b{}):%d+$', 'x:%1:') .. payload)
    if body then values.b, values.x = body, nil end

    local fields = ''
    for name in string.gmatch('btkcphx', '.') do
      if values[name] then fields = fields .. cmsgpack.pack(name, values[name]) end
    end
    bytes = bytes + #fields
    apply_entry(index, entry[1], fields, values.k or '', values.t)
  end
  write_index(index)
  return is_current(index)
end
