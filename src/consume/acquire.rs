//! Loads the stored position when a partition is assigned, because another instance may have
//! advanced it.

use std::time::Duration;

use crate::{
    LaneState, Persist, Result,
    error::{Error, ErrorKind},
    log,
    net::STOP,
};

use super::{
    lane::Lane,
    positions::Positions,
    progress::Progress,
    store::{Loaded, Stored},
};

/// How often a lane checks whether an expired lease was reacquired.
const LOOK: Duration = Duration::from_millis(20);

impl Lane<Positions> {
    /// Loads the stored position, once per assignment. A reset marker takes precedence.
    ///
    /// No read may be outstanding. Blocks for a few round trips.
    pub(super) fn acquire(&mut self) -> Result<()> {
        if self.progress.acquired.get() || self.plan.persist == Persist::None {
            return Ok(());
        }
        let (p, slack) = (self.context.partition, self.plan.read.slack);
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(ErrorKind::Io, "load position", "not connected"));
        };
        let loaded = self
            .progress
            .store
            .load(connection, p..p + 1, slack)?
            .positions[0];
        let marker = self
            .progress
            .store
            .markers(connection, p..p + 1, slack)?
            .remove(0);
        let known = self.progress.writer.load();
        let known = Stored {
            id: known.id,
            ordinal: known.ordinal,
        };
        self.progress.unsettled = marker;
        self.progress.deliveries.begin_anew();
        self.progress
            .resets
            .begin_with(self.progress.unsettled.as_ref());
        match (&self.progress.unsettled, loaded) {
            (Some(marker), _) => {
                let (reset, start) = (marker.reset, marker.start());
                log::warn!(
                    "reset marker found at lane start: {reset} (event=reset_found_at_start \
                 {self})"
                );
                self.begin_at(start);
                self.progress.deliveries.forgive();
            }
            (None, Loaded::At(stored)) => {
                self.progress.writer.begin(stored.id, stored.ordinal);
                self.begin_with(stored);
            }
            (None, Loaded::Gone | Loaded::Never) => {
                log::error!(
                    "stored position has disappeared, messages may be redelivered or missed \
                     (event=position_lost {self} start={})",
                    known.id
                );
                self.begin_at(known);
            }
        }
        self.reader.move_to(self.progress.writer.load().id);
        self.progress.acquired.set(true);
        Ok(())
    }

    /// Waits until the lease is valid again. Discards fetched messages, which another instance may
    /// have processed in the meantime.
    pub(super) fn wait_for_claim(&mut self) {
        let why = "the lease may have expired and has not been renewed yet";
        self.monitor.enter(LaneState::Lapsed, why);
        self.reader.seek(self.progress.writer.load().id);
        self.progress.forget();
        self.progress.acquired.set(false);
        let fence = &self.plan.fence;
        // Resets also wait for the lease.
        while !fence.holds_for_certain() && !self.context.interrupt.sleep(LOOK, STOP) {}
    }
}
