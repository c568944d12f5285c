//! Lua scripts that commit positions after checking the lease, the reset marker and the stored
//! position.
//!
//! IDs are compared as strings, because Lua numbers cannot represent all 64-bit integers.

use crate::{assignment::owner_of, scripts::Script};

/// Lua helpers. `parts` returns the two halves of a position's stream ID without leading zeros, or
/// nil if it is invalid. `less` compares two halves numerically.
macro_rules! parts_of_ids {
    () => {
        r"local function less(a, b)
  if #a ~= #b then return #a < #b end
  return a < b
end
local function parts(value)
  local ms, seq = string.match(value .. '|', '^0*(%d+)-0*(%d+)|')
  local most = '18446744073709551615'
  if ms and not less(most, ms) and not less(most, seq) then return ms, seq end
end
"
    };
}

/// Commits the positions of several partitions.
///
/// - `KEYS`: position hash, metadata hash, ownership hash, expiry set.
/// - `ARGV`: lease token; `f` if the server expires hash fields, else `s`; then for each partition
///   its number, position value and ordinal (or empty).
///
/// Returns one character per partition; see [`PositionCommit::from_code`]. An unchanged position is not rewritten,
/// so positions strictly increase in the server's command log.
pub(crate) const STORE: Script = Script {
    text: concat!(
        "#!lua flags=allow-oom\n",
        parts_of_ids!(),
        r"local positions, meta, hash, set = KEYS[1], KEYS[2], KEYS[3], KEYS[4]
local me, by_field = ARGV[1], ARGV[2] == 'f'
local function behind(value, stored)
  -- mostly both halves have as many digits as before
  if value > stored
    and string.find(value, '-', 1, true) == string.find(stored, '-', 1, true)
    and string.find(value, '|', 1, true) == string.find(stored, '|', 1, true) then
    return false
  end
  local ms, seq = parts(value)
  local stored_ms, stored_seq = parts(stored)
  if not stored_ms then return false end
  if ms ~= stored_ms then return less(ms, stored_ms) end
  return less(seq, stored_seq)
end
local partitions, fields = {}, {}
for i = 3, #ARGV, 3 do
  partitions[#partitions + 1] = ARGV[i]
  fields[#fields + 1] = ARGV[i]
  fields[#fields + 1] = '__reset:' .. ARGV[i]
end
local owners = redis.call('HMGET', hash, unpack(partitions))
if not by_field then
  local t = redis.call('TIME')
  local now = t[1] * 1000 + math.floor(t[2] / 1000)
  for i, score in ipairs(redis.call('ZMSCORE', set, unpack(partitions))) do
    if score and tonumber(score) <= now then owners[i] = false end
  end
end
local found = redis.call('HMGET', positions, unpack(fields))
local fates, moved, counted = {}, {}, {}
for i, p in ipairs(partitions) do
  local value, ordinal = ARGV[3 * i + 1], ARGV[3 * i + 2]
  local stored, reset = found[2 * i - 1], found[2 * i]
  if not owners[i] then
    fates[i] = 'm'
  elseif owners[i] ~= me then
    fates[i] = 'o'
  elseif reset then
    fates[i] = 'r'
  elseif stored and behind(value, stored) then
    fates[i] = 'b'
  else
    fates[i] = 'd'
    if stored ~= value then
      moved[#moved + 1] = p
      moved[#moved + 1] = value
    end
    if ordinal ~= '' then
      counted[#counted + 1] = p .. ':ordinal'
      counted[#counted + 1] = ordinal
    end
  end
end
if #moved > 0 then redis.call('HSET', positions, unpack(moved)) end
if #counted > 0 then redis.call('HSET', meta, unpack(counted)) end
return table.concat(fates)"
    ),
    sha1: "e6dcc5a10608fd24c4dea3fafcb28ceb7cd69504",
    acl_rules: "+eval +evalsha +time +hmget +hset +zmscore",
};

/// Sets one position, even backwards, and deletes its reset marker. Used for resets and recreated
/// streams.
///
/// - `KEYS`: position hash, ownership hash, expiry set.
/// - `ARGV`: lease token (or empty); `f` or `s`; partition; position value; expected marker (or
///   empty).
///
/// See [`STORE`] for `f`, `s` and the result.
pub(crate) const MOVE: Script = Script {
    text: concat!(
        "#!lua flags=allow-oom\n",
        owner_of!(),
        r"local positions, hash, set = KEYS[1], KEYS[2], KEYS[3]
local me, by_field, p, value, marker = ARGV[1], ARGV[2] == 'f', ARGV[3], ARGV[4], ARGV[5]
if me ~= '' then
  local owner = owner_of(p, hash, set, by_field)
  if not owner then return 'm' end
  if owner ~= me then return 'o' end
end
local found = redis.call('HGET', positions, '__reset:' .. p)
if found and found ~= marker then return 'r' end
redis.call('HSET', positions, p, value)
redis.call('HDEL', positions, '__reset:' .. p)
return 'd'"
    ),
    sha1: "cdb0db89d4a05b6a9b30f8888551230162c4e243",
    acl_rules: "+eval +evalsha +time +hget +hset +hdel +zscore",
};

/// Stores a partition's delivery count for poison detection.
///
/// - `KEYS`: metadata hash, ownership hash, expiry set.
/// - `ARGV`: lease token; `f` or `s`; partition; field; value.
///
/// See [`STORE`] for `f`, `s` and the result.
pub(crate) const COUNT: Script = Script {
    text: concat!(
        "#!lua flags=allow-oom\n",
        owner_of!(),
        r"local meta, hash, set = KEYS[1], KEYS[2], KEYS[3]
local me, by_field, p, field, value = ARGV[1], ARGV[2] == 'f', ARGV[3], ARGV[4], ARGV[5]
local owner = owner_of(p, hash, set, by_field)
if not owner then return 'm' end
if owner ~= me then return 'o' end
redis.call('HSET', meta, field, value)
return 'd'"
    ),
    sha1: "63b1d537728ec68ecccb9fd23e89ca271f3f5aa9",
    acl_rules: "+eval +evalsha +time +hget +hset +zscore",
};

/// Writes a dead letter and commits the position of its message in one step.
///
/// - `KEYS`: position hash, metadata hash, ownership hash, expiry set, dead-letter stream,
///   dead-letter metadata.
/// - `ARGV`: lease token (or empty); `f` or `s`; partition; position value (empty if not
///   persisted); ordinal (or empty); message ID; maximum dead letters; their maximum age in ms (or
///   0); ms since the first and since the last failure; number of metadata fields; the fields of
///   the [`DeadLetterMetadata`](crate::wire::dead_letter::DeadLetterMetadata); the fields of the message.
///
/// Returns a character like [`STORE`]. A `d` is followed by the dead letter's ID and, if nonzero,
/// the number of trimmed dead letters.
///
/// Retrying is safe because each partition's last dead letter is recorded. This also holds after
/// the position was moved back, unless that dead letter was deleted or replayed.
pub(crate) const DEAD_LETTER: Script = Script {
    text: concat!(
        "#!lua flags=allow-oom\n",
        owner_of!(),
        parts_of_ids!(),
        r"local positions, meta, hash, set, letters, marks = unpack(KEYS)
local me, by_field, p, value, ordinal, id = ARGV[1], ARGV[2] == 'f', ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local function reached(value, stored)
  local ms, seq = parts(value)
  local stored_ms, stored_seq = parts(stored)
  if not stored_ms then return false end
  if ms ~= stored_ms then return less(ms, stored_ms) end
  return not less(stored_seq, seq)
end
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
if me ~= '' then
  local owner = owner_of(p, hash, set, by_field)
  if not owner then return 'm' end
  if owner ~= me then return 'o' end
end
local found = redis.call('HMGET', positions, p, '__reset:' .. p)
if found[2] and value ~= '' then return 'r' end
local mark = redis.call('HGET', marks, 'p' .. p) or ''
local last, letter = string.match(mark, '^(%d+%-%d+) (%d+%-%d+)$')
if value ~= '' and found[1] and reached(value, found[1]) then
  if last == id then return 'd' .. letter end
  return 'b'
end
local trimmed = 0
local kept = last == id and redis.call('HEXISTS', marks, letter) == 0
if not kept or #redis.call('XRANGE', letters, letter, letter) == 0 then
  local function ago(ms) return string.format('%.0f', now - ms) end
  local before = redis.call('XLEN', letters)
  letter = redis.call('XADD', letters, 'MAXLEN', '~', ARGV[7], '*', '!', ARGV[11],
    '!since', ago(ARGV[9]), '!until', ago(ARGV[10]), unpack(ARGV, 12))
  trimmed = before + 1 - redis.call('XLEN', letters)
  redis.call('HSET', marks, 'p' .. p, id .. ' ' .. letter)
  if ARGV[8] ~= '0' then redis.call('XTRIM', letters, 'MINID', '~', ago(ARGV[8])) end
end
if value ~= '' then
  redis.call('HSET', positions, p, value)
  if ordinal ~= '' then redis.call('HSET', meta, p .. ':ordinal', ordinal) end
end
return 'd' .. letter .. (trimmed > 0 and ' ' .. trimmed or '')"
    ),
    sha1: "3ce166c67b34da406f8c6c8243bba45a5aa77172",
    acl_rules: "+eval +evalsha +time +hget +hmget +hset +hexists +zscore +xadd +xlen +xrange +xtrim",
};

/// The result of committing one position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PositionCommit {
    Stored,
    /// No instance holds the lease. It must be reacquired.
    NoLease,
    /// Another instance holds the lease.
    NotOwner,
    /// A reset is pending.
    ResetPending,
    /// The stored position is already further ahead.
    Stale,
}

impl PositionCommit {
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            b'd' => Self::Stored,
            b'm' => Self::NoLease,
            b'o' => Self::NotOwner,
            b'r' => Self::ResetPending,
            b'b' => Self::Stale,
            _ => return None,
        })
    }

    /// Returns a description for logs and errors.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Stored => "committed",
            Self::NoLease => "the lease is missing on the server and will be reacquired",
            Self::NotOwner => "another instance owns the partition",
            Self::ResetPending => "a reset is pending",
            Self::Stale => "the stored position is further ahead",
        }
    }
}
