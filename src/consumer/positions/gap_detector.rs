//! Periodic checks for problems that reads do not reveal: missing entries, a recreated stream, a
//! deleted position and a TTL on the stream.
//!
//! The first check of a connection has its own round trip. Later ones are sent with a read. If one of those finds a
//! problem that affects the read, the lane cancels the read and repeats the check alone.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use super::{
    gap_check::{CheckedEnd, GapCheck, Observations, check_gap},
    offsets::Offsets,
    stream_query::{QueryMode, QueryReplies, StreamQuery},
};
use crate::{
    base::{CheckBackoff, Deadline, LogThrottle, clock, log},
    config::{Commit, StartFrom},
    consumer::{
        lane::{Control, Gap, GapCause, Interruption, LaneContext, position_ahead_error},
        partition::ReadPosition,
    },
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    message::{Index, Prefix},
    metrics::Loss,
    net::commands::{ReplicationId, StreamInfo},
    wire::StreamId,
};

/// The interval between checks. A check also runs after connecting.
/// Every lane checks, so a shorter interval adds load for each partition.
const CHECK_INTERVAL_MS: u64 = 2000;
/// A check is early by a random time up to this. Lanes that start together would otherwise keep checking together, and
/// those bursts delay other requests.
const MAX_JITTER_MS: u64 = CHECK_INTERVAL_MS / 10;
/// The interval while a lane reads entries without an ordinal. It cannot detect a gap after it has read past it.
const UNCOUNTED_INTERVAL_MS: u64 = 100;

/// The number of checks to skip between saves of the stream info.
const SAVE_EVERY: u32 = 16;
/// After this many consecutive checks that broke the connection, reconnecting no longer triggers a
/// check.
const MAX_FAILED_CHECKS: u32 = 2;
/// The maximum number of times the interval doubles while checks break the connection.
const MAX_DOUBLINGS: u32 = 7;

/// Whether the position has been validated against the stream.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum PositionValidity {
    /// Loaded but not checked yet.
    #[default]
    Unchecked,
    /// Checked and consistent with the stream.
    Valid,
    /// Ahead of the stream; an operator must intervene.
    Ahead,
}

/// The gap detection state of one lane.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct GapDetector {
    /// The time of the next check, on the coarse clock.
    due_ms: u64,
    /// The time of the next check after a read without an ordinal.
    uncounted_due_ms: u64,
    /// Checks are slow if the entries are large.
    backoff: CheckBackoff,
    /// The stream info from the last check, or saved by an earlier lane.
    last_info: Option<StreamInfo>,
    checked_end: CheckedEnd,
    /// Checks remaining until the stream info is saved again.
    checks_until_save: u32,

    validity: PositionValidity,
    /// Whether the last check on this connection has succeeded with the script, so that the next can be sent with a read.
    can_join_read: bool,
    /// The server at the last check that was sent alone.
    replication_id: Option<ReplicationId>,
    /// Whether the server has changed since the last check.
    has_new_history: bool,
    /// Whether the position was reset since the last check.
    follows_reset: bool,
    /// Consecutive checks that broke the connection.
    failed_checks: u32,
    /// `XINFO STREAM` is unavailable. Prevents repeated warnings.
    unavailable: bool,
    /// The stream has a TTL. Prevents repeated warnings.
    expires: bool,

    deleted_throttle: LogThrottle,
}

impl GapDetector {
    /// Schedules an immediate check, because the new connection may be to a different server.
    pub(crate) fn on_reconnect(&mut self) {
        self.can_join_read = false;
        if self.failed_checks < MAX_FAILED_CHECKS {
            self.due_ms = 0;
            self.checks_until_save = 0;
        }
    }

    /// Returns the detector of the next session. It knows the last state of the stream, unless the server has changed.
    pub(crate) fn successor(&self, has_new_history: bool) -> Self {
        Self {
            last_info: self.last_info.filter(|_| !has_new_history),
            has_new_history: has_new_history || self.has_new_history,
            ..Self::default()
        }
    }

    /// Makes the next check save the first ID of a previously empty stream, which helps to detect recreation.
    /// `first` is the first entry of a read unless it was filtered out, and `base` is the ordinal before that read.
    pub(crate) fn record_first_id(&mut self, first: Option<StreamId>, base: Option<u64>) {
        let Some(last_info) = self.last_info.as_mut().filter(|s| s.first.is_none()) else {
            return;
        };

        if first.is_some() && base == Some(last_info.added) {
            last_info.first = first;
            last_info.added += 1;
        } else if self.can_join_read {
            // Only the server knows the first ID. A check that is sent with a read would save the previous state.
            self.can_join_read = false;
        } else {
            return; // A check that fails must not be repeated for every read.
        }
        self.due_ms = 0;
        self.checks_until_save = 0;
    }

    /// Makes a check precede the next read, unless that would take another round trip.
    pub(crate) fn check_with_next_read(&mut self) {
        if self.can_join_read {
            self.due_ms = 0;
        }
    }

    pub(crate) fn on_reset(&mut self) {
        self.follows_reset = true;
    }

    /// Call after each read of entries, before they are delivered.
    #[inline]
    pub(crate) fn on_read(&mut self, read: &Index, control: &Control, offsets: &mut Offsets) {
        let cursor = offsets.cursor().id();
        if let Some(end) = self.checked_end.reached_at(cursor) {
            self.correct_base(read.prefix(end), cursor, control, offsets);
        }

        // Brings the next check forward, unless it would need its own round trip, as after a failure.
        if offsets.cursor().base().is_none() && self.can_join_read {
            self.due_ms = self.due_ms.min(self.uncounted_due_ms);
        }
    }

    /// Sets the lane's ordinal from the checked end, and reports the entries that it has not counted.
    #[cold]
    fn correct_base(
        &mut self,
        read: Prefix,
        cursor: StreamId,
        control: &Control,
        offsets: &mut Offsets,
    ) {
        let counted = offsets.cursor().base();
        let Some(base) = self.checked_end.compare(counted, read) else {
            return;
        };

        if let Some(counted) = counted {
            let gap = Gap {
                topic: control.spec().topic.clone(),
                consumer: control.spec().consumer.clone(),
                partition: control.spec().id,
                position: cursor,
                first: None,
                lost: Some(base - counted),
                cause: GapCause::Removed,
                resumes_after: cursor,
            };
            self.report(control, &gap);
        }
        offsets.fetcher.cursor.set_base(base);
        offsets.report_base(control);
    }

    /// Returns the server on which the position was last found valid.
    pub(crate) fn checked_server(&self) -> Option<&ReplicationId> {
        self.replication_id.as_ref()
    }

    pub(crate) fn is_due(&self) -> bool {
        clock::coarse_ms() >= self.due_ms
    }

    /// Returns `true` if the position is ahead of the stream and needs an operator.
    pub(crate) fn is_ahead(&self) -> bool {
        self.validity == PositionValidity::Ahead
    }

    fn schedule_next(&mut self, began_ms: u64) {
        let now = clock::coarse_ms();
        let took = now.saturating_sub(began_ms);
        let delay = self.backoff.next_delay_ms(took);
        let interval = CHECK_INTERVAL_MS - fastrand::u64(..=MAX_JITTER_MS);
        self.due_ms = now + interval.max(delay);
        self.uncounted_due_ms = now + UNCOUNTED_INTERVAL_MS.max(delay);
    }

    /// Checks the stream for all of these problems. No read may be outstanding. Usually blocks for one
    /// round trip. If workers have messages before the cursor (`has_unprocessed`), the position does not move forward.
    ///
    /// # Errors
    ///
    /// Fails on connection errors and retryable server errors, and while the position is ahead of
    /// the stream.
    pub(crate) fn check(
        &mut self,
        cx: &mut LaneContext<'_>,
        offsets: &mut Offsets,
        has_unprocessed: bool,
    ) -> Result<()> {
        let control = cx.control;
        self.can_join_read = false;
        let began_ms = clock::coarse_ms();
        let (results, has_script) = match self.query_alone(cx, offsets) {
            Ok(results) => results,
            Err(e) => {
                // Back off, so that a check that always breaks the connection cannot prevent
                // reading.
                let wait = CHECK_INTERVAL_MS << self.failed_checks.min(MAX_DOUBLINGS);
                self.failed_checks += 1;
                self.due_ms = clock::coarse_ms() + wait;
                return Err(check_error(control, e));
            }
        };
        self.failed_checks = 0;

        self.schedule_next(began_ms);
        self.check_ttl(control, results.ttl);
        match results.info.map(Option::unwrap_or_default) {
            Ok(now) => {
                self.unavailable = false;
                if results.was_demoted {
                    return Err(offsets.leave_demoted_server(cx));
                }

                // The first read need not wait for a save if the saved info still describes this stream.
                let describes_stream = |saved: StreamInfo| {
                    saved.first.is_some() == now.first.is_some() && now.is_same_stream(&saved)
                };
                if results.saved_info.is_some_and(describes_stream) {
                    self.checks_until_save = 1;
                }

                // Another server may never have had that end.
                if results.replication_id != self.replication_id {
                    self.checked_end = CheckedEnd::default();
                }

                self.last_info = self.last_info.or(results.saved_info);
                let found = self.compare(offsets, &now, results.is_stored, results.server_ms);
                self.apply_gap_check(cx, offsets, &now, found, has_unprocessed)?;
                self.save_stream_info(cx, offsets, &now);
                self.can_join_read = has_script;
                self.replication_id = results.replication_id;
            }
            Err(e) if e.is_retryable() && e.kind() == ErrorKind::Server => {
                self.due_ms = 0;
                return Err(control.error_at(control.key(), e));
            }
            Err(e) => self.disable_gap_detection(control, &e),
        }

        if results.is_stored == Some(false) {
            self.restore_position(control, offsets);
        }
        Ok(())
    }

    /// Sends all queries in one round trip. Also returns whether the server has accepted the script.
    fn query_alone(
        &self,
        cx: &mut LaneContext<'_>,
        offsets: &mut Offsets,
    ) -> Result<(QueryReplies, bool)> {
        let control = cx.control;
        let timeout = control.settings().read_timeout;
        let deadline = Deadline::after(timeout);
        let c = cx.io.connection("check the stream")?;
        let loads_info = self.validity != PositionValidity::Valid;
        let mut query = StreamQuery::new(QueryMode::Alone { loads_info }, c.history_id());

        c.send_commands(deadline, |out| query.encode(out, control, offsets))?;
        let mut replies = query.receive(c, deadline)?;

        let has_script = replies.info.is_ok();
        replies.info = StreamInfo::fetch_if_rejected(replies.info, c, control.key(), timeout)?;
        Ok((replies, has_script))
    }

    /// Returns the check to send with the next read, or `None` if it needs its own round trip.
    #[cold]
    pub(crate) fn plan_with_read(
        &self,
        cx: &mut LaneContext<'_>,
        offsets: &Offsets,
    ) -> Result<Option<StreamQuery>> {
        let history = cx.io.connection("check the stream")?.history_id();
        if !self.can_join_read || offsets.lacks_copy(cx.control, history) {
            return Ok(None);
        }

        let cursor = offsets.cursor().id();
        let mode = QueryMode::WithRead {
            known: self.last_info.filter(|info| info.is_valid_position(cursor)),
            to_save: self.last_info.filter(|_| self.checks_until_save == 0),
            checked: self.replication_id,
        };
        Ok(Some(StreamQuery::new(mode, history)))
    }

    /// Receives and applies a check that was sent with the outstanding read, without waiting for that read. Returns
    /// `false` after it has cancelled the read. The next check is then due, and is sent alone.
    #[cold]
    pub(crate) fn receive(
        &mut self,
        query: &StreamQuery,
        cx: &mut LaneContext<'_>,
        offsets: &mut Offsets,
        has_unprocessed: bool,
    ) -> Result<bool> {
        let control = cx.control;
        // After any early return, the next check is sent alone.
        self.can_join_read = false;
        let deadline = Deadline::after(control.settings().read_timeout);
        let c = cx.io.connection("check the stream")?;
        let replies = query.receive(c, deadline).map_err(|e| {
            cx.io.cancel_read();
            check_error(control, e)
        })?;
        if replies.was_demoted {
            return Err(offsets.leave_demoted_server(cx));
        }

        // The read usually fails with the same error, which keeps the connection. The check remains due.
        let Ok(info) = replies.info else {
            return Ok(true);
        };

        let now = info.unwrap_or_default();
        let found = self.compare(offsets, &now, replies.is_stored, replies.server_ms);
        if affects_read(&replies, found, offsets.cursor().id()) {
            cx.io.end_idle();
            cx.io.cancel_read();
            return Ok(false);
        }

        self.schedule_next(query.began_ms);
        self.check_ttl(control, replies.ttl);
        self.checks_until_save = self.checks_until_save.checked_sub(1).unwrap_or(SAVE_EVERY);
        if let (Some(copy), Some(Ok(Some(id)))) = (offsets.copy(), &replies.copy) {
            copy.confirm_update(*id);
        }

        self.apply_gap_check(cx, offsets, &now, found, has_unprocessed)?;
        if replies.is_stored == Some(false) {
            self.restore_position(control, offsets);
        }

        // A first replica also changes the replication ID. The next check then stores the copy afterwards.
        self.can_join_read = !matches!(replies.copy, Some(Ok(None)));
        Ok(true)
    }

    /// Compares the cursor with the state of the stream.
    fn compare(
        &self,
        offsets: &Offsets,
        now: &StreamInfo,
        is_stored: Option<bool>,
        server_ms: Option<u64>,
    ) -> GapCheck {
        let position = offsets.cursor().position();
        let observed = Observations {
            previous: self.last_info,
            read_here: self.validity == PositionValidity::Valid,
            position_lost: is_stored == Some(false),
            has_new_history: self.has_new_history,
        };

        // Entries can still be added before a start time that the server has not reached, and would count as lost.
        let is_in_future =
            position.id > now.last && server_ms.is_some_and(|ms| ms <= position.id.ms());
        match check_gap(position, now, &observed) {
            GapCheck::NoGap(_) if is_in_future => GapCheck::NoGap(None),
            found => found,
        }
    }

    /// Acts on the result of a comparison.
    fn apply_gap_check(
        &mut self,
        cx: &mut LaneContext<'_>,
        offsets: &mut Offsets,
        now: &StreamInfo,
        found: GapCheck,
        has_unprocessed: bool,
    ) -> Result<()> {
        let control = cx.control;
        let cursor = offsets.cursor().id();
        self.has_new_history = false;
        let follows_reset = std::mem::take(&mut self.follows_reset);
        match found {
            GapCheck::NoGap(ordinal) => {
                let learned = offsets.cursor().base().is_none() && ordinal.is_some();
                let starts_late =
                    (learned || follows_reset) && cursor == StreamId::MIN && now.removed > 0;

                if cursor == StreamId::MIN {
                    control.spec().missing_history.store(now.removed, Relaxed);
                }

                // A consumer that was reset to the start has seen the stream before.
                if starts_late && self.last_info.is_none() {
                    let spec = control.spec();
                    let trims = &control.env().trims;
                    trims.report_trimmed_before_start(
                        &spec.topic,
                        control.partition(),
                        &spec.consumer,
                        now.removed,
                    );
                } else if starts_late {
                    log::info!(
                        "starting at the oldest remaining message; {} messages before it \
                         were trimmed or deleted ({control})",
                        now.removed
                    );
                }

                offsets.set_cursor(
                    control,
                    ReadPosition {
                        id: cursor,
                        ordinal,
                    },
                );
                if learned && !has_unprocessed {
                    // The flusher commits the ordinal later; delivery need not wait.
                    offsets.set(cursor, ordinal);
                }
            }
            GapCheck::Gap {
                cause,
                lost,
                first,
                at,
            } => {
                // This is the only backward move other than a reset, and it is committed first.
                if at.id < offsets.position().id {
                    offsets.rewind(cx, at)?;
                }
                if at.id < cursor && has_unprocessed {
                    control.history().truncate(at.id);
                    control.interrupt(Interruption::StreamReplaced);
                }

                if cursor == StreamId::MIN && cause == GapCause::Removed {
                    control.spec().missing_history.store(now.removed, Relaxed);
                }

                let gap = Gap {
                    topic: control.spec().topic.clone(),
                    consumer: control.spec().consumer.clone(),
                    partition: control.spec().id,
                    position: cursor,
                    first,
                    lost,
                    cause,
                    resumes_after: at.id,
                };
                self.report(control, &gap);
                if cause == GapCause::Recreated {
                    control.history().truncate(StreamId::MIN);
                }

                offsets.set_cursor(control, at);
                if at.id != cursor {
                    if !has_unprocessed {
                        offsets.advance(at.id, at.ordinal);
                    }
                } else if cursor == now.last && !has_unprocessed {
                    // No message may follow whose commit would store the new ordinal.
                    offsets.set(cursor, at.ordinal);
                }
            }
            GapCheck::Ahead => {
                self.validity = PositionValidity::Ahead;
                self.due_ms = 0;
                return Err(position_ahead_error(control, cursor, now.last));
            }
        }

        // A check can find the first entry before a read does.
        if now.first.is_some() && self.last_info.is_some_and(|info| info.first.is_none()) {
            self.checks_until_save = 0;
        }

        self.validity = PositionValidity::Valid;
        self.last_info = Some(*now);
        self.checked_end
            .record_check(found, now, offsets.cursor().id());
        Ok(())
    }

    pub(crate) fn report(&mut self, control: &Control, gap: &Gap) {
        self.checks_until_save = 0;
        // The reload reports a loss if the index lacks these messages too.
        if control.settings().start_from == StartFrom::LatestPerKey && !gap.is_rollback() {
            log::info!("{gap}; reloading the keys that have changed ({control})");
        } else {
            control.report_loss(self.classify(gap));
        }
        control.call_gap_hook(gap);
    }

    /// An uncounted gap is a warning only if the stream had all entries after the position at the previous check.
    fn classify<'a>(&self, gap: &'a Gap) -> Loss<'a> {
        let was_complete =
            |info: StreamInfo| info.removed == 0 || info.first.unwrap_or(info.last) <= gap.position;
        if gap.cause == GapCause::Uncounted && !self.last_info.is_some_and(was_complete) {
            return Loss::InitialGap(gap);
        }
        Loss::Gap(gap)
    }

    /// Periodically saves the stream info, which helps later lanes to detect recreation. Errors are
    /// ignored.
    fn save_stream_info(
        &mut self,
        cx: &mut LaneContext<'_>,
        offsets: &mut Offsets,
        now: &StreamInfo,
    ) {
        let control = cx.control;
        if control.settings().commit == Commit::Never {
            return;
        }
        if let Some(left) = self.checks_until_save.checked_sub(1) {
            self.checks_until_save = left;
            return;
        }

        self.checks_until_save = SAVE_EVERY;
        if let Ok(connection) = cx.io.connection("check the stream") {
            let store = offsets.store();
            let partition = control.partition();
            let encode = |out: &mut Vec<u8>| store.encode_save_stream_info(out, partition, now);
            // The next read reports a broken connection.
            let _ = connection.request(control.settings().read_timeout, encode);
        }
    }

    /// Recommits the in-memory position after it was deleted from the server.
    fn restore_position(&mut self, control: &Control, offsets: &mut Offsets) {
        let position = offsets.position();
        log::error_throttled!(
            self.deleted_throttle,
            "stored position was deleted on the server, restoring it from memory \
                 (event=position_deleted {control} id={}){suppressed}",
            position.id,
        );
        offsets.advance(position.id, position.ordinal);
    }

    fn check_ttl(&mut self, control: &Control, ttl: Option<u64>) {
        let logged = std::mem::replace(&mut self.expires, ttl.is_some());
        if let Some(ms) = ttl
            && !logged
        {
            let left = Duration::from_millis(ms);
            log::warn!(
                "stream has a TTL and will be deleted with any unread messages \
                 (event=stream_has_ttl {control} key={} ttl={left:?}); run PERSIST on the key \
                 in the URL's database, and find what sets the TTL",
                String::from_utf8_lossy(control.key())
            );
        }
    }

    fn disable_gap_detection(&mut self, control: &Control, e: &Error) {
        let logged = std::mem::replace(&mut self.unavailable, true);
        // The next read reports any other error.
        let by_design = matches!(
            e.server_error_kind(),
            None | Some(ServerErrorKind::NoPermission | ServerErrorKind::UnknownCommand)
        );
        if by_design && !logged {
            log::warn!(
                "gap detection is unavailable, trimmed unread messages will go unnoticed: \
                 {e} (event=gap_detection_unavailable {control})"
            );
        }
    }
}

/// Returns `true` if a check calls for another request or another cursor.
fn affects_read(replies: &QueryReplies, found: GapCheck, cursor: StreamId) -> bool {
    let keeps_cursor = match found {
        GapCheck::NoGap(_) => true,
        GapCheck::Gap { cause, at, .. } => cause == GapCause::Removed && at.id == cursor,
        GapCheck::Ahead => false,
    };

    // An outdated copy of the position only causes more duplicates, so a temporary error is ignored.
    let is_refused = matches!(&replies.copy, Some(Err(e)) if !e.is_retryable());
    !keeps_cursor || is_refused
}

fn check_error(control: &Control, e: Error) -> Error {
    let e = e.with_operation("check the stream");
    control.error_at(control.key(), e.with_outcome(Outcome::NotApplied))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lanes_that_check_together_spread_their_next_checks_and_none_is_late() {
        let delay_ms = |_| {
            let mut detector = GapDetector::default();
            detector.schedule_next(clock::coarse_ms());
            // Both times start from the same reading of the clock.
            detector.due_ms - (detector.uncounted_due_ms - UNCOUNTED_INTERVAL_MS)
        };
        let mut delays: Vec<_> = (0..64).map(delay_ms).collect();
        let allowed = CHECK_INTERVAL_MS - MAX_JITTER_MS..=CHECK_INTERVAL_MS;
        assert!(delays.iter().all(|ms| allowed.contains(ms)), "{delays:?}");

        delays.sort_unstable();
        delays.dedup();
        assert!(delays.len() >= 16, "{delays:?}");
    }
}
