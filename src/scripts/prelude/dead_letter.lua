-- Appends a dead letter to the stream `key` and trims the stream. Requires `clock`.
--
-- ARGV from index `first`: maximum length, maximum age in ms (or 0), ms since the first failure,
-- ms since the last failure, number of metadata fields, the metadata fields, the message fields.
--
-- Calls `on_added(id)` directly after XADD, so that a failed XTRIM cannot cause a duplicate.
-- Returns `<id>`, or `<id> <count>` if the length limit removed dead letters.
local function append_dead_letter(key, first, on_added)
  local max_len, max_age, first_failure, last_failure, field_count = unpack(ARGV, first, first + 4)
  local now, old_len = now_ms(), redis.call('XLEN', key)
  local function ago(ms) return string.format('%.0f', now - ms) end
  local id = redis.call('XADD', key, 'MAXLEN', '~', max_len, '*', '!', field_count,
    '!since', ago(first_failure), '!until', ago(last_failure), unpack(ARGV, first + 5))
  on_added(id)
  local trimmed = old_len + 1 - redis.call('XLEN', key)
  if max_age ~= '0' then redis.call('XTRIM', key, 'MINID', '~', ago(max_age)) end
  return trimmed > 0 and id .. ' ' .. trimmed or id
end
