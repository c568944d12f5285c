//! The thresholds and shares of a server that has `maxmemory`.
//!
//! From 80%, a partition may only fill its *reserve*. A pipeline therefore drains from its end: the last stage empties
//! its input, which lets the stage before it write again.
//!
//! Reserves are fractions of the free memory, so they shrink as more topics fill theirs.
//!
//! Rejecting every publish would deadlock a pipeline, because a stage must write its output before its input can be
//! deleted.

use crate::{
    error::Result,
    metrics::{Backlog, ServerMemory},
    net::commands::{self, MemoryInfo, if_available},
    topic::TopicClient,
};

/// Leaves memory for the reserves of other topics.
const MIN_PARTITIONS: u64 = 4;
/// A process's credit for a topic is the free memory divided by this.
const CREDIT_DIVISOR: u64 = 64;
/// The memory that a server with an eviction policy is assumed to free on demand.
const MAX_EVICTED_BYTES: u64 = 8 << 20;
const MAX_KEPT_BYTES: u64 = 1 << 20;
/// Trimming deletes whole stream nodes and packed entries, so keeping less than this could fill a reserve.
const MIN_KEPT_BYTES: u64 = 32 << 10;

/// The memory of a server that has `maxmemory`, as seen by one topic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Memory {
    used: u64,
    limit: u64,
    free: u64,
    /// The bytes above the target, or one partition's share of them.
    excess: u64,
    /// The number of the topic's partitions.
    partitions: u64,
}

impl Memory {
    /// Resend windows may fill the server up to this share, which is below the warning.
    pub(super) const WINDOW_PERCENT: u64 = 65;
    /// Processed messages are deleted down to this share. It is above the warning, so that the problem stays visible.
    const TARGET_PERCENT: u64 = 72;

    pub(super) fn new(used: u64, limit: u64, evicts: bool, partitions: u64) -> Self {
        let mut free = limit.saturating_sub(used);
        if evicts {
            // A cache is always full. The amount is small, because the server may have nothing to evict.
            free = free.max(MAX_EVICTED_BYTES.min(limit / 8));
        }

        Self {
            used,
            limit,
            free,
            excess: used.saturating_sub(limit / 100 * Self::TARGET_PERCENT),
            partitions: partitions.max(1),
        }
    }

    /// Reads the memory of the node that has `key`. Returns `None` if it has no limit or does not report it.
    pub(super) fn read(
        client: &mut TopicClient<'_>,
        key: &[u8],
        partitions: u64,
    ) -> Result<Option<Self>> {
        let reply =
            if_available(client.run(&commands::server_memory(client.connection.routing_key(key))))?;
        Ok(reply.and_then(|info| Self::from_info(info, partitions)))
    }

    /// Returns `None` if the server has no limit.
    pub(super) fn from_info(info: MemoryInfo, partitions: u64) -> Option<Self> {
        (info.limit > 0).then(|| Self::new(info.used, info.limit, info.evicts, partitions))
    }

    pub(super) fn percent(self) -> u64 {
        self.used.saturating_mul(100) / self.limit
    }

    pub(super) fn server(self) -> ServerMemory {
        ServerMemory {
            used: self.used,
            limit: Some(self.limit),
        }
    }

    /// Returns the highest threshold that the server has reached.
    pub(super) fn threshold(self) -> Option<u64> {
        let thresholds = [
            Backlog::FULL_MEMORY_PERCENT,
            Backlog::TRIM_MEMORY_PERCENT,
            Backlog::HIGH_MEMORY_PERCENT,
            Self::WINDOW_PERCENT,
        ];
        thresholds.into_iter().find(|t| self.percent() >= *t)
    }

    pub(super) fn is_full(self) -> bool {
        self.percent() >= Backlog::FULL_MEMORY_PERCENT
    }

    /// Returns whether processed messages must be deleted.
    pub(super) fn is_scarce(self) -> bool {
        self.percent() >= Backlog::TRIM_MEMORY_PERCENT
    }

    /// Returns the number of bytes to delete while memory is scarce.
    pub(super) fn excess(self) -> u64 {
        self.excess
    }

    /// Reduces the excess to the fraction `part / total`.
    pub(super) fn share_excess(&mut self, part: u64, total: u64) {
        let share = u128::from(self.excess) * u128::from(part) / u128::from(total.max(1));
        self.excess = u64::try_from(share).unwrap_or(self.excess);
    }

    /// Returns the size that a key of `held` bytes must have for the server to use `percent` of its memory.
    pub(super) fn size_at(self, percent: u64, held: u64) -> u64 {
        (self.limit / 100 * percent)
            .saturating_add(held)
            .saturating_sub(self.used)
    }

    /// Returns the size up to which a partition accepts messages on a full server. It is at least 1.
    ///
    /// A fast source keeps the server full, and each later stage then passes at most one reserve per commit. A fixed
    /// size would keep a large pipeline from ever catching up.
    pub(super) fn reserve(self) -> u64 {
        (self.free / 2 / self.partitions.max(MIN_PARTITIONS)).max(1)
    }

    /// Returns the size of the newest messages that are kept for live readers and for publishers that resend.
    pub(super) fn kept(self) -> u64 {
        match self.reserve() / 4 {
            ..MIN_KEPT_BYTES => 0,
            bytes => bytes.min(MAX_KEPT_BYTES),
        }
    }

    /// Returns how many bytes may be added to a key of `held` bytes before the next measurement.
    pub(super) fn credit(self, held: u64) -> u64 {
        let credit = (self.free / CREDIT_DIVISOR / self.partitions).max(1);
        if self.is_full() {
            return credit.min(self.reserve().saturating_sub(held));
        }
        credit
    }
}
