-- Searches a range of entries for publish tokens. Stops after 256 KiB to avoid blocking the server.
-- Does not have the `no-writes` flag, so it fails or waits while the server could not store a resend.
--
-- KEYS: 1 stream.
-- ARGV: 1 the ID that precedes the range, 2 the ID after which to continue, 3 the last ID of the range, or
--   empty for the end of the stream, 4.. the tokens.
-- Reply: the last searched ID, the last ID of the range, 1 if an entry of the range may have been
--   deleted, and the token and ID of each entry that was found.
local stream = KEYS[1]
local bound = ARGV[1]
local from = ARGV[2]
local last = ARGV[3]
if redis.call('EXISTS', stream) == 0 then return {'0-0', '0-0', 0, {}} end

local info = to_map(redis.call('XINFO', 'STREAM', stream))
if last == '' then last = info['last-generated-id'] end
local wanted = {}
local found = {}
local bytes = 0
local page = 1
for i = 4, #ARGV do wanted[ARGV[i]] = true end
while id_less(from, last) and bytes < 262144 do
  local entries = redis.call('XRANGE', stream, '(' .. from, last, 'COUNT', page)
  for _, entry in ipairs(entries) do
    local fields = entry[2]
    if fields[#fields - 1] == 'u' and wanted[fields[#fields]] then
      found[#found + 1] = {fields[#fields], entry[1]}
    end
    for i = 2, #fields, 2 do bytes = bytes + 64 + #fields[i] end
  end
  from = #entries < page and last or entries[page][1]
  page = math.min(page * 2, 32)
end

-- XTRIM does not move max-deleted-entry-id.
local first = info['first-entry']
local removed = info['entries-added'] - info['length']
if first and first[2][1] == 'packed' then removed = offset_before(info, first) end
local is_trimmed = removed > 0 and (not first or id_less(bound, first[1]))
local is_deleted = is_trimmed or id_less(bound, info['max-deleted-entry-id'])
return {from, last, is_deleted and id_less(bound, last) and 1 or 0, found}
