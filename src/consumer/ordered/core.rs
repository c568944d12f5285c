//! The position, the gap checks and the crash counts of an ordered lane, in every mode.
//!
//! A new owner delivers nothing until its lane has started, so that takes few round trips. The handshake also reads the
//! history ID. The lane then loads all stored progress in one pipeline, checks for gaps, reads, and counts that read
//! for `max_deliveries`.

use std::{cell::Cell, rc::Rc, time::Duration};

use super::replays::ReplayScan;
use crate::{
    base::{LogThrottle, clock, log},
    config::Commit,
    consumer::{
        lane::{
            FetchResult, FetchedBatch, Interruption, LaneContext, RETRY_DELAY, connect,
            dial_separate,
        },
        partition::{CHECK_INTERVAL, INTERRUPTS, ProcessedRanges},
        positions::{CrashCounts, GapDetector, Offsets, Probation, ReplaySignal},
    },
    error::Result,
    message::IndexEntry,
    metrics::LaneState,
    net::signals::LOST,
    request::check_replaced_handler,
    wire::StreamId,
};

/// Timeout for each write of the lane during shutdown.
/// It is short so that an unresponsive server delays the stop only briefly.
const SHUTDOWN_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The state that all modes of an ordered lane have.
pub(crate) struct Core {
    pub(super) offsets: Offsets,
    pub(super) crashes: CrashCounts,
    pub(super) replays: ReplaySignal,
    /// Whether the position in memory is at least as new as the stored one. Survives a panic.
    pub(super) is_loaded: Rc<Cell<bool>>,
    pub(super) session: Session,
}

/// The state that an interruption invalidates.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct Session {
    /// Whether [`Core::open`] has succeeded.
    pub(super) is_open: bool,
    /// Set while a batch from the stream is delivered.
    pub(super) is_delivering: bool,
    /// Whether the mode has filled the batch, so that it must not move the position.
    pub(super) has_page: bool,
    /// Whether a message of the batch has failed.
    pub(super) has_failure: bool,
    pub(super) gaps: GapDetector,
    pub(super) replays: ReplayScan,
    /// Set while reads are counted for `max_deliveries`.
    probation: Option<Probation>,
}

impl Core {
    /// Starts a session: loads the position and the crash counts. In between, `on_loaded` receives the processed ranges.
    ///
    /// Unless `must_reload` is set, a lane that restarts after a panic keeps its position.
    #[cold]
    pub(super) fn open(
        &mut self,
        cx: &mut LaneContext<'_>,
        must_reload: bool,
        on_loaded: impl FnOnce(&mut Self, &mut LaneContext<'_>, ProcessedRanges) -> Result<()>,
    ) -> Result<()> {
        let control = cx.control;
        let settings = control.settings();
        self.offsets.seek();
        self.connect(cx)?;
        let mut processed = ProcessedRanges::default();
        let mut crash_record = None;
        if settings.commit != Commit::Never {
            let mut loaded = self.offsets.load(cx)?;
            crash_record = loaded.crash_record.take();
            if !self.is_loaded.get() || must_reload {
                processed = self.offsets.resume(cx, loaded)?;
            }
        }
        on_loaded(self, cx, processed)?;

        let is_reset = self.offsets.pending_reset().is_some();
        if is_reset {
            self.session.gaps.on_reset();
        }

        if settings.max_deliveries > 0 {
            let position = self.offsets.position().id;
            let record = crash_record.as_deref();
            self.session.probation = Some(self.crashes.start(record, control, position, is_reset));
        }

        // Until here, the position could be from before another instance owned the partition.
        self.offsets.report_base(control);
        self.is_loaded.set(true);
        self.session.is_open = true;
        Ok(())
    }

    /// Records that the position takes precedence again, if the previous owner had a transactional handler.
    pub(super) fn disown_mark(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        if !self.offsets.has_mark() {
            return Ok(());
        }
        if cx.control.resources().replier().is_none() {
            check_replaced_handler(cx.control.env(), cx.io.connection("load position")?)?;
        }
        self.offsets.store_has_mark(cx, false)
    }

    pub(super) fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        if connect(cx)? {
            self.offsets.on_reconnect();
            self.session.gaps.on_reconnect();
        }
        Ok(())
    }

    /// Connects, and makes the commits that need their own round trip before a read. Usually there are none.
    pub(super) fn commit_before_read(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        self.connect(cx)?;
        self.offsets.commit_reset(cx)?;
        if self.session.probation.is_some() {
            self.review_probation();
        }
        if self.offsets.needs_separate_commit(cx.control) {
            self.offsets.commit(cx)?;
        }
        Ok(())
    }

    /// Moves the position to `id`, the `nth` entry of the last read.
    #[inline(always)]
    pub(super) fn advance_to(&mut self, id: StreamId, nth: u32) {
        if !self.session.has_page {
            self.offsets.advance(id, self.offsets.cursor().ordinal(nth));
        }
    }

    /// Like [`advance_to`](Self::advance_to), but during a call, which cannot wait for a commit.
    #[inline]
    pub(super) fn record_done(&mut self, record: &IndexEntry) {
        if !self.session.has_page {
            self.offsets
                .set(record.id, self.offsets.cursor().ordinal(record.nth));
        }
    }

    /// Makes the commit that the next read would carry, and retries it while the lane is paused.
    pub(super) fn commit_in_pause(&mut self, cx: &mut LaneContext<'_>) {
        let control = cx.control;
        let mut throttle = LogThrottle::default();

        // The lane's state stays as it is. After the pause, the next read reports an error that persists.
        while self.offsets.has_pending_commit() && !cx.io.is_outstanding() && control.is_paused() {
            if let Err(e) = self.connect(cx).and_then(|()| self.offsets.commit(cx)) {
                if e.is_outage() || control.has_signal(INTERRUPTS) {
                    log::debug!("cannot store the position: {e} ({control})");
                } else {
                    log::warn_throttled!(
                        throttle,
                        "position commit failed, retrying: {e} (event=commit_failed {control}){suppressed}"
                    );
                }

                cx.io.disconnect_if_broken(&e);
                let end = clock::after(RETRY_DELAY);
                while control.is_paused() && clock::now() < end {
                    control.sleep(CHECK_INTERVAL);
                }
            }
        }
    }

    pub(super) fn error_state(&self) -> Option<LaneState> {
        if self.session.gaps.is_ahead() {
            return Some(LaneState::Ahead);
        }
        self.offsets
            .has_pending_commit()
            .then_some(LaneState::Blocked)
    }

    /// Makes the last writes that `cause` allows.
    pub(super) fn close(&mut self, cx: &mut LaneContext<'_>, cause: &Interruption) {
        let control = cx.control;
        match cause {
            Interruption::Exit(_) if control.has_signal(LOST) => {
                self.offsets.discard_uncommitted();
            }
            // Otherwise the next session would report the processed messages and the earlier gaps as lost.
            Interruption::Dropped => {
                if let Err(e) = self.offsets.commit_with_base(cx) {
                    log::debug!("cannot store the position: {e} ({control})");
                }
            }
            // The flusher commits the final position, except during a reset.
            Interruption::Exit(_) => {
                // The stop signal has closed the lane's own connection.
                let position = self.offsets.position().id;
                let timeout = SHUTDOWN_WRITE_TIMEOUT;
                let dial = || dial_separate(cx, timeout);
                if let Err(e) = self.crashes.undo(control, position, timeout, dial) {
                    log::debug!("cannot undo a delivery count: {e} ({control})");
                }

                let is_loaded = self.is_loaded.get();
                if let Err(e) = self.offsets.commit_during_reset(cx, is_loaded) {
                    log::warn!(
                        "stopped during a reset, and the last messages may be redelivered: {e} \
                         (event=final_commit_failed {control})"
                    );
                }

                if let Err(e) = self.save_last_copy(cx) {
                    log::debug!("cannot copy the last position: {e} ({control})");
                }
            }
            _ => {}
        }
    }

    /// Copies the position of an exiting lane to its stream's node, if another node stores it.
    fn save_last_copy(&mut self, cx: &LaneContext<'_>) -> Result<()> {
        let position = self.offsets.position().id;
        let checked = self.session.gaps.checked_server();
        let Some((copy, checked)) = self.offsets.copy().zip(checked) else {
            return Ok(());
        };
        copy.save_on_exit(cx, position, checked)
    }

    /// Replaces the closed session. See [`Offsets::rebuild`].
    pub(super) fn rebuild(
        &mut self,
        cx: &LaneContext<'_>,
        batch: &FetchedBatch,
        common: Option<StreamId>,
    ) {
        let in_flight = (self.session.is_delivering && common.is_none()).then(|| batch.records());
        self.offsets.rebuild(
            cx,
            common,
            in_flight.unwrap_or_default(),
            self.is_loaded.get(),
        );
        self.session = Session {
            gaps: self.session.gaps.successor(common.is_some()),
            ..Session::default()
        };
        self.is_loaded.set(false);
    }
}

// During a probation, each read is counted in Redis. A failed write does not hold up the handler.
impl Core {
    /// Counts a read, or ends the probation. `has_unprocessed` is set if workers have earlier messages.
    #[inline]
    pub(super) fn update_probation(
        &mut self,
        cx: &mut LaneContext<'_>,
        fetched: FetchResult,
        has_unprocessed: bool,
    ) {
        if self.session.probation.is_none() {
            return;
        }

        let FetchResult::Entries { full } = fetched else {
            if !self.follows_crash() || !has_unprocessed {
                // An earlier crash cannot have been in a later message.
                self.session.probation.take_if(|p| p.has_started());
            }
            return;
        };

        let ends_backlog = !full && cx.io.is_connected(); // A truncated reply closes the connection.
        self.count_read(cx, self.offsets.cursor().id());
        if ends_backlog && !self.follows_crash() {
            self.session.probation = None;
        }
    }

    /// Returns `true` if an earlier lane may have crashed in the messages that are read next.
    #[inline]
    pub(super) fn follows_crash(&self) -> bool {
        self.session
            .probation
            .as_ref()
            .is_some_and(|p| p.follows_crash)
    }

    /// Ends the probation if it is over. Otherwise, after a crash, makes the next read carry a commit.
    #[cold]
    fn review_probation(&mut self) {
        let probation = &mut self.session.probation;
        let position = self.offsets.position().id;
        probation.take_if(|p| p.is_over(position));
        if probation
            .as_ref()
            .is_some_and(|p| p.follows_crash && p.has_started())
        {
            self.offsets.require_commit();
        }
    }

    /// Counts a read whose `last` entry has this ID.
    #[cold]
    fn count_read(&mut self, cx: &mut LaneContext<'_>, last: StreamId) {
        let control = cx.control;
        cx.io.cancel_read();
        let written = self.connect(cx).and_then(|()| {
            let Some(probation) = &mut self.session.probation else {
                return Ok(());
            };
            let c = cx.io.connection("count a delivery")?;
            let position = self.offsets.position().id;
            self.crashes
                .count_read(c, control, probation, position, last)
        });
        if let Err(e) = written {
            log::debug!("cannot store a delivery count: {e} ({control})");
            cx.io.disconnect_if_broken(&e);
        }
    }
}
