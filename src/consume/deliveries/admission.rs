//! Stores the delivery count before a handler call and undoes it when the handler returns.

use std::time::{Duration, Instant};

use crate::{
    Result, clock,
    consume::{
        fenced::Fate,
        lane::{CALLED, Flow, Lane},
        positions::Positions,
        reader::Brought,
    },
    error::{Error, ErrorKind},
    log,
    net::STOP,
};

use super::{Next, Pace, Tally, Turn};

/// The longest a lane waits for the isolation lock. After one timeout it no longer waits.
const TURN: Duration = Duration::from_secs(10);
/// The polling interval for the isolation lock.
const LOOK: Duration = Duration::from_millis(5);
/// Timeout for undoing the count during shutdown.
const LAST_WORD: Duration = Duration::from_secs(1);

impl Lane<Positions> {
    /// Loads the stored count if needed and sets the fetch size. No read may be outstanding. Blocks
    /// for at most one round trip.
    pub(in crate::consume) fn attend_to_deliveries(&mut self) -> Result<()> {
        let deliveries = &mut self.progress.deliveries;
        if deliveries.pace == Pace::Unknown {
            let (p, slack) = (self.context.partition, self.plan.read.slack);
            let Some(connection) = self.reader.connection() else {
                return Err(not_connected());
            };
            let on_record = self.progress.store.tally(connection, p, slack)?;
            deliveries.looked_up(on_record);
            if let (Pace::Wary(_), Some(t)) = (deliveries.pace, on_record) {
                log::warn!(
                    "lanes started {} times at the same message without getting past it, \
                     temporarily reading one message at a time (event=poison_suspected \
                     {self} id={})",
                    t.times,
                    t.message
                );
            }
        }
        let deliveries = &mut self.progress.deliveries;
        deliveries.before_read(clock::now());
        let one_by_one = matches!(deliveries.pace, Pace::Wary(_));
        self.reader.at_most(if one_by_one { 1 } else { u32::MAX });
        Ok(())
    }

    /// Counts the lane's first message right after the read, so that prefetching can start. On
    /// failure, [`admit_message`](Self::admit_message) retries.
    pub(in crate::consume) fn count_early(&mut self, brought: &Result<Brought>) {
        match brought {
            Ok(Brought::Entries { .. }) => {}
            Ok(Brought::Nothing) => {
                self.progress.deliveries.caught_up();
                self.reader.at_most(u32::MAX);
                return;
            }
            Err(_) => return,
        }
        let Some(message) = self.reader.records().first().map(|r| r.id) else {
            return;
        };
        if self.progress.deliveries.pace == Pace::First
            && let Next::HandUnder(tally) = self.progress.deliveries.next(message)
        {
            let _ = self.charge(tally);
        }
    }

    /// Stores the delivery count of the message at `start`, if required.
    #[cold]
    pub(in crate::consume) fn admit_message(&mut self, start: usize) -> Flow {
        let message = self.reader.records()[start].id;
        let since = clock::now();
        loop {
            match self.heed_signals() {
                Flow::On => {}
                away => return away,
            }
            let tally = match self.progress.deliveries.next(message) {
                Next::Hand | Next::Refuse(_) => return Flow::On,
                Next::HandUnder(tally) => tally,
            };
            if !self.has_turn(since) {
                self.context.interrupt.sleep(LOOK, CALLED);
                continue;
            }
            match self.charge(tally) {
                Ok(Fate::Stored) => {
                    if self.trouble.is_some() {
                        self.reads_again();
                    }
                    // Loop again to recheck the lease after the round trip.
                }
                Ok(fate) => {
                    let e = self.unstored(fate).during("count a delivery");
                    self.wait_out(&e);
                }
                Err(e) if e.keeps_connection() => {
                    // A rejected count must not block delivery.
                    log::debug!("cannot store the delivery count, delivering anyway: {e} ({self})");
                    self.progress.deliveries.give_up();
                    return Flow::On;
                }
                Err(e) => self.wait_out(&e),
            }
        }
    }

    /// Tries to take the isolation lock. Also returns `true` after a timeout, so that a hung
    /// handler does not block other lanes.
    fn has_turn(&mut self, since: Instant) -> bool {
        let deliveries = &mut self.progress.deliveries;
        if !matches!(deliveries.pace, Pace::Wary(_)) || deliveries.turn.is_some() {
            return true;
        }
        deliveries.patient &= since.elapsed() < TURN;
        deliveries.turn = Turn::take(&deliveries.suspicion.turn);
        deliveries.turn.is_some() || !deliveries.patient
    }

    /// Undoes the count of a message that is unprocessed although its handler returned. If the
    /// write fails, the delivery counts as a crash.
    ///
    /// Blocks for one round trip, with a one-second timeout during shutdown.
    pub(in crate::consume) fn take_off_record(&mut self) {
        let position = self.progress.writer.load().id;
        let Some(before) = self.progress.deliveries.came_back(position) else {
            return;
        };
        let written = if self.context.interrupt.bits() & STOP == 0 {
            self.put_on_record(before)
        } else {
            // The stop signal has closed the lane's own connection.
            let p = self.context.partition;
            self.reader.dial_anew(LAST_WORD).and_then(|mut c| {
                let store = &self.progress.store;
                store.put_tally(&mut c, p, before, LAST_WORD)
            })
        };
        match written {
            Ok(Fate::Stored) => {}
            Ok(fate) => log::debug!("cannot undo the delivery count: {} ({self})", fate.why()),
            Err(e) => log::debug!("cannot undo the delivery count: {e} ({self})"),
        }
    }

    /// Stores the count of a message that is about to be delivered.
    fn charge(&mut self, tally: Tally) -> Result<Fate> {
        let put = self.put_on_record(tally);
        let deliveries = &mut self.progress.deliveries;
        if let Ok(Fate::Stored) = put {
            deliveries.charged = Some(tally);
        }
        let is_lost = put.as_ref().is_err_and(|e| !e.keeps_connection());
        deliveries.doubtful = is_lost.then_some(tally);
        put
    }

    /// Writes the count. Disconnects if an error leaves the connection unusable.
    fn put_on_record(&mut self, tally: Tally) -> Result<Fate> {
        if self.reader.is_outstanding() {
            // The prefetch reply would arrive first and overwrite the current messages.
            self.reader.disconnect();
        }
        self.connect()?;
        let (p, slack) = (self.context.partition, self.plan.read.slack);
        let Some(connection) = self.reader.connection() else {
            return Err(not_connected());
        };
        let put = self.progress.store.put_tally(connection, p, tally, slack);
        if put.as_ref().is_err_and(|e| !e.keeps_connection()) {
            self.reader.disconnect();
        }
        put.map_err(|e| {
            let e = e.during("count a delivery");
            let e = e.on_key(self.progress.store.meta_key());
            self.plan.target.about(e)
        })
    }
}

fn not_connected() -> Error {
    Error::new(ErrorKind::Io, "count a delivery", "not connected")
}
