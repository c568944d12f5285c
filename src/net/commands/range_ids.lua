-- Runs XRANGE and strips the fields of the entries, except the message count of a packed entry. Stops after MAX_BYTES.
--
-- KEYS: 1 stream.
-- ARGV: 1 and 2 the bounds, 3 the maximum number of entries.
-- Reply: as for XRANGE.
local found = {}
visit_range('XRANGE', KEYS[1], ARGV[1], ARGV[2], ARGV[3], function(entry)
  local fields = entry[2]
  found[#found + 1] = {entry[1], fields[1] == 'packed' and {'packed', string.sub(fields[2], 1, 20)} or {}}
end)
return found
