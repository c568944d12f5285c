-- Deletes the fields that still hold the token. Deleting a presence field also deletes `takes:<id>`
-- and `stamp:<id>`.
--
-- Only the renewal thread may run this script, because a concurrent renewal would restore the
-- leases. The deadline prevents a delayed call from releasing a reacquired lease.
--
-- KEYS: 1 ownership hash, 2 expiry set.
-- ARGV: 1 lease token, the fields, the deadline (see prelude/deadline.lua).
-- Reply: the number of fields released.
local released = 0

local function delete(field)
  redis.call('HDEL', KEYS[1], field)
  redis.call('ZREM', KEYS[2], field)
end

for i = 2, #ARGV - 1 do
  local field = ARGV[i]
  if redis.call('HGET', KEYS[1], field) == ARGV[1] then
    delete(field)
    if string.sub(field, 1, 2) == 'i:' then
      delete('takes:' .. string.sub(field, 3))
      delete('stamp:' .. string.sub(field, 3))
    end
    released = released + 1
  end
end

-- The next renewal runs a survey (see renew_leases.lua), and the last member leaves no key behind.
if released > 0 then delete('summary') end
return released
