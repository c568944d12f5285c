-- Adds the dead letters of a transaction, after dead_letter_room.lua has allowed them. It accepts them even
-- if another partition has filled the stream since, because the rest of the transaction applies in any case.
--
-- KEYS: 1 dead-letter stream.
-- ARGV: for each dead letter, the number of its arguments, and those of consumer/lane/deliver/prelude/dead_letter.lua.
--   Last, a reading of the memory, which must not be empty.
-- Reply: the result of `add_dead_letter` for each.
local key = KEYS[1]
-- ARGV[2] and ARGV[3] are the maximum length and the action for a full stream of the first dead letter. Without eviction,
-- the limit is out of reach, so that XADD deletes nothing.
local max_len = ARGV[3] == EVICT and dead_letter_limit(key, ARGV[2], EVICT) or 1e12
local results = {}
local at = 1
while at < #ARGV do
  local last = at + tonumber(ARGV[at])
  results[#results + 1] = add_dead_letter(key, at + 1, last, max_len, function() end)
  at = last + 1
end

return results
