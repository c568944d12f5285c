-- Returns the ID argument of XADD. Requires `map`.
--
-- `last` selects the millisecond of the stream's last ID. An owner that assigns its own IDs can then
-- continue with any later millisecond, even if that is behind the server's clock.
local function entry_id(stream, id)
  if id ~= 'last' then return id end
  local last = to_map(redis.call('XINFO', 'STREAM', stream))['last-generated-id']
  return string.match(last, '^%d+') .. '-*'
end
