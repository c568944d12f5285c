-- Returns the millisecond of new entries, given the result of `stream_state`.
-- Requires `clock`.
local function packed_ms(state)
  local ms, seq = string.match(state['last-generated-id'], '(%d+)%-(%d+)')
  -- Another client may have added an entry whose sequence part is above the offset.
  return math.max(now_ms(), ms + (tonumber(seq) > state['entries-added'] and 1 or 0))
end

-- Returns the ID of a new entry of one message.
local function packed_id(state)
  return string.format('%.0f-%.0f', packed_ms(state), state['entries-added'] + 1)
end
