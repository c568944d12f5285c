-- Functions for packed entries. `wire/packed.rs` describes the format. Requires `map`.
--
-- The stream's `entries-added` counts messages, so it is the offset of the last one. It is stored in
-- the stream's key, and therefore survives a failover or restore together with the entries.
local function stream_state(stream)
  if redis.call('EXISTS', stream) == 1 then return to_map(redis.call('XINFO', 'STREAM', stream)) end
  return {['last-generated-id'] = '0-0', ['entries-added'] = 0}
end

-- Returns the ID of a new entry of `count` messages. Requires `clock`.
local function packed_id(state, count)
  local ms, seq = string.match(state['last-generated-id'], '(%d+)%-(%d+)')
  local added = state['entries-added']
  -- Another client may have added an entry whose sequence part is above the offset.
  ms = math.max(now_ms(), ms + (tonumber(seq) > added and 1 or 0))
  return string.format('%.0f-%.0f', ms, added + count)
end
