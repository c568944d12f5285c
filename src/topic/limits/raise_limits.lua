-- Raises a topic's stored retention limits, unless they were altered since the caller read them.
--
-- KEYS: 1 topic metadata.
-- ARGV: 1 the version read, 2.. field names and values.
-- Reply: 0 if the stored version is newer, else 1.
local ranks = {Exact = 1, Approx = 2, None = math.huge, DropOldest = 1, Reject = 2}
local function rank(value) return ranks[value] or tonumber(value or '') or -1 end
if rank(redis.call('HGET', KEYS[1], 'retentionVersion')) > tonumber(ARGV[1]) then return 0 end
for i = 2, #ARGV, 2 do
  if rank(ARGV[i + 1]) > rank(redis.call('HGET', KEYS[1], ARGV[i])) then
    redis.call('HSET', KEYS[1], ARGV[i], ARGV[i + 1])
  end
end
return 1
