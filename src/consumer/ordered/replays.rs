//! Delivers the dead letters that were replayed to an ordered consumer.
//!
//! They wait in the consumer's retry stream, which the topic watcher polls. If it has entries, each lane scans it
//! between two batches and delivers those of its own partition, one at a time. They do not affect the position.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use super::transactions::{Source, Transactions};
use crate::{
    commands::{self, StreamEntry},
    config::ConsumerSettings,
    consumer::lane::{
        CallPlan, Control, Dispatcher, FailedMessage, FetchedBatch, LaneIo, Step, StoredDeadLetter,
        Tracker, TransactionCall, retry,
    },
    consumer_env::ConsumerEnv,
    error::Result,
    handler::HandlerResult,
    message::IndexEntry,
    net::Connection,
    resp,
    runtime::log,
    scripts::UPDATE_REPLAY,
    wire::{StreamId, decimal, topic::parse_partition},
};

const OPERATION: &str = "deliver a replayed message";

/// The entries per request of a scan. They include their bodies.
const PAGE_LEN: usize = 8;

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
}

/// A scan of the retry stream for the entries of one partition.
#[derive(Default)]
pub(crate) struct ReplayScan {
    signal: ReplaySignal,
    /// The value of the signal before the scan last reached the end of the stream.
    seen: u64,
    /// All entries before this ID belong to other partitions.
    from: StreamId,
}

/// A replayed message.
pub(crate) struct Replay {
    /// The ID in the retry stream.
    entry: StreamId,
    /// The message, encoded as the reply to a read of the retry stream.
    reply: Vec<u8>,
}

impl ReplayScan {
    pub(super) fn new(signal: ReplaySignal) -> Self {
        Self {
            signal,
            ..Self::default()
        }
    }

    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.signal.raised.load(Relaxed) != self.seen
    }

    /// Returns `true` if the signal will be raised again, because any partition still has replays.
    #[inline]
    pub(super) fn is_repeating(&self) -> bool {
        self.signal.is_waiting.load(Relaxed)
    }

    /// Call after a failover, which may have restored entries.
    pub(super) fn restart(&mut self) {
        self.from = StreamId::MIN;
    }

    /// Reads the next page. Returns the oldest replay of `partition` if the page has one.
    pub(super) fn step(
        &mut self,
        connection: &mut Connection,
        env: &ConsumerEnv,
        partition: u32,
    ) -> Result<Option<Replay>> {
        let (signal, key) = (self.signal.raised.load(Relaxed), &env.keys.retries);
        let page = commands::xrange(key, self.from, StreamId::MAX, PAGE_LEN);
        let page = page.run(connection, env.timeout)?;
        for entry in &page {
            if let Some(replay) = Replay::parse(key, entry, partition) {
                return Ok(Some(replay));
            }
            self.from = entry.0.next();
        }
        if page.len() < PAGE_LEN {
            self.seen = signal;
        }
        Ok(None)
    }

    /// Returns `true` if a replay of `partition` is waiting. Blocks for one round trip per page.
    pub(crate) fn exists(c: &mut Connection, env: &ConsumerEnv, partition: u32) -> Result<bool> {
        let mut scan = Self::default();
        scan.signal.raise();
        while scan.is_due() {
            if scan.step(c, env, partition)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Replay {
    /// Returns `None` unless the entry is a message of `partition`. `RetryMetadata` describes the fields.
    fn parse(key: &str, (entry, fields): &StreamEntry, partition: u32) -> Option<Self> {
        let (_, count) = fields.first().filter(|(name, _)| name == b"!")?;
        let (metadata, fields) = fields.split_at_checked(decimal::parse(count)? as usize)?;
        let get = |name: &[u8]| metadata.iter().find(|f| f.0 == name).map(|f| &*f.1);
        parse_partition(get(b"!partition")?).filter(|p| *p == partition)?;
        let id = StreamId::parse(get(b"!first")?).filter(|id| *id > StreamId::MIN)?;
        let mut reply = Vec::new();
        resp::command(&mut reply, 1);
        resp::command(&mut reply, 2);
        resp::arg(&mut reply, key.as_bytes());
        resp::command(&mut reply, 1);
        resp::command(&mut reply, 2);
        resp::arg(&mut reply, id.to_string().as_bytes());
        resp::command(&mut reply, 2 * fields.len());
        for (name, value) in fields {
            resp::arg(&mut reply, name);
            resp::arg(&mut reply, value);
        }
        let entry = *entry;
        Some(Self { entry, reply })
    }

    /// Delivers the message and removes it from the retry stream. No read may be outstanding.
    pub(super) fn deliver(
        &self,
        lane: &mut impl ReplayLane,
        lease_args: (&str, &str),
        dispatcher: &mut Dispatcher,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Step {
        let mut tracker = ReplayTracker {
            lane,
            lease_args,
            entry: self.entry,
            unfinished: 0,
            is_counted: false,
            is_processed: false,
        };
        if (tracker.lane.transactions()).is_some_and(|t| self.entry <= t.marks.mark().replay) {
            return tracker.update(io, control, "remove").map(drop); // It has taken effect.
        }
        let Some(count) = decimal::parse(&tracker.update(io, control, "count")?) else {
            return Ok(()); // A previous owner has just removed it.
        };
        tracker.unfinished = u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
        tracker.is_counted = true;
        let env = control.env();
        batch.load_reply(env.keys.retries.as_bytes(), &self.reply, &env.filter);
        dispatcher.set_replay_id(Some(self.entry));
        let result = dispatcher.deliver(&mut tracker, io, batch, control);
        dispatcher.set_replay_id(None);
        let result = result.and_then(|()| tracker.update(io, control, "remove").map(drop));
        if result.is_err() && (tracker.is_processed || tracker.is_counted) {
            // A signal may have closed the lane's own connection.
            let operation = if tracker.is_processed {
                "remove"
            } else {
                "uncount"
            };
            let (id, timeout) = ([self.entry.to_string().into()], FINAL_WRITE_TIMEOUT);
            let written = (control.dial_separate(io, timeout))
                .and_then(|mut c| tracker.run_script(&mut c, control, operation, &id, timeout));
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
    /// The lease token and the expiry mode.
    lease_args: (&'a str, &'a str),
    entry: StreamId,
    /// Earlier deliveries that ended without a result.
    unfinished: u32,
    /// Whether the stored count includes this delivery.
    is_counted: bool,
    is_processed: bool,
}

impl<T: ReplayLane> ReplayTracker<'_, T> {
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
            let (connection, timeout) = (io.connection(OPERATION)?, control.env().timeout);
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
        if let ("remove", Some(transactions)) = (operation, self.lane.transactions()) {
            transactions.marks.confirm(control, None)?;
        }
        let (env, k) = (control.env(), &control.env().keys);
        let records = env.key_names.dead_letters_meta(&env.topic, &env.name);
        let keys = (
            &k.retries,
            &k.ownership,
            &k.expiries,
            &k.dead_letters,
            records,
        );
        let args = (self.lease_args, control.partition(), operation, args);
        (UPDATE_REPLAY.invoke(connection, keys, args, timeout))
            .map_err(|e| control.error_at(k.retries.as_bytes(), e.with_operation(OPERATION)))
    }
}

impl<T: ReplayLane> Tracker for ReplayTracker<'_, T> {
    fn connect(&mut self, io: &mut LaneIo, control: &Control) -> Result<()> {
        self.lane.connect(io, control)
    }

    fn needs_admission(&self) -> bool {
        true
    }

    fn suspicion(&self, _: &FetchedBatch, _: &ConsumerSettings, _: usize) -> Option<u32> {
        (self.unfinished > 0).then_some(self.unfinished)
    }

    fn admit(&mut self, io: &mut LaneIo, _: &FetchedBatch, control: &Control, _: usize) -> Step {
        if !self.is_counted {
            self.update(io, control, "count")?;
            self.is_counted = true;
        }
        Ok(())
    }

    fn uncount(&mut self, io: &mut LaneIo, _: &FetchedBatch, control: &Control) {
        // The dispatcher sees an interruption before its next call.
        self.is_counted = self.update(io, control, "uncount").is_err();
    }

    fn plan_call(&self, _: &ConsumerSettings, _: usize) -> CallPlan {
        CallPlan {
            unfinished: self.unfinished,
            ..CallPlan::FIRST
        }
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
    ) -> (usize, HandlerResult) {
        let transactions = self.lane.transactions().expect("set when the lane starts");
        transactions.run(Source::Replay(self.entry), batch, range, control, call)
    }

    fn mark_processed(&mut self, batch: &FetchedBatch, end: usize) {
        self.is_processed |= end == batch.records().len();
    }

    fn commit(&mut self, _: &mut LaneIo, _: &Control) -> Step {
        Ok(())
    }

    fn reject(
        &mut self,
        io: &mut LaneIo,
        _: &FetchedBatch,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>> {
        let mut letter = message.dead_letter(control);
        letter.metadata.last = self.entry;
        letter.metadata.deliveries = letter.metadata.deliveries.saturating_add(self.unfinished);
        let reply = self.update_with(io, control, "dead-letter", &letter.script_args())?;
        control.mark_recovered();
        Ok(StoredDeadLetter::parse(&reply))
    }
}
