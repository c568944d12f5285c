-- Runs XINFO STREAM and strips the fields of the first and last entry, which can be large.
-- Keeps the message count of a packed entry.
--
-- The server still copies both entries, so the script first checks whether a known stream has the
-- same length and no entries outside its bounds. That copies nothing if it is true.
--
-- KEYS: 1 stream.
-- ARGV (optional): 1 the known number of entries, 2 the first ID, 3 the last ID.
-- Reply: as for XINFO STREAM, or 0 if the stream is unchanged.
-- An error reply is a table with a field, so it counts as a change, and XINFO decides.
local function is_empty(from, to) return not next(redis.pcall('XRANGE', KEYS[1], from, to, 'COUNT', 1)) end
local has_length = ARGV[1] and redis.pcall('XLEN', KEYS[1]) == tonumber(ARGV[1])
if has_length and is_empty('(' .. ARGV[3], '+') and is_empty('-', '(' .. ARGV[2]) then return 0 end

local info = redis.pcall('XINFO', 'STREAM', KEYS[1])
for i = 2, #info, 2 do
  if type(info[i]) == 'table' then
    local name, value = unpack(info[i][2], 1, 2)
    info[i] = {info[i][1], name == 'packed' and {name, string.sub(value, 1, 20)} or nil}
  end
end
return info
