//! Stores the unfinished deliveries of a partition, for the rule in `lane/deliver/crashes.rs`.
//!
//! A position has no count per message, so one record per partition has the range of IDs that were read, and lists the
//! messages whose calls were running. It is obsolete once the position has passed the range.
//!
//! To keep writes out of the steady state, a lane counts its reads only during a [`Probation`] after it starts. A
//! message that crashes the process later is near the position, so the next lane counts it.
//!
//! The range has one count, which grows with each crash during a probation. A message that the first of two crashes had not
//! counted therefore catches up with the slow messages beside it, which would otherwise reach the limit first.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use super::store::{CRASH_FIELD, PositionCommit, PositionStore};
use crate::{
    base::{clock, lock::Mutex, log},
    config::ResolvedSettings,
    consumer::lane::{Control, LaneContext, counting_threshold, suspicion_threshold},
    error::Result,
    message::IndexEntry,
    net::Connection,
    wire::StreamId,
};

/// After a crash, a probation lasts this many commit intervals. The crashed lane was about one interval ahead of its
/// stored position.
const PROBATION_INTERVALS: u32 = 10;

/// Stored as `<after> <through> <count>`, followed by the ID and count of each listed message.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct CrashRecord {
    /// The range of messages that were read.
    after: StreamId,
    through: StreamId,
    /// The unfinished deliveries of the range.
    crashes: u32,
    /// The unfinished deliveries of each message that was in a counted call.
    suspects: BTreeMap<StreamId, u32>,
}

impl CrashRecord {
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let words: Vec<_> = str::from_utf8(text).ok()?.split(' ').collect();
        let id = |word: &str| StreamId::parse(word.as_bytes());
        let pair = |pair: &[&str]| Some((id(pair[0])?, pair.get(1)?.parse().ok()?));
        let mut pairs = words[1..].chunks(2).map(pair);
        let (through, count) = pairs.next()??;

        Some(Self {
            after: id(words[0])?,
            through,
            crashes: count,
            suspects: pairs.collect::<Option<_>>()?,
        })
    }

    /// Forgets the messages up to `position`, or all messages if it was moved before the range.
    fn advance(&mut self, position: StreamId) {
        if !(self.after..self.through).contains(&position) {
            self.through = position;
            self.crashes = 0;
            self.suspects.clear();
        }
        self.suspects.retain(|id, _| *id > position);
    }

    /// Returns the unfinished deliveries of a message. The range never counts beyond the `threshold`.
    fn unfinished(&self, id: StreamId, threshold: u32) -> Option<u32> {
        let was_read = self.crashes > 0 && id <= self.through;
        let own = self.suspects.get(&id).copied();
        own.or(was_read.then_some(threshold.min(self.crashes)))
    }
}

impl fmt::Display for CrashRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.after, self.through, self.crashes)?;
        self.suspects
            .iter()
            .try_for_each(|(id, count)| write!(f, " {id} {count}"))
    }
}

/// The period in which a lane counts its reads. It ends when the first read is processed or the backlog is read. After
/// a crash, it lasts for at least [`PROBATION_INTERVALS`] commit intervals.
pub(crate) struct Probation {
    /// After a crash, each read is also committed before the next. The range then contains only one read.
    pub(crate) follows_crash: bool,
    /// The position and the time at which it ends. Set by the first read.
    end: Option<(StreamId, Instant)>,
}

impl Probation {
    pub(crate) fn has_started(&self) -> bool {
        self.end.is_some()
    }

    pub(crate) fn is_over(&self, position: StreamId) -> bool {
        self.end
            .is_some_and(|(id, time)| position >= id && clock::now() >= time)
    }
}

/// The record of one partition, which a lane shares with its workers. Each write blocks for one round trip.
#[derive(Clone)]
pub(crate) struct CrashCounts {
    store: PositionStore,
    /// The [`counting_threshold`].
    threshold: u32,
    /// Held during a write, which keeps the writes in order.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The deliveries by earlier lanes.
    earlier: CrashRecord,
    /// The crashes of their range when this lane started.
    crashes: u32,
    /// The last counted ID that this lane has read.
    read: Option<StreamId>,
    /// The messages whose calls are running and counted.
    running: BTreeSet<StreamId>,
    /// The last record that this lane has stored.
    stored: Option<CrashRecord>,
    /// A later record that it has sent, and that may have been stored.
    sent: Option<CrashRecord>,
}

impl CrashCounts {
    pub(crate) fn new(store: PositionStore, settings: &ResolvedSettings) -> Self {
        Self {
            store,
            threshold: counting_threshold(settings),
            state: Arc::default(),
        }
    }

    /// Returns the unfinished deliveries of a message.
    pub(crate) fn unfinished(&self, id: StreamId) -> u32 {
        self.state
            .lock()
            .earlier
            .unfinished(id, self.threshold)
            .unwrap_or(0)
    }

    /// Returns the unfinished deliveries of a message, if each of its calls must be counted.
    pub(crate) fn counted(&self, id: StreamId) -> Option<u32> {
        let unfinished = self.state.lock().earlier.unfinished(id, self.threshold);
        unfinished.filter(|count| *count >= self.threshold)
    }

    /// Takes the `stored` record for a lane that starts at `position`. An operator's reset clears it.
    pub(crate) fn start(
        &self,
        stored: Option<&[u8]>,
        control: &Control,
        position: StreamId,
        is_reset: bool,
    ) -> Probation {
        let stored = stored.and_then(CrashRecord::parse);
        let state = &mut *self.state.lock();

        // This lane's own deliveries did not crash.
        let is_own = stored.is_some() && (stored == state.stored || stored == state.sent);
        if is_reset || !is_own {
            *state = State::default();
            state.earlier = stored.filter(|_| !is_reset).unwrap_or_default();
        }

        state.running.clear();
        let earlier = &mut state.earlier;
        earlier.advance(position);
        earlier.after = position;
        state.crashes = earlier.crashes;

        let threshold = suspicion_threshold(control.settings());
        let mut counts = earlier.suspects.iter();
        if let Some((id, _)) = counts.find(|(_, count)| **count >= threshold) {
            log::warn!(
                "the process has crashed during the calls of some messages, which now run one at a time \
                 (event=poison_suspected {control} id={id})"
            );
        }

        Probation {
            follows_crash: earlier.crashes > 0 || !earlier.suspects.is_empty(),
            end: None,
        }
    }

    /// Counts a delivery of all messages after `position` and up to `last`.
    pub(crate) fn count_read(
        &self,
        c: &mut Connection,
        control: &Control,
        probation: &mut Probation,
        position: StreamId,
        last: StreamId,
    ) -> Result<()> {
        let state = &mut *self.state.lock();
        state.earlier.advance(position);
        state.read = Some(last);
        let intervals = PROBATION_INTERVALS * u32::from(probation.follows_crash);
        let time = clock::after(control.settings().commit_interval * intervals);
        probation
            .end
            .get_or_insert((last.max(state.earlier.through), time));
        self.write(state, c, control, control.settings().read_timeout)
    }

    /// Counts or uncounts a call with these messages.
    pub(crate) fn count_call(
        &self,
        cx: &mut LaneContext<'_>,
        records: &[IndexEntry],
        is_counted: bool,
    ) -> Result<()> {
        let state = &mut *self.state.lock();
        for record in records {
            if is_counted {
                state.running.insert(record.id);
            } else {
                state.running.remove(&record.id);
            }
        }

        let c = cx.io.connection("count a delivery")?;
        self.write(state, c, cx.control, cx.control.settings().read_timeout)
    }

    /// Uncounts this lane's deliveries when it stops at `position`. Calls `connect` only if there are any.
    pub(crate) fn undo(
        &self,
        control: &Control,
        position: StreamId,
        timeout: Duration,
        connect: impl FnOnce() -> Result<Connection>,
    ) -> Result<()> {
        let state = &mut *self.state.lock();
        let last = state.read.take().max(state.running.last().copied());
        state.running.clear();
        // The next lane ignores a record whose range the position has passed, so that needs no write.
        if last.is_some_and(|last| last.max(state.earlier.through) > position) {
            self.write(state, &mut connect()?, control, timeout)?;
        }
        Ok(())
    }

    fn write(
        &self,
        state: &mut State,
        c: &mut Connection,
        control: &Control,
        timeout: Duration,
    ) -> Result<()> {
        let mut record = state.earlier.clone();
        if let Some(last) = state.read {
            record.through = record.through.max(last);
            // All writes of this lane add the same one crash. Beyond the threshold, only a counted call adds to a count.
            record.crashes = state.crashes.saturating_add(1).min(self.threshold.max(1));
        }

        for &id in &state.running {
            let earlier = state.earlier.unfinished(id, self.threshold).unwrap_or(0);
            record.suspects.insert(id, earlier.saturating_add(1));
        }

        let text = record.to_string();
        state.sent = Some(record);
        let result =
            self.store
                .store_as_owner(c, control.partition(), CRASH_FIELD, &text, timeout)?;
        if result == PositionCommit::Stored {
            state.stored = state.sent.take();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_names_the_suspects_after_the_position() {
        for (text, position, expected) in [
            ("2-0 6-0 0", 2, [None, None, None]),
            ("2-0 6-0 1", 3, [Some(1), Some(1), None]),
            ("2-0 6-0 2", 3, [Some(2), Some(2), None]),
            ("2-0 6-0 3", 3, [Some(2), Some(2), None]),
            ("2-0 6-0 1 5-0 4", 2, [Some(4), Some(1), None]),
            ("2-0 6-0 0 5-0 4", 2, [Some(4), None, None]),
            // The position was moved before the range.
            ("2-0 6-0 1 5-0 4", 1, [None, None, None]),
        ] {
            let mut record = CrashRecord::parse(text.as_bytes()).unwrap();
            assert_eq!(record.to_string(), text);
            record.advance(StreamId::new(position, 0));
            let found = [5, 6, 7].map(|ms| record.unfinished(StreamId::new(ms, 0), 2));
            assert_eq!(found, expected, "{text} at {position}");
        }

        for invalid in ["", "2-0", "2-0 3", "2-0 6-0 x", "2-0 6-0 1 5-0"] {
            assert_eq!(CrashRecord::parse(invalid.as_bytes()), None, "{invalid}");
        }
    }
}
