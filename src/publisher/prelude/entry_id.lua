-- Returns the ID argument of XADD. Requires `packed` and `packed_id`.
--
-- `last` selects the millisecond of the stream's last ID. An owner that assigns its own IDs can then
-- continue with any later millisecond, even if that is behind the server's clock.
-- `packed` selects the next offset of a packed stream, for an entry of one message.
local function entry_id(stream, id)
  if id == 'packed' then return packed_id(stream_state(stream)) end
  if id ~= 'last' then return id end
  local last = to_map(redis.call('XINFO', 'STREAM', stream))['last-generated-id']
  return string.match(last, '^%d+') .. '-*'
end
