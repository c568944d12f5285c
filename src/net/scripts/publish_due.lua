-- Publishes due items, ordered by due time and then by ID. Safe to retry. Stops after MAX_BYTES
-- to avoid blocking the server.
--
-- A failed item is dead-lettered or postponed by a minute. An item with an unknown target is
-- postponed by a second, because the topic may have grown. An item for a full target is skipped.
--
-- KEYS: 1 delay queue, 2 item hash, 3 dead-letter stream for corrupt items (KEYS[1] if there is
--   none), 4.. target streams.
-- ARGV: 1 maximum number of items, 2 MAXLEN operator (empty for no trimming), 3 maximum length,
--   4 one character per target, `1` if it is full, 5 the item after which to start, 6.. the first
--   XADD arguments of a dead letter, after the key.
-- Reply: the number published, ms until the next item (or -1), their bytes, the last skipped item,
--   then an ID and an error for each failed item.
--   An empty ID marks an error that affects all items, such as READONLY, and ended the run.
local now = now_ms()
local reply = {0, -1, 0, ''}
local published = 0
local bytes = 0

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

local function decode(item)
  local ok, parts = single_result(pcall(cmsgpack.unpack, item))
  if not ok or type(parts) ~= 'table' then return end
  if #parts < 5 or #parts % 2 == 0 then return end
  for i = 1, #parts do
    if type(parts[i]) ~= 'string' then return end
  end
  return parts, tonumber(parts[1])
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
    local args = {unpack(ARGV, 6)}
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
local limit = tonumber(ARGV[1])
local count = string.find(ARGV[4], '1', 1, true) and 3 * limit or limit
local first = redis.call('ZRANGE', KEYS[1], skipped, skipped + count - 1, 'WITHSCORES')
for i = 1, #first, 2 do
  local id = first[i]
  if published >= limit or bytes >= MAX_BYTES or tonumber(first[i + 1]) > now then break end
  local item = redis.call('HGET', KEYS[2], id)
  if not item then
    remove(id)
    report(id, 'the item is missing, so the message is lost')
  else
    bytes = bytes + #item
    local parts, target = decode(item)
    if not target then
      dead_letter(id, item, 'the item is corrupt')
    elseif target < 1 or not KEYS[3 + target] then
      postpone(id, 1000, 'unknown partition')
    elseif string.sub(ARGV[4], target, target) == '1' then
      skipped = skipped + 1
      reply[4] = id
    else
      local err = try(function()
        if ARGV[2] == '' then
          redis.call('XADD', KEYS[3 + target], '*', unpack(parts, 4))
        else
          redis.call('XADD', KEYS[3 + target], 'MAXLEN', ARGV[2], ARGV[3], '*', unpack(parts, 4))
        end
      end)
      if not err then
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
