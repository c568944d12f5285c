-- Returns the fields of XINFO STREAM for a packed stream, which need not exist. Requires `map`.
-- `wire/packed.rs` describes the format.
--
-- The stream's `entries-added` counts messages, so it is the offset of the last one. It is stored in
-- the stream's key, and therefore survives a failover or restore together with the entries.
local function stream_state(stream)
  if redis.call('EXISTS', stream) == 1 then
    -- Lua hashes every string that it receives. This form of XINFO returns one entry instead of two.
    local state = to_map(redis.call('XINFO', 'STREAM', stream, 'FULL', 'COUNT', 1))
    state['first-entry'] = state['entries'][1]
    return state
  end
  return {['last-generated-id'] = '0-0', ['entries-added'] = 0}
end
