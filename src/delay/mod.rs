//! Delay queues, which store entries in Redis until they are due.
//!
//! A queue is a sorted set of item IDs, scored by due time (server clock, milliseconds), and a hash
//! of [items](item). An ID is the insertion time in microseconds (16 digits, incremented on
//! collision), `-`, and the scheduler token, so IDs sort in insertion order.

mod handle;
pub(crate) mod item;
mod scheduler;

use std::time::Duration;

use redis::Value;

pub(crate) use self::handle::{SchedulerConfig, SchedulerHandle};
use crate::{
    config::Trim,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::Connection,
    scripts::{Script, with_eval_fallback},
    wire::Keys,
};

/// Publishes due items, ordered by due time and then by insertion. Safe to retry.
///
/// Keys: the bucket, its items, where letters about broken items go (or the bucket again, where there is no
/// such place), then the streams, all in one slot. Arguments: how many are published at most; the `MAXLEN`
/// operator (empty for no trimming) and length; where letters
/// go, what follows the key in the XADD of one as far as it is the same for all, from `!` on.
///
/// Returns the number published, the milliseconds until the next item (-1 if none), then an ID and
/// an error for each failed item. An empty ID marks an error that affects all items, such as `OOM`,
/// and ends the run. Other failed items are dead-lettered or postponed by a minute (a second if the
/// target is unknown, because the topic may have grown). IDs without an item are removed and
/// reported.
///
/// Stops after 1 MiB to avoid blocking the server.
pub(crate) const PUBLISH_DUE: Script = Script {
    text: "#!lua
local t = redis.call('TIME')
local now = t[1] * 1000 + math.floor(t[2] / 1000)
local answer, moved, bytes = {0, -1}, 0, 0
local function say(id, what)
    answer[#answer + 1] = id
    answer[#answer + 1] = what
end
local function put_off(id, ms, why)
    redis.call('ZADD', KEYS[1], now + ms, id)
    say(id, why .. '; it is tried again in ' .. (ms == 1000 and 'a second' or 'a minute'))
end
local function take_out(id)
    redis.call('ZREM', KEYS[1], id)
    redis.call('HDEL', KEYS[2], id)
end
local function one(...)
    if select('#', ...) == 2 then return ... end
end
local function read(item)
    local good, parts = one(pcall(cmsgpack.unpack, item))
    if not good or type(parts) ~= 'table' then return end
    if #parts < 5 or #parts % 2 == 0 then return end
    for i = 1, #parts do
        if type(parts[i]) ~= 'string' then return end
    end
    return parts, tonumber(parts[1])
end
local function try(f)
    local good, e = pcall(f)
    if not good then return type(e) == 'table' and e.err or tostring(e) end
end
local function holds_up_all(why)
    for _, text in ipairs({'OOM ', 'READONLY ', 'MISCONF ', 'NOREPLICAS ', 'NOPERM', 'ACL failure',
        'user executing the script'}) do
        if string.find(why, text, 1, true) then return true end
    end
end
local function broken(id, item, why)
    local e = 'there is no place for letters'
    if KEYS[3] ~= KEYS[1] then
        local letter = {unpack(ARGV, 4)}
        for _, text in ipairs({'!since', now, '!until', now, '!error', why, 'item', item}) do
            letter[#letter + 1] = text
        end
        e = try(function() redis.call('XADD', KEYS[3], unpack(letter)) end)
    end
    if e then return put_off(id, 60000, why .. '; no dead letter: ' .. e) end
    take_out(id)
    say(id, why .. '; it is kept as a dead letter')
end
for _, id in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now, 'LIMIT', 0, ARGV[1])) do
    if bytes >= 1048576 then break end
    local item = redis.call('HGET', KEYS[2], id)
    if not item then
        take_out(id)
        say(id, 'its item is gone, and the message with it')
    else
        bytes = bytes + #item
        local parts, target = read(item)
        if not target then
            broken(id, item, 'its item is broken')
        elseif target < 1 or not KEYS[3 + target] then
            put_off(id, 1000, 'its partition is not known here')
        else
            local e = try(function()
                if ARGV[2] == '' then
                    redis.call('XADD', KEYS[3 + target], '*', unpack(parts, 4))
                else
                    redis.call('XADD', KEYS[3 + target], 'MAXLEN', ARGV[2], ARGV[3], '*', unpack(parts, 4))
                end
            end)
            if not e then
                take_out(id)
                moved = moved + 1
            elseif holds_up_all(e) then
                say('', e)
                break
            else
                put_off(id, 60000, e)
            end
        end
    end
end
answer[1] = moved
local head = redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')
if head[2] then answer[2] = math.max(0, math.ceil(tonumber(head[2]) - now)) end
return answer",
    sha1: "37f5300f416435148c7305239d283ba8286244d6",
    acl_rules: "+eval +evalsha +time +zrange +zrangebyscore +zadd +zrem +hget +hdel +xadd",
};

/// Adds an item to a delay queue. Times use the server clock.
///
/// Keys: the sorted set, the item hash, the scheduler lease, and optionally a dedupe marker.
/// Arguments: `after` or `at`, milliseconds, the item, the scheduler token, the lease TTL and the
/// dedupe TTL (both in milliseconds).
///
/// Returns `<due> <id>`, `=<marker>` for a duplicate, or `far` if the due time is too distant. If
/// the item is first in the queue and due soon, no other scheduler would notice in time, so the
/// caller takes the lease and `!` is appended to the reply.
pub(crate) const SCHEDULE: Script = Script {
    text: "#!lua
local t = redis.call('TIME')
local us = t[1] * 1000000 + t[2]
local now = math.ceil(us / 1000)
local due = tonumber(ARGV[2])
if ARGV[1] == 'after' then due = due + now end
if due - now > 315576000000 then return 'far' end
if KEYS[4] then
    local found = redis.call('GET', KEYS[4])
    if found and found ~= '' then return '=' .. found end
    redis.call('SET', KEYS[4], '', 'PX', ARGV[6])
end
local last = redis.call('ZREVRANGEBYSCORE', KEYS[1], due, due, 'LIMIT', 0, 1)[1]
last = last and tonumber(string.sub(last, 1, 16))
if last and last >= us then us = last + 1 end
local head = redis.call('ZRANGE', KEYS[1], 0, 0, 'WITHSCORES')[2]
local first = due - now < 2000 and (not head or tonumber(head) > due)
if first then redis.call('SET', KEYS[3], ARGV[4], 'PX', ARGV[5]) end
local id
repeat
    id = string.format('%016.0f-%s', us, ARGV[4])
    us = us + 1
until redis.call('HSETNX', KEYS[2], id, ARGV[3]) == 1
redis.call('ZADD', KEYS[1], due, id)
local answer = string.format('%.0f %s', due, id)
if KEYS[4] then redis.call('SET', KEYS[4], '~' .. answer, 'PX', ARGV[6]) end
return first and answer .. ' !' or answer",
    sha1: "7db0f889f95c866195aed1f739caacee5ab85cdf",
    acl_rules: "+eval +evalsha +time +zrange +zrevrangebyscore +zadd +hsetnx +get +set",
};

/// Removes an item and returns whether it existed. Keys: the sorted set and the item hash.
/// Argument: the item ID.
pub(crate) const CANCEL: Script = Script {
    text: "#!lua flags=allow-oom
local there = redis.call('ZREM', KEYS[1], ARGV[1])
redis.call('HDEL', KEYS[2], ARGV[1])
return there",
    sha1: "293d1d7b0e082ef044af1c6c5b33bb1da42f8a8c",
    acl_rules: "+eval +evalsha +zrem +hdel",
};

/// TTL of the scheduler lease.
pub(crate) const LEASE_TTL: Duration = Duration::from_secs(3);

/// The Redis keys of one delay queue.
#[derive(Debug)]
pub(crate) struct DelayQueueKeys {
    pub(crate) queue: String,
    pub(crate) items: String,
    pub(crate) lease: String,
}

impl DelayQueueKeys {
    /// `tag` is the topic name, or the stream key if partitions are not co-located.
    pub(crate) fn new(keys: &Keys, tag: &str) -> Self {
        Self {
            queue: keys.delays(tag),
            items: keys.delay_items(tag),
            lease: keys.delay_lease(tag),
        }
    }
}

/// A delay queue and its target streams.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DelayQueue<'a, K> {
    pub(crate) queue: &'a [u8],
    pub(crate) items: &'a [u8],
    /// Dead-letter stream and common `XADD` arguments for corrupt items; see [`PUBLISH_DUE`].
    pub(crate) dead_letters: Option<(&'a [u8], &'a [&'a [u8]])>,
    /// Stream keys, indexed by an item's target.
    pub(crate) targets: &'a [K],
    /// Whether to move items even at `maxmemory`. Retries need this: only processing them frees their memory.
    pub(crate) allow_oom: bool,
    /// The trim mode and length limit of the streams.
    pub(crate) limit: Option<(Trim, u64)>,
}

/// The result of one [`PUBLISH_DUE`] call.
#[derive(Debug, Default)]
pub(crate) struct PublishDueResult {
    pub(crate) published: u64,
    /// Time until the next item is due, or `None` if the queue is empty.
    pub(crate) next: Option<Duration>,
    /// ID and error message of each item that failed.
    pub(crate) postponed: Vec<(String, String)>,
    /// An error that affects all items.
    pub(crate) error: Option<Error>,
}

const MAX_ITEMS_PER_CALL: u32 = 100;

impl<K: AsRef<[u8]>> DelayQueue<'_, K> {
    /// Publishes one batch of due items. Blocks for one round trip, or two if the script is not
    /// cached. Safe to retry.
    ///
    /// # Errors
    ///
    /// Fails if the server rejects the script. After any other error the connection must be closed.
    pub(crate) fn publish(
        &self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<PublishDueResult> {
        let (dead_letters, dead_letter_args) = self.dead_letters.unwrap_or((self.queue, &[]));
        let mut run = |(name, script): (&str, &str)| {
            let mut cmd = redis::cmd(name);
            cmd.arg(script).arg(3 + self.targets.len());
            cmd.arg(self.queue).arg(self.items).arg(dead_letters);
            for key in self.targets {
                cmd.arg(key.as_ref());
            }
            let limit = match self.limit {
                Some((Trim::Approx, n)) => ("~", n),
                Some((Trim::Exact, n)) => ("=", n),
                Some((Trim::None, _)) | None => ("", 0),
            };
            cmd.arg(MAX_ITEMS_PER_CALL).arg(limit).arg(dead_letter_args);
            connection.call(&cmd, timeout)
        };
        let reply = match with_eval_fallback(|mode| run(PUBLISH_DUE.command_and_script(mode))) {
            Err(e)
                if self.allow_oom
                    && e.server_error_kind() == Some(ServerErrorKind::OutOfMemory) =>
            {
                let script = PUBLISH_DUE
                    .text
                    .replacen("#!lua", "#!lua flags=allow-oom", 1);
                run(("EVAL", &script))
            }
            reply => reply,
        };
        let reply = reply.map_err(|e| {
            let keys = [self.queue, self.items].map(String::from_utf8_lossy);
            PUBLISH_DUE.with_acl_hint(e, &[&keys[0], &keys[1]])
        });
        parse_reply(&reply?).ok_or_else(|| {
            let description = "unexpected reply from the delay queue script";
            let e = Error::new(ErrorKind::Protocol, "publish due messages", description);
            e.with_outcome(Outcome::Unknown).with_key(self.queue)
        })
    }
}

fn parse_reply(reply: &Value) -> Option<PublishDueResult> {
    let Value::Array(parts) = reply else {
        return None;
    };
    let [Value::Int(moved), Value::Int(next), failures @ ..] = &parts[..] else {
        return None;
    };
    let mut all = PublishDueResult {
        published: u64::try_from(*moved).ok()?,
        next: u64::try_from(*next).ok().map(Duration::from_millis),
        ..PublishDueResult::default()
    };
    for pair in failures.chunks(2) {
        let [Value::BulkString(id), Value::BulkString(reason)] = pair else {
            return None;
        };
        if id.is_empty() {
            all.error = Some(Error::server("publish due messages", reason));
        } else {
            let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
            all.postponed.push((text(id), text(reason)));
        }
    }
    Some(all)
}

#[cfg(all(test, not(loom)))]
mod tests;
