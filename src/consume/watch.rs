//! Periodic checks for problems that reads do not reveal: missing entries, a recreated stream, a
//! deleted position and a TTL on the stream.

use std::{sync::Arc, time::Duration};

use crate::{
    Persist, PositionAhead, Result, StreamId, clock,
    error::{Error, ErrorKind, Outcome, ServerClass},
    foreign, log,
    net::{
        Skim,
        resp::{self, Cursor, Head},
    },
    quiet::{HeldBack, MoreLost, Quiet},
};

use super::{
    extent::Extent,
    gap::{Gap, GapCause, Past, Place, Verdict, judge},
    lane::Lane,
    positions::Positions,
    progress::Progress,
};

/// The interval between checks. A check also runs after connecting.
const LOOK_EVERY_MS: u64 = 2000;
/// The interval is at least this multiple of a check's duration, which can be long if entries are
/// large.
const SHARE: u64 = 100;
/// The number of checks to skip between saves of the stream info.
const NOTE_EVERY: u32 = 16;
/// After this many consecutive checks that broke the connection, reconnecting no longer triggers a
/// check.
const ENOUGH: u32 = 2;
/// The maximum number of times the interval doubles while checks break the connection.
const DOUBLINGS: u32 = 7;

pub(crate) type GapHook = Arc<dyn Fn(&Gap) + Send + Sync>;

/// Whether the position has been validated against the stream.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
enum Footing {
    /// Loaded but not checked yet.
    #[default]
    Stored,
    /// Checked and consistent with the stream.
    Firm,
    /// Ahead of the stream; an operator must intervene.
    Ahead,
}

/// The gap detection state of one lane.
#[derive(Default)]
pub(super) struct Watch {
    /// The cached commands. `rendered` holds the state they were encoded for and their number.
    question: Vec<u8>,
    rendered: Option<(Footing, usize)>,
    /// Truncates replies, because `XINFO STREAM` includes entries that can be large.
    skim: Skim,
    /// The time of the next check, on the coarse clock.
    due_ms: u64,
    /// The stream info from the last check, or saved by an earlier lane.
    seen: Option<Extent>,
    /// Checks remaining until the stream info is saved again.
    unnoted: u32,
    footing: Footing,
    /// Consecutive checks that broke the connection.
    broke: u32,
    /// `XINFO STREAM` is unavailable. Prevents repeated warnings.
    blind: bool,
    /// The stream has a TTL. Prevents repeated warnings.
    expires: bool,
    quiet_gaps: Quiet,
    quiet_gone: Quiet,
}

struct Answers {
    extent: Result<Extent>,
    /// The stream's TTL in milliseconds, if it has one.
    ttl: Option<u64>,
    /// Whether the stored position exists; `None` if not queried or unknown.
    is_stored: Option<bool>,
    /// The last saved stream info.
    noted: Option<Extent>,
}

impl Watch {
    /// Schedules an immediate check, because the new connection may be to a different server.
    pub(super) fn reconnected(&mut self) {
        if self.broke < ENOUGH {
            self.due_ms = 0;
            self.unnoted = 0;
        }
    }

    /// Schedules validation of a newly loaded or reset position.
    pub(super) fn begin_anew(&mut self) {
        self.footing = Footing::Stored;
        self.due_ms = 0;
    }

    /// Records the first entry of a previously empty stream, which helps to detect recreation.
    pub(super) fn read_first(&mut self, id: StreamId) {
        if let Some(seen) = self.seen.as_mut().filter(|s| s.first.is_none()) {
            seen.first = Some(id);
            self.due_ms = 0;
            self.unnoted = 0;
        }
    }

    pub(super) fn is_due(&self) -> bool {
        clock::coarse_ms() >= self.due_ms
    }

    /// Returns `true` if the position is ahead of the stream and needs an operator.
    pub(super) fn is_ahead(&self) -> bool {
        self.footing == Footing::Ahead
    }

    fn next_after(&mut self, began_ms: u64) {
        let now = clock::coarse_ms();
        let took = now.saturating_sub(began_ms);
        self.due_ms = now + LOOK_EVERY_MS.max(took * SHARE);
    }
}

impl<P: Progress> Lane<P> {
    /// Calls the `on_gap` hook, if there is one.
    pub(crate) fn tell(&self, gap: &Gap) {
        if let Some(hook) = &self.plan.on_gap
            && let Err(why) = foreign::call(|| hook(gap))
        {
            log::error!("on_gap hook panicked: {why} (event=on_gap_panicked {self})");
        }
    }
}

impl Lane<Positions> {
    /// Checks the stream if a check is due. No read may be outstanding. Usually blocks for one
    /// round trip.
    ///
    /// # Errors
    ///
    /// Fails on connection errors and retryable server errors, and while the position is ahead of
    /// the stream under `PositionAhead: Stop`.
    pub(super) fn look_when_due(&mut self) -> Result<()> {
        if !self.progress.watch.is_due() {
            return Ok(());
        }
        let began_ms = clock::coarse_ms();
        let answers = match self.ask() {
            Ok(answers) => answers,
            Err(e) => {
                // Back off, so that a check that always breaks the connection cannot prevent
                // reading.
                let wait = LOOK_EVERY_MS << self.progress.watch.broke.min(DOUBLINGS);
                self.progress.watch.broke += 1;
                self.progress.watch.due_ms = clock::coarse_ms() + wait;
                return Err(e
                    .during("check the stream")
                    .with_outcome(Outcome::NotApplied)
                    .on_key(self.reader.key()));
            }
        };
        self.progress.watch.broke = 0;
        self.progress.watch.next_after(began_ms);
        self.heed_ttl(answers.ttl);
        match answers.extent {
            Ok(now) => {
                self.progress.watch.blind = false;
                self.progress.watch.seen = self.progress.watch.seen.or(answers.noted);
                self.heed(&now, answers.is_stored)?;
                self.note(&now);
            }
            Err(e) if e.is_retryable() && e.kind() == ErrorKind::Server => {
                self.progress.watch.due_ms = 0;
                return Err(self.plan.target.about(e.on_key(self.reader.key())));
            }
            Err(e) => self.go_blind(&e),
        }
        if answers.is_stored == Some(false) {
            self.store_again();
        }
        Ok(())
    }

    /// Sends all queries in one round trip.
    fn ask(&mut self) -> Result<Answers> {
        let Self {
            progress: Positions { watch, store, .. },
            reader,
            plan,
            context,
            ..
        } = self;
        let n = match watch.rendered {
            Some((footing, n)) if footing == watch.footing => n,
            _ => {
                watch.question.clear();
                Extent::ask(&mut watch.question, reader.key());
                resp::whole(&mut watch.question, &[b"PTTL", reader.key()]);
                let mut n = 2;
                if plan.persist != Persist::None {
                    store.ask_whether_stored(&mut watch.question, context.partition);
                    n += 1;
                    if watch.footing != Footing::Firm {
                        store.ask_for_stream(&mut watch.question, context.partition);
                        n += 1;
                    }
                }
                watch.rendered = Some((watch.footing, n));
                n
            }
        };
        let mut answers = Answers {
            extent: Ok(Extent::default()),
            ttl: None,
            is_stored: None,
            noted: None,
        };
        let Some(connection) = reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "check the stream",
                "not connected",
            ));
        };
        let (skim, question, slack) = (&mut watch.skim, &watch.question, plan.read.slack);
        skim.exchange(connection, question, n, slack, |i, answer| match i {
            0 => answers.extent = Extent::read(answer).map(Option::unwrap_or_default),
            1 => answers.ttl = number(answer), // PTTL is negative without a TTL.
            2 => answers.is_stored = number(answer).map(|n| n != 0),
            _ => answers.noted = text(answer).and_then(Extent::parse),
        })?;
        Ok(answers)
    }

    /// Runs the gap check and acts on its result.
    fn heed(&mut self, now: &Extent, is_stored: Option<bool>) -> Result<()> {
        let place = Place {
            id: self.reader.cursor(),
            ordinal: self.progress.base,
        };
        let past = Past {
            seen: self.progress.watch.seen,
            read_here: self.progress.watch.footing == Footing::Firm,
            forgotten: is_stored == Some(false),
        };
        match judge(place, now, &past) {
            Verdict::Fine(ordinal) => {
                let learned = self.progress.base.is_none() && ordinal.is_some();
                let starts_late = learned && place.id == StreamId::MIN && now.removed > 0;
                // A consumer that was reset to the start has seen the stream before.
                if starts_late && past.seen.is_none() {
                    let context = &self.context;
                    let lane = (&*context.topic, context.partition, &*context.consumer);
                    self.plan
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
                    self.progress.writer.store(place.id, ordinal);
                }
            }
            Verdict::Gap {
                cause,
                lost,
                first,
                at,
            } => {
                self.go_on_at(at, |lane| lane.report_gap(cause, lost, first, at.id))?;
            }
            Verdict::Ahead => {
                let at = match self.plan.position_ahead {
                    PositionAhead::Stop => return Err(self.wait_for_a_person(now)),
                    PositionAhead::Beginning => Place {
                        id: StreamId::MIN,
                        ordinal: Some(now.removed),
                    },
                    PositionAhead::Tail => Place {
                        id: now.last,
                        ordinal: Some(now.added),
                    },
                };
                self.go_on_at(at, |lane| {
                    lane.report_gap(GapCause::Ahead, None, None, at.id);
                })?;
            }
        }
        self.progress.watch.footing = Footing::Firm;
        self.progress.watch.seen = Some(*now);
        Ok(())
    }

    /// Periodically saves the stream info, which helps later lanes to detect recreation. Errors are
    /// ignored.
    fn note(&mut self, now: &Extent) {
        if self.plan.persist == Persist::None {
            return;
        }
        if let Some(left) = self.progress.watch.unnoted.checked_sub(1) {
            self.progress.watch.unnoted = left;
            return;
        }
        self.progress.watch.unnoted = NOTE_EVERY;
        self.commands.clear();
        let partition = self.context.partition;
        self.progress
            .store
            .note_stream(&mut self.commands, partition, now);
        if let Some(connection) = self.reader.connection() {
            let patience = self.plan.read.slack;
            // The next read reports a broken connection.
            let (inbox, commands) = (&mut self.inbox, &self.commands);
            let _ = inbox.exchange(connection, commands, 1, patience, |_, _| {});
        }
    }

    fn wait_for_a_person(&mut self, now: &Extent) -> Error {
        self.progress.watch.footing = Footing::Ahead;
        self.progress.watch.due_ms = 0;
        let what = format!(
            "the stored position {} is ahead of the stream (last ID {}) and does not belong \
             to it, so nothing would be read; reset the position, or set PositionAhead: \
             Beginning to read existing messages or PositionAhead: Tail to read only new ones",
            self.reader.cursor(),
            now.last,
        );
        let e = Error::new(ErrorKind::Config, "resume from the stored position", what);
        self.plan.target.about(e.on_key(self.reader.key()))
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
            resumes,
        };
        let alarming = cause != GapCause::Uncounted;
        self.monitor.note_gap(lost, alarming);
        if !alarming {
            log::info!("{gap} (event=possible_gap {self})");
        } else if let Some(more) = self.progress.watch.quiet_gaps.permit_of(lost.unwrap_or(1)) {
            let (more, remedy) = (MoreLost(more), cause.advice());
            log::error!("{gap} (event=gap_detected {self}){more}{remedy}");
        }
        self.tell(&gap);
    }

    /// Moves the lane to `at` and runs the callback. This is the only backward move other than a
    /// reset, and it is committed first.
    fn go_on_at(&mut self, at: Place, told: impl FnOnce(&mut Self)) -> Result<()> {
        let moves = at.id != self.reader.cursor();
        if at.id < self.reader.cursor() {
            // Update memory first, or the flusher could overwrite the move with the old position.
            self.progress.writer.begin(at.id, at.ordinal);
            self.relocate(None, at.id)?;
        }
        told(self);
        self.set_base(at.ordinal);
        if moves {
            self.reader.move_to(at.id);
            self.store_position(at.id, 0);
        }
        Ok(())
    }

    /// Recommits the in-memory position after it was deleted from the server.
    fn store_again(&mut self) {
        let position = self.progress.writer.load();
        if let Some(more) = self.progress.watch.quiet_gone.permit() {
            log::error!(
                "stored position was deleted on the server, restoring it from memory \
                 (event=position_deleted {self} id={}){}",
                position.id,
                HeldBack(more)
            );
        }
        self.progress.writer.store(position.id, position.ordinal);
        if self.plan.persist.is_sync() {
            self.owe(self.progress.writer.load());
        }
    }

    fn heed_ttl(&mut self, ttl: Option<u64>) {
        let told = std::mem::replace(&mut self.progress.watch.expires, ttl.is_some());
        if let Some(ms) = ttl.filter(|_| !told) {
            let left = Duration::from_millis(ms);
            log::warn!(
                "stream has a TTL and will be deleted with any unread messages \
                 (event=stream_has_ttl {self} key={} ttl={left:?}); run PERSIST on the key \
                 and find what sets the TTL",
                String::from_utf8_lossy(self.reader.key())
            );
        }
    }

    fn go_blind(&mut self, e: &Error) {
        let told = std::mem::replace(&mut self.progress.watch.blind, true);
        // The next read reports any other error.
        let by_design = matches!(
            e.server_class(),
            None | Some(ServerClass::NoPermission | ServerClass::UnknownCommand)
        );
        if by_design && !told {
            log::warn!(
                "gap detection is unavailable, trimmed unread messages will go unnoticed: \
                 {e} (event=gap_detection_unavailable {self})"
            );
        }
    }
}

fn text(answer: &[u8]) -> Option<&[u8]> {
    match Cursor::new(answer, 0).head() {
        Ok(Head::Text(text)) => Some(text.of(answer)),
        _ => None,
    }
}

/// Parses a non-negative integer reply.
fn number(answer: &[u8]) -> Option<u64> {
    match Cursor::new(answer, 0).head() {
        Ok(Head::Scalar(n)) => std::str::from_utf8(n.of(answer)).ok()?.parse().ok(),
        _ => None,
    }
}
