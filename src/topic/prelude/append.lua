-- Appends entries to a partition. Requires `permission`, and the `head` and `index` of `topic::latest`.
--
-- Every script that includes this has the same first arguments:
-- ARGV: 1 the partition count with which the keys were routed, 2 the operator of MAXLEN, or empty for no trimming,
--   3 the maximum length.
-- An entry is one string, which has the names and values of its fields as MessagePack strings, starting with b, t and k.

-- Prepares a stream for a number of `entries`. `key` is its index, or nil without `keep_latest`. Everything that can
-- fail happens here, because Redis does not roll back an XADD.
--
-- Refuses a `count` that the topic has outgrown. A negative one is never refused, and 0 means that it is unknown.
local function open_partition(stream, key, count, entries)
  if not key then return {stream = stream, id = '*'} end
  local index = read_index(stream, key)
  count = tonumber(count)
  if count > 0 and count < index.partitions then
    error(redis.error_reply('GROWN the topic now has ' .. index.partitions .. ' partitions'))
  end
  if count == 0 then
    index.routes = '?'
  elseif index.routes ~= '?' and tonumber(index.routes) ~= count then
    local route = string.format(' %d ', math.abs(count))
    if not string.find(index.routes, route, 1, true) then index.routes = index.routes .. route end
  end

  check_permission('HSET', key, '', '')
  -- Applying a few more entries than it appends is enough to catch up, and keeps the script short.
  local lags = not is_current(index) and not catch_up(index, entries + 1 + entries / 8)

  local id = '*'
  if index.floor ~= '' then
    local _, _, last = stream_counts(stream)
    local time = redis.pcall('TIME')
    local ms = time[1] and math.max(time[1] * 1000 + time[2] / 1000, string.match(last, '^%d+'))
    if ms and ms < tonumber(index.floor) then id = index.floor .. '-*' end
  end
  return {stream = stream, id = id, index = index, lags = lags}
end

-- Appends the `entry` whose fields are the last arguments. Returns its ID or the error. Only `keep_latest` needs the `entry`.
local function add_entry(partition, entry, trims, ...)
  local index = partition.index
  local _, body, t, message_type, k, key, more = ...
  if index then
    local is_regular = t == 't' and k == 'k' and type(body) == 'string' and type(message_type) == 'string'
      and type(key) == 'string'
    for i = 8, more and select('#', ...) or 0, 2 do is_regular = is_regular and type(select(i, ...)) == 'string' end
    -- `catch_up` makes a valid value of any other entry.
    if not is_regular then partition.lags = true end
  end

  local id
  -- A stream is not trimmed while its index lacks entries.
  if trims and ARGV[2] ~= '' and not partition.lags then
    id = redis.pcall('XADD', partition.stream, 'MAXLEN', ARGV[2], ARGV[3], partition.id, ...)
  else
    id = redis.pcall('XADD', partition.stream, partition.id, ...)
  end
  if not index or type(id) == 'table' then return id end

  index.floor = ''
  if not partition.lags then apply_entry(index, id, entry, key, message_type) end
  return id
end

-- Stores the added entries in the index. That cannot be undone.
local function close_partition(partition)
  if partition.index then write_index(partition.index) end
end
