//! Makes Redis refuse a commit after the deadline of one of its requests, or after one of them was cancelled or committed.
//!
//! The commit watches a key that expires at the first deadline, and the seals of the requests. Redis checks
//! them during `EXEC`, so no pause of the client, the network or the server can let a late commit through.

use super::{
    command::{Command, Reply},
    condition::Condition,
    pending_reply::{COMMITTED, CommitTerms, PendingReply},
};

/// The guard of one commit.
pub(crate) struct CommitGuard {
    /// Reads the expiring key, and then the seals.
    read: Command,
    /// The request with the first deadline, and then all of them.
    requests: Vec<CommitTerms>,
}

impl CommitGuard {
    /// Returns `None` without replies.
    pub(super) fn new(key: &str, replies: &[PendingReply]) -> Option<Self> {
        let terms = replies.iter().map(|reply| reply.terms);
        let mut requests = vec![terms.min_by_key(|terms| terms.deadline_us)?];
        let mut read = Command::new("MGET").key(key);
        for reply in replies {
            read = read.key(&reply.seal_key);
            requests.push(reply.terms);
        }
        Some(Self { read, requests })
    }

    pub(crate) fn condition(&self) -> Condition {
        // A key lives to the end of the millisecond at which it expires.
        let last_ms = (self.requests[0].deadline_us / 1000)
            .saturating_sub(1)
            .max(1);
        let set = self
            .read
            .keys()
            .take(1)
            .fold(Command::new("SET"), Command::key);
        let is_open = |reply: &Reply| closed(reply).next().is_none();
        Condition::check(self.read.clone(), is_open).after(set.arg("").arg("PXAT").arg(last_ms))
    }

    /// Returns the command whose reply [`Self::refused`] takes.
    pub(crate) fn read(&self) -> &Command {
        &self.read
    }

    /// Returns the requests that can no longer commit. Each has `true` if a copy or another consumer has committed it, and
    /// `false` if it is late or cancelled.
    pub(crate) fn refused(&self, reply: &Reply) -> Vec<(u64, bool)> {
        let refused = closed(reply).filter_map(|i| {
            let is_committed = reply.items()[i].text() == Some(COMMITTED.as_bytes());
            Some((self.requests.get(i)?.request, is_committed))
        });
        refused.collect()
    }
}

/// Returns the indexes of the keys that forbid the commit.
fn closed(reply: &Reply) -> impl Iterator<Item = usize> {
    let values = reply.items().iter().enumerate();
    values
        .filter(|(i, value)| (*i == 0) == (**value == Reply::Nil))
        .map(|(i, _)| i)
}
