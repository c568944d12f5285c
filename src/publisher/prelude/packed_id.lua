-- Returns the ID of a new entry of `count` messages, given the result of `stream_state`.
-- Requires `clock`.
local function packed_id(state, count)
  local ms, seq = string.match(state['last-generated-id'], '(%d+)%-(%d+)')
  local added = state['entries-added']
  -- Another client may have added an entry whose sequence part is above the offset.
  ms = math.max(now_ms(), ms + (tonumber(seq) > added and 1 or 0))
  return string.format('%.0f-%.0f', ms, added + count)
end
