-- Searches one page of a payload index for the payloads whose entry was deleted.
--
-- KEYS: 1 stream, 2 payload index.
-- ARGV: 1 the number of payloads to skip, 2 the size of the page.
-- Reply: 1 if later payloads may be unused too, else 0, and the index members that were found.
local stream, index = unpack(KEYS)

-- The total has rank 0.
local members = redis.call('ZRANGE', index, ARGV[1] + 1, ARGV[1] + ARGV[2])
if #members == 0 then return {0, {}} end

-- XTRIM deletes before the first entry, and XDEL up to max-deleted-entry-id. Later entries need no check.
local bound
if redis.call('XLEN', stream) > 0 then
  local info = to_map(redis.call('XINFO', 'STREAM', stream))
  local function ms(id) return tonumber(string.match(id, '^%d+')) end
  bound = math.max(ms(info['first-entry'][1]), ms(info['max-deleted-entry-id']))
end

local unused = {}
for _, member in ipairs(members) do
  local id, time = string.match(member, '^((%d+)%-%d+) %x+ %d+$')
  if id and bound and tonumber(time) > bound then return {0, unused} end
  if id and #redis.call('XRANGE', stream, id, id) == 0 then unused[#unused + 1] = member end
end
return {#members == tonumber(ARGV[2]) and 1 or 0, unused}
