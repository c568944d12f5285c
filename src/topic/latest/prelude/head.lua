-- Reads the head of a partition's index. Requires `map`. See `topic::latest` for the meaning of its values.

local function read_index(stream, key)
  local head = redis.call('HGET', key, '') or cmsgpack.pack(0, '0-0', 0, 0, 0, 0, '0', 0, '', '', 0)
  -- The scripts of releases before 0.6 write only the first seven values.
  local epoch, last, count, missed, starts_until, deletions, cursor, partitions, floor, routes, removals =
    cmsgpack.unpack(head)
  -- They also keep the deletions that hide a value, without counting them.
  if not partitions and deletions == 0 then deletions = 1 end
  return {stream = stream, key = key, epoch = epoch, last = last, count = count, missed = missed,
    starts_until = starts_until, deletions = deletions, cursor = cursor, partitions = partitions or 0,
    floor = floor or '', routes = routes or '?', removals = removals or 2 * count}
end

-- Returns whether the stream has no entry that the index lacks.
local function is_current(index)
  return not redis.call('XREVRANGE', index.stream, '+', '(' .. index.last, 'COUNT', '1')[1]
end

-- Returns the number of entries ever added, the number removed, the last ID and the first.
local function stream_counts(stream)
  if redis.call('EXISTS', stream) == 0 then return 0, 0, '0-0', '0-0' end
  local info = to_map(redis.call('XINFO', 'STREAM', stream))
  local added, last = info['entries-added'], info['last-generated-id']
  return added, added - info['length'], last, info['first-entry'] and info['first-entry'][1] or last
end

-- Counts the entries that were removed before the index had them. `current` is the result of `is_current`.
--
-- Changes nothing and returns false if they were all added while `keep_latest` was being turned on. The index
-- must then start again with the remaining entries, because some of its values may be outdated.
local function count_missed(index, current)
  local added, removed, last, first = stream_counts(index.stream)
  local count = current and added or math.max(removed, index.count)
  if count > index.count then
    if tonumber(string.match(current and last or first, '^%d+')) <= index.starts_until then return false end
    index.missed = index.missed + count - index.count
  end
  index.count = count
  -- The stream can also have been deleted and recreated.
  if current then index.last = last end
  return true
end
