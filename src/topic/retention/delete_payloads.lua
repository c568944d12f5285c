-- Deletes payloads whose entry was deleted. Checks each entry again, because a failover since the search can have
-- brought it back.
--
-- KEYS: 1 stream, 2 payload index, 3.. the payloads.
-- ARGV: the index member of each payload.
-- Reply: the number of members that were removed from the index.
local stream, index = KEYS[1], KEYS[2]

-- A no-op, to raise a permission error before the total could become wrong.
redis.call('ZADD', index, 'XX', 0, '')

local removed = 0
for i, member in ipairs(ARGV) do
  local id, bytes = string.match(member, '^(%S+) %x+ (%d+)$')
  if #redis.call('XRANGE', stream, id, id) == 0 then
    -- The member stays if DEL fails, so that the next call tries again.
    redis.call('DEL', KEYS[2 + i])
    if redis.call('ZREM', index, member) == 1 then
      -- The total is stored negated, so this reduces it.
      redis.call('ZADD', index, 'INCR', bytes, 'bytes')
      removed = removed + 1
    end
  end
end

-- The total has rank 0. If it is the only member, removing it deletes the key.
if #redis.call('ZRANGE', index, 1, 1) == 0 then redis.call('ZREM', index, 'bytes') end
return removed
