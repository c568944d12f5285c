-- Deletes some of the oldest entries before an ID, but keeps a minimum length. Reading the length
-- in the same script keeps two concurrent callers from both deleting the surplus.
--
-- KEYS: 1 stream.
-- ARGV: 1 the lowest ID to keep, 2 the length to keep, 3 `=` to also trim within a stream node.
-- Reply: the number of deleted entries. Repeat the call until it is 0.
local length = redis.call('XLEN', KEYS[1])
local surplus = length - tonumber(ARGV[2])
if surplus <= 0 then return 0 end

-- A node that is larger than the limit is not deleted.
for _, limit in ipairs({math.min(surplus, 500), surplus}) do
  local deleted = redis.call('XTRIM', KEYS[1], 'MINID', '~', ARGV[1], 'LIMIT', limit)
  if deleted > 0 then return deleted end
end

if ARGV[3] ~= '=' then return 0 end

local rest = redis.call('XRANGE', KEYS[1], '-', '(' .. ARGV[1], 'COUNT', surplus)
return redis.call('XTRIM', KEYS[1], 'MAXLEN', length - #rest)
