//! Periodic checks for problems that reads do not reveal: missing entries, a recreated stream, a
//! deleted position and a TTL on the stream.

use std::{sync::Arc, time::Duration};

use super::{
    gap::{Gap, GapCause, GapCheck, ReadPosition, StreamHistory, check_gap},
    positions::PositionTracker,
};
use crate::{
    commands::StreamInfo,
    config::{Persist, PositionAhead},
    consumer::lane::{Lane, Tracker},
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::ElidingReader,
    resp,
    resp::{Cursor, Head},
    runtime::{LogThrottle, Suppressed, SuppressedLosses, clock, log, unwind},
    wire::StreamId,
};

/// The interval between checks. A check also runs after connecting.
const CHECK_INTERVAL_MS: u64 = 2000;
/// The interval is at least this multiple of a check's duration, which can be long if entries are
/// large.
const COST_FACTOR: u64 = 100;
/// The number of checks to skip between saves of the stream info.
const SAVE_EVERY: u32 = 16;
/// After this many consecutive checks that broke the connection, reconnecting no longer triggers a
/// check.
const MAX_FAILED_CHECKS: u32 = 2;
/// The maximum number of times the interval doubles while checks break the connection.
const MAX_DOUBLINGS: u32 = 7;

pub(crate) type GapHook = Arc<dyn Fn(&Gap) + Send + Sync>;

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
pub(crate) struct GapDetector {
    /// The cached commands. `rendered` holds the state they were encoded for and their number.
    request: Vec<u8>,
    rendered: Option<(PositionValidity, usize)>,
    /// Truncates replies, because `XINFO STREAM` includes entries that can be large.
    replies: ElidingReader,
    /// The time of the next check, on the coarse clock.
    due_ms: u64,
    /// The stream info from the last check, or saved by an earlier lane.
    last_info: Option<StreamInfo>,
    /// Checks remaining until the stream info is saved again.
    checks_until_save: u32,
    validity: PositionValidity,
    /// Consecutive checks that broke the connection.
    failed_checks: u32,
    /// `XINFO STREAM` is unavailable. Prevents repeated warnings.
    unavailable: bool,
    /// The stream has a TTL. Prevents repeated warnings.
    expires: bool,
    gap_throttle: LogThrottle,
    deleted_throttle: LogThrottle,
}

struct CheckReplies {
    info: Result<StreamInfo>,
    /// The stream's TTL in milliseconds, if it has one.
    ttl: Option<u64>,
    /// Whether the stored position exists; `None` if not queried or unknown.
    is_stored: Option<bool>,
    /// The last saved stream info.
    saved_info: Option<StreamInfo>,
}

impl GapDetector {
    /// Schedules an immediate check, because the new connection may be to a different server.
    pub(crate) fn reconnected(&mut self) {
        if self.failed_checks < MAX_FAILED_CHECKS {
            self.due_ms = 0;
            self.checks_until_save = 0;
        }
    }

    /// Schedules validation of a newly loaded or reset position.
    pub(crate) fn invalidate(&mut self) {
        self.validity = PositionValidity::Unchecked;
        self.due_ms = 0;
    }

    /// Records the first entry of a previously empty stream, which helps to detect recreation.
    pub(crate) fn record_first_id(&mut self, id: StreamId) {
        if let Some(last_info) = self.last_info.as_mut().filter(|s| s.first.is_none()) {
            last_info.first = Some(id);
            self.due_ms = 0;
            self.checks_until_save = 0;
        }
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
        self.due_ms = now + CHECK_INTERVAL_MS.max(took * COST_FACTOR);
    }
}

impl<P: Tracker> Lane<P> {
    /// Calls the `on_gap` hook, if there is one.
    pub(crate) fn call_gap_hook(&self, gap: &Gap) {
        if let Some(hook) = &self.config.on_gap
            && let Err(reason) = unwind::catch(|| hook(gap))
        {
            log::error!("on_gap hook panicked: {reason} (event=on_gap_panicked {self})");
        }
    }
}

impl Lane<PositionTracker> {
    /// Checks the stream if a check is due. No read may be outstanding. Usually blocks for one
    /// round trip.
    ///
    /// # Errors
    ///
    /// Fails on connection errors and retryable server errors, and while the position is ahead of
    /// the stream under `PositionAhead: Stop`.
    pub(crate) fn check_stream_if_due(&mut self) -> Result<()> {
        if !self.tracker.gaps.is_due() {
            return Ok(());
        }
        let began_ms = clock::coarse_ms();
        let results = match self.query_stream() {
            Ok(results) => results,
            Err(e) => {
                // Back off, so that a check that always breaks the connection cannot prevent
                // reading.
                let wait = CHECK_INTERVAL_MS << self.tracker.gaps.failed_checks.min(MAX_DOUBLINGS);
                self.tracker.gaps.failed_checks += 1;
                self.tracker.gaps.due_ms = clock::coarse_ms() + wait;
                return Err(e
                    .with_operation("check the stream")
                    .with_outcome(Outcome::NotApplied)
                    .with_key(self.reader.key()));
            }
        };
        self.tracker.gaps.failed_checks = 0;
        self.tracker.gaps.schedule_next(began_ms);
        self.check_ttl(results.ttl);
        match results.info {
            Ok(now) => {
                self.tracker.gaps.unavailable = false;
                self.tracker.gaps.last_info = self.tracker.gaps.last_info.or(results.saved_info);
                self.apply_gap_check(&now, results.is_stored)?;
                self.save_stream_info(&now);
            }
            Err(e) if e.is_retryable() && e.kind() == ErrorKind::Server => {
                self.tracker.gaps.due_ms = 0;
                return Err(self
                    .config
                    .target
                    .add_context(e.with_key(self.reader.key())));
            }
            Err(e) => self.disable_gap_detection(&e),
        }
        if results.is_stored == Some(false) {
            self.restore_position();
        }
        Ok(())
    }

    /// Sends all queries in one round trip.
    fn query_stream(&mut self) -> Result<CheckReplies> {
        let Self {
            tracker: PositionTracker {
                gaps: watch, store, ..
            },
            reader,
            config: plan,
            context,
            ..
        } = self;
        let n = match watch.rendered {
            Some((validity, n)) if validity == watch.validity => n,
            _ => {
                watch.request.clear();
                StreamInfo::encode_request(&mut watch.request, reader.key());
                resp::encode_command(&mut watch.request, &[b"PTTL", reader.key()]);
                let mut n = 2;
                if plan.persist != Persist::None {
                    store.encode_position_exists(&mut watch.request, context.partition);
                    n += 1;
                    if watch.validity != PositionValidity::Valid {
                        store.encode_load_stream_info(&mut watch.request, context.partition);
                        n += 1;
                    }
                }
                watch.rendered = Some((watch.validity, n));
                n
            }
        };
        let mut results = CheckReplies {
            info: Ok(StreamInfo::default()),
            ttl: None,
            is_stored: None,
            saved_info: None,
        };
        let Some(connection) = reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "check the stream",
                "not connected",
            ));
        };
        let (replies, request, slack) = (&mut watch.replies, &watch.request, plan.read.slack);
        replies.exchange(connection, request, n, slack, |i, reply| match i {
            0 => results.info = StreamInfo::from_reply(reply).map(Option::unwrap_or_default),
            1 => results.ttl = number(reply), // PTTL is negative without a TTL.
            2 => results.is_stored = number(reply).map(|n| n != 0),
            _ => results.saved_info = text(reply).and_then(StreamInfo::parse),
        })?;
        Ok(results)
    }

    /// Runs the gap check and acts on its result.
    fn apply_gap_check(&mut self, now: &StreamInfo, is_stored: Option<bool>) -> Result<()> {
        let position = ReadPosition {
            id: self.reader.cursor(),
            ordinal: self.tracker.base,
        };
        let history = StreamHistory {
            previous: self.tracker.gaps.last_info,
            read_here: self.tracker.gaps.validity == PositionValidity::Valid,
            position_lost: is_stored == Some(false),
        };
        match check_gap(position, now, &history) {
            GapCheck::NoGap(ordinal) => {
                let learned = self.tracker.base.is_none() && ordinal.is_some();
                let starts_late = learned && position.id == StreamId::MIN && now.removed > 0;
                // A consumer that was reset to the start has seen the stream before.
                if starts_late && history.previous.is_none() {
                    let context = &self.context;
                    let lane = (&*context.topic, context.partition, &*context.consumer);
                    self.config
                        .trims
                        .report_trimmed_before_start(lane, now.removed);
                } else if starts_late {
                    log::info!(
                        "starting at the oldest remaining message; {} messages before it \
                         were trimmed or deleted (event=started_after_trim {self})",
                        now.removed
                    );
                }
                self.set_base(ordinal);
                if learned {
                    // The flusher commits the ordinal later; delivery need not wait.
                    self.tracker.writer.store(position.id, ordinal);
                }
            }
            GapCheck::Gap {
                cause,
                lost,
                first,
                at,
            } => {
                self.resume_at(at, |lane| lane.report_gap(cause, lost, first, at.id))?;
            }
            GapCheck::Ahead => {
                let at = match self.config.position_ahead {
                    PositionAhead::Stop => return Err(self.position_ahead_error(now)),
                    PositionAhead::Beginning => ReadPosition {
                        id: StreamId::MIN,
                        ordinal: Some(now.removed),
                    },
                    PositionAhead::Tail => ReadPosition {
                        id: now.last,
                        ordinal: Some(now.added),
                    },
                };
                self.resume_at(at, |lane| {
                    lane.report_gap(GapCause::Ahead, None, None, at.id);
                })?;
            }
        }
        self.tracker.gaps.validity = PositionValidity::Valid;
        self.tracker.gaps.last_info = Some(*now);
        Ok(())
    }

    /// Periodically saves the stream info, which helps later lanes to detect recreation. Errors are
    /// ignored.
    fn save_stream_info(&mut self, now: &StreamInfo) {
        if self.config.persist == Persist::None {
            return;
        }
        if let Some(left) = self.tracker.gaps.checks_until_save.checked_sub(1) {
            self.tracker.gaps.checks_until_save = left;
            return;
        }
        self.tracker.gaps.checks_until_save = SAVE_EVERY;
        self.commands.clear();
        let partition = self.context.partition;
        self.tracker
            .store
            .encode_save_stream_info(&mut self.commands, partition, now);
        if let Some(connection) = self.reader.connection() {
            let timeout = self.config.read.slack;
            // The next read reports a broken connection.
            let (reply_reader, commands) = (&mut self.replies, &self.commands);
            let _ = reply_reader.exchange(connection, commands, 1, timeout, |_, _| {});
        }
    }

    fn position_ahead_error(&mut self, now: &StreamInfo) -> Error {
        self.tracker.gaps.validity = PositionValidity::Ahead;
        self.tracker.gaps.due_ms = 0;
        let description = format!(
            "the stored position {} is ahead of the stream (last ID {}) and does not belong \
             to it, so nothing would be read; reset the position, or set PositionAhead: \
             Beginning to read existing messages or PositionAhead: Tail to read only new ones",
            self.reader.cursor(),
            now.last,
        );
        let e = Error::new(
            ErrorKind::Config,
            "resume from the stored position",
            description,
        );
        self.config
            .target
            .add_context(e.with_key(self.reader.key()))
    }

    fn report_gap(
        &mut self,
        cause: GapCause,
        lost: Option<u64>,
        first: Option<StreamId>,
        resumes: StreamId,
    ) {
        let gap = Gap {
            topic: self.context.topic.clone(),
            consumer: self.context.consumer.clone(),
            partition: self.context.partition,
            position: self.reader.cursor(),
            first,
            lost,
            cause,
            resumes_after: resumes,
        };
        let alarming = cause != GapCause::Uncounted;
        self.stats.record_gap(lost, alarming);
        if !alarming {
            log::info!("{gap} (event=possible_gap {self})");
        } else if let Some(more) = self
            .tracker
            .gaps
            .gap_throttle
            .permit_weighted(lost.unwrap_or(1))
        {
            let (more, remedy) = (SuppressedLosses(more), cause.remedy());
            log::error!("{gap} (event=gap_detected {self}){more}{remedy}");
        }
        self.call_gap_hook(&gap);
    }

    /// Moves the lane to `at` and runs the callback. This is the only backward move other than a
    /// reset, and it is committed first.
    fn resume_at(&mut self, at: ReadPosition, report: impl FnOnce(&mut Self)) -> Result<()> {
        let moves = at.id != self.reader.cursor();
        if at.id < self.reader.cursor() {
            // Update memory first, or the flusher could overwrite the move with the old position.
            self.tracker.writer.store_committed(at.id, at.ordinal);
            self.force_commit(None, at.id)?;
        }
        report(self);
        self.set_base(at.ordinal);
        if moves {
            self.reader.move_to(at.id);
            self.advance_to(at.id, 0);
        }
        Ok(())
    }

    /// Recommits the in-memory position after it was deleted from the server.
    fn restore_position(&mut self) {
        let position = self.tracker.writer.load();
        if let Some(more) = self.tracker.gaps.deleted_throttle.permit() {
            log::error!(
                "stored position was deleted on the server, restoring it from memory \
                 (event=position_deleted {self} id={}){}",
                position.id,
                Suppressed(more)
            );
        }
        self.tracker.writer.store(position.id, position.ordinal);
        if self.config.persist.is_sync() {
            self.require_commit(self.tracker.writer.load());
        }
    }

    fn check_ttl(&mut self, ttl: Option<u64>) {
        let logged = std::mem::replace(&mut self.tracker.gaps.expires, ttl.is_some());
        if let Some(ms) = ttl.filter(|_| !logged) {
            let left = Duration::from_millis(ms);
            log::warn!(
                "stream has a TTL and will be deleted with any unread messages \
                 (event=stream_has_ttl {self} key={} ttl={left:?}); run PERSIST on the key \
                 and find what sets the TTL",
                String::from_utf8_lossy(self.reader.key())
            );
        }
    }

    fn disable_gap_detection(&mut self, e: &Error) {
        let logged = std::mem::replace(&mut self.tracker.gaps.unavailable, true);
        // The next read reports any other error.
        let by_design = matches!(
            e.server_error_kind(),
            None | Some(ServerErrorKind::NoPermission | ServerErrorKind::UnknownCommand)
        );
        if by_design && !logged {
            log::warn!(
                "gap detection is unavailable, trimmed unread messages will go unnoticed: \
                 {e} (event=gap_detection_unavailable {self})"
            );
        }
    }
}

fn text(reply: &[u8]) -> Option<&[u8]> {
    match Cursor::new(reply, 0).head() {
        Ok(Head::Text(text)) => Some(text.of(reply)),
        _ => None,
    }
}

/// Parses a non-negative integer reply.
fn number(reply: &[u8]) -> Option<u64> {
    match Cursor::new(reply, 0).head() {
        Ok(Head::Scalar(n)) => std::str::from_utf8(n.of(reply)).ok()?.parse().ok(),
        _ => None,
    }
}
