//! Lua scripts for partition leases. They use the server's clock.

use crate::scripts::Script;

/// Lua helper that returns a partition's owner, or `false` if it has no unexpired lease.
macro_rules! owner_of {
    () => {
        r"local function owner_of(p, hash, set, by_field)
  local owner = redis.call('HGET', hash, p)
  if owner and not by_field then
    local t = redis.call('TIME')
    local score = redis.call('ZSCORE', set, p)
    if score and tonumber(score) <= t[1] * 1000 + math.floor(t[2] / 1000) then owner = false end
  end
  return owner
end
"
    };
}
pub(crate) use owner_of;

/// Renews this instance's heartbeat and leases, acquires its share of the free partitions, and
/// reports the partitions it should release.
///
/// # Assignment
///
/// Every member computes the same plan on each renewal. Free partitions go to the least loaded
/// member. Partitions then move from the most to the least loaded member until their loads differ
/// by at most one. A balanced assignment is left unchanged.
///
/// Other RedisEvents implementations, recognized by a token without an incarnation, take up to
/// `ceil(partitions / members)`. While one is alive, no member gives up partitions below that
/// share.
///
/// A member publishes its maximum and its excluded partitions in the field `takes:<id>`, which
/// expires with its heartbeat.
///
/// Leases that were deleted while still valid are restored. Such a renewal neither acquires nor
/// releases anything, because other members' leases may have been deleted too.
///
/// # Arguments
///
/// `KEYS`: the ownership hash, and the expiry set used on servers without hash field expiry.
/// `ARGV`:
///
/// 1. Lease token.
/// 2. TTL in ms.
/// 3. Partition count.
/// 4. Presence field.
/// 5. `f` if the server expires hash fields, else `s`.
/// 6. `first` for the first renewal, `again` if the previous one is still valid, else `back`.
/// 7. Maximum number of partitions.
/// 8. `1` if acquiring and releasing are allowed, else `0`.
/// 9. Partitions with a valid lease, separated by spaces.
/// 10. Partitions to acquire and keep regardless of the plan.
/// 11. Excluded partitions.
/// 12. Deadline in ms on the server's clock. A later call fails with `SCHEDULING_SLACK` and has no effect.
///
/// # Reply
///
/// If a newer process holds our presence field: `superseded` and its token. The script then only
/// adds missing expiries, in case that process has died. Otherwise:
///
/// 1. Held partitions.
/// 2. Partitions to release.
/// 3. Restored partitions, prefixed with `p` if the presence field was restored.
/// 4. Milliseconds until another member's field next expires (or -1), `HLEN`, and the server time.
/// 5. The fields of the hash.
pub(super) const RENEW: Script = Script {
    text: r"#!lua flags=allow-oom
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
if now > tonumber(ARGV[#ARGV]) then return redis.error_reply('LATE it does not count any more') end
local hash, set = KEYS[1], KEYS[2]
local me, ttl, n, presence = ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), ARGV[4]
local by_field, standing, most = ARGV[5] == 'f', ARGV[6], math.min(tonumber(ARGV[7]), n)
local may_claim = ARGV[8] == '1'
local function numbers(text)
  local those = {}
  for p in string.gmatch(text, '%d+') do those[tonumber(p)] = true end
  return those
end
local certain, beyond, refused = numbers(ARGV[9]), numbers(ARGV[10]), ARGV[11]
if not by_field then
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', set, '-inf', now)) do
    redis.call('HDEL', hash, name)
    redis.call('ZREM', set, name)
  end
end
local function extend(name)
  if by_field then
    redis.call('HPEXPIRE', hash, ttl, 'FIELDS', 1, name)
  else
    redis.call('ZADD', set, now + ttl, name)
  end
end
local function remaining(name)
  if by_field then return redis.call('HPTTL', hash, 'FIELDS', 1, name)[1] end
  local score = redis.call('ZSCORE', set, name)
  return score and score - now or -1
end

local live = redis.call('HGET', hash, presence)
if live and live ~= me and standing ~= 'first' then
  for _, name in ipairs(redis.call('HKEYS', hash)) do
    if remaining(name) < 0 then extend(name) end
  end
  return {'superseded', live}
end
if by_field then redis.call('DEL', set) end
if live ~= me then redis.call('HSET', hash, presence, me) end
extend(presence)
local restored = {}
if standing == 'again' then
  if not live then restored[1] = 'p' end
  for p = 0, n - 1 do
    if certain[p] and redis.call('HSETNX', hash, p, me) == 1 then
      extend(tostring(p))
      restored[#restored + 1] = p
    end
  end
end
may_claim = may_claim and not restored[1]
local takes = 'takes:' .. string.sub(presence, 3)
if most < n or refused ~= '' then
  redis.call('HSET', hash, takes, most .. ' ' .. refused)
  extend(takes)
elseif redis.call('HDEL', hash, takes) == 1 then
  redis.call('ZREM', set, takes)
end

local field, members, by_value, foreign, soonest = {}, {}, {}, false, -1
local all = redis.call('HGETALL', hash)
for i = 1, #all, 2 do
  local name, value = all[i], all[i + 1]
  field[name] = value
  if value ~= me and name ~= takes then
    local left = remaining(name)
    if left < 0 then
      extend(name)
      left = ttl
    end
    if soonest < 0 or left < soonest then soonest = left end
  end
  if string.sub(name, 1, 2) == 'i:' and not by_value[value] then
    local m = {id = string.sub(name, 3), value = value, has = 0, gives = {}, most = n, refuses = {}}
    members[#members + 1], by_value[value] = m, m
    m.ours = string.find(value, '#%x%x%x%x%x%x%x%x$')
    foreign = foreign or not m.ours
  end
end
table.sort(members, function(a, b) return a.value < b.value end)
local keeps = foreign and math.ceil(n / #members) or 0
for _, m in ipairs(members) do
  if not m.ours then
    m.most = keeps
  elseif field['takes:' .. m.id] then
    local limit, rest = string.match(field['takes:' .. m.id], '^(%d+)(.*)')
    m.most, m.refuses = tonumber(limit or n), numbers(rest or '')
  end
end

local mine, plan = by_value[me], {}
local function give(p, m)
  plan[p] = m
  m.has = m.has + 1
  if m ~= mine or not beyond[p] then m.gives[#m.gives + 1] = p end
end
local function poorest(p)
  local least
  for _, m in ipairs(members) do
    if m.has < m.most and not m.refuses[p] and (not least or m.has < least.has) then least = m end
  end
  return least
end
local function lighten(m)
  for i = #m.gives, 1, -1 do
    local p = m.gives[i]
    local to = poorest(p)
    if to and (m.refuses[p] or m.has > m.most or m.has > keeps and to.has + 2 <= m.has) then
      m.has = m.has - 1
      table.remove(m.gives, i)
      give(p, to)
      return true
    end
  end
end
for p = 0, n - 1 do
  local m = by_value[field[tostring(p)]]
  if m then give(p, m) end
end
for p = 0, n - 1 do
  if not field[tostring(p)] then
    local wanted = beyond[p] and mine.has < mine.most and not mine.refuses[p]
    local m = wanted and mine or poorest(p)
    if m then give(p, m) end
  end
end
local even = {}
while true do
  local most_loaded
  for _, m in ipairs(members) do
    if not even[m] and (not most_loaded or m.has > most_loaded.has) then most_loaded = m end
  end
  if not most_loaded then break end
  if lighten(most_loaded) then even = {} else even[most_loaded] = true end
end

local held, surplus = {}, {}
local deferred = numbers(foreign and ARGV[12] or '')
for p = 0, n - 1 do
  local name = tostring(p)
  if may_claim and not field[name] and plan[p] == mine and not deferred[p] then
    redis.call('HSET', hash, name, me)
    field[name] = me
    all[#all + 1], all[#all + 2] = name, me
  end
  if field[name] == me then
    extend(name)
    held[#held + 1] = p
    if may_claim and plan[p] ~= mine then surplus[#surplus + 1] = p end
  end
end
return {table.concat(held, ' '), table.concat(surplus, ' '), table.concat(restored, ' '), string.format('%.0f %.0f %.0f', soonest, redis.call('HLEN', hash), now), all}",
    sha1: "fc1ec68145854034bff7af6bef1832165b0aa0cb",
    acl_rules: "+eval +evalsha +time +hget +hset +hsetnx +hdel +hkeys +hlen +hgetall +hpexpire +hpttl +del +zadd +zrem +zscore +zrangebyscore",
};

/// Deletes fields that still hold our token and returns their number. Deleting the presence field
/// also deletes `takes:<id>`.
///
/// `KEYS` are as for [`RENEW`]. `ARGV`: lease token, fields, deadline. The deadline prevents a
/// delayed call from releasing a reacquired lease.
///
/// Only the renewal thread may run this script, because a concurrent renewal would restore the
/// released leases.
pub(super) const RELEASE: Script = Script {
    text: r"#!lua flags=allow-oom
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
if now > tonumber(ARGV[#ARGV]) then return redis.error_reply('LATE it does not count any more') end
local gone = 0
local function drop(name)
  redis.call('HDEL', KEYS[1], name)
  redis.call('ZREM', KEYS[2], name)
end
for i = 2, #ARGV - 1 do
  local name = ARGV[i]
  if redis.call('HGET', KEYS[1], name) == ARGV[1] then
    drop(name)
    if string.sub(name, 1, 2) == 'i:' then drop('takes:' .. string.sub(name, 3)) end
    gone = gone + 1
  end
end
return gone",
    sha1: "aa3c49d102a988aca49865678679f39900782a0e",
    acl_rules: "+eval +evalsha +time +hget +hdel +zrem",
};

/// A deadline that never passes.
pub(super) const NO_DEADLINE: u64 = u64::MAX;

#[cfg(all(test, not(loom)))]
mod tests;
