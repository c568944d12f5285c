//! Decides which commands a wait for replicas or disks sends, and whether a reply confirms the writes. It has no I/O
//! and no clock: the owner of the connection sends each command, and enforces the deadline.
//!
//! A parameter `set` is the replicas of the connection's server, if they are known.

use std::time::Duration;

use super::set::ReplicaSet;
use crate::{
    base::clock::ceil_ms,
    config::Durability,
    error::Result,
    wire::{
        decimal,
        resp::{self, RawReply},
    },
};

/// Longer waits are split, so that a change of primary ends them. The parts double up to [`MAX_WAIT`], because
/// Redis 7.0 also waits for the writes that other clients have made since, so one part must cover the replica's lag.
pub(crate) const FIRST_WAIT: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(2);
/// The length of a part while a replica may be about to leave the replicas in sync. Publishing resumes only after it.
const STALLED_WAIT: Duration = Duration::from_millis(100);

/// One step of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitStep {
    /// `WAIT` for the replicas that are in sync. It is skipped if there are none, or if the server refuses it.
    InSync,
    /// `WAIT` for a number of replicas.
    Replicas(u32),
    /// `WAITAOF` for the primary and a number of replicas.
    Disks(u32),
}

impl WaitStep {
    /// Returns the `WAIT` of `durability`.
    pub(crate) fn replicas(durability: Durability) -> Self {
        durability.replicas.map_or(Self::InSync, Self::Replicas)
    }

    /// Returns the `WAITAOF` of `durability`, if it has one.
    pub(crate) fn disks(Durability { replicas, fsync }: Durability) -> Option<Self> {
        fsync.then(|| Self::Disks(replicas.unwrap_or(0)))
    }

    /// Returns `false` for a wait for disks, which a barrier does not end sooner.
    pub(crate) fn is_for_replicas(self) -> bool {
        !matches!(self, Self::Disks(_))
    }

    /// Returns how many replicas of the server must acknowledge now.
    #[inline]
    pub(crate) fn required(self, set: Option<&ReplicaSet>) -> u32 {
        match self {
            Self::InSync => set.map_or(0, ReplicaSet::required),
            Self::Replicas(n) | Self::Disks(n) => n,
        }
    }

    pub(crate) fn is_needed(self, set: Option<&ReplicaSet>) -> bool {
        self != Self::InSync || self.required(set) > 0
    }

    /// Also reports the reply to `set`. Call [`ReplicaSet::log_refusal`] once no lock is held.
    pub(crate) fn parse_reply(
        self,
        reply: RawReply<'_>,
        set: Option<&ReplicaSet>,
    ) -> Result<WaitReply> {
        let number = |text: &[u8]| decimal::parse(text).unwrap_or(0);
        let count = || reply.text().map(number);
        let [primary, replicas] = match (self, set) {
            (Self::Disks(_), _) => {
                let mut pair = [0; 2];
                reply.for_each_value(2, |i, text| pair[i] = number(text))?;
                pair
            }
            (Self::InSync, Some(set)) => [1, set.count_acknowledgements(count())?],
            (Self::Replicas(n), Some(set)) => {
                let count = count()?;
                set.late_waits.on_reply(count >= n.into());
                [1, count]
            }
            (_, None) => [1, count()?],
        };

        Ok(WaitReply {
            step: self,
            has_primary: primary > 0,
            replicas,
            required: self.required(set),
        })
    }
}

/// One `WAIT` or `WAITAOF`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WaitCommand {
    pub(crate) step: WaitStep,
    /// How long the server may block.
    pub(crate) time: Duration,
    /// Whether no other step follows for the same writes.
    pub(crate) is_last_step: bool,
}

impl WaitCommand {
    pub(crate) fn encode(self, out: &mut Vec<u8>, set: Option<&ReplicaSet>) {
        if self.step.is_for_replicas() {
            resp::command(out, 3);
            resp::arg(out, b"WAIT");
        } else {
            resp::command(out, 4);
            resp::arg(out, b"WAITAOF");
            resp::arg(out, b"1");
        }
        resp::arg_number(out, self.step.required(set).into());
        resp::arg_number(out, ceil_ms(self.time).max(1)); // Zero would mean no limit.
    }
}

/// The reply to one [`WaitCommand`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WaitReply {
    pub(crate) step: WaitStep,
    /// `WAIT` reports only the replicas, so the primary then counts as confirmed.
    pub(crate) has_primary: bool,
    pub(crate) replicas: u64,
    /// The number that was required when the reply arrived.
    pub(crate) required: u32,
}

impl WaitReply {
    /// Returns the result of a step that no server needs.
    pub(crate) fn complete(step: WaitStep) -> Self {
        Self {
            step,
            has_primary: true,
            replicas: 0,
            required: 0,
        }
    }

    pub(crate) fn is_complete(self) -> bool {
        self.has_primary && self.replicas >= self.required.into()
    }

    /// Combines the replies of two cluster nodes. A complete reply never hides an incomplete one.
    pub(crate) fn worse(self, other: Self) -> Self {
        let rank = |r: &Self| (r.is_complete(), r.has_primary, r.replicas, r.required);
        std::cmp::min_by_key(self, other, rank)
    }
}

/// Repeats one step until a reply confirms the writes, and then starts over for later writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wait {
    next: WaitCommand,
    /// The acknowledgements in the last reply, if they were too few.
    shortfall: Option<u64>,
}

impl Wait {
    /// Creates a wait that has only this step.
    pub(crate) fn new(step: WaitStep) -> Self {
        let next = WaitCommand {
            step,
            time: FIRST_WAIT,
            is_last_step: true,
        };
        Self {
            next,
            shortfall: None,
        }
    }

    /// Returns the steps of a wait, in order. Each must confirm the writes.
    ///
    /// A replica that receives the request of `WAITAOF` together with the write replies before its fsync, and then not
    /// again for up to a second. After `WAIT`, it already has the write. A cluster sends only the `WAITAOF`.
    pub(crate) fn steps(durability: Durability, is_in_cluster: bool) -> impl Iterator<Item = Self> {
        let mut memory = Self::new(WaitStep::replicas(durability));
        memory.next.is_last_step = !durability.fsync;
        let is_skipped = durability
            .replicas
            .is_some_and(|n| n == 0 || durability.fsync && is_in_cluster);

        let disks = WaitStep::disks(durability).map(Self::new);
        (!is_skipped).then_some(memory).into_iter().chain(disks)
    }

    pub(crate) fn step(&self) -> WaitStep {
        self.next.step
    }

    /// Returns the next command, which blocks for at most `limit`. Pass `is_stalled` if a replica may be about to leave
    /// the replicas in sync.
    pub(crate) fn command(&self, is_stalled: bool, limit: Duration) -> WaitCommand {
        let time = match self.step() {
            WaitStep::InSync if is_stalled => STALLED_WAIT,
            _ => self.next.time,
        };
        WaitCommand {
            time: time.min(limit),
            ..self.next
        }
    }

    /// Appends the next command for an owner without a deadline, and returns how long it can block.
    pub(crate) fn encode(&self, out: &mut Vec<u8>, set: Option<&ReplicaSet>) -> Duration {
        let command = self.command(set.is_some_and(ReplicaSet::is_stalled), Duration::MAX);
        command.encode(out, set);
        command.time
    }

    /// Returns whether `reply` confirms the writes before its command. Otherwise send the next command.
    pub(crate) fn on_reply(&mut self, reply: WaitReply) -> bool {
        let is_confirmed = reply.step == self.step() && reply.is_complete();
        self.shortfall = (!is_confirmed).then_some(reply.replicas);
        self.next.time = if is_confirmed {
            FIRST_WAIT
        } else {
            MAX_WAIT.min(2 * self.next.time)
        };
        is_confirmed
    }

    /// Returns the acknowledgements in the last reply, if they were too few.
    pub(crate) fn shortfall(&self) -> Option<u64> {
        self.shortfall
    }
}

#[cfg(test)]
mod tests;
