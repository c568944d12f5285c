//! The rules for a server that approaches `maxmemory`.
//!
//! From 70%, processed messages are deleted. From 80%, a partition may only fill its *reserve*. A pipeline therefore
//! drains from its end: the last stage empties its input, which lets the stage before it write again.
//!
//! Reserves and credit are fractions of the free memory, so their sum stays below it for any number of processes.

use crate::{
    base::Deadline,
    error::Result,
    metrics::Backlog,
    net::{
        Connection,
        commands::{self, if_available},
    },
};

/// From this share of `maxmemory`, processed messages are deleted.
const TRIM_PERCENT: u64 = 70;
/// They are deleted down to this share, so that not every measurement has to trim.
const TARGET_PERCENT: u64 = 65;
/// Leaves memory for the partitions of other processes.
const MIN_PARTITIONS: u64 = 4;
const MAX_KEPT_BYTES: u64 = 1 << 20;

/// The memory of a server that has `maxmemory`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Memory {
    used: u64,
    limit: u64,
    /// The number of partitions among which this client divides the free memory.
    partitions: u64,
}

impl Memory {
    /// Reads the memory of the node that has `key`. Returns `None` if it has no limit or does not report it.
    pub(super) fn read(
        c: &mut Connection,
        key: &[u8],
        partitions: u64,
        by: Deadline,
    ) -> Result<Option<Self>> {
        let reply = if_available(commands::server_memory(key).run(c, by))?;
        let (used, limit) = reply.unwrap_or_default();
        Ok((limit > 0).then(|| Self {
            used,
            limit,
            partitions: partitions.max(MIN_PARTITIONS),
        }))
    }

    pub(super) fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.limit
    }

    pub(super) fn is_full(self) -> bool {
        self.percent() >= Backlog::FULL_MEMORY_PERCENT
    }

    /// Returns whether processed messages must be deleted.
    pub(super) fn is_scarce(self) -> bool {
        self.percent() >= TRIM_PERCENT
    }

    /// Returns how many bytes to delete then.
    pub(super) fn excess(self) -> u64 {
        self.used.saturating_sub(self.limit / 100 * TARGET_PERCENT)
    }

    fn free_per_partition(self) -> u64 {
        self.limit.saturating_sub(self.used) / self.partitions
    }

    /// Returns the size up to which a partition accepts messages on a full server. It is at least 1.
    ///
    /// A fast source keeps the server full, and each later stage then passes at most one reserve per commit. A fixed
    /// size would keep a large pipeline from ever catching up.
    pub(super) fn reserve(self) -> u64 {
        (self.free_per_partition() / 2).max(1)
    }

    /// Returns the size of the newest messages that are kept for live readers and for publishers that resend.
    pub(super) fn kept(self) -> u64 {
        (self.reserve() / 2).min(MAX_KEPT_BYTES)
    }

    /// Returns how many bytes may be added to a key of `held` bytes before the next measurement.
    pub(super) fn credit(self, held: u64) -> u64 {
        let credit = (self.free_per_partition() / 8).max(1);
        if self.is_full() {
            return credit.min(self.reserve().saturating_sub(held));
        }
        credit
    }
}
