//! The delivery counts of fetched entries. Reads that never reach the handler do not count towards `max_deliveries`.
//!
//! Redis increments an entry's delivery count on every `XREADGROUP`, even if the reply is lost. The lane therefore
//! decrements the count before it rereads a pending entry, and increments it once the reply has arrived, or
//! after repeated crashes only during its handler call. The first read of an entry counts without an extra command.
//! If the lane abandons a batch without crashing, it undoes the increment for the unprocessed entries. After a failover, it
//! also does so for the jobs whose results it discards. All state is in Redis, so this also holds across restarts.

use std::{collections::BTreeSet, mem, ops::Range, sync::Arc};

use super::{context::GroupContext, retry_router::holding_member};
use crate::{
    base::{clock, log},
    consumer::lane::{
        CallPlan, Control, FailedMessage, FailureSummary, FetchedBatch, Fetcher, LaneContext,
        LaneId, RetryMetadata, counting_threshold, suspicion_threshold,
    },
    error::Result,
    message::IndexEntry,
    metrics::Loss,
    net::{
        Connection,
        commands::{self, Work},
        scripts::scripts,
    },
    wire::StreamId,
};

scripts! {
    SET_PENDING_COUNTS = "set_pending_counts", "allow-oom", [map, stream_id];
}

/// The delivery count to store for a pending entry.
#[derive(Clone, Copy, Debug)]
struct PendingUpdate {
    id: StreamId,
    deliveries: u32,
    /// Leaves the entry to the owner of this partition; see [`retry_router`](super::retry_router).
    forward_to: Option<u32>,
}

impl PendingUpdate {
    fn new(id: StreamId, deliveries: u32) -> Self {
        Self {
            id,
            deliveries,
            forward_to: None,
        }
    }
}

/// An entry's origin and delivery count.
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
            origin: RetryMetadata::new(lane.partition().unwrap_or(0), record.id),
            prior_deliveries: 0,
        }
    }

    /// Returns the total deliveries across all retries.
    pub(super) fn deliveries(&self, failures: &FailureSummary) -> u32 {
        let earlier = self.origin.deliveries.saturating_add(self.prior_deliveries);
        earlier.saturating_add(failures.deliveries)
    }

    /// Returns the time of the first failure, in Unix milliseconds on the client's clock.
    pub(super) fn failed_since_ms(&self, failures: &FailureSummary) -> u64 {
        match self.origin.since_ms {
            0 => {
                let ago = clock::now().duration_since(failures.since).as_millis() as u64;
                clock::unix_ms(clock::wall()).saturating_sub(ago)
            }
            ms => ms,
        }
    }
}

/// The [`DeliveryInfo`] of each entry in a lane's current batch.
pub(super) struct Deliveries {
    group: Arc<GroupContext>,
    /// Delivery info for each in-flight record. Empty for first deliveries.
    info: Vec<DeliveryInfo>,
    /// Whether the current batch was reread from the pending list.
    is_reread: bool,
    /// This member's pending IDs and their delivery counts, from `XPENDING` before the read.
    pending_counts: Vec<(StreamId, u32)>,
    /// The indexes of the records that are not processed or passed on.
    unprocessed: Range<usize>,
    /// The unprocessed entries of abandoned batches, until Redis has been updated.
    abandoned: Vec<PendingUpdate>,
}

impl Deliveries {
    pub(super) fn new(group: Arc<GroupContext>) -> Self {
        Self {
            group,
            info: Vec::new(),
            is_reread: false,
            pending_counts: Vec::new(),
            unprocessed: 0..0,
            abandoned: Vec::new(),
        }
    }

    /// Ends a reread batch before the first entry that was claimed after the delivery counts were loaded.
    /// Returns `true` if there is such an entry. The rest must then be read again.
    pub(super) fn truncate_at_unknown_count(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> bool {
        let control = cx.control;
        let find = |id: &StreamId| self.pending_counts.binary_search_by_key(id, |(id, _)| *id);
        let ids = batch.records().iter().map(|record| record.id);
        let unknown: Vec<_> = ids.filter(|id| find(id).is_err()).collect();

        // A skipped entry needs no count, but it may have displaced an entry that does.
        let skipped = batch.index().skipped().iter().map(|(id, _)| id);
        let unknown_skipped = skipped.filter(|id| find(id).is_err());
        let Some(&first) = unknown_skipped.chain(unknown.first()).min() else {
            return false;
        };

        let (_, records) = batch.records_mut();
        records.retain(|record| record.id < first);
        let restored = cx
            .io
            .connection("set delivery counts")
            .and_then(|c| self.restore_counts(c, control, first, &unknown));
        if let Err(e) = restored {
            log::debug!("cannot update delivery counts: {e} ({control})");
            cx.io.disconnect_if_broken(&e);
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
        let env = control.env();
        let mut counts: Vec<_> = self
            .pending_counts
            .iter()
            .map(|&(id, n)| PendingUpdate::new(id, n))
            .collect();
        let range = first..=StreamId::MAX;
        let pending = commands::xpending(
            control.key(),
            &env.name,
            range,
            counts.len(),
            Some(&env.member),
        );
        for entry in pending.run(connection, self.group.env.timeout)? {
            if unknown.binary_search(&entry.id).is_ok() {
                let count = u32::try_from(entry.deliveries.saturating_sub(1));
                counts.push(PendingUpdate::new(entry.id, count.unwrap_or(u32::MAX)));
            }
        }

        self.store_counts(connection, control, &counts, true)
    }

    /// Collects the delivery info of newly fetched entries, and gives retried messages their original IDs.
    pub(super) fn start_batch(&mut self, batch: &mut FetchedBatch, lane: LaneId, is_reread: bool) {
        self.load(batch.records().len(), &[], is_reread);
        if !is_reread && lane != LaneId::Retry {
            return;
        }

        let (bytes, records) = batch.records_mut();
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

    /// Returns the delivery info of the current batch, which is empty for first deliveries.
    pub(super) fn batch_info(&self) -> &[DeliveryInfo] {
        &self.info
    }

    /// Starts a batch of `len` entries. A worker passes a part of its lane's [`batch_info`](Self::batch_info).
    pub(super) fn load(&mut self, len: usize, info: &[DeliveryInfo], is_reread: bool) {
        self.is_reread = is_reread;
        self.unprocessed = 0..len;
        info.clone_into(&mut self.info);
    }

    /// Returns the earlier deliveries of the entry at `index`, if its call must be counted.
    #[inline]
    pub(super) fn unfinished(&self, index: usize) -> Option<u32> {
        if !self.is_reread {
            return None;
        }
        let prior = self.info.get(index)?.prior_deliveries;
        (prior >= counting_threshold(&self.group.env.settings)).then_some(prior)
    }

    /// Counts the delivery of the reread entries whose calls are not counted. Redis has counted those without an earlier
    /// delivery. A failure does not hold up the handler.
    #[cold]
    pub(super) fn count_reread(&mut self, cx: &mut LaneContext<'_>, records: &[IndexEntry]) {
        let control = cx.control;
        let uncounted = 1..counting_threshold(control.settings());
        let indexes =
            (0..records.len()).filter(|i| uncounted.contains(&self.info[*i].prior_deliveries));
        let counts: Vec<_> = indexes.map(|i| self.count_of(records, i, true)).collect();

        let stored = cx
            .io
            .connection("set delivery counts")
            .and_then(|c| self.store_counts(c, control, &counts, false));
        if let Err(e) = stored {
            log::debug!("cannot store a delivery count: {e} ({control})");
            cx.io.disconnect_if_broken(&e);
        }
    }

    /// Returns the indexes of the records that are not processed or passed on.
    #[inline]
    pub(super) fn unprocessed(&self) -> Range<usize> {
        self.unprocessed.clone()
    }

    /// Ends the batch. The delivery of its unprocessed entries is uncounted by [`store_abandoned`](Self::store_abandoned),
    /// if `is_owned` holds for their index.
    pub(super) fn end_batch(
        &mut self,
        records: &[IndexEntry],
        control: &Control,
        is_owned: impl Fn(usize) -> bool,
    ) {
        let forwards = self.group.routes_retries(control.spec().id);
        for index in mem::take(&mut self.unprocessed).filter(|index| is_owned(*index)) {
            self.abandoned.push(PendingUpdate {
                forward_to: forwards.then(|| self.info[index].origin.partition),
                ..self.count_of(records, index, false)
            });
        }
        self.info.clear();
    }

    /// Shortens a partition's batch to `len` entries. The others are uncounted as in [`end_batch`](Self::end_batch).
    pub(super) fn abandon_from(&mut self, records: &[IndexEntry], len: usize) {
        for index in len..records.len() {
            self.abandoned.push(self.count_of(records, index, false));
        }
        self.unprocessed.end = len;
        self.info.truncate(len);
    }

    /// Takes over after a failover or restart of Redis. Neither the abandoned entries of `earlier` nor the `discarded` jobs
    /// have crashed, so their delivery is uncounted. An ID after `common` may now belong to another message.
    pub(super) fn rewind(
        &mut self,
        earlier: Self,
        discarded: Vec<(StreamId, u32)>,
        common: StreamId,
    ) {
        let discarded = discarded
            .into_iter()
            .map(|(id, count)| PendingUpdate::new(id, count));
        let updates = earlier.abandoned.into_iter().chain(discarded);
        self.abandoned = updates.filter(|update| update.id <= common).collect();
    }

    /// Forgets the unprocessed and abandoned entries, without updating Redis.
    pub(super) fn discard(&mut self) {
        self.unprocessed = 0..0;
        self.abandoned.clear();
    }

    pub(super) fn has_abandoned(&self) -> bool {
        !self.abandoned.is_empty()
    }

    pub(super) fn store_abandoned(&mut self, c: &mut Connection, control: &Control) -> Result<()> {
        self.store_counts(c, control, &self.abandoned.clone(), true)?;
        self.abandoned.clear();
        Ok(())
    }

    #[inline]
    pub(super) fn is_reread(&self) -> bool {
        self.is_reread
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

    /// Marks the records before `end` as processed or passed on. Returns the indexes that were not marked yet.
    #[inline]
    pub(super) fn advance(&mut self, end: usize) -> Range<usize> {
        let start = self.unprocessed.start;
        self.unprocessed.start = start.max(end);
        start..end
    }

    /// Describes the next handler call. It covers only entries with the same partition and numbers of retries and
    /// earlier deliveries.
    #[inline]
    pub(super) fn plan_call(&self, index: usize) -> CallPlan {
        let Some(first) = self.info.get(index) else {
            return CallPlan::FIRST;
        };

        let origin = first.origin;
        let compatible = self.info[index..].iter().take_while(|info| {
            info.origin.partition == origin.partition
                && info.origin.attempts == origin.attempts
                && info.prior_deliveries == first.prior_deliveries
        });

        CallPlan {
            max_messages: compatible.count(),
            partition: Some(origin.partition),
            attempt_offset: origin.deliveries.saturating_add(first.prior_deliveries),
            retries: origin.attempts,
        }
    }

    /// Loads the delivery counts of the next pending entries and limits the read to isolate suspected poison messages.
    /// Then cancels out the increment that the read will cause. Ends the reread if no entries remain.
    ///
    /// The read excludes the entries that are `in_flight`.
    pub(super) fn prepare_reread(
        &mut self,
        fetcher: &mut Fetcher,
        cx: &mut LaneContext<'_>,
        in_flight: &BTreeSet<StreamId>,
    ) -> Result<()> {
        let control = cx.control;
        let env = control.env();
        let settings = control.settings();
        let range = fetcher.cursor.id().next()..=StreamId::MAX;
        let max = settings.batch_size as usize + in_flight.len();
        let request = commands::xpending(control.key(), &env.name, range, max, Some(&env.member));
        let connection = cx.io.connection("list pending entries")?;
        let pending = request.run(connection, settings.read_timeout)?;

        let is_taken = |entry: &commands::PendingEntry| in_flight.contains(&entry.id);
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

        let clamp = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
        let counts = pending.iter().map(|e| (e.id, clamp(e.deliveries)));
        self.pending_counts = counts.collect();
        let counts = &self.pending_counts;
        let threshold = suspicion_threshold(settings);
        let suspect = counts.iter().position(|(_, n)| *n >= threshold);
        fetcher.set_max_count(suspect.unwrap_or(counts.len()).max(1) as u32);

        let next = counts.iter().take(fetcher.next_count() as usize);
        let counts: Vec<_> = next
            .map(|&(id, n)| PendingUpdate::new(id, n.saturating_sub(1)))
            .collect();

        self.store_counts(
            cx.io.connection("set delivery counts")?,
            control,
            &counts,
            true,
        )
    }

    /// Counts or uncounts the current delivery of the entries in `range`.
    pub(super) fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        let count = |index| self.count_of(batch.records(), index, is_counted);
        let counts: Vec<_> = range.map(count).collect();
        let connection = cx.io.connection("set delivery counts")?;
        self.store_counts(connection, cx.control, &counts, false)
    }

    fn count_of(&self, records: &[IndexEntry], index: usize, is_counted: bool) -> PendingUpdate {
        let prior = self.info.get(index).map_or(0, |i| i.prior_deliveries);
        let id = self.entry_id(records, index);
        PendingUpdate::new(id, prior.saturating_add(is_counted.into()))
    }

    /// Sets delivery counts in Redis. With `is_unread`, entries that were deleted from the stream are reported as lost.
    fn store_counts(
        &mut self,
        connection: &mut Connection,
        control: &Control,
        counts: &[PendingUpdate],
        is_unread: bool,
    ) -> Result<()> {
        for chunk in counts.chunks(Work::SCRIPT_READ.per_round_trip()) {
            let env = control.env();
            let encode = |update: &PendingUpdate| {
                let owner = update
                    .forward_to
                    .map_or_else(|| env.member.clone(), holding_member);
                (update.id.to_string(), update.deliveries, owner)
            };
            let updates: Vec<_> = chunk.iter().map(encode).collect();
            let args = (&*env.name, &*env.member, updates);
            let deleted: Vec<Vec<u8>> = SET_PENDING_COUNTS.invoke(
                connection,
                control.key(),
                args,
                self.group.env.timeout,
            )?;
            if is_unread {
                let ids = deleted.iter().filter_map(|id| StreamId::parse(id));
                control.report_loss(Loss::Pending(&ids.collect::<Vec<_>>()));
            }
        }

        Ok(())
    }
}
