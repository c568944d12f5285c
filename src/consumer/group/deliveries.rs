//! The delivery history of fetched entries. Reads that never reach the handler do not count towards `MaxDeliveries`.
//!
//! Redis increments an entry's delivery count on every `XREADGROUP`, even if the reply is lost. The lane therefore
//! decrements the count before it rereads a pending entry, and increments it just before the handler call. If the
//! handler returns and the entry stays pending, the increment is undone. All state is in Redis, so this also holds
//! across restarts. The first read of an entry always counts and needs no extra command.

use std::{collections::BTreeSet, mem, ops::Range, sync::Arc};

use super::{context::GroupContext, retry_metadata::RetryMetadata};
use crate::{
    commands,
    consumer::lane::{
        Control, Delivery, FailedMessage, FailureHistory, Fetcher, LaneConfig, LaneId,
    },
    error::{Result, ServerErrorKind},
    message::IndexEntry,
    metrics::Loss,
    net::Connection,
    runtime::clock,
    scripts::SET_PENDING_COUNTS,
    wire::StreamId,
};

/// An entry with this many deliveries is delivered alone, so that a crash is not attributed to
/// other entries.
const ISOLATION_THRESHOLD: u32 = 3;

/// Limits how long one script call blocks the server.
const MAX_ENTRIES_PER_CALL: usize = 500;

/// The delivery count from which an entry is dispatched alone. It is below `MaxDeliveries`, so an entry is never
/// failed only because another entry of its batch crashed the process.
fn isolation_threshold(config: &LaneConfig) -> u32 {
    match config.max_deliveries {
        0 => ISOLATION_THRESHOLD,
        max => ISOLATION_THRESHOLD.min(max - 1),
    }
}

/// Whether the delivery counts in Redis include the current delivery of a batch of reread entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Redelivery {
    Uncounted,
    Counted,
}

/// An entry's origin and delivery history.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeliveryInfo {
    /// The entry's ID in the pending list.
    pub(super) entry: StreamId,
    pub(super) origin: RetryMetadata,
    /// Earlier deliveries of this entry.
    pub(super) prior_deliveries: u32,
}

impl DeliveryInfo {
    fn first(lane: LaneId, record: &IndexEntry) -> Self {
        Self {
            entry: record.id,
            origin: RetryMetadata {
                partition: lane.partition().unwrap_or(0),
                first: record.id,
                since_ms: 0,
                attempts: 0,
                deliveries: 0,
            },
            prior_deliveries: 0,
        }
    }

    /// Returns the total deliveries across all retries.
    pub(super) fn deliveries(&self, failures: &FailureHistory<'_>) -> u32 {
        let earlier = self.origin.deliveries.saturating_add(self.prior_deliveries);
        earlier.saturating_add(failures.deliveries)
    }

    /// Returns the time of the first failure, in Unix milliseconds on the client's clock.
    pub(super) fn failed_since_ms(&self, failures: &FailureHistory<'_>) -> u64 {
        match self.origin.since_ms {
            0 => {
                let ago = clock::now().duration_since(failures.since).as_millis() as u64;
                clock::unix_ms(clock::wall()).saturating_sub(ago)
            }
            ms => ms,
        }
    }
}

/// The history of each entry in a lane's current batch.
pub(super) struct Deliveries {
    group: Arc<GroupContext>,
    /// Delivery info for each in-flight record. Empty for first deliveries.
    info: Vec<DeliveryInfo>,
    /// `None` unless the current batch was reread from the pending list.
    redelivery: Option<Redelivery>,
    /// This member's pending IDs and their delivery counts, from `XPENDING` before the read.
    pending_counts: Vec<(StreamId, u32)>,
    /// Records before this index are acknowledged or buffered for it.
    acked_end: usize,
}

impl Deliveries {
    pub(super) fn new(group: Arc<GroupContext>) -> Self {
        Self {
            group,
            info: Vec::new(),
            redelivery: None,
            pending_counts: Vec::new(),
            acked_end: 0,
        }
    }

    /// Ends a reread batch before the first entry that was claimed after the delivery counts were loaded.
    /// Returns `true` if there is such an entry. The rest must then be read again.
    pub(super) fn truncate_at_unknown_count(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
    ) -> bool {
        let find = |id: &StreamId| self.pending_counts.binary_search_by_key(id, |(id, _)| *id);
        let ids = fetcher.records().iter().map(|record| record.id);
        let unknown: Vec<_> = ids.filter(|id| find(id).is_err()).collect();
        // A skipped entry needs no count, but it may have displaced an entry that does.
        let skipped = fetcher.index().skipped().iter().map(|(id, _)| id);
        let unknown_skipped = skipped.filter(|id| find(id).is_err());
        let Some(&first) = unknown_skipped.chain(unknown.first()).min() else {
            return false;
        };
        fetcher.records_mut().1.retain(|record| record.id < first);
        let restored = fetcher
            .connection("set delivery counts")
            .and_then(|c| self.restore_counts(c, control, first, &unknown));
        if let Err(e) = restored {
            log::debug!("cannot update delivery counts: {e} ({control})");
            fetcher.disconnect_if_broken(&e);
        }
        true
    }

    /// Undoes the read's increment for the `unknown` entries, and the decrement for the entries that they displaced.
    fn restore_counts(
        &mut self,
        connection: &mut Connection,
        control: &Control,
        first: StreamId,
        unknown: &[StreamId],
    ) -> Result<()> {
        let (member, mut counts) = (&self.group.member, self.pending_counts.clone());
        let range = (first, StreamId::MAX);
        let pending = commands::xpending(
            control.key(),
            &member.group,
            range,
            counts.len(),
            Some(&member.name),
        );
        for entry in pending.run(connection, self.group.timeout)? {
            if unknown.binary_search(&entry.id).is_ok() {
                let count = u32::try_from(entry.deliveries.saturating_sub(1));
                counts.push((entry.id, count.unwrap_or(u32::MAX)));
            }
        }
        self.store_counts(connection, control, &counts, true)
    }

    /// Collects the history of newly fetched entries, and gives retried messages their original IDs.
    pub(super) fn start_batch(&mut self, fetcher: &mut Fetcher, lane: LaneId) {
        let is_reread = fetcher.is_reading_pending();
        self.redelivery = is_reread.then_some(Redelivery::Uncounted);
        self.acked_end = 0;
        self.info.clear();
        if !is_reread && lane != LaneId::Retry {
            return;
        }
        let (bytes, records) = fetcher.records_mut();
        let counts = mem::take(&mut self.pending_counts);
        for record in records {
            let mut info = DeliveryInfo::first(lane, record);
            let found = counts.binary_search_by_key(&record.id, |(id, _)| *id);
            info.prior_deliveries = found.map_or(0, |at| counts[at].1);
            if lane == LaneId::Retry {
                info.origin = RetryMetadata::strip(bytes, record).unwrap_or(info.origin);
                record.id = info.origin.first;
            }
            self.info.push(info);
        }
    }

    /// Returns the history of the current batch, which is empty for first deliveries.
    pub(super) fn history(&self) -> &[DeliveryInfo] {
        &self.info
    }

    /// Starts a worker's batch with a part of its lane's [`history`](Self::history).
    pub(super) fn load(&mut self, history: &[DeliveryInfo], is_reread: bool) {
        self.redelivery = is_reread.then_some(Redelivery::Uncounted);
        self.acked_end = 0;
        history.clone_into(&mut self.info);
    }

    /// Returns `true` if the current batch may have crashed the process repeatedly.
    pub(super) fn is_suspect(&self, config: &LaneConfig) -> bool {
        self.info
            .iter()
            .any(|info| info.prior_deliveries >= isolation_threshold(config))
    }

    pub(super) fn end_batch(&mut self) {
        self.info.clear();
    }

    #[inline]
    pub(super) fn is_reread(&self) -> bool {
        self.redelivery.is_some()
    }

    pub(super) fn info(&self, lane: LaneId, message: &FailedMessage<'_>) -> DeliveryInfo {
        let info = self.info.get(message.index).copied();
        info.unwrap_or_else(|| DeliveryInfo::first(lane, &message.record))
    }

    /// Returns the ID that the record at `index` has in the pending list.
    #[inline]
    pub(super) fn entry_id(&self, records: &[IndexEntry], index: usize) -> StreamId {
        self.info.get(index).map_or(records[index].id, |i| i.entry)
    }

    /// Marks the records before `end` as acknowledged. Returns the indexes that were not marked yet.
    #[inline]
    pub(super) fn mark_acked(&mut self, end: usize) -> Range<usize> {
        let start = self.acked_end;
        self.acked_end = start.max(end);
        start..end
    }

    /// Describes the next handler call. It covers only entries with the same partition and number of retries.
    #[inline]
    pub(super) fn delivery(&self, config: &LaneConfig, index: usize) -> Delivery {
        let Some(first) = self.info.get(index) else {
            return Delivery::FIRST;
        };
        let (origin, threshold) = (first.origin, isolation_threshold(config));
        let compatible = self.info[index..].iter().take_while(|info| {
            info.origin.partition == origin.partition
                && info.origin.attempts == origin.attempts
                && info.prior_deliveries < threshold
        });
        Delivery {
            max_messages: compatible.count().max(1),
            partition: Some(origin.partition),
            attempt_offset: origin.deliveries.saturating_add(first.prior_deliveries),
            unfinished: first.prior_deliveries,
            retries: origin.attempts,
        }
    }

    /// Loads the delivery counts of the next pending entries and limits the read to isolate suspected poison messages.
    /// Then cancels out the increment that the read will cause. Ends the reread if no entries remain.
    ///
    /// The read excludes the entries that workers have `checked_out`.
    pub(super) fn prepare_reread(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        checked_out: &BTreeSet<StreamId>,
    ) -> Result<()> {
        let (read, member) = (&control.config().read, &self.group.member);
        let (range, max) = (
            (fetcher.cursor().next(), StreamId::MAX),
            read.batch_size as usize + checked_out.len(),
        );
        let pending =
            commands::xpending(control.key(), &member.group, range, max, Some(&member.name))
                .run(fetcher.connection("list pending entries")?, read.slack)?;
        let is_taken = |entry: &commands::PendingEntry| checked_out.contains(&entry.id);
        let (taken, rest) = pending.split_at(pending.iter().take_while(|e| is_taken(e)).count());
        if let Some(last) = taken.last() {
            fetcher.move_to(last.id);
        }
        let pending = rest.split(is_taken).next().unwrap_or_default();
        // Read no more than these entries: the reclaimer may claim others meanwhile, whose counts are unknown.
        if pending.is_empty() {
            fetcher.end_reread();
            return Ok(());
        }
        // The count is 0 if it was decremented for a read that Redis never ran.
        let clamp = |n: u64| u32::try_from(n.max(1)).unwrap_or(u32::MAX);
        let counts = pending.iter().map(|e| (e.id, clamp(e.deliveries)));
        self.pending_counts = counts.collect();
        let (counts, threshold) = (&self.pending_counts, isolation_threshold(control.config()));
        let suspect = counts.iter().position(|(_, n)| *n >= threshold);
        fetcher.set_max_count(suspect.unwrap_or(counts.len()).max(1) as u32);

        let next = counts.iter().take(fetcher.next_count() as usize);
        let counts: Vec<_> = next.map(|(id, n)| (*id, n - 1)).collect();
        match self.store_counts(
            fetcher.connection("set delivery counts")?,
            control,
            &counts,
            true,
        ) {
            // Reading pending entries must keep working without the XCLAIM permission.
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => Ok(()),
            result => result,
        }
    }

    /// Returns the counts to store for the new state; empty if nothing changes.
    pub(super) fn change_redelivery(&mut self, state: Redelivery) -> Vec<(StreamId, u32)> {
        if self.redelivery.is_none_or(|current| current == state) {
            return Vec::new();
        }
        self.redelivery = Some(state);
        let increment = u32::from(state == Redelivery::Counted);
        let unprocessed = self.info.iter().skip(self.acked_end);
        unprocessed
            .filter(|info| info.prior_deliveries > 0)
            .map(|info| (info.entry, info.prior_deliveries.saturating_add(increment)))
            .collect()
    }

    /// Sets delivery counts in Redis. With `is_unread`, entries that were deleted from the stream are reported as lost.
    pub(super) fn store_counts(
        &mut self,
        connection: &mut Connection,
        control: &Control,
        counts: &[(StreamId, u32)],
        is_unread: bool,
    ) -> Result<()> {
        for chunk in counts.chunks(MAX_ENTRIES_PER_CALL) {
            let pairs: Vec<_> = chunk.iter().map(|(id, n)| (id.to_string(), *n)).collect();
            let args = (&*self.group.member.group, &*self.group.member.name, pairs);
            let deleted: Vec<Vec<u8>> =
                SET_PENDING_COUNTS.invoke(connection, control.key(), args, self.group.timeout)?;
            if is_unread {
                let ids = deleted.iter().filter_map(|id| StreamId::parse(id));
                control.report_loss(Loss::Pending(&ids.collect::<Vec<_>>()));
            }
        }
        Ok(())
    }
}
