-- Requires `permission`. See `wire::payload` for the format of a payload and its index.
--
-- A payload is stored after its entry, in the same script. It is therefore never without an index member, and a
-- failed XADD leaves nothing to undo.

-- Raises any error of `store_payload`. Call it before XADD, because Redis does not roll back.
local function check_payload(key, index)
  check_permission('SET', key, '')
  redis.call('ZADD', index, 'XX', 0, '')
end

-- Stores the payload of the entry `id`. `ttl` is in ms, or 0 for none.
local function store_payload(key, index, id, ttl, body)
  if ttl == '0' then redis.call('SET', key, body) else redis.call('SET', key, body, 'PX', ttl) end
  local bytes = string.format('%.0f', tonumber(redis.pcall('MEMORY', 'USAGE', key)) or #body)
  -- The key ends with the 32 digits of the payload ID.
  redis.call('ZADD', index, string.match(id, '^%d+'), id .. ' ' .. string.sub(key, -32) .. ' ' .. bytes)
  redis.call('ZADD', index, 'INCR', '-' .. bytes, 'bytes')
end
