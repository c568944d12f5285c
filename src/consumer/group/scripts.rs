//! Lua scripts for consumer groups, which check an entry's owner before acting on it.
//!
//! Without the check, a member presumed dead could take an entry back with `XCLAIM`, or `XACK` an
//! entry that another member is processing.

use crate::{assignment::owner_of, scripts::Script};

/// The prelude of lane scripts.
///
/// - `KEYS`: stream, ownership hash, expiry set.
/// - `ARGV`: group; member; lease token (or empty); `f` if the server expires hash fields, else
///   `s`; partition; `x` to delete acknowledged entries, else `k`.
///
/// Fails with `UNCLAIMED` if the partition is unassigned, or `AUTOCLAIM_COUNT` if another instance owns it.
macro_rules! lane_script {
    ($rest:literal) => {
        concat!(
            "#!lua flags=allow-oom\n",
            owner_of!(),
            r"local key, hash, set = KEYS[1], KEYS[2], KEYS[3]
local group, me, claim, by_field, p, deletes = ARGV[1], ARGV[2], ARGV[3], ARGV[4] == 'f', ARGV[5], ARGV[6] == 'x'
if claim ~= '' then
  local owner = owner_of(p, hash, set, by_field)
  if not owner then return redis.error_reply('UNCLAIMED the partition is nobody\'s') end
  if owner ~= claim then return redis.error_reply('CLAIMED the partition is another\'s') end
end
",
            $rest
        )
    };
}

/// Acknowledges entries owned by this member. Extra `ARGV`: the IDs, ascending.
///
/// Returns one character per ID: `d` if acknowledged, `x` if not owned. If no other member has
/// pending entries, the per-entry check is skipped and each `y` stands for an unspecified ID that
/// was not pending.
pub(super) const ACK: Script = Script {
    text: lane_script!(
        r"local n = #ARGV - 6
local function acknowledge(ids, from)
  local n = 0
  for i = from, #ids, 1000 do
    local last = math.min(i + 999, #ids)
    n = n + redis.call('XACK', key, group, unpack(ids, i, last))
    if deletes then redis.call('XDEL', key, unpack(ids, i, last)) end
  end
  return n
end
local members = redis.call('XPENDING', key, group)[4] or {}
if #members == 1 and members[1][1] == me then
  local done = acknowledge(ARGV, 7)
  return string.rep('d', done) .. string.rep('y', n - done)
end
local mine, found = {}, redis.call('XPENDING', key, group, ARGV[7], ARGV[#ARGV], n, me)
for _, entry in ipairs(found) do mine[entry[1]] = true end
local done, fates = {}, {}
for i = 7, #ARGV do
  local id = ARGV[i]
  if mine[id] or #found == n and #redis.call('XPENDING', key, group, id, id, 1, me) == 1 then
    done[#done + 1] = id
    fates[#fates + 1] = 'd'
  else
    fates[#fates + 1] = 'x'
  end
end
acknowledge(done, 1)
return table.concat(fates)"
    ),
    sha1: "cb73fdad6c103b5edb69e3086652c8993c18a128",
    acl_rules: "+eval +evalsha +time +hget +zscore +xpending +xack +xdel",
};

/// Dead-letters and acknowledges an entry in one step.
///
/// - Extra `KEYS`: dead-letter stream.
/// - Extra `ARGV`: ID; maximum dead letters; their maximum age in ms (or 0); ms since the first and
///   since the last failure; number of metadata fields; the fields of the
///   [`DeadLetterMetadata`](crate::wire::dead_letter::DeadLetterMetadata); the fields of the message.
///
/// Returns the dead letter's ID and, if nonzero, the number trimmed. Returns `x` if this member
/// does not own the entry.
pub(super) const DEAD_LETTER: Script = Script {
    text: lane_script!(
        r"local letters, id = KEYS[4], ARGV[7]
if #redis.call('XPENDING', key, group, id, id, 1, me) == 0 then return 'x' end
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
local function ago(ms) return string.format('%.0f', now - ms) end
local before = redis.call('XLEN', letters)
local letter = redis.call('XADD', letters, 'MAXLEN', '~', ARGV[8], '*', '!', ARGV[12],
  '!since', ago(ARGV[10]), '!until', ago(ARGV[11]), unpack(ARGV, 13))
redis.call('XACK', key, group, id)
if deletes then redis.call('XDEL', key, id) end
local trimmed = before + 1 - redis.call('XLEN', letters)
if ARGV[9] ~= '0' then redis.call('XTRIM', letters, 'MINID', '~', ago(ARGV[9])) end
return trimmed > 0 and letter .. ' ' .. trimmed or letter"
    ),
    sha1: "ca1eaa7e5d38126d0eccce92df60003757892173",
    acl_rules: "+eval +evalsha +time +hget +zscore +xpending +xack +xdel +xadd +xlen +xtrim",
};

/// Adds an entry to the delay queue and acknowledges it in one step.
///
/// - Extra `KEYS`: delay queue, item hash.
/// - Extra `ARGV`: entry ID, item ID, delay in ms, fields.
///
/// Returns `d` if the item is stored, now or by an earlier call, or `x` if this member does not own
/// the entry.
pub(super) const RETRY: Script = Script {
    text: lane_script!(
        r"local bucket, items, id, item = KEYS[4], KEYS[5], ARGV[7], ARGV[8]
if #redis.call('XPENDING', key, group, id, id, 1, me) == 0 then
  return redis.call('HEXISTS', items, item) == 1 and 'd' or 'x'
end
local t = redis.call('TIME')
local due = t[1] * 1000 + math.floor(t[2] / 1000) + ARGV[9]
redis.call('HSET', items, item, cmsgpack.pack({'1', '', '~', unpack(ARGV, 10)}))
redis.call('ZADD', bucket, string.format('%.0f', due), item)
redis.call('XACK', key, group, id)
if deletes then redis.call('XDEL', key, id) end
return 'd'"
    ),
    sha1: "d55803ab1c47ba9b5b2aa2af0c3d1f7b991f3552",
    acl_rules: "+eval +evalsha +time +hget +zscore +xpending +xack +xdel +hset +hexists +zadd",
};

/// The prelude of scripts that inspect the stream in `KEYS[1]`.
macro_rules! stream_script {
    ($rest:literal) => {
        concat!(
            r"#!lua flags=allow-oom
local function facts(list)
  local all = {}
  for i = 1, #list, 2 do all[list[i]] = list[i + 1] end
  return all
end
local function is_before(a, b)
  local x, rest_of_a = string.match(a, '(%d+)-(%d+)')
  local y, rest_of_b = string.match(b, '(%d+)-(%d+)')
  if x == y then x, y = rest_of_a, rest_of_b end
  return #x < #y or #x == #y and x < y
end
",
            $rest
        )
    };
}

/// Resets the idle time of in-flight entries without changing their delivery counts.
///
/// - `KEYS`: stream.
/// - `ARGV`: group, member, IDs in ascending order.
///
/// Returns the number of entries this member no longer owns. Skips trimmed entries, which `XCLAIM`
/// would drop from the pending list.
pub(super) const KEEP_ALIVE: Script = Script {
    text: stream_script!(
        r"local key, group, me = KEYS[1], ARGV[1], ARGV[2]
local n, mine = #ARGV - 2, {}
local found = redis.call('XPENDING', key, group, ARGV[3], ARGV[#ARGV], n, me)
for _, entry in ipairs(found) do mine[entry[1]] = true end
local first = facts(redis.call('XINFO', 'STREAM', key))['first-entry']
local kept, gone = {}, 0
for i = 3, #ARGV do
  local id = ARGV[i]
  if mine[id] or #found == n and #redis.call('XPENDING', key, group, id, id, 1, me) == 1 then
    if first and not is_before(id, first[1]) then kept[#kept + 1] = id else gone = gone + 1 end
  end
end
for i = 1, #kept, 1000 do
  local those = {unpack(kept, i, math.min(i + 999, #kept))}
  those[#those + 1] = 'JUSTID'
  redis.call('XCLAIM', key, group, me, 0, unpack(those))
end
return n - #kept - gone"
    ),
    sha1: "105863c867d702ae0692e32aa7d01bbe3b31c4cb",
    acl_rules: "+eval +evalsha +xpending +xinfo +xclaim",
};

/// Claims other members' pending entries without changing their delivery counts. Extra `ARGV`:
/// member (empty for all others), maximum count.
///
/// Returns the number of entries found, followed by the IDs of those deleted from the stream.
pub(super) const CLAIM: Script = Script {
    text: lane_script!(
        r"local from, count = ARGV[7], tonumber(ARGV[8])
local found = {}
local function look(member)
  for _, entry in ipairs(redis.call('XPENDING', key, group, '-', '+', count - #found, member)) do
    found[#found + 1] = entry[1]
  end
end
if from ~= '' then
  look(from)
else
  for _, member in ipairs(redis.call('XPENDING', key, group)[4] or {}) do
    if member[1] ~= me and #found < count then look(member[1]) end
  end
end
local answer, there = {#found}, {}
for i = 1, #found, 1000 do
  local those = {unpack(found, i, math.min(i + 999, #found))}
  those[#those + 1] = 'JUSTID'
  for _, id in ipairs(redis.call('XCLAIM', key, group, me, 0, unpack(those))) do there[id] = true end
end
for _, id in ipairs(found) do
  if not there[id] then answer[#answer + 1] = id end
end
return answer"
    ),
    sha1: "debeabf0faf0826a0a04e89feadd980dbdd1b167",
    acl_rules: "+eval +evalsha +time +hget +zscore +xpending +xclaim",
};

/// Removes a member that has no pending entries. Returns 1 if it had none.
///
/// - `KEYS`: stream, metadata hash.
/// - `ARGV`: group, member, the member's loss counter field.
pub(super) const PRUNE: Script = Script {
    text: r"#!lua flags=allow-oom
if #redis.call('XPENDING', KEYS[1], ARGV[1], '-', '+', 1, ARGV[2]) > 0 then return 0 end
redis.call('XGROUP', 'DELCONSUMER', KEYS[1], ARGV[1], ARGV[2])
redis.call('HDEL', KEYS[2], ARGV[3])
return 1",
    sha1: "3451ebe63e1889b50b5ebb54bd39b7550762cbe3",
    acl_rules: "+eval +evalsha +xpending +xgroup +hdel",
};

/// Returns the values of all unexpired presence fields. `KEYS`: ownership hash, expiry set.
pub(super) const LIVE_MEMBERS: Script = Script {
    text: r"#!lua flags=allow-oom,no-writes
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
local all, live = redis.call('HGETALL', KEYS[1]), {}
for i = 1, #all, 2 do
  if string.sub(all[i], 1, 2) == 'i:' then
    local score = redis.call('ZSCORE', KEYS[2], all[i])
    if not score or tonumber(score) > now then live[#live + 1] = all[i + 1] end
  end
end
return live",
    sha1: "0fc82c2a3de396c2978410265441cee7d31b357c",
    acl_rules: "+eval +evalsha +time +hgetall +zscore",
};

/// Stores a group's checkpoint and counts entries trimmed before delivery, once per group.
///
/// - `KEYS`: stream, metadata hash.
/// - `ARGV`: group; checkpoint field; ordinal field; this member's loss counter field; `q` to
///   return an empty string early if delivered entries remain in the stream.
///
/// Returns the pending count, first pending ID, last delivered ID, this member's total losses and
/// the stream's first ID, with `-` for a missing ID. The total is cumulative so that a lost reply
/// is harmless.
///
/// Corrects `entries-read` when the true value is known. Redis 7.0 omits trimmed entries from it,
/// and does not maintain it on replicas or in the AOF. If it has not advanced despite deliveries,
/// it is ignored until it can be derived again.
///
/// Avoids `XINFO STREAM` where possible, because its reply includes two entries that can be large.
pub(super) const CHECKPOINT: Script = Script {
    text: stream_script!(
        r"local function note(field, text)
  if redis.call('HGET', KEYS[2], field) ~= text then redis.call('HSET', KEYS[2], field, text) end
end
local group
for _, of in ipairs(redis.call('XINFO', 'GROUPS', KEYS[1])) do
  of = facts(of)
  if of['name'] == ARGV[1] then group = of end
end
if not group then return redis.error_reply('NOGROUP it is gone') end
local is_amid = group['lag'] and group['lag'] < redis.call('XLEN', KEYS[1])
if is_amid and ARGV[5] == 'q' then return '' end

local pending = redis.call('XPENDING', KEYS[1], ARGV[1])
local last, read = group['last-delivered-id'], group['entries-read']
note(ARGV[2], (pending[2] or '') .. ' ' .. last)

local at, count = string.match(redis.call('HGET', KEYS[2], ARGV[3]) or '', '(%S+) (%d+)')
count = tonumber(count)
if at and at ~= last then
  count = is_before(at, last) and read and read > count and read
end
local first, missed = nil, tonumber(redis.call('HGET', KEYS[2], ARGV[4]) or 0)
if not is_amid or not count or at ~= last and group['lag'] > 0 then
  local stream = facts(redis.call('XINFO', 'STREAM', KEYS[1]))
  first = stream['first-entry'] and stream['first-entry'][1]
  if not is_before(last, stream['last-generated-id']) then
    count = stream['entries-added']
  elseif not first or is_before(last, first) then
    local gone = stream['entries-added'] - stream['length']
    if count and count < gone then
      missed = missed + gone - count
      note(ARGV[4], string.format('%.0f', missed))
    end
    count = gone
  end
end
if count and read ~= count then redis.call('XGROUP', 'SETID', KEYS[1], ARGV[1], last, 'ENTRIESREAD', count) end
note(ARGV[3], last .. ' ' .. (count and string.format('%.0f', count) or '?'))
return table.concat({pending[1], pending[2] or '-', last, string.format('%.0f', missed), first or '-'}, ' ')"
    ),
    sha1: "482eab843fa5b669a510e0e7761e5298b26f500d",
    acl_rules: "+eval +evalsha +xpending +xinfo +xlen +xgroup +hget +hset",
};

/// Sets the delivery counts of this member's pending entries. `KEYS`: the stream. `ARGV`: the group, the member,
/// then pairs of ID and count. Skips trimmed entries, as [`KEEP_ALIVE`] does. Returns the IDs that `XCLAIM` removed from
/// the pending list because they were deleted with `XDEL`.
pub(super) const SET_COUNTS: Script = Script {
    text: stream_script!(
        r"local key, group, me, deleted = KEYS[1], ARGV[1], ARGV[2], {}
local first = facts(redis.call('XINFO', 'STREAM', key))['first-entry']
for i = 3, #ARGV, 2 do
  local id = ARGV[i]
  if first and not is_before(id, first[1]) and #redis.call('XPENDING', key, group, id, id, 1, me) == 1 then
    if #redis.call('XCLAIM', key, group, me, 0, id, 'RETRYCOUNT', ARGV[i + 1], 'JUSTID') == 0 then
      deleted[#deleted + 1] = id
    end
  end
end
return deleted"
    ),
    sha1: "903587eab0dbc485b617bddce5af9556cb794d86",
    acl_rules: "+eval +evalsha +xpending +xinfo +xclaim",
};

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::testing::PrivateServer;

    #[test]
    fn script_hashes_match_server() {
        let server = PrivateServer::start().unwrap();
        for script in [
            ACK,
            DEAD_LETTER,
            RETRY,
            KEEP_ALIVE,
            CLAIM,
            PRUNE,
            LIVE_MEMBERS,
            CHECKPOINT,
            SET_COUNTS,
        ] {
            let known = server.command(&["SCRIPT", "LOAD", script.text]).unwrap();
            assert_eq!(known.text(), script.sha1, "{}", script.text);
        }
    }
}
