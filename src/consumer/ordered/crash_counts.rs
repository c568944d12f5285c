//! Stores the unfinished deliveries of a partition, for the rule in `lane/deliver/crashes.rs`.
//!
//! A position has no count per message, so one record per partition counts a range of IDs, and lists the suspects that
//! have crashed alone. It is obsolete once the position has passed the range.
//!
//! To keep writes out of the steady state, a lane counts its reads only during a [`Probation`] after it starts. A
//! message that crashes the process later is near the position, so the next lane counts it.
//!
//! With `concurrency`, a message that waits for a retry holds the position, and crashes during that wait are unrelated.
//! The lane then [clears](CrashCounts::clear_range) the count of the range, and counts each call in it instead.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::store::{CRASH_FIELD, PositionCommit, PositionStore};
use crate::{
    base::{clock, log},
    config::ResolvedSettings,
    consumer::lane::{Control, LaneIo, suspicion_threshold},
    error::Result,
    net::Connection,
    wire::StreamId,
};

/// After a crash, a probation lasts this many commit intervals. The crashed lane was about one interval ahead of its
/// stored position.
const PROBATION_INTERVALS: u32 = 10;

/// Stored as `<after> <through> <count>`, followed by the ID and count of each suspect.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct CrashRecord {
    /// The range of messages that were read.
    after: StreamId,
    through: StreamId,
    /// The unfinished deliveries of the range.
    count: u32,
    suspects: BTreeMap<StreamId, u32>,
}

impl CrashRecord {
    fn parse(text: &[u8]) -> Option<Self> {
        let words: Vec<_> = str::from_utf8(text).ok()?.split(' ').collect();
        let id = |word: &str| StreamId::parse(word.as_bytes());
        let pair = |pair: &[&str]| Some((id(pair[0])?, pair.get(1)?.parse().ok()?));
        let mut pairs = words[1..].chunks(2).map(pair);
        let (through, count) = pairs.next()??;

        Some(Self {
            after: id(words[0])?,
            through,
            count,
            suspects: pairs.collect::<Option<_>>()?,
        })
    }

    /// Forgets the messages up to `position`, or all messages if it was moved before the range.
    fn advance(&mut self, position: StreamId) {
        if !(self.after..self.through).contains(&position) {
            self.through = position;
            self.count = 0;
            self.suspects.clear();
        }
        self.suspects.retain(|id, _| *id > position);
    }

    /// Returns the unfinished deliveries of a suspect. The count of the range never exceeds the `threshold`.
    fn unfinished(&self, id: StreamId, threshold: u32) -> Option<u32> {
        let is_suspect = id <= self.through && self.count >= threshold.max(1);
        self.suspects
            .get(&id)
            .copied()
            .max(is_suspect.then_some(threshold))
    }
}

impl fmt::Display for CrashRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {} {}", self.after, self.through, self.count)?;
        self.suspects
            .iter()
            .try_for_each(|(id, count)| write!(f, " {id} {count}"))
    }
}

/// The time in which a lane counts its reads: until their first is processed, and longer after a crash.
pub(super) struct Probation {
    /// After a crash, each read is also committed before the next. The range then contains only one read.
    pub(super) follows_crash: bool,
    /// The position and the time at which it ends. Set by the first read.
    end: Option<(StreamId, Instant)>,
    /// The last ID that was read.
    read: Option<StreamId>,
    /// The last ID that was read when the lane first had nothing more to read. An earlier crash was not after it.
    backlog_end: Option<StreamId>,
}

impl Probation {
    pub(super) fn has_started(&self) -> bool {
        self.end.is_some()
    }

    /// Call when the lane has nothing more to read.
    pub(super) fn end_backlog(&mut self) {
        self.backlog_end = self.backlog_end.or(self.read);
    }

    pub(super) fn backlog_end(&self) -> Option<StreamId> {
        self.backlog_end
    }

    pub(super) fn is_over(&self, position: StreamId) -> bool {
        self.end
            .is_some_and(|(id, time)| position >= id && clock::now() >= time)
    }
}

/// The record of one partition, which a lane shares with its workers. Each write blocks for one round trip.
#[derive(Clone)]
pub(super) struct CrashCounts {
    store: PositionStore,
    threshold: u32,
    /// Held during a write, which keeps the writes in order.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The deliveries by earlier lanes.
    earlier: CrashRecord,
    /// The last counted ID that this lane has read.
    read: Option<StreamId>,
    /// Whether each call in the range of `earlier` is counted, instead of the range.
    counts_calls: bool,
    /// The messages whose calls are running and counted.
    running: BTreeSet<StreamId>,
    /// The last record that this lane has stored.
    stored: Option<CrashRecord>,
    /// A later record that it has sent, and that may have been stored.
    sent: Option<CrashRecord>,
}

impl CrashCounts {
    pub(super) fn new(store: PositionStore, settings: &ResolvedSettings) -> Self {
        Self {
            store,
            threshold: suspicion_threshold(settings),
            state: Arc::default(),
        }
    }

    /// Returns the unfinished deliveries of a message, if each of its calls must be counted.
    pub(super) fn unfinished(&self, id: StreamId) -> Option<u32> {
        let state = self.state.lock();
        let is_counted = state.counts_calls && id <= state.earlier.through;
        state
            .earlier
            .unfinished(id, self.threshold)
            .or(is_counted.then_some(0))
    }

    /// Loads the record for a lane that starts at `position`. An operator's reset clears it.
    pub(super) fn load(
        &self,
        c: &mut Connection,
        control: &Control,
        position: StreamId,
        is_reset: bool,
    ) -> Result<Probation> {
        let partition = control.partition();
        let timeout = control.settings().read_timeout;
        let stored = self.store.load_crash_record(c, partition, timeout)?;
        let stored = stored.and_then(|text| CrashRecord::parse(&text));
        let state = &mut *self.state.lock();

        // This lane's own deliveries did not crash.
        let is_own = stored.is_some() && (stored == state.stored || stored == state.sent);
        if is_reset || !is_own {
            *state = State::default();
            state.earlier = stored.filter(|_| !is_reset).unwrap_or_default();
        }

        state.running.clear();
        state.counts_calls = false;
        let earlier = &mut state.earlier;
        earlier.advance(position);
        earlier.after = position;

        if earlier.count >= self.threshold.max(1) {
            log::warn!(
                "the process may have crashed in these messages, delivering them one at a time \
                 (event=poison_suspected {control} after={position} through={})",
                earlier.through
            );
        }

        Ok(Probation {
            follows_crash: earlier.count > 0 || !earlier.suspects.is_empty(),
            end: None,
            read: None,
            backlog_end: None,
        })
    }

    /// Counts a delivery of all messages after `position` and up to `last`.
    pub(super) fn count_read(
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
        probation.read = Some(last);
        let intervals = PROBATION_INTERVALS * u32::from(probation.follows_crash);
        let time = clock::after(control.settings().commit_interval * intervals);
        probation
            .end
            .get_or_insert((last.max(state.earlier.through), time));
        self.write(state, c, control, control.settings().read_timeout)
    }

    /// Counts or uncounts the call of one message.
    pub(super) fn count_call(
        &self,
        io: &mut LaneIo,
        control: &Control,
        id: StreamId,
        is_counted: bool,
    ) -> Result<()> {
        let c = io.connection("count a delivery")?;
        let state = &mut *self.state.lock();
        if is_counted {
            state.running.insert(id);
        } else {
            state.running.remove(&id);
        }
        self.write(state, c, control, control.settings().read_timeout)
    }

    /// Clears the count of the range, because its unprocessed messages up to `last` only wait for retries. From now on,
    /// each of their calls is counted.
    pub(super) fn clear_range(
        &self,
        c: &mut Connection,
        control: &Control,
        last: StreamId,
    ) -> Result<()> {
        let state = &mut *self.state.lock();
        state.earlier.count = 0;
        state.read = None;
        state.counts_calls = true;
        state.earlier.through = state.earlier.through.max(last);
        self.write(state, c, control, control.settings().read_timeout)
    }

    /// Uncounts this lane's deliveries when it stops at `position`. Calls `connect` only if there are any.
    pub(super) fn undo(
        &self,
        control: &Control,
        position: StreamId,
        timeout: Duration,
        connect: impl FnOnce() -> Result<Connection>,
    ) -> Result<()> {
        let state = &mut *self.state.lock();
        let last = state.read.take().max(state.running.last().copied());
        state.running.clear();
        if last > Some(position) {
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
            record.count = record.count.saturating_add(1);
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
            ("2-0 6-0 1", 2, [None, None, None]),
            ("2-0 6-0 2", 2, [Some(2), Some(2), None]),
            ("2-0 6-0 99", 3, [Some(2), Some(2), None]),
            ("2-0 6-0 4 5-0 4", 2, [Some(4), Some(2), None]),
            ("2-0 6-0 0 5-0 4", 2, [Some(4), None, None]),
            ("2-0 6-0 1 5-0 1", 2, [Some(1), None, None]),
            ("2-0 6-0 2 5-0 1", 2, [Some(2), Some(2), None]),
            // The position was moved before the range.
            ("2-0 6-0 4 5-0 4", 1, [None, None, None]),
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
