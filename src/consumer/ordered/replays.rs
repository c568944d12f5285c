//! Delivers the dead letters that were replayed to an ordered consumer.
//!
//! They wait in the consumer's retry stream, which the topic watcher polls. If it has entries, each lane scans it
//! between two batches and delivers those of its own partition, one at a time. They do not affect the position.
//!
//! Under `concurrency`, the lane and its workers continue while a replay waits for its next attempt.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::transactions::{Source, Transactions};
use crate::{
    base::{clock, log},
    config::ResolvedSettings,
    consumer::lane::{
        CHECK_INTERVAL, CallPlan, Control, Dispatcher, FailedMessage, FetchedBatch, Fetcher,
        Interruption, JoinPolicy, LaneIo, RetryMetadata, RetryState, Step, StoredDeadLetter,
        Tracker, Transacted, TransactionCall, retry,
    },
    error::Result,
    handler::HandlerResult,
    message::{Filter, Index, IndexEntry},
    net::{Connection, commands, scripts::UPDATE_REPLAY},
    services::ConsumerEnv,
    wire::{StreamId, decimal, topic::parse_partition},
};

const OPERATION: &str = "deliver a replayed message";

/// The entries per request of a scan. They include their bodies.
const PAGE_LEN: u32 = 8;

/// Timeout for the last write of an interrupted delivery.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Makes all lanes of a consumer scan its retry stream.
#[derive(Clone, Default)]
pub(crate) struct ReplaySignal {
    raised: Arc<AtomicU64>,
    is_waiting: Arc<AtomicBool>,
}

impl ReplaySignal {
    pub(crate) fn raise(&self) {
        self.raised.fetch_add(1, Relaxed);
    }

    /// Records whether the retry stream has entries.
    pub(crate) fn set_waiting(&self, is_waiting: bool) {
        self.is_waiting.store(is_waiting, Relaxed);
    }

    /// Returns `true` if the signal will be raised again, because any partition still has replays.
    #[inline]
    pub(super) fn is_repeating(&self) -> bool {
        self.is_waiting.load(Relaxed)
    }
}

/// A scan of the retry stream for the entries of one partition.
#[derive(Default)]
pub(super) struct ReplayScan {
    /// The value of the signal before the scan last reached the end of the stream.
    seen: u64,
    /// All entries up to this ID belong to other partitions.
    after: StreamId,
    waiting: Option<Box<WaitingReplay>>,
}

/// A replay that waits for its next attempt. The later replays of its partition wait too.
struct WaitingReplay {
    replay: Replay,
    due: Instant,
}

/// A replayed message.
pub(super) struct Replay {
    /// The ID in the retry stream.
    entry: StreamId,
    /// Has only this message, or none if it was filtered out.
    batch: FetchedBatch,
    attempts: RetryState,
}

impl ReplayScan {
    #[inline]
    pub(super) fn is_due(&self, signal: &ReplaySignal) -> bool {
        signal.raised.load(Relaxed) != self.seen
            && self.waiting.as_ref().is_none_or(|w| w.due <= clock::now())
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Takes the waiting replay, whose wait is then no longer reported.
    pub(super) fn take_waiting(&mut self, control: &Control) -> Option<Replay> {
        let mut replay = self.waiting.take()?.replay;
        replay.attempts.clear_note(control);
        Some(replay)
    }

    pub(super) fn end_delay_if_skipped(&mut self, control: &Control) {
        let Some(waiting) = &mut self.waiting else {
            return;
        };
        let records = waiting.replay.batch.records();
        if control
            .resources()
            .skips
            .find(control.partition(), records)
            .is_some()
        {
            waiting.due = clock::now();
        }
    }

    /// Keeps a replay that is to be retried. Returns any other `result` of its delivery.
    pub(super) fn end_delivery(
        &mut self,
        mut replay: Replay,
        result: Step,
        control: &Control,
    ) -> Step {
        let Err(Interruption::RetryAfter(delay)) = result else {
            replay.attempts.clear_note(control);
            return result;
        };

        // Each attempt suspends the workers, which need time in between.
        let due = clock::after(delay.max(CHECK_INTERVAL));
        self.waiting = Some(Box::new(WaitingReplay { replay, due }));
        Ok(())
    }

    /// Returns the oldest replay of the lane's partition, if it is waiting or in the next page.
    pub(super) fn step(
        &mut self,
        signal: &ReplaySignal,
        io: &mut LaneIo,
        control: &Control,
    ) -> Result<Option<Replay>> {
        if let Some(replay) = self.take_waiting(control) {
            return Ok(Some(replay));
        }

        let raised = signal.raised.load(Relaxed);
        let mut batch = Fetcher::read_replays(io, control, self.after, PAGE_LEN)?;

        // The instances that own other partitions may have other filters, so the partition is checked first.
        let mut page = Index::default();
        let key = control.env().keys.retries.as_bytes();
        let _ = page.advance(batch.bytes(), key, self.after, &Filter::default()); // Cannot fail: it was already parsed.

        let own = page.records().iter().copied().find_map(|mut record| {
            let origin = RetryMetadata::strip(batch.bytes(), &mut record)?;
            (origin.partition == control.partition()).then_some((record, origin.first))
        });
        if let Some((stripped, id)) = own {
            let entry = stripped.id;
            let fields = stripped.fields;
            let pairs = stripped.pairs;
            let accepted = batch.records().iter().find(|r| r.id == entry);
            let record = accepted.map(|r| IndexEntry {
                id,
                fields,
                pairs,
                ..*r
            });
            batch.load_records(record.as_slice());
            return Ok(Some(Replay {
                entry,
                batch,
                attempts: RetryState::default(),
            }));
        }

        match batch.index().last() {
            Some(last) => self.after = last,
            None => self.seen = raised,
        }
        Ok(None)
    }
}

/// Returns `true` if a replay of `partition` is waiting. Blocks for one round trip per page.
pub(crate) fn has_replay(c: &mut Connection, env: &ConsumerEnv, partition: u32) -> Result<bool> {
    let mut from = StreamId::MIN;
    loop {
        let page = commands::xrange(&env.keys.retries, from, StreamId::MAX, PAGE_LEN as usize);
        let page = page.run(c, env.timeout)?;
        let Some((last, _)) = page.last() else {
            return Ok(false);
        };

        let mut fields = page
            .iter()
            .filter_map(|(_, all)| all.iter().find(|(name, _)| name == b"!partition"));
        if fields.any(|(_, value)| parse_partition(value) == Some(partition)) {
            return Ok(true);
        }
        from = last.next();
    }
}

impl Replay {
    /// Delivers the message and removes it from the retry stream. No read may be outstanding.
    pub(super) fn deliver(
        &mut self,
        lane: &mut impl ReplayLane,
        lease_token: &str,
        expiry_mode: &str,
        dispatcher: &mut Dispatcher,
        io: &mut LaneIo,
        control: &Control,
    ) -> Step {
        let mut tracker = ReplayTracker {
            lane,
            lease_token,
            expiry_mode,
            entry: self.entry,
            unfinished: 0,
            is_processed: false,
        };
        if tracker
            .lane
            .transactions()
            .is_some_and(|t| self.entry <= t.marks.mark().replay)
        {
            tracker.update(io, control, "remove")?; // It has taken effect.
            return Ok(());
        }

        let Some(count) = decimal::parse(&tracker.update(io, control, "count")?) else {
            return Ok(()); // A previous owner has just removed it.
        };

        tracker.unfinished = u32::try_from(count).unwrap_or(u32::MAX);
        dispatcher.set_replay_id(Some(self.entry));
        let result = dispatcher.resume(
            &mut self.attempts,
            &mut tracker,
            io,
            &mut self.batch,
            control,
        );
        dispatcher.set_replay_id(None);

        let result = result.and_then(|()| tracker.update(io, control, "remove").map(drop));
        if !matches!(result, Ok(()) | Err(Interruption::RetryAfter(_))) {
            // A signal may have closed the lane's own connection.
            let operation = if tracker.is_processed {
                "remove"
            } else {
                "count"
            };
            let args = tracker.count_args(false);
            let timeout = FINAL_WRITE_TIMEOUT;
            let written = control
                .dial_separate(io, timeout)
                .and_then(|mut c| tracker.run_script(&mut c, control, operation, &args, timeout));
            if let Err(e) = written {
                log::debug!("cannot update a replayed message: {e} ({control})");
            }
        }

        result
    }
}

/// The tracker of a lane that delivers replays.
pub(super) trait ReplayLane: Tracker {
    /// Returns `None` unless the handler is transactional.
    fn transactions(&mut self) -> Option<&mut Transactions>;
}

/// Commits one replayed message, and counts its deliveries for `max_deliveries`.
struct ReplayTracker<'a, T> {
    /// Manages the connection.
    lane: &'a mut T,
    lease_token: &'a str,
    expiry_mode: &'a str,
    entry: StreamId,
    /// Earlier deliveries that ended without a result.
    unfinished: u32,
    is_processed: bool,
}

impl<T: ReplayLane> ReplayTracker<'_, T> {
    fn count_args(&self, is_counted: bool) -> [Vec<u8>; 2] {
        let count = self.unfinished.saturating_add(is_counted.into());
        [self.entry.to_string().into(), count.to_string().into()]
    }

    /// Runs an operation of the script that takes only the entry's ID, until it succeeds or is interrupted.
    fn update(&mut self, io: &mut LaneIo, control: &Control, operation: &str) -> Step<Vec<u8>> {
        self.update_with(io, control, operation, &[self.entry.to_string().into()])
    }

    fn update_with(
        &mut self,
        io: &mut LaneIo,
        control: &Control,
        operation: &str,
        args: &[Vec<u8>],
    ) -> Step<Vec<u8>> {
        let reply = retry(self, io, control, |tracker, io| {
            let connection = io.connection(OPERATION)?;
            let timeout = control.env().timeout;
            tracker.run_script(connection, control, operation, args, timeout)
        })?;
        if control.has_outage() {
            control.mark_recovered();
        }
        Ok(reply)
    }

    fn run_script(
        &mut self,
        connection: &mut Connection,
        control: &Control,
        operation: &str,
        args: &[Vec<u8>],
        timeout: Duration,
    ) -> Result<Vec<u8>> {
        if operation == "remove"
            && let Some(transactions) = self.lane.transactions()
        {
            transactions.marks.confirm(control)?;
        }
        let k = &control.env().keys;
        let leases = (&k.ownership, &k.expiries);
        let keys = (&k.retries, leases, &k.dead_letters, &k.dead_letters_meta);
        let args = (
            self.lease_token,
            self.expiry_mode,
            control.partition(),
            operation,
            args,
        );
        UPDATE_REPLAY
            .invoke(connection, keys, args, timeout)
            .map_err(|e| control.error_at(k.retries.as_bytes(), e.with_operation(OPERATION)))
    }
}

impl<T: ReplayLane> Tracker for ReplayTracker<'_, T> {
    fn connect(&mut self, io: &mut LaneIo, control: &Control) -> Result<()> {
        self.lane.connect(io, control)
    }

    fn unfinished(&self, _: &FetchedBatch, _: usize) -> Option<u32> {
        Some(self.unfinished)
    }

    fn set_counted(
        &mut self,
        io: &mut LaneIo,
        _: &FetchedBatch,
        control: &Control,
        _: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        let args = self.count_args(is_counted);
        let timeout = control.env().timeout;
        self.run_script(io.connection(OPERATION)?, control, "count", &args, timeout)
            .map(drop)
    }

    fn plan_call(&self, _: &ResolvedSettings, _: usize) -> CallPlan {
        CallPlan::FIRST
    }

    fn mark_done(&mut self, _: &IndexEntry) {
        self.is_processed = true;
    }

    fn transact(
        &mut self,
        batch: &FetchedBatch,
        range: Range<usize>,
        control: &Control,
        call: &mut TransactionCall<'_>,
        _: &JoinPolicy<'_>,
    ) -> (Transacted, HandlerResult) {
        let transactions = self.lane.transactions().expect("set when the lane starts");
        transactions.run(Source::Replay(self.entry), batch, range, control, call)
    }

    fn mark_processed(&mut self, batch: &FetchedBatch, end: usize) {
        self.is_processed |= end == batch.records().len();
    }

    fn commit(&mut self, _: &mut LaneIo, _: &Control) -> Step {
        Ok(())
    }

    fn wait_for_retry(
        &mut self,
        control: &Control,
        delay: Duration,
        is_skipped: &dyn Fn() -> bool,
    ) -> Step {
        if control.settings().concurrency.is_some() {
            return Err(Interruption::RetryAfter(delay));
        }
        self.lane.wait_for_retry(control, delay, is_skipped)
    }

    fn reject(
        &mut self,
        io: &mut LaneIo,
        _: &FetchedBatch,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        let mut letter = message.dead_letter(control).after_crashes(self.unfinished);
        letter.metadata.last = self.entry;
        let reply = self.update_with(io, control, "dead-letter", &letter.script_args())?;
        control.mark_recovered();
        Ok(StoredDeadLetter::parse(&reply))
    }
}
