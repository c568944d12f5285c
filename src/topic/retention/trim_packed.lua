-- Deletes some of the oldest packed entries before an ID, but keeps a minimum number of messages.
--
-- KEYS: 1 stream.
-- ARGV: 1 the lowest ID to keep, 2 the number of messages to keep.
-- Reply: the number of deleted messages. Repeat the call until it is 0.
local state = stream_state(KEYS[1])
return trim_packed(KEYS[1], state, state['entries-added'] - ARGV[2], ARGV[1])
