-- The members in the ownership hash, and the summary of the last survey. Requires `expiry`.
local FOREIGN_FULL = 'foreign-full'
local SUMMARY = 'summary'

local function parse_set(text)
  local set = {}
  for p in string.gmatch(text, '%d+') do set[tonumber(p)] = true end
  return set
end

-- Returns nil for a foreign member, which is another RedisEvents implementation.
local function incarnation_of(token) return string.match(token, '^#(%x%x%x%x%x%x%x%x)$', -9) end

local function limits_field_of(presence) return 'takes:' .. string.sub(presence, 3) end

local function stamp_field_of(presence) return 'stamp:' .. string.sub(presence, 3) end

-- Returns the members as prelude/plan.lua needs them, with their `tokens` and a `checksum`.
--
-- Each consumer ranks the instances in its own order (rendezvous hashing), so that the partitions of
-- small topics do not all go to the same ones. A restart does not change the rank. Beside foreign
-- members, which do not follow the plan, the `tokens` are sorted and decide the order.
local function parse_fleet(fields, partitions)
  local fleet = {members = {}, by_token = {}, tokens = {}, checksum = 0, has_foreign = false, foreign_share = 0}
  local none = {}
  local digests = {}
  local by_digest = {}
  for name, token in pairs(fields) do
    if string.sub(name, 1, 2) == 'i:' and not fleet.by_token[token] then
      local member = {token = token, incarnation = incarnation_of(token), max = partitions, excluded = none}
      if member.incarnation then
        fleet.checksum = fleet.checksum + tonumber(member.incarnation, 16)
        local max, excluded = string.match(fields[limits_field_of(name)] or '', '^(%d+)(.*)')
        if max then
          member.max = tonumber(max)
          member.excluded = parse_set(excluded)
        end
      else
        fleet.checksum = fleet.checksum + 1
        fleet.has_foreign = true
      end
      fleet.by_token[token] = member
      table.insert(fleet.tokens, token)

      local digest = redis.sha1hex(owners_key .. name)
      by_digest[digest] = member
      table.insert(digests, digest)
    end
  end

  local keys, by_key = digests, by_digest
  if fleet.has_foreign then keys, by_key = fleet.tokens, fleet.by_token end
  table.sort(keys)
  for rank, key in ipairs(keys) do
    fleet.members[rank] = by_key[key]
    fleet.members[rank].rank = rank
  end
  return fleet
end

-- Foreign members take up to ceil(partitions / members). Once they have left a partition unassigned,
-- the `foreign-full` field ends further offers. Its value names the partition count and the members,
-- so a change allows a new offer.
local function limit_foreign_members(fleet, fields, partitions, owners, adopted)
  if not fleet.has_foreign then
    if fields[FOREIGN_FULL] then delete_field(FOREIGN_FULL) end
    return
  end

  local layout = redis.sha1hex(partitions .. ' ' .. table.concat(fleet.tokens, ' '))
  local is_full = fields[FOREIGN_FULL] == layout
  for p in pairs(adopted) do is_full = is_full or not owners[p] end
  if is_full then
    redis.call('HSET', owners_key, FOREIGN_FULL, layout)
    expire_in(ttl, {FOREIGN_FULL})
  elseif fields[FOREIGN_FULL] then
    delete_field(FOREIGN_FULL)
  end

  local loads = {}
  for _, owner in pairs(owners) do loads[owner] = (loads[owner] or 0) + 1 end
  fleet.foreign_share = math.ceil(partitions / #fleet.members)
  for _, member in ipairs(fleet.members) do
    if not member.incarnation then
      member.max = is_full and math.min(fleet.foreign_share, loads[member.token] or 0) or fleet.foreign_share
    end
  end
end

-- A summary is stored as these numbers, then `|` and the incarnations of the `affected` members.
-- Times are Unix ms, and `length` is the HLEN.
local SUMMARY_NUMBERS = {'valid_from', 'valid_until', 'next_expiry', 'length', 'partitions', 'members', 'checksum'}

local function parse_summary(text)
  local numbers, affected = string.match(text or '', '^([%d ]+)|(.*)')
  local values = {}
  for value in string.gmatch(numbers or '', '%d+') do values[#values + 1] = tonumber(value) end
  if #values < #SUMMARY_NUMBERS then return nil end

  local summary = {affected = affected}
  for i, name in ipairs(SUMMARY_NUMBERS) do summary[name] = values[i] end
  return summary
end

local function store_summary(summary)
  local numbers = {}
  for i, name in ipairs(SUMMARY_NUMBERS) do numbers[i] = string.format('%.0f', summary[name]) end
  redis.call('HSET', owners_key, SUMMARY, table.concat(numbers, ' ') .. '|' .. summary.affected)
  expire_in(ttl, {SUMMARY})
end
