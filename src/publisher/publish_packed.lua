-- Appends packed entries. Everything that can fail precedes XADD, so an error means that none is stored.
--
-- KEYS: 1 stream.
-- ARGV: 1 the number of messages to keep, or 0 for all. Then for each entry its number of messages, and the name and
--   value of its block. Then optionally one more field of the last entry.
-- Reply: the ID of the last message. All messages have its millisecond.
local stream = KEYS[1]
local keep = tonumber(ARGV[1])
local last = #ARGV - 2 - (#ARGV - 1) % 3
if not redis.acl_check_cmd('XSETID', stream, '0-0') then
  return redis.error_reply("NOPERM this user has no permissions to run the 'xsetid' command")
end

local state = stream_state(stream)
local ms = packed_ms(state)
local offset = state['entries-added']
local added = offset
for i = 2, last, 3 do added = added + ARGV[i] end
if keep > 0 then trim_packed(stream, state, added - keep, nil, (last + 1) / 3) end

local id
for i = 2, last, 3 do
  offset = offset + ARGV[i]
  id = string.format('%.0f-%.0f', ms, offset)
  redis.call('XADD', stream, id, 'packed', unpack(ARGV, i, i < last and i + 2 or #ARGV))
end
if added > state['entries-added'] + 1 then
  redis.call('XSETID', stream, id, 'ENTRIESADDED', string.format('%.0f', added))
end
return id
