-- Adds entries to a partition's index. Requires `head`, `map`, `permission` and `work`.

local function pack_head(index)
  return cmsgpack.pack(index.epoch, index.last, index.count, index.missed, index.starts_until, index.deletions,
    index.cursor, index.partitions, index.floor, index.routes, index.removals)
end

-- Empties the index. It then lacks all entries that the stream still has.
local function restart_index(index)
  local _, removed = stream_counts(index.stream)
  redis.call('UNLINK', index.key)
  index.epoch, index.last, index.count, index.missed = index.epoch + 1, '0-0', removed, 0
  index.deletions, index.cursor = 0, '0'
  redis.call('HSET', index.key, '', pack_head(index))
end

-- Adds the next entry of the stream, whose fields are `fields[first]` to `fields[last]`.
local function store_latest(index, id, fields, first, last)
  index.routes = '?'
  if fields[last - 1] == 'u' then last = last - 2 end
  local key = ''
  for i = first, last, 2 do
    if fields[i] == 'k' then
      key = fields[i + 1]
    elseif fields[i] == 't' and fields[i + 1] == 'streamlane-deletion' then
      index.deletions = index.deletions + 1
    end
  end

  if index.epoch == 0 then index.epoch = (string.match(id, '^%d+') % 2 ^ 40 + 1) * 1024 end
  index.last, index.count = id, index.count + 1
  if key == '' then return redis.call('HSET', index.key, '', pack_head(index)) end
  redis.call('HSET', index.key, '', pack_head(index), key, cmsgpack.pack(id, unpack(fields, first, last)))
end

-- Adds at most `limit` of the entries that the index lacks. Returns whether it is then current.
local function catch_up(index, limit)
  if is_current(index) then return true end
  if not count_missed(index, false) then restart_index(index) end
  index.routes = '?'

  local bytes = 0
  for _ = 1, limit do
    local entry = redis.call('XRANGE', index.stream, '(' .. index.last, '+', 'COUNT', 1)[1]
    if not entry then return true end

    local values = to_map(entry[2])
    -- A body that is stored externally is deleted with its entry, so the index needs a copy.
    local payload = values.b == '' and string.match(values.x or '', '^%x+')
    local body = payload and redis.call('GET', string.gsub(index.key, 'xl:(%b{}):%d+$', 'x:%1:') .. payload)
    if body then values.b, values.x = body, nil end

    local fields = {}
    for name in string.gmatch('btkcphx', '.') do
      if values[name] then
        fields[#fields + 1] = name
        fields[#fields + 1] = values[name]
        bytes = bytes + #values[name]
      end
    end
    store_latest(index, entry[1], fields, 1, #fields)
    if bytes >= MAX_BYTES then break end
  end
  return is_current(index)
end

-- Prepares the index for appends. Everything that can fail happens here, because Redis does not roll back an XADD.
local function open_index(stream, key)
  check_permission('HSET', key, '', '')
  local index = read_index(stream, key)
  -- Two entries for each append are enough to catch up, and keep a chunk of appends short.
  index.is_current = catch_up(index, 2)
  return index
end

-- `args[first]` is the first argument of XADD after the key. Returns where the arguments to use begin, and where their
-- fields do. A stream is not trimmed while the index lacks entries.
local function xadd_args(index, args, first)
  local id = first
  while args[id] ~= '*' do id = id + 1 end
  return index.is_current and first or id, id + 1
end

-- Runs XADD with the arguments from `args[first]` on, and updates the index. Returns the ID or the error.
local function append_latest(stream, key, args, first)
  local index = open_index(stream, key)
  local from, fields = xadd_args(index, args, first)
  local id = redis.pcall('XADD', stream, unpack(args, from))
  if index.is_current and type(id) == 'string' then store_latest(index, id, args, fields, #args) end
  return id
end
