-- Deletes some of the oldest entries before an ID, but keeps a minimum length. Reading the length
-- in the same script keeps two concurrent callers from both deleting the surplus.
--
-- KEYS: 1 stream.
-- ARGV: 1 the lowest ID to keep, 2 the length to keep, 3 an earlier `entries-added` (later entries are
--   kept in addition) or empty, 4 how to trim within a stream node: `~` not at all, `=` with XTRIM, or
--   `xdel` with XDEL if that is permitted.
-- Reply: the number of deleted entries. Repeat the call until it is 0.
local length = redis.call('XLEN', KEYS[1])
local surplus = length - tonumber(ARGV[2])
if surplus > 0 and ARGV[3] ~= '' then
  local added = to_map(redis.call('XINFO', 'STREAM', KEYS[1]))['entries-added']
  surplus = surplus - math.max(added - ARGV[3], 0)
end
if surplus <= 0 then return 0 end

-- Freeing 8 MiB takes about a millisecond. The default sample is of the oldest nodes, which are deleted next.
local bytes = tonumber(redis.pcall('MEMORY', 'USAGE', KEYS[1])) or 1
local step = math.min(surplus, 500, math.ceil(8388608 * length / bytes))

-- A node that is larger than the limit is not deleted. By default, it has up to 100 entries.
local limits = {step}
if step < 100 and surplus > 100 then limits[2] = 100 end
if step < surplus then limits[#limits + 1] = surplus end
for _, limit in ipairs(limits) do
  local deleted = redis.call('XTRIM', KEYS[1], 'MINID', '~', ARGV[1], 'LIMIT', limit)
  if deleted > 0 then return deleted end
end

if ARGV[4] == '~' then return 0 end
if ARGV[4] == 'xdel' and not redis.acl_check_cmd('XDEL', KEYS[1], '0-0') then return 0 end

local rest = redis.call('XRANGE', KEYS[1], '-', '(' .. ARGV[1], 'COUNT', surplus)
if ARGV[4] == '=' then return redis.call('XTRIM', KEYS[1], 'MAXLEN', length - #rest) end

for _, entry in ipairs(rest) do redis.call('XDEL', KEYS[1], entry[1]) end
return #rest
