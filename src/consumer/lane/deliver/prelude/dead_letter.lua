-- Requires `clock` and `memory`.
--
-- The arguments of a dead letter: maximum length, `1` to evict or else `0`, ms since
-- the first failure, ms since the last failure, number of metadata fields, the metadata fields, the
-- message fields. The script's last argument is that of `memory`.

-- Returns the maximum length of the stream `key`, and the setting that raises it. `is_small` is whether the new dead
-- letters are known to fit into a stream node. Only larger ones can make the oldest nodes too low a sample.
-- Returns nil if it needs a reading of the memory.
local function dead_letter_limit(key, max_len, evicts, is_small)
  local len = redis.call('XLEN', key)
  local exceeds = len < tonumber(max_len) and exceeds_budget({key}, 10000, evicts == '1', not is_small)
  if exceeds == nil then return nil end
  if exceeds then return math.max(len, 1), 'maxmemory' end
  return tonumber(max_len), 'dead_letters_max_len'
end

local function ago(now, ms) return string.format('%.0f', now - ms) end

-- Adds the dead letter in ARGV from index `first` to `last`, and evicts those beyond `max_len`.
--
-- Calls `on_added(id)` directly after XADD, so that a later failure cannot cause a duplicate.
-- Returns `<id>`, or `<id> <count>` if dead letters were evicted.
local function add_dead_letter(key, first, last, max_len, on_added)
  local first_failure, last_failure, field_count = unpack(ARGV, first + 2, first + 4)
  local now = now_ms()
  local old_len = redis.call('XLEN', key)
  -- Redis 7.2.4 would pass 100000000 as `1e+8`.
  max_len = string.format('%.0f', max_len)
  local id = redis.call('XADD', key, 'MAXLEN', '~', max_len, '*', '!', field_count,
    '!since', ago(now, first_failure), '!until', ago(now, last_failure), unpack(ARGV, first + 5, last))
  on_added(id)
  local trimmed = old_len + 1 - redis.call('XLEN', key)
  return trimmed > 0 and id .. ' ' .. trimmed or id
end

-- Like `add_dead_letter`, for the rest of ARGV. Returns an error reply if the stream is full, or to request a reading.
local function append_dead_letter(key, first, on_added)
  local evicts = ARGV[first + 1]
  local last = #ARGV - 1
  local bytes = 0
  for i = first, last do bytes = bytes + #ARGV[i] end

  local max_len, remedy = dead_letter_limit(key, ARGV[first], evicts, bytes <= 4096)
  if not max_len then return request_reading() end
  if evicts == '0' then
    local len = redis.call('XLEN', key)
    if len >= max_len then
      return redis.error_reply('DEADLETTERSFULL the consumer has ' .. len ..
        ' dead letters; replay and delete them, or raise ' .. remedy)
    end
  end
  return add_dead_letter(key, first, last, max_len, on_added)
end
