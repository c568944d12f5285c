-- Counts the messages in a stream of packed entries.
--
-- KEYS: 1 stream.
local state = stream_state(KEYS[1])
return math.max(state['entries-added'] - offset_before(state, state['first-entry']), 0)
