//! Delivers the dead letters that were replayed to an ordered consumer.
//!
//! They wait in the consumer's retry stream, which the topic watcher polls. If it has entries, each lane scans it
//! between its reads for those of its own partition. They do not affect the position.
//!
//! The lane delivers them one at a time, or passes them to its workers. This work and the reads take [turns](Turn).

use std::{
    ops::Range,
    time::{Duration, Instant},
};

use crate::{
    base::{clock, log},
    client::ConsumerEnv,
    config::ResolvedSettings,
    consumer::{
        lane::{
            CallPlan, CommitPoint, Control, Dispatcher, FailedMessage, FailureReport, FetchedBatch,
            Fetcher, Interruption, JoinPolicy, LaneContext, Oversized, RetryMetadata, RetryState,
            Step, StoredDeadLetter, Tracker, Transacted, TransactionCall, Transactor, Wait,
            dial_separate, retry,
        },
        positions::{PositionStore, ReplaySignal},
        transactional::{Origin, Transactions},
    },
    error::Result,
    handler::HandlerResult,
    message::{Filter, Index, IndexEntry},
    metrics::LaneState,
    net::{Connection, commands, scripts::scripts},
    wire::{StreamId, decimal, topic::parse_partition},
};

scripts! {
    UPDATE_REPLAY = "update_replay", "allow-oom", [
        clock, "../leases/prelude/lease", permission, memory, "../lane/deliver/prelude/dead_letter"
    ];
}

const OPERATION: &str = "deliver a replayed message";

/// The entries per request of a scan. They include their bodies.
const PAGE_LEN: u32 = 8;

/// Limits a turn of the replays, because the preceding batch may have included a pause or an outage.
const MAX_TURN: Duration = Duration::from_secs(1);

/// Timeout for the last write of an interrupted delivery.
/// It is short because the write can delay a stop, and a failure is only logged.
const FINAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// A scan of the retry stream for the entries of one partition.
#[derive(Default)]
pub(super) struct ReplayScan {
    /// The value of the signal before the scan last reached the end of the stream.
    seen: u64,
    /// All entries up to this ID belong to other partitions.
    after: StreamId,
    /// The last entry that was read. The lane's own entries up to it are with the workers, or removed.
    cursor: StreamId,
    turn: Turn,
}

/// Divides a lane's time. After each read, replays get as much time as that read and its batch took, and at least one step.
#[derive(Clone, Copy, Default)]
enum Turn {
    /// No scan is in progress.
    #[default]
    Idle,
    Replays {
        until: Instant,
    },
    ReadIsDue,
    Read {
        since: Instant,
    },
}

/// A replayed message in a page of the retry stream.
pub(super) struct Replay {
    /// The ID in the retry stream.
    pub(super) entry: StreamId,
    /// `None` if it was filtered out.
    pub(super) record: Option<IndexEntry>,
}

impl ReplayScan {
    /// Returns `true` if the retry stream may have more entries, and it is their turn.
    #[inline]
    pub(super) fn is_due(&self, signal: &ReplaySignal) -> bool {
        signal.count() != self.seen && !matches!(self.turn, Turn::ReadIsDue)
    }

    /// Call when the lane reads its stream, or has no room for that.
    #[inline]
    pub(super) fn start_read(&mut self) {
        if matches!(self.turn, Turn::ReadIsDue) {
            let since = clock::now();
            self.turn = Turn::Read { since };
        }
    }

    /// Call when the replays of a [step](Self::step) are delivered or passed on.
    pub(super) fn end_step(&mut self) {
        if matches!(self.turn, Turn::Replays { until } if until <= clock::now()) {
            self.turn = Turn::ReadIsDue;
        }
    }

    /// Reads the next page, and returns it with the replays of the lane's partition. Unless workers still have earlier
    /// replays (`has_queued`), the page starts at the oldest replay.
    pub(super) fn step(
        &mut self,
        signal: &ReplaySignal,
        has_queued: bool,
        cx: &mut LaneContext<'_>,
    ) -> Result<(FetchedBatch, Vec<Replay>)> {
        let until = match self.turn {
            Turn::Replays { until } => until,
            Turn::Read { since } => clock::after(since.elapsed().min(MAX_TURN)),
            Turn::Idle | Turn::ReadIsDue => clock::now(),
        };
        self.turn = Turn::Replays { until };

        // Load before the read, so that a signal during the read causes another step.
        let raised = signal.count();
        let from = if has_queued { self.cursor } else { self.after };
        let (batch, last) = read_page(cx, from)?;
        let replays = own_replays(&batch, from, cx.control);

        if let Some(last) = last {
            self.cursor = last;
            // A replay of this lane stays in the stream until it is processed, so later scans must start before it.
            if replays.is_empty() && from == self.after {
                self.after = last;
            }
        } else {
            self.seen = raised;
            self.turn = Turn::Idle;
        }
        Ok((batch, replays))
    }
}

/// Reads the page after the ID `from`, and returns it with its last ID. An oversized replay of another partition counts
/// as an empty page that ends with its entry.
fn read_page(cx: &mut LaneContext<'_>, from: StreamId) -> Result<(FetchedBatch, Option<StreamId>)> {
    let e = match Fetcher::read_replays(cx, from, PAGE_LEN) {
        Ok(batch) => {
            let last = batch.index().last();
            return Ok((batch, last));
        }
        Err(e) => e,
    };

    match e.details::<Oversized>() {
        Some(Oversized { message, entry }) if message.partition != cx.control.partition() => {
            cx.io.disconnect(); // The rest of the reply is still arriving.
            let resources = cx.control.resources();
            Ok((FetchedBatch::new(&resources.env, &resources.arenas), *entry))
        }
        _ => Err(e),
    }
}

/// Returns the replays of the lane's partition in a page that starts after the ID `from`.
fn own_replays(batch: &FetchedBatch, from: StreamId, control: &Control) -> Vec<Replay> {
    // The instances that own other partitions may have other filters, so the partition is checked first.
    let mut page = Index::default();
    let _ = page.advance(batch.bytes(), from, &Filter::default()); // Cannot fail: it was already parsed.

    let own = page.records().iter().copied().filter_map(|mut stripped| {
        let origin = RetryMetadata::strip(batch.bytes(), &mut stripped)?;
        let entry = stripped.id;
        let accepted = batch.records().iter().find(|r| r.id == entry);
        let record = accepted.map(|r| IndexEntry {
            id: origin.first,
            fields: stripped.fields,
            pairs: stripped.pairs,
            ..*r
        });
        (origin.partition == control.partition()).then_some(Replay { entry, record })
    });
    own.collect()
}

/// Returns `true` if a replay of `partition` is waiting. Blocks for one round trip per page.
pub(crate) fn has_replay(
    c: &mut Connection,
    env: &ConsumerEnv,
    partition: u32,
    timeout: Duration,
) -> Result<bool> {
    let mut from = StreamId::MIN;
    loop {
        let page = commands::xrange(&env.keys.retries, from, StreamId::MAX, PAGE_LEN as usize);
        let page = page.run(c, timeout)?;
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

/// Delivers the replay in `batch`, unless that is empty, and removes its `entry` from the retry stream. No read may be
/// outstanding.
pub(super) fn deliver(
    lane: &mut dyn ReplayLane,
    entry: StreamId,
    attempts: &mut RetryState,
    dispatcher: &mut Dispatcher,
    cx: &mut LaneContext<'_>,
    batch: &mut FetchedBatch,
) -> Step {
    let control = cx.control;
    let mut tracker = ReplayTracker {
        lane,
        entry,
        unfinished: 0,
        is_processed: false,
    };
    if tracker
        .lane
        .transactions()
        .is_some_and(|t| entry <= t.marks.mark().replay)
    {
        tracker.update(cx, "remove")?; // It has taken effect.
        return Ok(());
    }

    let Some(count) = decimal::parse(&tracker.update(cx, "count")?) else {
        return Ok(()); // A previous owner has just removed it.
    };

    tracker.unfinished = u32::try_from(count).unwrap_or(u32::MAX);
    dispatcher.set_replay_id(Some(entry));
    let result = dispatcher.resume(attempts, &mut tracker, cx, batch);
    dispatcher.set_replay_id(None);

    let result = result.and_then(|()| tracker.update(cx, "remove").map(drop));
    if !matches!(result, Ok(()) | Err(Interruption::RetryAfter(_))) {
        // A signal may have closed the lane's own connection.
        let operation = if tracker.is_processed {
            "remove"
        } else {
            "count"
        };
        let args = tracker.count_args(false);
        let timeout = FINAL_WRITE_TIMEOUT;
        let written = dial_separate(cx, timeout)
            .and_then(|mut c| tracker.run_script(&mut c, control, operation, &args, timeout));
        if let Err(e) = written {
            log::debug!("cannot update a replayed message: {e} ({control})");
        }
    }

    result
}

/// The tracker of a lane or worker that delivers replays.
pub(super) trait ReplayLane: Tracker {
    fn store(&mut self) -> &PositionStore;

    /// Returns `None` unless the handler is transactional.
    fn transactions(&mut self) -> Option<&mut Transactions>;
}

/// Commits one replayed message, and counts its deliveries for `max_deliveries`.
struct ReplayTracker<'a> {
    /// Manages the connection.
    lane: &'a mut dyn ReplayLane,
    entry: StreamId,
    /// Earlier deliveries that ended without a result.
    unfinished: u32,
    is_processed: bool,
}

impl ReplayTracker<'_> {
    fn count_args(&self, is_counted: bool) -> [Vec<u8>; 2] {
        let count = self.unfinished.saturating_add(is_counted.into());
        [self.entry.to_string().into(), count.to_string().into()]
    }

    /// Runs an operation of the script that takes only the entry's ID, until it succeeds or is interrupted.
    fn update(&mut self, cx: &mut LaneContext<'_>, operation: &str) -> Step<Vec<u8>> {
        let control = cx.control;
        let args = [self.entry.to_string().into()];
        let reply = retry(self, cx, |tracker, cx| {
            let connection = cx.io.connection(OPERATION)?;
            let timeout = control.env().timeout;
            tracker.run_script(connection, control, operation, &args, timeout)
        })?;
        if control.has_outage() {
            control.report_recovery();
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
        let (lease_token, expiry_mode) = self.lane.store().lease_args();
        let args = (
            lease_token,
            expiry_mode,
            control.partition(),
            operation,
            args,
        );
        let invoke = |c: &mut _, reading: Option<&str>| {
            UPDATE_REPLAY.invoke(c, keys, (args, reading), timeout)
        };
        let reply = if operation == "dead-letter" {
            let memory = &control.env().memory;
            memory.with_argument(connection, timeout, |c, reading| invoke(c, Some(reading)))
        } else {
            invoke(connection, None)
        };

        // The lane retries until a renewal restores the lease or stops it.
        if let Err(e) = &reply
            && e.server_code() == Some("NOLEASE")
        {
            self.lane.store().lease().mailbox().request_renewal();
        }
        reply.map_err(|e| control.error_at(k.retries.as_bytes(), e.with_operation(OPERATION)))
    }
}

impl Tracker for ReplayTracker<'_> {
    fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        self.lane.connect(cx)
    }

    fn unfinished(&self, _: &FetchedBatch, _: usize) -> Option<u32> {
        Some(self.unfinished)
    }

    fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        _: &FetchedBatch,
        _: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        let args = self.count_args(is_counted);
        let timeout = cx.control.env().timeout;
        self.run_script(
            cx.io.connection(OPERATION)?,
            cx.control,
            "count",
            &args,
            timeout,
        )
        .map(drop)
    }

    fn plan_call(&self, _: &ResolvedSettings, _: usize) -> CallPlan {
        CallPlan::FIRST
    }

    /// A replay is a copy in the retry stream.
    fn reports_trimmed(&self) -> bool {
        false
    }

    fn record_done(&mut self, _: &IndexEntry) {
        self.is_processed = true;
    }

    fn transactor(&mut self) -> Option<&mut dyn Transactor> {
        self.lane.transactions()?;
        Some(self)
    }

    fn record_processed(&mut self, batch: &FetchedBatch, end: usize) {
        self.is_processed |= end == batch.records().len();
    }

    /// The removal of the entry is its commit.
    fn commit(&mut self, _: &mut LaneContext<'_>, _: CommitPoint) -> Step {
        Ok(())
    }

    fn error_state(&self) -> Option<LaneState> {
        None
    }

    fn retry_id(&self, _: usize) -> Option<StreamId> {
        None
    }

    fn has_dropped_messages(&self) -> bool {
        false
    }

    fn on_failure(&mut self, _: &FetchedBatch, _: &FailureReport<'_>) {}

    fn remove_obsolete(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
        _: Range<usize>,
    ) -> bool {
        false
    }

    fn on_pause(&mut self, cx: &mut LaneContext<'_>) {
        self.lane.on_pause(cx);
    }

    fn begin_wait(&mut self, control: &Control, wait: Wait) -> Step<Duration> {
        self.lane.begin_wait(control, wait)
    }

    fn try_reject(
        &mut self,
        cx: &mut LaneContext<'_>,
        _: &FetchedBatch,
        message: &FailedMessage<'_>,
        _: bool,
    ) -> Result<Option<StoredDeadLetter>> {
        let control = cx.control;
        let mut letter = message.dead_letter(control).after_crashes(self.unfinished);
        letter.metadata.last = self.entry;
        let args = letter.script_args();

        let timeout = control.env().timeout;
        let reply = self.run_script(
            cx.io.connection(OPERATION)?,
            control,
            "dead-letter",
            &args,
            timeout,
        )?;
        control.env().memory.debit(&args);
        Ok(StoredDeadLetter::parse(&reply))
    }
}

impl Transactor for ReplayTracker<'_> {
    fn transact(
        &mut self,
        range: Range<usize>,
        call: &mut TransactionCall<'_>,
        policy: &JoinPolicy<'_>,
    ) -> (Transacted, HandlerResult) {
        let transactions = self.lane.transactions().expect("checked by `transactor`");
        transactions.run(
            Origin::Replay(self.entry),
            policy.batch,
            range,
            policy.control,
            call,
        )
    }

    fn has_priority(&mut self) -> bool {
        self.lane.transactions().is_some_and(|t| t.has_priority())
    }
}
