//! Delivers the latest message of each key of a partition, and again when the lane may have missed a change.
//!
//! A load moves the cursor to the point that the index has reached, and scans the index. The lane reads the stream between
//! the pages, so that a long scan cannot fall behind the retention. [`KnownKeys`] puts the two sources in order.
//!
//! A *rescan* follows up the load of another lane; see [`CrossCheck`]. It does not move the cursor. The lane first reads up
//! to the point that the index has reached, and the scan leaves all later messages to the stream.

use std::{mem, ops::Range, sync::Arc, time::Duration};

use super::{
    cross_check::{CrossCheck, FollowUp},
    known_keys::{Candidate, KnownKeys, Reload, StartedBatch},
    page::Page,
    scanner::Scanner,
};
use crate::{
    base::clock,
    client::ConsumerEnv,
    consumer::{
        lane::{Control, FetchedBatch, Gap, GapCause, LaneContext, LaneIo},
        partition::{CHECK_INTERVAL, INTERRUPTS, ReadPosition},
    },
    error::{Error, Result},
    message::IndexEntry,
    metrics::Loss,
    net::{HistoryId, commands},
    topic::latest::{IndexHead, describe_missed},
    wire::{DELETION, LatestEntry, StreamId},
};

const OPERATION: &str = "read the latest messages";

/// The interval between checks for a restart of the index, which equals that of the checks for gaps.
const CHECK_INTERVAL_MS: u64 = 2000;

/// The minimum time from the start of one load to the next, so that a lasting cause does not occupy the server.
const MIN_LOAD_INTERVAL_MS: u64 = 100;

/// While the lane is behind, this many reads of the stream precede each page.
const MAX_READS_PER_PAGE: u32 = 8;

/// While the lane keeps up, this many pages follow each read, and more until this time has passed. The server is idle
/// during the page before a read.
const PAGES_PER_READ: u32 = 4;
const MIN_READ_INTERVAL_MS: u64 = 10;

const DELETIONS_PER_PAGE: usize = 500;

enum Stage {
    /// A rescan waits for the lane to read the entries that the index has.
    Waiting,
    Scanning(Scanner),
    /// The lane has yet to read the entries that the index lacks.
    Scanned,
    /// Holds the keys that the handler has and the index does not.
    Deleting(Vec<(Box<[u8]>, StreamId)>),
    Complete,
}

/// The last scan that has begun.
#[derive(Default)]
struct Scan {
    /// See [`CrossCheck::due`].
    after_scans: u64,
    /// Until the scan ends.
    follow_up: FollowUp,
    /// [`IndexHead::removals`] at its start.
    removals: u64,
    /// For a rescan, the point that the index had reached then.
    up_to: Option<StreamId>,
}

/// Loads the index of one partition.
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Snapshot {
    keys: Arc<KnownKeys>,
    cross_check: Arc<CrossCheck>,
    scan: Scan,
    /// The topic's partition count at the last load.
    loaded_partitions: Option<u32>,
    /// Whether the lane may have delivered a value whose deletion [`KnownKeys`] has forgotten.
    is_outdated: bool,
    /// Whether the last read has reached the end of the stream.
    is_caught_up: bool,
    partition: u32,
    index: String,
    stage: Stage,
    requested: Option<Reload>,
    /// As of the last load.
    head: Option<IndexHead>,
    /// The head after the last load, if that load lacked entries of the stream.
    failed: Option<IndexHead>,
    /// Whether the current load began with that head.
    is_retry: bool,
    /// The server on which the last load began.
    server: Option<HistoryId>,
    /// The times of the next check and of the earliest next load, on the coarse clock.
    check_ms: u64,
    load_ms: u64,
    reads_until_page: u32,
    pages_until_read: u32,
    /// Until this time on the coarse clock, pages continue even if a read is due.
    pages_until_ms: u64,
    page: Page,
    has_batch: bool,
    batch_number: u64,
}

impl Snapshot {
    pub(super) fn new(
        keys: &Arc<KnownKeys>,
        cross_check: &Arc<CrossCheck>,
        env: &ConsumerEnv,
        partition: u32,
    ) -> Self {
        let co_located = env.topic_settings.co_locate_partitions;
        Self {
            keys: Arc::clone(keys),
            cross_check: Arc::clone(cross_check),
            scan: Scan::default(),
            loaded_partitions: None,
            is_outdated: false,
            is_caught_up: false,
            partition,
            index: env
                .key_names
                .latest_index(&env.topic, partition, co_located),
            stage: Stage::Complete,
            requested: Some(Reload::All),
            head: None,
            failed: None,
            is_retry: false,
            server: None,
            check_ms: 0,
            load_ms: 0,
            reads_until_page: 0,
            pages_until_read: 0,
            pages_until_ms: 0,
            page: Page::default(),
            has_batch: false,
            batch_number: 0,
        }
    }

    pub(super) fn request(&mut self, reload: Reload) {
        self.requested = self.requested.max(Some(reload));
    }

    pub(super) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    pub(super) fn is_complete(&self) -> bool {
        matches!(self.stage, Stage::Complete)
    }

    /// Returns the head as of the last load, unless another load is requested or running.
    pub(super) fn settled_head(&self) -> Option<IndexHead> {
        self.head
            .filter(|_| self.is_complete() && !self.is_requested() && !self.is_outdated)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_caught_up && !self.is_requested()
    }

    pub(super) fn is_rescan(&self) -> bool {
        self.scan.up_to.is_some()
    }

    pub(super) fn has_step(&self) -> bool {
        self.requested.is_some()
            || self.is_outdated
            || clock::coarse_ms() >= self.check_ms
            || self.cross_check.due(self.partition).0 != FollowUp::None
    }

    /// Returns the load that must begin now. A reload of the changes follows the current load, which could otherwise never
    /// reach its last keys.
    pub(super) fn due_load(&self) -> Option<Reload> {
        self.requested
            .filter(|reload| *reload == Reload::All || self.is_complete())
    }

    pub(super) fn has_loaded(&self) -> bool {
        self.keys.has_loaded(self.partition)
    }

    /// Returns why the last load may lack a message.
    pub(super) fn problem(&self, control: &Control) -> Option<String> {
        let missed = self.head.map(|head| head.missed).filter(|n| *n > 0)?;
        let env = control.env();
        Some(describe_missed(&env.key_names, &env.topic, missed))
    }

    fn read_head(&mut self, cx: &mut LaneContext<'_>) -> Result<IndexHead> {
        let control = cx.control;
        let timeout = control.settings().read_timeout;
        let last_batch = self.keys.last_batch();
        let head = IndexHead::read(
            &mut control
                .env()
                .client(cx.io.connection(OPERATION)?)
                .with_limit(timeout),
            control.key(),
            self.index.as_bytes(),
        );
        self.check_ms = clock::coarse_ms() + CHECK_INTERVAL_MS;
        let head = head.map_err(|e| self.add_context(control, e))?;
        self.keys.record_partitions(head.partitions, last_batch);
        Ok(head)
    }

    fn add_context(&self, control: &Control, e: Error) -> Error {
        control.error_at(self.index.as_bytes(), e.with_operation(OPERATION))
    }

    /// Requests a load if the index has restarted or changed since a failed load, or if an operator has accepted its missed
    /// entries.
    pub(super) fn check_index(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let is_due = self.is_complete() && clock::coarse_ms() >= self.check_ms;
        if is_due && self.head.is_some() {
            self.compare_head(cx)?;
        }
        Ok(())
    }

    fn compare_head(&mut self, cx: &mut LaneContext<'_>) -> Result<IndexHead> {
        let head = self.read_head(cx)?;
        let loaded = self.head.unwrap_or(head);
        if head.has_restarted_since(loaded) || self.failed.is_some_and(|failed| failed != head) {
            self.request(Reload::All);
        } else if head.missed < loaded.missed {
            self.request(Reload::Changes);
        }
        Ok(head)
    }

    /// Follows up the scans of other lanes. If that begins a rescan, returns the end up to which the lane must read first.
    pub(super) fn begin_rescan(
        &mut self,
        cx: &mut LaneContext<'_>,
    ) -> Result<Option<ReadPosition>> {
        let (due, after_scans) = self.cross_check.due(self.partition);
        if due == FollowUp::None && !self.is_outdated {
            return Ok(None);
        }

        let head = self.compare_head(cx)?;
        let follow_up = match due {
            _ if self.is_requested() => return Ok(None),
            _ if mem::take(&mut self.is_outdated) => FollowUp::Rescan,
            // This lane needs the deletions that its index has now, so it can miss one as in a load.
            FollowUp::Rescan => FollowUp::Check,
            _ if head.removals != self.scan.removals => FollowUp::None,
            _ => {
                self.cross_check
                    .finish(self.partition, after_scans, FollowUp::None);
                return Ok(None);
            }
        };

        self.keys.begin_load(self.partition, Reload::Changes);
        self.scan = Scan {
            after_scans,
            follow_up,
            removals: head.removals,
            up_to: Some(head.last),
        };
        self.head = Some(head);
        self.is_retry = false;
        self.stage = Stage::Waiting;
        Ok(Some(position_of(head)))
    }

    /// Begins the requested load. Returns the position after which the lane must read, and the kind of the load.
    pub(super) fn begin(&mut self, cx: &mut LaneContext<'_>) -> Result<(ReadPosition, Reload)> {
        cx.control.sleep(Duration::from_millis(
            self.load_ms.saturating_sub(clock::coarse_ms()),
        ));
        self.load_ms = clock::coarse_ms() + MIN_LOAD_INTERVAL_MS;

        let (_, after_scans) = self.cross_check.due(self.partition);
        let head = self.read_head(cx)?;
        // Another server may have lost messages, and trimmed the evidence.
        let server = cx.io.connection(OPERATION)?.history_id();
        let has_restarted = mem::replace(&mut self.server, server) != server
            || self.head.is_some_and(|last| head.has_restarted_since(last));
        let reload = self
            .requested
            .take()
            .filter(|_| !has_restarted)
            .unwrap_or(Reload::All);
        self.keys.begin_load(self.partition, reload);

        // A gap just before a growth can hide a value whose deletion another lane has read, and forgotten.
        let earlier = self.loaded_partitions.replace(head.partitions);
        let follow_up = match earlier {
            Some(count) if count < head.partitions => FollowUp::Rescan,
            _ => FollowUp::Check,
        };
        self.scan = Scan {
            after_scans,
            follow_up: self.scan.follow_up.max(follow_up),
            removals: head.removals,
            up_to: None,
        };

        self.is_retry = self.failed.take() == Some(head);
        self.head = Some(head);
        self.reads_until_page = 0;
        self.stage = if head.has_values {
            Stage::Scanning(Scanner::new(self.keys.lane_count()))
        } else {
            Stage::Scanned
        };
        Ok((position_of(head), reload))
    }

    /// Call after a load whose entries in the stream were incomplete. Requests another and returns `true`, unless this one
    /// has already repeated such a load of the same index.
    pub(super) fn retry(&mut self, reload: Reload) -> bool {
        self.failed = self.head;
        if !self.is_retry {
            self.request(reload);
        }
        !self.is_retry
    }

    /// See [`Scanner::awaits_page`].
    pub(super) fn awaits_page(&mut self, io: &LaneIo) -> bool {
        match &mut self.stage {
            Stage::Scanning(scanner) => scanner.awaits_page(io),
            _ => false,
        }
    }

    /// Continues the load if it is its turn. Returns `true` if `batch` then has messages to deliver.
    pub(super) fn next_page(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        has_read_backlog: bool,
    ) -> Result<bool> {
        if matches!(self.stage, Stage::Waiting) && has_read_backlog {
            self.stage = Stage::Scanning(Scanner::new(self.keys.lane_count()));
        }
        if self.reads_until_page > 0 && matches!(self.stage, Stage::Scanning(_)) {
            return Ok(false);
        }
        self.pages_until_read = self.pages_until_read.saturating_sub(1);
        if self.pages_until_read == 0 && clock::coarse_ms() >= self.pages_until_ms {
            self.reads_until_page = MAX_READS_PER_PAGE;
        }

        if matches!(self.stage, Stage::Scanned) && has_read_backlog {
            self.finish_scan(cx)?;
        }
        match &mut self.stage {
            Stage::Scanning(_) => self.scan(cx)?,
            Stage::Deleting(missing) if missing.is_empty() => {
                let mut follow_up = mem::take(&mut self.scan.follow_up);
                if self.keys.may_have_uncovered_values(self.partition) {
                    follow_up = FollowUp::Rescan;
                }
                self.cross_check
                    .finish(self.partition, self.scan.after_scans, follow_up);
                self.stage = Stage::Complete;
            }
            Stage::Deleting(missing) => {
                let rest = missing.len().saturating_sub(DELETIONS_PER_PAGE);
                let (keys, page) = (missing.split_off(rest), &mut self.page);
                // Another partition may have a message for the key by now.
                let started = self.keys.start_batch(self.partition, |admit| {
                    for (key, id) in keys {
                        if admit(Candidate::missing(&key)) {
                            page.push_deletion(&key, id);
                        }
                    }
                });
                self.wait_for(&started, cx.control);
            }
            Stage::Waiting | Stage::Scanned | Stage::Complete => {}
        }

        let has_messages = self.page.move_to(batch);
        if !has_messages {
            self.end_batch();
        }
        Ok(has_messages)
    }

    /// Reads one page of the index, and keeps its values that are new to the handler.
    fn scan(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let Stage::Scanning(scanner) = &mut self.stage else {
            return Ok(());
        };
        // A cursor is valid only in the process that returned it.
        if cx.io.connection(OPERATION)?.history_id() != self.server {
            self.request(Reload::All);
            return Ok(());
        }

        let prefetch = self.reads_until_page == 0;
        let timeout = control.settings().read_timeout;
        let values = scanner.next_page(cx.io, self.index.as_bytes(), prefetch, timeout);
        if scanner.is_done() {
            self.stage = Stage::Scanned;
        }
        let mut values = values.map_err(|e| self.add_context(control, e))?;

        // The lane has not read this entry yet, but must notice if a failover loses it.
        if let Some(newest) = values.iter().map(|(_, entry)| entry.id).max() {
            control.history().record_if_newer(newest);
        }
        let started = self.keys.start_batch(self.partition, |admit| {
            values.retain(|(key, entry)| match self.scan.up_to {
                Some(up_to) if entry.id > up_to => admit(Candidate::present(key)),
                _ => admit(Candidate::stored(key, entry.id, entry.is_deletion())),
            });
        });
        for (_, entry) in &values {
            self.page.push(entry);
        }
        self.wait_for(&started, control);
        Ok(())
    }

    /// Checks that the scan has seen the whole index, and finds the keys that it no longer has.
    fn finish_scan(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let head = self.read_head(cx)?;
        self.is_retry &= self.head == Some(head); // Otherwise the index may have what the stream has lost meanwhile.
        if self
            .head
            .replace(head)
            .is_some_and(|first| head.has_restarted_since(first) || head.ordinal < first.ordinal)
        {
            self.request(Reload::All);
            return Ok(());
        }
        if head.missed == 0 {
            // The lane may have read entries before a rescan that the index still lacks.
            let up_to = self.scan.up_to.unwrap_or(StreamId::MAX);
            self.stage = Stage::Deleting(self.keys.missing(self.partition, up_to));
            return Ok(());
        }

        // A key that is missing now need not have been deleted.
        self.stage = Stage::Deleting(Vec::new());
        if let Some(gap) = self.report_loss(control, Some(head.missed)) {
            control.call_gap_hook(&gap);
            control.take_gap(); // Another load would not find these messages.
        }
        Ok(())
    }

    /// Counts and logs messages that the last load could not replace.
    pub(super) fn report_loss(&self, control: &Control, lost: Option<u64>) -> Option<Gap> {
        let head = self.head?;
        let spec = control.spec();
        let gap = Gap {
            topic: Arc::clone(&spec.topic),
            consumer: Arc::clone(&spec.consumer),
            partition: spec.id,
            position: head.last,
            first: None,
            lost,
            cause: GapCause::Removed,
            resumes_after: head.last,
        };
        control.report_loss(Loss::Gap(&gap));
        Some(gap)
    }

    pub(super) fn on_read(&mut self, is_caught_up: bool) {
        self.is_caught_up = is_caught_up;
        self.reads_until_page = if is_caught_up {
            0
        } else {
            self.reads_until_page.saturating_sub(1)
        };

        self.pages_until_read = if is_caught_up { PAGES_PER_READ } else { 1 };
        let is_paging = is_caught_up && !self.is_complete();
        self.pages_until_ms = if is_paging {
            clock::coarse_ms() + MIN_READ_INTERVAL_MS
        } else {
            0
        };

        let has_all_keys = self.is_complete() && self.requested.is_none();
        self.keys
            .record_read(self.partition, is_caught_up && has_all_keys);
    }

    /// Removes the messages of a read that are not new to the handler. A message without a key always is.
    pub(super) fn filter(&mut self, batch: &mut FetchedBatch, control: &Control) {
        let (bytes, records) = batch.records_mut();
        let started = self.keys.start_batch(self.partition, |admit| {
            records.retain(|record| {
                let key = record.key.of(bytes);
                key.is_empty() || admit(Candidate::read(key, record.id, is_deletion(bytes, record)))
            });
        });
        self.wait_for(&started, control);
    }

    /// Blocks until other lanes have delivered the older messages for the keys of the new batch.
    fn wait_for(&mut self, started: &StartedBatch, control: &Control) {
        self.has_batch = true;
        self.batch_number = started.number;
        let earlier = &started.earlier;
        while !earlier.is_empty()
            && !self.keys.wait_for(earlier, CHECK_INTERVAL)
            && !control.has_signal(INTERRUPTS)
        {}
    }

    pub(super) fn batch_number(&self) -> u64 {
        self.batch_number
    }

    /// Call for a message that was admitted, but that the handler has not processed.
    pub(super) fn on_unhandled(&self, bytes: &[u8], record: &IndexEntry) {
        if is_deletion(bytes, record) {
            self.keys.keep(record.key.of(bytes));
        }
    }

    /// Removes the messages in `range` of a page for whose key there is a newer one. Returns `true` if there were any.
    pub(super) fn remove_obsolete(
        &self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> Result<bool> {
        let (bytes, records) = batch.records_mut();
        let keys = records[range.clone()].iter().map(|r| r.key.of(bytes));
        let values = commands::hmget(&self.index, keys).run(
            cx.io.connection(OPERATION)?,
            cx.control.settings().read_timeout,
        )?;

        let mut values = values.into_iter();
        let obsolete = records.extract_if(range, |record| {
            let value = values.next().flatten();
            let is_replaced = match value.as_deref().and_then(LatestEntry::parse) {
                Some(latest) => latest.id > record.id,
                None => !is_deletion(bytes, record),
            };
            is_replaced || self.keys.has_left(record.key.of(bytes), self.partition)
        });
        let kept = obsolete.inspect(|record| self.on_unhandled(bytes, record));
        Ok(kept.count() > 0)
    }

    pub(super) fn end_batch(&mut self) {
        if mem::take(&mut self.has_batch) {
            self.is_outdated |= self.keys.end_batch(self.partition);
        }
    }
}

/// Other lanes must not wait for the batch of a lane that has panicked.
impl Drop for Snapshot {
    fn drop(&mut self) {
        self.end_batch();
    }
}

fn position_of(head: IndexHead) -> ReadPosition {
    ReadPosition {
        id: head.last,
        ordinal: Some(head.ordinal),
    }
}

fn is_deletion(bytes: &[u8], record: &IndexEntry) -> bool {
    record.message_type.of(bytes) == DELETION.as_bytes()
}
