-- Requires `clock` and `memory`.
--
-- The arguments of a dead letter: maximum length, what to do if the stream is full, ms since
-- the first failure, ms since the last failure, number of metadata fields, the metadata fields, the
-- message fields. The script's last argument is that of `memory`.

-- See `WhenLettersFull` in dead_letter.rs.
local REJECT, EVICT, DROP = '0', '1', '2'
-- Replaces the ID of a dead letter that was dropped. No entry can have it.
local DROPPED = '0-0'

-- Returns the maximum length of the stream `key`, and the setting that raises it. `is_small` is whether the new dead
-- letters are known to fit into a stream node. Only larger ones can make the oldest nodes too low a sample.
-- Returns nil if it needs a reading of the memory.
local function dead_letter_limit(key, max_len, when_full, is_small)
  local len = redis.call('XLEN', key)
  local samples, share = 10000, 1
  if when_full == DROP then
    -- Health reports the stream from half of its length. The rest is for messages that would block.
    max_len, share = math.floor((max_len - 1) / 2), 0.5
    -- Nothing slows down the drops, so a large sample for each would overload the server.
    if is_small then samples = 200 end
  end

  local exceeds = len < tonumber(max_len) and exceeds_budget({key}, samples, when_full == EVICT, not is_small, share)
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
-- A dead letter that is dropped has the ID `DROPPED`, also for `on_added`.
local function append_dead_letter(key, first, on_added)
  local when_full = ARGV[first + 1]
  local last = #ARGV - 1
  local bytes = 0
  for i = first, last do bytes = bytes + #ARGV[i] end

  local max_len, remedy = dead_letter_limit(key, ARGV[first], when_full, bytes <= 4096)
  if not max_len then return request_reading() end
  local len = redis.call('XLEN', key)
  if len >= max_len and when_full == DROP then
    on_added(DROPPED)
    return DROPPED
  elseif len >= max_len and when_full == REJECT then
    return redis.error_reply('DEADLETTERSFULL the consumer has ' .. len ..
      ' dead letters; replay and delete them, or raise ' .. remedy)
  end
  return add_dead_letter(key, first, last, max_len, on_added)
end
