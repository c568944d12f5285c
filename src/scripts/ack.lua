-- Acknowledges the entries that this member owns.
--
-- KEYS: 1-3 see prelude/group.lua.
-- ARGV: 1-6 see prelude/group.lua, 7.. entry IDs in ascending order. Consecutive entries of the
--   stream can instead be passed as 7 `range`, 8 their number, 9 the first ID, 10 the last ID and
--   11 all IDs, separated by spaces. There, `5-0..5-2` is short for `5-0 5-1 5-2`.
-- Reply: one character per entry: `d` acknowledged, `x` not owned. If the entries were not checked
--   individually, each `y` stands for an unspecified entry that was not owned.
local is_range = ARGV[7] == 'range'
local count, first, last = #ARGV - 6, ARGV[7], ARGV[#ARGV]
if is_range then count, first, last = tonumber(ARGV[8]), ARGV[9], ARGV[10] end
local _, lowest, highest, members = unpack(redis.call('XPENDING', stream, group))
members = members or {}
local owned_count = 0
for _, other in ipairs(members) do
  if other[1] == member then owned_count = tonumber(other[2]) end
end

local function list_owned(from, to, limit)
  return redis.call('XPENDING', stream, group, from, to, limit, member)
end
local function acknowledge(ids, from)
  local acked = 0
  for i = from, #ids, 1000 do
    local to = math.min(i + 999, #ids)
    acked = acked + redis.call('XACK', stream, group, unpack(ids, i, to))
    if delete_on_ack then redis.call('XDEL', stream, unpack(ids, i, to)) end
  end
  return acked
end
local function summary(acked)
  return string.rep('d', acked) .. string.rep('y', count - acked)
end

local args = ARGV
if is_range then
  local function is_only(entries, id) return #entries == 1 and entries[1][1] == id end
  local owns_exactly_range = owned_count == count
    and (lowest == first or is_only(list_owned('-', first, '2'), first))
    and (highest == last or is_only(list_owned(last, '+', '2'), last))
  -- Deleting the member removes its pending entries without parsing and searching for each ID.
  if owns_exactly_range and not delete_on_ack
    and redis.pcall('XGROUP', 'DELCONSUMER', stream, group, member) == count then
    -- Recreates the member. XGROUP CREATECONSUMER would need another ACL permission. Without
    -- NOACK, most servers do not write the new member to replicas and the AOF.
    redis.pcall('XREADGROUP', 'GROUP', group, member, 'NOACK', 'STREAMS', stream, '0')
    return summary(count)
  end
  -- The range can contain unprocessed entries, for example if the stream was recreated.
  args = {unpack(ARGV, 1, 6)}
  for run in string.gmatch(ARGV[11], '%S+') do
    local prefix, from, to = string.match(run, '^(%d+%-)(%d+)%.%.%d+%-(%d+)')
    if prefix then
      for seq = tonumber(from), tonumber(to) do args[#args + 1] = prefix .. seq end
    else
      args[#args + 1] = run
    end
  end
end

local function is_only_owner()
  -- Querying a member costs about as much as listing a few entries.
  if owned_count == 0 or (#members - 1) * 8 > count then return false end
  for _, other in ipairs(members) do
    if other[1] ~= member and redis.call('XPENDING', stream, group, first, last, 1, other[1])[1] then
      return false
    end
  end
  return true
end
if is_only_owner() then return summary(acknowledge(args, 7)) end

local owned, pending = {}, list_owned(first, last, count)
for _, entry in ipairs(pending) do owned[entry[1]] = true end
local acked, results = {}, {}
for i = 7, #args do
  local id = args[i]
  if owned[id] or #pending == count and #list_owned(id, id, 1) == 1 then
    acked[#acked + 1] = id
    results[#results + 1] = 'd'
  else
    results[#results + 1] = 'x'
  end
end
acknowledge(acked, 1)
return table.concat(results)
