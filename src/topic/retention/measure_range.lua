-- Measures the start of a range of entries. Stops after MAX_BYTES.
--
-- KEYS: 1 stream.
-- ARGV: 1 XRANGE or XREVRANGE, 2 and 3 its bounds, 4 the maximum number of entries.
-- Reply: the number of messages, the bytes of their values and external payloads, and 1 if the whole range was measured, else 0.
local messages = 0
local external = 0
local bytes, is_complete = visit_range(ARGV[1], KEYS[1], ARGV[2], ARGV[3], ARGV[4], function(entry)
  local fields = entry[2]
  messages = messages + (fields[1] == 'packed' and tonumber(string.match(fields[2], '^[1-9]%d?%d?%d?$') or 1) or 1)
  if fields[2] ~= '' then return end

  for i = 2, #fields, 2 do
    -- `x` holds `<payload ID> <length>`. Any client can write it, so the length is capped at the 512 MiB of a payload.
    if fields[i - 1] == 'x' then
      external = external + math.min(tonumber(string.match(fields[i], '^%x+ (%d+)$') or 0), 536870912)
    end
  end
end)
return {messages, bytes + external, is_complete and 1 or 0}
