-- A shortcut for a blocking publish to a topic with `keep_latest`. It saves the server a third of its time.
-- It changes nothing unless `append_entries` would only add the entry and its value.
local head = #KEYS == 2 and #ARGV == 6 and ARGV[5] == 'u' and redis.call('HGET', KEYS[2], '')
if head then
  local rest, epoch, last, count = cmsgpack.unpack_limit(head, 3)
  local _, _, _, _, _, partitions, floor, routes = cmsgpack.unpack_limit(head, 7, rest)
  local fields = {cmsgpack.unpack(ARGV[4])}
  local routed_with = tonumber(ARGV[1])
  local is_routed = floor == '' and partitions <= routed_with
    and (tonumber(routes) == routed_with or routes == '?' or string.find(routes, ' ' .. ARGV[1] .. ' ', 1, true))
  local is_value = fields[4] ~= 'streamlane-deletion' and fields[6] ~= ''
  if is_routed and is_value and epoch > 0 and redis.acl_check_cmd('HSET', KEYS[2], '', '')
    and not redis.call('XREVRANGE', KEYS[1], '+', '(' .. last, 'COUNT', '1')[1] then
    fields[#fields + 1], fields[#fields + 2] = 'u', ARGV[6]
    local id = ARGV[2] == '' and redis.call('XADD', KEYS[1], '*', unpack(fields))
      or redis.call('XADD', KEYS[1], 'MAXLEN', ARGV[2], ARGV[3], '*', unpack(fields))
    redis.call('HSET', KEYS[2], '', cmsgpack.pack(epoch, id, count + 1) .. string.sub(head, rest + 1),
      fields[6], '\217' .. string.char(#id) .. id .. ARGV[4])
    return id
  end
end
