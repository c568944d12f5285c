//! Adapts one `WAIT` or `WAITAOF` to each cluster node, and combines their replies into one.

use std::{fmt::NumBuffer, io::Write};

use smallvec::SmallVec;

use super::link::Link;
use crate::{
    error::Error,
    wire::{
        decimal,
        resp::{self, Cursor, Head, error_text},
    },
};

/// As the count of a `WAIT`, stands for the replicas that are in sync with each node. A node without any gets no
/// command. The reply is an array: the acknowledgements of the worst node, and the number that it requires.
pub(crate) const IN_SYNC: &[u8] = b"in-sync";
/// Like [`IN_SYNC`], but the next wait applies to the same writes again.
pub(crate) const IN_SYNC_THEN_MORE: &[u8] = b"in-sync-then-more";

/// The reply to [`IN_SYNC`] if no node lacks an acknowledgement.
const NONE_MISSING: &[u8] = b"*2\r\n:0\r\n:0\r\n";

type Counts = SmallVec<u64, 2>;

/// A wait as the caller has encoded it.
pub(super) struct ClusterWait<'a> {
    command: &'a [u8],
    /// The name, the counts and the timeout.
    args: SmallVec<&'a [u8], 4>,
}

/// The reply to return for all nodes.
#[derive(Default)]
pub(super) struct WorstReply {
    bytes: SmallVec<u8, 64>,
    is_unconfirmed: bool,
}

impl<'a> ClusterWait<'a> {
    pub(super) fn parse(command: &'a [u8]) -> Self {
        let mut cursor = Cursor::new(command, 0);
        let len = match cursor.aggregate() {
            Ok(Head::Array(len)) => len,
            _ => 0,
        };
        let args = (0..len).map_while(|_| Some(cursor.text().ok()??.of(command)));
        Self {
            command,
            args: args.collect(),
        }
    }

    /// Returns the timeout if the wait is for the replicas in sync.
    fn in_sync_timeout(&self) -> Option<&[u8]> {
        match self.args[..] {
            [_, IN_SYNC | IN_SYNC_THEN_MORE, timeout] => Some(timeout),
            _ => None,
        }
    }

    /// Returns `false` for a wait for disks, which a barrier does not end sooner.
    pub(super) fn is_for_replicas(&self) -> bool {
        matches!(self.args[..], [b"WAIT", ..])
    }

    /// Adds the command for the node of `link`. Returns `false` if it needs none.
    pub(super) fn push_to(&self, link: &mut Link) -> bool {
        let Some(timeout) = self.in_sync_timeout() else {
            link.push(self.command);
            return true;
        };

        let required = link.in_sync();
        if required > 0 {
            let mut digits = NumBuffer::new();
            let args = [
                b"WAIT",
                required.format_into(&mut digits).as_bytes(),
                timeout,
            ];
            link.push_with(|out| resp::encode_command(out, &args));
        }
        required > 0
    }

    /// Excludes `link` from later waits, unless another step follows.
    pub(super) fn confirm(&self, link: &mut Link) {
        if self.args.get(1) != Some(&IN_SYNC_THEN_MORE) {
            link.clear_writes();
        }
    }

    /// Applies the `reply` of the node of `link`.
    pub(super) fn apply(&self, link: &mut Link, reply: &[u8], worst: &mut WorstReply) {
        let is_confirmed = if self.in_sync_timeout().is_some() {
            apply_in_sync(link, reply, worst)
        } else {
            let counts = self.args.iter().take(self.args.len().saturating_sub(1));
            let required: Counts = counts.filter_map(|arg| decimal::parse(arg)).collect();
            let found = counts_of(reply);
            let is_confirmed = found.len() == required.len()
                && found.iter().zip(&required).all(|(n, min)| n >= min);
            if let Some(set) = link.replicas().filter(|_| self.is_for_replicas()) {
                set.on_wait_reply(is_confirmed);
            }
            worst.add(reply, is_confirmed);
            is_confirmed
        };

        if is_confirmed {
            self.confirm(link);
        }
    }
}

/// Compares the reply with the replicas that are in sync now. Returns whether it confirms the link's writes.
fn apply_in_sync(link: &Link, reply: &[u8], worst: &mut WorstReply) -> bool {
    let mut acknowledged = match error_text(reply) {
        Some(text) => Err(Error::server("call", text)),
        None => Ok(counts_of(reply).first().copied().unwrap_or(0)),
    };
    if let Some(set) = link.replicas() {
        acknowledged = set.count_acknowledgements(acknowledged);
        set.log_refusal();
    }

    let required = link.in_sync();
    match acknowledged {
        Ok(acknowledged) if acknowledged >= required.into() => return true,
        Ok(acknowledged) => {
            let mut counts = [0; 64];
            let mut rest = &mut counts[..];
            let _ = write!(rest, "*2\r\n:{acknowledged}\r\n:{required}\r\n"); // Two numbers fit.
            let unused = rest.len();
            worst.add(&counts[..counts.len() - unused], false);
        }
        Err(_) => worst.add(reply, false),
    }
    false
}

impl WorstReply {
    /// A reply that confirms the writes of its link must not hide one that does not.
    fn add(&mut self, reply: &[u8], is_confirmed: bool) {
        let is_worse =
            !is_confirmed && (self.is_confirmed() || counts_of(reply) < counts_of(&self.bytes));
        if self.bytes.is_empty() || is_worse {
            self.bytes = reply.into();
        }
        self.is_unconfirmed |= !is_confirmed;
    }

    pub(super) fn is_confirmed(&self) -> bool {
        !self.is_unconfirmed
    }

    pub(super) fn bytes(&self) -> &[u8] {
        if self.bytes.is_empty() {
            NONE_MISSING
        } else {
            &self.bytes
        }
    }
}

/// Returns the integers in a reply. An error reply has none, so it sorts first.
fn counts_of(reply: &[u8]) -> Counts {
    let lines = str::from_utf8(reply).unwrap_or_default().lines();
    lines
        .filter_map(|line| line.strip_prefix(':')?.parse().ok())
        .collect()
}
