-- Runs XRANGE and strips the fields of the entries, except the message count of a packed entry. Stops after 1 MiB to
-- avoid blocking the server.
--
-- KEYS: 1 stream.
-- ARGV: 1 and 2 the bounds, 3 the maximum number of entries.
-- Reply: as for XRANGE.
local from = ARGV[1]
local limit = tonumber(ARGV[3])
local found = {}
local bytes = 0
local page = 1
while page > 0 and bytes < 1048576 do
  local entries = redis.call('XRANGE', KEYS[1], from, ARGV[2], 'COUNT', page)
  for _, entry in ipairs(entries) do
    local fields = entry[2]
    for i = 2, #fields, 2 do bytes = bytes + #fields[i] end
    found[#found + 1] = {entry[1], fields[1] == 'packed' and {'packed', string.sub(fields[2], 1, 20)} or {}}
  end
  if #entries < page then break end
  from = '(' .. entries[page][1]
  page = math.min(page * 2, 32, limit - #found)
end
return found
