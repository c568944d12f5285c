//! Stores the delivery count before a handler call and undoes it when the handler returns.

use std::time::{Duration, Instant};

use super::{Admission, DeliveryCount, IsolationGuard, PoisonPhase};
use crate::{
    consumer::{
        lane::{FetchResult, Flow, INTERRUPTS, Lane},
        ordered::{commit_scripts::PositionCommit, positions::PositionTracker},
    },
    error::{Error, ErrorKind, Result},
    net::STOP,
    runtime::{clock, log},
};

/// The longest a lane waits for the isolation lock. After one timeout it no longer waits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The polling interval for the isolation lock.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Timeout for undoing the count during shutdown.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

impl Lane<PositionTracker> {
    /// Loads the stored count if needed and sets the fetch size. No read may be outstanding. Blocks
    /// for at most one round trip.
    pub(crate) fn prepare_poison_check(&mut self) -> Result<()> {
        let detector = &mut self.tracker.poison;
        if detector.phase == PoisonPhase::Unknown {
            let (p, slack) = (self.context.partition, self.config.read.slack);
            let Some(connection) = self.reader.connection() else {
                return Err(not_connected());
            };
            let stored = self
                .tracker
                .store
                .load_delivery_count(connection, p, slack)?;
            detector.on_loaded(stored);
            if let (PoisonPhase::Isolating(_), Some(t)) = (detector.phase, stored) {
                log::warn!(
                    "lanes started {} times at the same message without getting past it, \
                     temporarily reading one message at a time (event=poison_suspected \
                     {self} id={})",
                    t.count,
                    t.message
                );
            }
        }
        let detector = &mut self.tracker.poison;
        detector.before_read(clock::now());
        let one_by_one = matches!(detector.phase, PoisonPhase::Isolating(_));
        self.reader
            .set_max_count(if one_by_one { 1 } else { u32::MAX });
        Ok(())
    }

    /// Counts the lane's first message right after the read, so that prefetching can start. On
    /// failure, [`admit_message`](Self::admit_message) retries.
    pub(crate) fn count_early(&mut self, fetched: &Result<FetchResult>) {
        match fetched {
            Ok(FetchResult::Entries { .. }) => {}
            Ok(FetchResult::Empty) => {
                self.tracker.poison.on_caught_up();
                self.reader.set_max_count(u32::MAX);
                return;
            }
            Err(_) => return,
        }
        let Some(message) = self.reader.records().first().map(|r| r.id) else {
            return;
        };
        if self.tracker.poison.phase == PoisonPhase::First
            && let Admission::CountAndDeliver(count) = self.tracker.poison.admit(message)
        {
            let _ = self.count_delivery(count);
        }
    }

    /// Stores the delivery count of the message at `start`, if required.
    #[cold]
    pub(crate) fn admit_message(&mut self, start: usize) -> Flow {
        let message = self.reader.records()[start].id;
        let since = clock::now();
        loop {
            match self.poll_signals() {
                Flow::Continue => {}
                other => return other,
            }
            let count = match self.tracker.poison.admit(message) {
                Admission::Deliver | Admission::Reject(_) => return Flow::Continue,
                Admission::CountAndDeliver(count) => count,
            };
            if !self.try_isolate(since) {
                self.context.interrupt.sleep(LOCK_POLL_INTERVAL, INTERRUPTS);
                continue;
            }
            match self.count_delivery(count) {
                Ok(PositionCommit::Stored) => {
                    if self.outage.is_some() {
                        self.mark_recovered();
                    }
                    // Loop again to recheck the lease after the round trip.
                }
                Ok(commit_result) => {
                    let e = self
                        .commit_rejected(commit_result)
                        .with_operation("count a delivery");
                    self.back_off(&e);
                }
                Err(e) if e.is_connection_reusable() => {
                    // A rejected count must not block delivery.
                    log::debug!("cannot store the delivery count, delivering anyway: {e} ({self})");
                    self.tracker.poison.skip_count();
                    return Flow::Continue;
                }
                Err(e) => self.back_off(&e),
            }
        }
    }

    /// Tries to take the isolation lock. Also returns `true` after a timeout, so that a hung
    /// handler does not block other lanes.
    fn try_isolate(&mut self, since: Instant) -> bool {
        let detector = &mut self.tracker.poison;
        if !matches!(detector.phase, PoisonPhase::Isolating(_)) || detector.isolation_lock.is_some()
        {
            return true;
        }
        detector.waits_for_lock &= since.elapsed() < LOCK_TIMEOUT;
        detector.isolation_lock = IsolationGuard::take(&detector.config.isolation_lock);
        detector.isolation_lock.is_some() || !detector.waits_for_lock
    }

    /// Undoes the count of a message that is unprocessed although its handler returned. If the
    /// write fails, the delivery counts as a crash.
    ///
    /// Blocks for one round trip, with a one-second timeout during shutdown.
    pub(crate) fn undo_delivery_count(&mut self) {
        let position = self.tracker.writer.load().id;
        let Some(before) = self.tracker.poison.undo_count(position) else {
            return;
        };
        let written = if self.context.interrupt.bits() & STOP == 0 {
            self.write_delivery_count(before)
        } else {
            // The stop signal has closed the lane's own connection.
            let p = self.context.partition;
            self.reader
                .dial_separate(SHUTDOWN_WRITE_TIMEOUT)
                .and_then(|mut c| {
                    let store = &self.tracker.store;
                    store.store_delivery_count(&mut c, p, before, SHUTDOWN_WRITE_TIMEOUT)
                })
        };
        match written {
            Ok(PositionCommit::Stored) => {}
            Ok(commit_result) => log::debug!(
                "cannot undo the delivery count: {} ({self})",
                commit_result.description()
            ),
            Err(e) => log::debug!("cannot undo the delivery count: {e} ({self})"),
        }
    }

    /// Stores the count of a message that is about to be delivered.
    fn count_delivery(&mut self, count: DeliveryCount) -> Result<PositionCommit> {
        let put = self.write_delivery_count(count);
        let detector = &mut self.tracker.poison;
        if let Ok(PositionCommit::Stored) = put {
            detector.written = Some(count);
        }
        let is_lost = put.as_ref().is_err_and(|e| !e.is_connection_reusable());
        detector.maybe_written = is_lost.then_some(count);
        put
    }

    /// Writes the count. Disconnects if an error leaves the connection unusable.
    fn write_delivery_count(&mut self, count: DeliveryCount) -> Result<PositionCommit> {
        if self.reader.is_outstanding() {
            // The prefetch reply would arrive first and overwrite the current messages.
            self.reader.disconnect();
        }
        self.connect()?;
        let (p, slack) = (self.context.partition, self.config.read.slack);
        let Some(connection) = self.reader.connection() else {
            return Err(not_connected());
        };
        let put = self
            .tracker
            .store
            .store_delivery_count(connection, p, count, slack);
        if put.as_ref().is_err_and(|e| !e.is_connection_reusable()) {
            self.reader.disconnect();
        }
        put.map_err(|e| {
            let e = e.with_operation("count a delivery");
            let e = e.with_key(self.tracker.store.meta_key());
            self.config.target.add_context(e)
        })
    }
}

fn not_connected() -> Error {
    Error::new(ErrorKind::Io, "count a delivery", "not connected")
}
