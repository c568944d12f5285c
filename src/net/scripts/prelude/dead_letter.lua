-- Appends a dead letter to the stream `key`. Requires `clock` and `memory`.
--
-- ARGV from index `first`: maximum length, `1` to evict or else `0`, maximum age in ms (or 0), ms since
-- the first failure, ms since the last failure, number of metadata fields, the metadata fields, the
-- message fields.
--
-- Calls `on_added(id)` directly after XADD, so that a failed XTRIM cannot cause a duplicate.
-- Returns `<id>`, `<id> <count>` if dead letters were evicted, or an error reply if the stream is full.
local function append_dead_letter(key, first, on_added)
  local max_len, evicts, max_age, first_failure, last_failure, field_count = unpack(ARGV, first, first + 5)
  local now = now_ms()
  local old_len = redis.call('XLEN', key)
  local function ago(ms) return string.format('%.0f', now - ms) end
  local remedy = 'dead_letters_max_len'
  if old_len < tonumber(max_len) and exceeds_budget({key}, 10000, evicts == '1') then
    max_len = math.max(old_len, 1)
    remedy = 'maxmemory'
  end
  if evicts == '0' and old_len >= tonumber(max_len) then
    if max_age ~= '0' then old_len = old_len - redis.call('XTRIM', key, 'MINID', ago(max_age)) end
    if old_len >= tonumber(max_len) then
      return redis.error_reply('DEADLETTERSFULL the consumer has ' .. old_len ..
        ' dead letters; replay and delete them, or raise ' .. remedy)
    end
  end
  local id = redis.call('XADD', key, 'MAXLEN', '~', max_len, '*', '!', field_count,
    '!since', ago(first_failure), '!until', ago(last_failure), unpack(ARGV, first + 6))
  on_added(id)
  local trimmed = old_len + 1 - redis.call('XLEN', key)
  if max_age ~= '0' then redis.call('XTRIM', key, 'MINID', '~', ago(max_age)) end
  return trimmed > 0 and id .. ' ' .. trimmed or id
end
