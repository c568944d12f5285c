-- Measures the start of a range of entries. Stops after 256 KiB to avoid blocking the server.
--
-- KEYS: 1 stream.
-- ARGV: 1 XRANGE or XREVRANGE, 2 and 3 its bounds, 4 the maximum number of entries.
-- Reply: the number of messages, the bytes of their values and external payloads, and 1 if the whole range was measured, else 0.
local from = ARGV[2]
local count = 0
local messages = 0
local bytes = 0
local external = 0
local page = 1
while true do
  local entries = redis.call(ARGV[1], KEYS[1], from, ARGV[3], 'COUNT', page)
  for _, entry in ipairs(entries) do
    local fields = entry[2]
    messages = messages + (fields[1] == 'packed' and tonumber(string.match(fields[2], '^[1-9]%d?%d?%d?$') or 1) or 1)
    for i = 2, #fields, 2 do
      bytes = bytes + #fields[i]
      -- `x` holds `<payload ID> <length>`. Any client can write it, so the length is capped at the 512 MiB of a payload.
      if fields[i - 1] == 'x' and fields[2] == '' then
        external = external + math.min(tonumber(string.match(fields[i], '^%x+ (%d+)$') or 0), 536870912)
      end
    end
  end
  count = count + #entries
  if #entries < page or entries[page][1] == ARGV[3] then return {messages, bytes + external, 1} end
  if count >= tonumber(ARGV[4]) or bytes >= 262144 then return {messages, bytes + external, 0} end
  from = '(' .. entries[page][1]
  page = math.min(page * 2, 32)
end
