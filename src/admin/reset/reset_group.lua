-- Moves a group, after dropping its pending entries on request. Each call acknowledges one chunk, and
-- the last one also moves the group, so entries delivered from the new position are never dropped.
--
-- KEYS: 1 stream.
-- ARGV: 1 group, 2 target ID, 3 ENTRIESREAD value, 4 chunk size (0 keeps the pending entries), 5 the
--   last delivered ID that the caller has checked, or empty if messages may be repeated, 6 the highest
--   pending ID to drop, or empty.
-- Reply: `again` if more entries may be pending, `moved`, or `passed` if the group has read beyond the
--   target since the check. It then keeps its position, and its pending entries after the target.
local stream = KEYS[1]
local group, target, entries_read, chunk, checked, last_dropped = unpack(ARGV)

local has_passed = false
for _, info in ipairs(redis.call('XINFO', 'GROUPS', stream)) do
  info = to_map(info)
  if info['name'] == group and checked ~= '' then
    local delivered = info['last-delivered-id']
    has_passed = delivered ~= checked and id_less(target, delivered)
  end
end

if chunk ~= '0' then
  if not has_passed then check_permission('XGROUP', 'SETID', stream, group, target) end

  if last_dropped == '' then last_dropped = has_passed and target or '+' end
  local pending = redis.call('XPENDING', stream, group, '-', last_dropped, chunk)
  local ids = {}
  for i, entry in ipairs(pending) do ids[i] = entry[1] end
  if #ids > 0 then redis.call('XACK', stream, group, unpack(ids)) end
  if #ids == tonumber(chunk) then return 'again' end
end

if has_passed then return 'passed' end

redis.call('XGROUP', 'SETID', stream, group, target, 'ENTRIESREAD', entries_read)
return 'moved'
