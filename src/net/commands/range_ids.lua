-- Reads a range and strips the fields of the entries, except the message count of a packed entry. Stops after MAX_BYTES.
--
-- KEYS: 1 stream.
-- ARGV: 1 XRANGE or XREVRANGE, 2 and 3 its bounds, 4 the maximum number of entries.
-- Reply: as for XRANGE.
local found = {}
visit_range(ARGV[1], KEYS[1], ARGV[2], ARGV[3], ARGV[4], function(entry)
  local fields = entry[2]
  found[#found + 1] = {entry[1], fields[1] == 'packed' and {'packed', string.sub(fields[2], 1, 20)} or {}}
end)
return found
