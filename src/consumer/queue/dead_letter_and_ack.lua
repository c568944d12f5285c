-- Dead-letters and acknowledges an entry in one step.
--
-- KEYS: 1-3 see prelude/group.lua, 4 dead-letter stream.
-- ARGV: 1-6 see prelude/group.lua, 7 entry ID, 8.. see consumer/lane/deliver/prelude/dead_letter.lua.
-- Reply: the result of `append_dead_letter`, or `x` if this member does not own the entry.

-- In a spread topic, the caller checks the owner and acknowledges.
if stream == KEYS[2] then return append_dead_letter(KEYS[4], 8, function() end) end
local id = ARGV[7]
if #redis.call('XPENDING', stream, group, id, id, 1, member) == 0 then return 'x' end

check_permission('XACK', stream, group, id)
if delete_on_ack then check_permission('XDEL', stream, id) end
return append_dead_letter(KEYS[4], 8, function()
  redis.call('XACK', stream, group, id)
  if delete_on_ack then redis.call('XDEL', stream, id) end
end)
