-- Claims other members' pending entries without changing their delivery counts.
--
-- KEYS: 1-3 see prelude/group.lua.
-- ARGV: 1-6 see prelude/group.lua, 7 current owner (empty for all other members), 8 maximum count.
-- Reply: the number of entries found, then the IDs of those that were deleted from the stream.
local from = ARGV[7]
local count = tonumber(ARGV[8])
local pending = {}

local function collect(owner)
  for _, entry in ipairs(redis.call('XPENDING', stream, group, '-', '+', count - #pending, owner)) do
    pending[#pending + 1] = entry[1]
  end
end

if from ~= '' then
  collect(from)
else
  local summary = redis.call('XPENDING', stream, group)
  local unowned = summary[1]
  for _, owner in ipairs(summary[4] or {}) do
    unowned = unowned - owner[2]
    if owner[1] ~= member and #pending < count then collect(owner[1]) end
  end
  -- Entries that XNACK released have no owner, and count as idle since 1970.
  if unowned > 0 and #pending < count then
    for _, entry in ipairs(redis.call('XPENDING', stream, group, 'IDLE', '1000000000000', '-', '+', count - #pending)) do
      if entry[2] == '' then pending[#pending + 1] = entry[1] end
    end
  end
end

local reply = {#pending}
local claimed = {}
for i = 1, #pending, 1000 do
  local args = {unpack(pending, i, math.min(i + 999, #pending))}
  args[#args + 1] = 'JUSTID'
  for _, id in ipairs(redis.call('XCLAIM', stream, group, member, 0, unpack(args))) do claimed[id] = true end
end

for _, id in ipairs(pending) do
  if not claimed[id] then reply[#reply + 1] = id end
end

return reply
