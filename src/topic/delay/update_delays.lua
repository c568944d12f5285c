-- Adds and removes the items of a transaction. check_delays.lua must cover every command that this
-- script runs, because Redis would not roll back the transaction.
--
-- Caller: `QueueUpdate` in publisher/delay_changes.rs.
-- KEYS: see prelude/delay.lua.
-- ARGV: 1-2 see prelude/delay.lua, then for each change: `after`, `at` or `cancel`, the time in ms,
--   the name or ID (empty to generate one), and the item.
-- Reply: 1 if the caller took the lock, else 0.
local due_times = {}
for i = 3, #ARGV, 4 do
  if ARGV[i] ~= 'cancel' then due_times[#due_times + 1] = due_time(ARGV[i], ARGV[i + 1]) end
end
local scores = scores_of(due_times)

local earliest = math.huge
for i = 3, #ARGV, 4 do
  local id = ARGV[i + 2]
  if ARGV[i] == 'cancel' then
    redis.call('ZREM', KEYS[1], id)
    redis.call('HDEL', KEYS[2], id)
  else
    local score = scores[due_time(ARGV[i], ARGV[i + 1])]
    add_item(id, score, ARGV[i + 3])
    earliest = math.min(earliest, score)
  end
end

return take_lock_if_first(earliest) and 1 or 0
