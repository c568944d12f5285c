-- Deletes some of the oldest packed entries before an ID, but keeps a minimum number of messages.
--
-- KEYS: 1 stream.
-- ARGV: 1 the lowest ID to keep, 2 the number of messages to keep, 3 an earlier `entries-added` (later
--   messages are kept in addition) or empty, 4 unused.
-- Reply: the number of deleted messages. Repeat the call until it is 0.
local state = stream_state(KEYS[1])
local added = math.min(state['entries-added'], tonumber(ARGV[3]) or math.huge)
return trim_packed(KEYS[1], state, added - ARGV[2], ARGV[1])
