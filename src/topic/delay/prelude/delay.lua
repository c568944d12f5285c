-- Adds items to a delay queue. Times use the server clock.
--
-- KEYS: 1 delay queue, 2 item hash, 3 scheduler lock.
-- ARGV: 1 scheduler token, 2 lock TTL in ms.
local time = redis.call('TIME')
local micros = time[1] * 1000000 + time[2]
local now = math.ceil(micros / 1000)
local first_due = tonumber(redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2])

local function due_time(mode, ms)
  return tonumber(ms) + (mode == 'after' and now or 0)
end

-- Maps due times to scores. The age of an item counts from its score, so a time that is long past becomes one second ago.
-- Such times stay a microsecond apart, which keeps their order, also from one call to the next.
local function scores_of(due_times)
  table.sort(due_times)
  local scores = {}
  local earliest = micros - 1000000
  for _, due in ipairs(due_times) do
    scores[due] = math.max(due, earliest / 1000)
    earliest = earliest + 1
  end
  return scores
end

-- The current lock holder would notice too late that a new first item is due soon.
local function take_lock_if_first(due)
  if due - now >= 2000 or first_due and first_due <= due then return false end
  redis.call('SET', KEYS[3], ARGV[1], 'PX', ARGV[2])
  return true
end

-- Items with the same due time must sort in insertion order.
local function store_unnamed(due, item)
  local last = redis.call('ZREVRANGEBYSCORE', KEYS[1], due, due, 'LIMIT', 0, 1)[1] or ''
  -- A generated ID is `<16 digits of µs>-<scheduler token>`. Any other ID is a name, and is ignored.
  last = #last == 33 and tonumber(string.match(last, '^(%d+)%-' .. string.rep('%x', 16) .. '$') or 0)

  -- From 2^53 on, adding 1 has no effect, and the loop below would not end.
  if last and last >= micros and last < 9.007e15 then micros = last + 1 end
  local id
  repeat
    id = string.format('%016.0f-%s', micros, ARGV[1])
    micros = micros + 1
  until redis.call('HSETNX', KEYS[2], id, item) == 1
  return id
end

-- Replaces the item with this name, or generates an ID if the name is empty. Returns the ID.
local function add_item(name, due, item)
  local id = name
  if name == '' then id = store_unnamed(due, item) else redis.call('HSET', KEYS[2], id, item) end
  redis.call('ZADD', KEYS[1], due, id)
  return id
end
