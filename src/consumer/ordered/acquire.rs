//! Loads the stored position when a partition is assigned, because another instance may have
//! advanced it.

use std::time::Duration;

use super::{
    positions::PositionTracker,
    store::{CommittedPosition, LoadedPosition},
};
use crate::{
    config::Persist,
    consumer::lane::{Lane, Tracker},
    error::{Error, ErrorKind, Result},
    metrics::LaneState,
    net::STOP,
    runtime::log,
};

/// How often a lane checks whether an expired lease was reacquired.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Lane<PositionTracker> {
    /// Loads the stored position, once per assignment. A reset marker takes precedence.
    ///
    /// No read may be outstanding. Blocks for a few round trips.
    pub(crate) fn load_position(&mut self) -> Result<()> {
        if self.tracker.loaded.get() || self.config.persist == Persist::None {
            return Ok(());
        }
        let (p, slack) = (self.context.partition, self.config.read.slack);
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(ErrorKind::Io, "load position", "not connected"));
        };
        let loaded = self
            .tracker
            .store
            .load(connection, p..p + 1, slack)?
            .positions[0];
        let marker = self
            .tracker
            .store
            .markers(connection, p..p + 1, slack)?
            .remove(0);
        let known = self.tracker.writer.load();
        let known = CommittedPosition {
            id: known.id,
            ordinal: known.ordinal,
        };
        self.tracker.pending_reset = marker;
        self.tracker.poison.invalidate();
        self.tracker
            .resets
            .init(self.tracker.pending_reset.as_ref());
        match (&self.tracker.pending_reset, loaded) {
            (Some(marker), _) => {
                let (reset, start) = (marker.reset, marker.start());
                log::warn!(
                    "reset marker found at lane start: {reset} (event=reset_found_at_start \
                 {self})"
                );
                self.overwrite_position(start);
                self.tracker.poison.reset();
            }
            (None, LoadedPosition::At(stored)) => {
                self.tracker
                    .writer
                    .store_committed(stored.id, stored.ordinal);
                self.resume_from(stored);
            }
            (None, LoadedPosition::Lost | LoadedPosition::Never) => {
                log::error!(
                    "stored position has disappeared, messages may be redelivered or missed \
                     (event=position_lost {self} start={})",
                    known.id
                );
                self.overwrite_position(known);
            }
        }
        self.reader.move_to(self.tracker.writer.load().id);
        self.tracker.loaded.set(true);
        Ok(())
    }

    /// Waits until the lease is valid again. Discards fetched messages, which another instance may
    /// have processed in the meantime.
    pub(crate) fn wait_for_lease(&mut self) {
        let reason = "the lease may have expired and has not been renewed yet";
        self.stats.set_state(LaneState::LeaseExpired, reason);
        self.reader.seek(self.tracker.writer.load().id);
        self.tracker.discard_uncommitted();
        self.tracker.loaded.set(false);
        let fence = &self.config.fence;
        // Resets also wait for the lease.
        while !fence.is_valid_strict() && !self.context.interrupt.sleep(LEASE_POLL_INTERVAL, STOP) {
        }
    }
}
