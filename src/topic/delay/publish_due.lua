-- Publishes due items, ordered by due time and then by ID. Safe to retry. Stops after MAX_BYTES
-- to avoid blocking the server.
--
-- A failed item is dead-lettered or postponed by a minute. An item with an unknown target is
-- postponed by a second, because the topic may have grown. An item for a full target is skipped.
--
-- KEYS: 1 delay queue, 2 item hash, 3 dead-letter stream for corrupt items (KEYS[1] if there is
--   none), 4 topic metadata (KEYS[1] unless the targets are all partitions), 5.. target streams,
--   and with `keep_latest` the index of each.
-- ARGV: 1 to 3 as for every append, with the number of targets as the count, 4 one character per target,
--   `1` if it is full, 5 the item after which to start, 6 maximum number of items,
--   7.. the first XADD arguments of a dead letter, after the key.
-- Reply: the number published, ms until the next item (or -1), their bytes, the last skipped item,
--   then an ID and an error for each failed item.
--   An empty ID marks an error that affects all items, such as READONLY, and ended the run.
local now = now_ms()
local reply = {0, -1, 0, ''}
local published = 0
local bytes = 0
local targets = tonumber(ARGV[1])

-- Both checks must be atomic with the appends, or an item could reach its key's old partition after a growth.
if KEYS[4] ~= KEYS[1] then
  local meta = redis.call('HMGET', KEYS[4], 'partitions', 'delaysHeldUntilMs')
  -- The caller would never learn a count that `TopicRecord::parse` rejects.
  local recorded = tonumber(string.match(meta[1] or '', '^%d+$') or 0)
  local has_grown = recorded > targets and recorded <= 65536
  local is_held = (tonumber(meta[2] or '') or 0) > now

  -- Either lasts about a second or more, so a retry in 100 ms adds little delay.
  if has_grown or is_held then return {0, 100, 0, ''} end
end

-- The number of items at the start of the queue that wait for a full target.
local skipped = 0
local rank = ARGV[5] ~= '' and redis.call('ZRANK', KEYS[1], ARGV[5])

-- A named item may have been replaced by a later one, behind items that were never skipped.
if rank and tonumber(redis.call('ZRANGE', KEYS[1], rank, rank, 'WITHSCORES')[2]) <= now then
  skipped, reply[4] = rank + 1, ARGV[5]
end

local function report(id, reason)
  reply[#reply + 1] = id
  reply[#reply + 1] = reason
end

local function postpone(id, ms, reason)
  redis.call('ZADD', KEYS[1], now + ms, id)
  report(id, reason .. '; retrying in ' .. (ms == 1000 and 'a second' or 'a minute'))
end

local function remove(id)
  redis.call('ZREM', KEYS[1], id)
  redis.call('HDEL', KEYS[2], id)
end

-- Rejects trailing data, which cmsgpack returns as extra values.
local function single_result(...)
  if select('#', ...) == 2 then return ... end
end

-- Returns the 1-based target for an `item::Destination`, or nil if it is invalid.
local function target_of(destination)
  if #destination ~= 17 or not string.find(destination, '^#%x+$') then return tonumber(destination) end

  -- Lua's numbers are exact only up to 2^53, so the remainder is computed from two halves.
  local high = tonumber(string.sub(destination, 2, 9), 16)
  local low = tonumber(string.sub(destination, 10), 16)
  return (high % targets * 2 ^ 32 + low) % targets + 1
end

local function decode(item)
  local ok, parts = single_result(pcall(cmsgpack.unpack, item))
  if not ok or type(parts) ~= 'table' then return end
  if #parts < 3 or #parts % 2 == 0 then return end
  for i = 1, #parts do
    if type(parts[i]) ~= 'string' then return end
  end
  return parts, target_of(parts[1])
end

local function try(f)
  local ok, err = pcall(f)
  if not ok then return type(err) == 'table' and err.err or tostring(err) end
end

local function affects_all_items(reason)
  for _, text in ipairs({'READONLY ', 'MISCONF ', 'NOREPLICAS ', 'NOPERM', 'ACL failure',
    'user executing the script'}) do
    if string.find(reason, text, 1, true) then return true end
  end
end

local function dead_letter(id, item, reason)
  local err = 'no dead-letter stream'
  if KEYS[3] ~= KEYS[1] then
    local args = {unpack(ARGV, 7)}
    for _, text in ipairs({'!since', now, '!until', now, '!error', reason, 'item', item}) do
      args[#args + 1] = text
    end
    err = try(function() redis.call('XADD', KEYS[3], unpack(args)) end)
  end
  if err then return postpone(id, 60000, reason .. '; cannot dead-letter it: ' .. err) end
  remove(id)
  report(id, reason .. '; dead-lettered')
end

-- Fail now if ZREM is denied, because every retry would publish the same item again.
check_permission('ZREM', KEYS[1], '')

-- Skipping an item takes a third of the time of publishing it, and the other targets wait until all are skipped.
local limit = tonumber(ARGV[6])
local count = string.find(ARGV[4], '1', 1, true) and 3 * limit or limit
local first = redis.call('ZRANGE', KEYS[1], skipped, skipped + count - 1, 'WITHSCORES')
for i = 1, #first, 2 do
  local id = first[i]
  if published >= limit or bytes >= MAX_BYTES or tonumber(first[i + 1]) > now then break end

  -- Otherwise the message would stay in the item hash after it is published.
  if i == 1 then check_permission('HDEL', KEYS[2], id) end
  local item = redis.call('HGET', KEYS[2], id)
  if not item then
    remove(id)
    report(id, 'the item is missing, so the message is lost')
  else
    bytes = bytes + #item
    local parts, target = decode(item)
    if not target then
      dead_letter(id, item, 'the item is corrupt')
    elseif target < 1 or target > targets or not KEYS[4 + target] then
      postpone(id, 1000, 'unknown partition')
    elseif string.sub(ARGV[4], target, target) == '1' then
      skipped = skipped + 1
      reply[4] = id
    else
      local err = try(function()
        -- Any other destination was selected with the partition count of its time.
        local routed_with = string.find(parts[1], '^#') and KEYS[4] ~= KEYS[1] and targets or 0
        local partition = open_partition(KEYS[4 + target], KEYS[4 + targets + target], routed_with, 1)
        local result = add_entry(partition, partition.index and cmsgpack.pack(unpack(parts, 2)), true, unpack(parts, 2))
        if type(result) == 'table' then error(result) end
        close_partition(partition)
      end)
      if err and string.find(err, '^GROWN ') then
        reply[1], reply[2] = published, 100
        return reply
      elseif not err then
        remove(id)
        published = published + 1
        reply[3] = reply[3] + #item
      elseif affects_all_items(err) then
        report('', err)
        break
      else
        postpone(id, 60000, err)
      end
    end
  end
end

reply[1] = published
local head = redis.call('ZRANGE', KEYS[1], skipped, skipped, 'WITHSCORES')
if head[2] then reply[2] = math.max(0, math.ceil(tonumber(head[2]) - now)) end
return reply
