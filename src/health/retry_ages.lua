-- Finds how long ago the unfinished retries and replays of a consumer were first due.
--
-- Reads the start of the retry stream, and the item IDs at both ends of the delay queue. Overdue retries are at its
-- start, and those with the longest backoff at its end.
--
-- KEYS: 1 delay queue, 2 retry stream.
-- Reply: a partition and its highest age in ms, for each partition that has such a message.
local COUNT = 50
local now = now_ms()
local ages = {}

local function record(partition, due)
  if partition and due and due >= 0 and due < now then
    ages[partition] = math.max(ages[partition] or 0, now - due)
  end
end

-- See `retry_args` in consumer/queue/reject.rs for the format of an item ID.
local function visit_items(first, last)
  local items = redis.call('ZRANGE', KEYS[1], first, last, 'WITHSCORES')
  for i = 1, #items, 2 do
    local partition, entry_ms, first_due = string.match(items[i], '^r?(%d+)%-%d+%-(%d+)%-%d+%-?(%d*)$')
    if partition then
      -- A skip request sets the score to 0, but a retry is never due before its message was stored.
      record(partition, tonumber(first_due) or math.max(tonumber(items[i + 1]) or 0, tonumber(entry_ms)))
    end
  end
  return #items / 2
end

if visit_items(0, COUNT - 1) == COUNT then visit_items(-COUNT, -1) end

-- See consumer/lane/read/retry_metadata.rs for the fields.
visit_range('XRANGE', KEYS[2], '-', '+', COUNT, function(entry)
  local fields = entry[2]
  local count = fields[1] == '!' and tonumber(fields[2]) or 0
  local metadata = {}
  for i = 1, math.min(#fields, 2 * count), 2 do metadata[fields[i]] = fields[i + 1] end
  record(metadata['!partition'], tonumber(metadata['!due'] or string.match(entry[1], '^%d+')))
end)

local reply = {}
for partition, age in pairs(ages) do
  reply[#reply + 1] = partition
  reply[#reply + 1] = age
end
return reply
