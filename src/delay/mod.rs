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
    scripts::{PUBLISH_DUE, PUBLISH_DUE_DESPITE_OOM, with_eval_fallback},
    wire::Keys,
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
        let mut run = |(name, script): (&str, &[u8])| {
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
                run(PUBLISH_DUE_DESPITE_OOM.command_and_script(crate::scripts::EvalMode::Eval))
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
