-- Appends a packed entry. Everything that can fail precedes XADD, so an error means that it is not stored.
--
-- KEYS: 1 stream.
-- ARGV: 1 the number of messages to keep, or 0 for all, 2 the number of messages in the entry, 3 and 4
--   the name and value of its block, 5.. further fields.
-- Reply: the ID of the entry, which is that of its last message.
local stream = KEYS[1]
local keep = tonumber(ARGV[1])
local count = tonumber(ARGV[2])
if not redis.acl_check_cmd('XSETID', stream, '0-0') then
  return redis.error_reply("NOPERM this user has no permissions to run the 'xsetid' command")
end

local state = stream_state(stream)
local id = packed_id(state, count)
local added = state['entries-added'] + count
if keep > 0 then trim_packed(stream, state, added - keep) end
redis.call('XADD', stream, id, 'packed', unpack(ARGV, 2))
if count > 1 then redis.call('XSETID', stream, id, 'ENTRIESADDED', string.format('%.0f', added)) end
return id
