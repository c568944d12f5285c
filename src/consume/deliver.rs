//! Delivers fetched messages to the handler and applies the error policy.

use std::{
    cell::RefCell,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    Action, Batch, BatchHandler, Failure, HandlerResult, LaneState, Message, MessageHandler,
    OnError,
    backoff::BlockLadder,
    batch::{Body, Record},
    clock,
    error::{Error, ErrorKind},
    foreign, log,
    monitor::{Remedy, TIMES, count},
    net::STOP,
    policy::{Failed, Step, Then, decide},
    quiet::HeldBack,
    wire::DeadLetterReason,
};

use super::{
    lane::{CALLED, Flow, LOST, Lane, LaneEnd, PAUSE},
    park::Failures,
    payloads::missing,
    permits::Permit,
    progress::{Before, Progress},
    resets::RESET,
    stretch::Stretch,
};

/// Before a retry delay of at least this length, the delivery is removed from the stored crash
/// count.
const LONG: Duration = Duration::from_secs(1);

/// A lane's handler.
pub(crate) enum Handler {
    Batches(Box<dyn BatchHandler>),
    Messages(Box<dyn MessageHandler>),
}

impl Handler {
    /// A placeholder handler that fails every message with the given reason.
    pub(crate) fn missing(why: String) -> Self {
        let fail = move |_: &Message<'_>| -> HandlerResult { Err(why.clone().into()) };
        Self::Messages(Box::new(fail))
    }
}

/// Creates a partition's handler. Called on the lane's thread.
pub(crate) type HandlerFactory = Arc<dyn Fn(u32) -> Handler + Send + Sync>;

/// The user hook that maps an error to an action.
pub(crate) type Classify = Arc<dyn Fn(&Failure) -> Option<Action> + Send + Sync>;

/// Retry state of the first unprocessed message.
#[derive(Default)]
struct Attempts {
    /// Handler calls that included the message.
    made: u32,
    retried: bool,
    /// In-place retries under the dead-letter policy.
    parkings: u32,
    /// The time of the first failure.
    failed_since: Option<Instant>,
    ladder: BlockLadder,
    blocked_since: Option<Instant>,
}

/// The messages covered by one handler call.
struct Called {
    /// Index of the first message within the fetched batch.
    start: usize,
    /// Number of messages passed to the handler.
    handed: usize,
    /// Number of messages the handler marked as done, if it marked any.
    done: Option<usize>,
}

impl<P: Progress> Lane<P> {
    /// Delivers the fetched messages until all are processed or the lane is interrupted.
    pub(super) fn deliver(&mut self) -> Flow {
        let total = self.reader.records().len();
        let mut start = 0;
        let mut attempts = Attempts::default();
        self.stretch = Stretch::default();
        let each_call = self.stretches_no_further();
        while start < total {
            let mut now_ms = match self.make_ready(start, attempts.made) {
                Ok(now_ms) => now_ms,
                Err(away) => return away,
            };
            if !self.progress.is_calm() {
                self.stretch_ends(start);
                match P::admit(self, start) {
                    Flow::On => {}
                    away => return away,
                }
                now_ms = clock::coarse_ms(); // The call above may have blocked.
            }
            let Some((permit, now_ms)) = self.permitted(start, now_ms) else {
                continue; // Interrupted, or the lease expired while waiting.
            };
            attempts.made += 1;
            let before = self.progress.before(start);
            P::about(self, start, attempts.made);
            self.monitor.call_begins(now_ms);
            self.stretches_from(start);
            let (result, called) = if self.is_hopeless(before) {
                refused(start, before)
            } else {
                self.call(start)
            };
            self.monitor.call_ends();
            let handed = start + called.handed;
            if result.is_err() || handed >= total || each_call {
                self.stretch_ends(handed);
            }
            drop(permit);
            let bits = self.context.interrupt.bits();
            if bits & (RESET | LOST) != 0 || result.is_err() && !self.plan.fence.holds() {
                self.count_out(result, &called);
                return self.heed_signals();
            }
            let flow = match result {
                Ok(()) => {
                    start = handed;
                    count(&self.monitor.handled, called.handed as u64);
                    if attempts.made > 1 {
                        self.recovered(&attempts);
                        attempts = Attempts::default();
                    }
                    attempts.made = 0;
                    P::finished(self, start, total)
                }
                Err(failure) if self.context.interrupt.bits() & STOP != 0 => {
                    // An error during shutdown is not a failure. Unprocessed messages will be
                    // redelivered.
                    let done = called.done.unwrap_or(0);
                    count(&self.monitor.handled, done as u64);
                    P::finished_at_the_end(self, start + done);
                    let why = foreign::text(&failure);
                    log::debug!("handler returned an error during shutdown: {why} ({self})");
                    Flow::End(LaneEnd::Stopped)
                }
                Err(failure) => {
                    let done = called.done.unwrap_or(0);
                    if done > 0 {
                        // A different message is now first, and this call counts as its first
                        // attempt.
                        attempts = Attempts {
                            made: 1,
                            ..Attempts::default()
                        };
                    }
                    attempts.failed_since.get_or_insert_with(clock::now);
                    let action = failure.action().or_else(|| self.classify(&failure));
                    let step = decide(&Failed {
                        policy: self.plan.on_error,
                        action,
                        handed: called.handed,
                        done: called.done,
                        retried: attempts.retried || before.attempts > 0,
                        attempts: before.attempts.saturating_add(attempts.parkings),
                        most: self.most_attempts(&called),
                        hopeless: self.is_hopeless(before) || self.is_about_no_message(&called),
                        out_of_place: self.plan.out_of_place,
                    });
                    self.count_failure(step.then.remedy(), &failure);
                    self.monitor.calls_failed(attempts.made);
                    count(&self.monitor.handled, done as u64);
                    count(&self.monitor.skipped, (step.finished - done) as u64);
                    self.report(&failure, &called, step, attempts.made);
                    start += step.finished;
                    let failed = (failure, action, before);
                    let flow = self.carry_out(step, failed, &mut start, total, &mut attempts);
                    self.monitor.calls_failed(attempts.made);
                    flow
                }
            };
            if !matches!(flow, Flow::On) {
                return flow;
            }
        }
        Flow::On
    }

    /// Fetches the external payload of the message at `start` if needed, and handles pending
    /// signals. Returns the coarse time.
    #[inline]
    fn make_ready(&mut self, start: usize, made: u32) -> Result<u64, Flow> {
        if self.reader.waits_for_body(start) || made > 0 && self.lacks_body(start) {
            self.stretch_ends(start);
            match self.fetch(start) {
                Flow::On => {}
                away => return Err(away),
            }
        }
        let now_ms = clock::coarse_ms();
        let called = self.context.interrupt.bits() & (CALLED | PAUSE) != 0;
        if called || !self.plan.fence.holds_at(now_ms) {
            self.stretch_ends(start);
            match self.heed_signals() {
                Flow::On => {}
                away => return Err(away),
            }
        }
        Ok(now_ms)
    }

    /// Waits for a `MaxInFlight` permit if one is needed, and returns it with the coarse time.
    /// Returns `None` if interrupted or if the lease expired.
    #[inline]
    fn permitted(&mut self, start: usize, now_ms: u64) -> Option<(Option<Permit>, u64)> {
        let Some(permits) = &self.plan.permits else {
            return Some((None, now_ms));
        };
        let permit = match permits.try_take() {
            Some(permit) => permit,
            None => self.wait_for_permit(start)?,
        };
        let now_ms = clock::coarse_ms();
        let holds = self.plan.fence.holds_at(now_ms);
        holds.then_some((Some(permit), now_ms))
    }

    #[cold]
    fn wait_for_permit(&mut self, start: usize) -> Option<Permit> {
        self.stretch_ends(start);
        let permits = self.plan.permits.as_ref()?;
        let since = clock::now();
        let permit = permits.take(&self.context.interrupt, CALLED | PAUSE);
        let waited = since.elapsed().as_nanos() as u64;
        self.plan.meters.held_up.record_shared(&TIMES, waited);
        permit
    }

    #[cold]
    fn count_failure(&self, remedy: Remedy, failure: &Failure) {
        count(&self.monitor.failures, 1);
        let errors = &self.plan.meters.errors;
        errors.count(remedy, failure.type_name());
    }

    /// Counts a call that returned after a reset or reassignment. Its result neither moves the
    /// position nor triggers the error policy.
    fn count_out(&mut self, result: HandlerResult, called: &Called) {
        let Err(failure) = result else {
            count(&self.monitor.handled, called.handed as u64);
            return;
        };
        self.count_failure(Remedy::Void, &failure);
        count(&self.monitor.handled, called.done.unwrap_or(0) as u64);
        let ids = Ids(&self.reader.records()[called.start..][..called.handed]);
        let why = foreign::text(&failure);
        log::warn!(
            "handler failed, result discarded because the partition was reset or reassigned: \
             {why} (event=result_discarded {self} id={ids})"
        );
    }

    /// Calls the handler once, starting with the message at `start`.
    fn call(&mut self, start: usize) -> (HandlerResult, Called) {
        let Self {
            reader,
            handler,
            context,
            plan,
            progress,
            ..
        } = self;
        let (bytes, records) = (reader.bytes(), reader.ready_from(start));
        let records = &records[..progress.together(plan, start, records.len())];
        let (result, handed, done) = match handler {
            _ if records[0].kept == Body::Missing => {
                count(&self.monitor.payload_missing, 1);
                let message = Message::new(bytes, &records[0], context);
                (Ok(Err(missing(&message))), 1, None)
            }
            Handler::Batches(h) => {
                let progress = RefCell::new(progress);
                let finish = |r: &Record| {
                    if context.interrupt.bits() & LOST != 0 {
                        return; // Another instance owns the position now.
                    }
                    progress.borrow_mut().done(r);
                };
                let batch = Batch::new(bytes, records, context, &finish);
                let result = foreign::call(|| h.handle(&batch));
                let result = match result {
                    Ok(Ok(())) if batch.is_cut_short() => {
                        Ok(Err("stopping before the end of the batch".into()))
                    }
                    result => result,
                };
                (result, batch.len(), batch.progress())
            }
            Handler::Messages(h) => {
                let message = Message::new(bytes, &records[0], context);
                let result = match message.malformed() {
                    Some(why) => Ok(Err(Failure::malformed(why))),
                    None => foreign::call(|| h.handle(&message)),
                };
                (result, 1, None)
            }
        };
        let result = result.unwrap_or_else(|said| {
            self.make_handler_anew();
            Err(Failure::panicked("handler", said))
        });
        (
            result,
            Called {
                start,
                handed,
                done,
            },
        )
    }

    fn carry_out(
        &mut self,
        step: Step,
        (failure, action, before): (Failure, Option<Action>, Before),
        start: &mut usize,
        total: usize,
        attempts: &mut Attempts,
    ) -> Flow {
        if step.finished > 0 {
            match P::finished(self, *start, total) {
                Flow::On => {}
                away => return away,
            }
        }
        // The failed message, or the last one if all were marked done.
        let id = self.reader.records()[(*start).min(total - 1)].id;
        match step.then {
            Then::GoOn => {
                self.monitor.enter(LaneState::Running, "");
                *attempts = Attempts::default();
                Flow::On
            }
            Then::Retry(pause) => {
                attempts.retried = true;
                self.rest(pause);
                Flow::On
            }
            Then::TryAgain => {
                attempts.parkings += 1;
                let pause = self.pause_before(attempts.parkings);
                self.rest(pause);
                Flow::On
            }
            Then::Park(messages) | Then::Later(messages, _) => {
                let until = clock::now();
                let failures = Failures {
                    attempts: attempts.parkings,
                    deliveries: attempts.made - u32::from(self.is_hopeless(before)),
                    since: attempts.failed_since.unwrap_or(until),
                    until,
                    error: &foreign::text(&failure),
                    reason: match action {
                        _ if self.is_hopeless(before) => DeadLetterReason::Deliveries,
                        Some(Action::DeadLetter) => DeadLetterReason::Handler,
                        _ => DeadLetterReason::Retries,
                    },
                };
                let pause =
                    match step.then {
                        Then::Later(_, pause) => Some(pause.unwrap_or_else(|| {
                            self.pause_before(before.attempts.saturating_add(1))
                        })),
                        _ => None,
                    };
                for _ in 0..messages {
                    let gone = match pause {
                        Some(pause) => P::retry_later(self, *start, pause, &failures),
                        None => P::park(self, *start, &failures),
                    };
                    match gone {
                        Flow::On => *start += 1,
                        away => return away,
                    }
                }
                *attempts = Attempts::default();
                P::finished(self, *start, total)
            }
            Then::Block => {
                attempts.blocked_since.get_or_insert_with(clock::now);
                let reason = format!("message {id}: {}", foreign::text(&failure));
                self.monitor.enter(LaneState::Blocked, &reason);
                let wait = attempts.ladder.next_wait();
                self.rest(wait);
                Flow::On
            }
            Then::StopPartition => Flow::End(LaneEnd::ByPolicy(format!(
                "{} at message {id} after {}: {}",
                // Under any other policy, only an explicit Stop action gets here.
                if self.plan.on_error == OnError::StopPartition && failure.action().is_none() {
                    "OnError StopPartition"
                } else {
                    "stop requested by the handler or classify hook"
                },
                failure.type_name(),
                foreign::text(&failure)
            ))),
            Then::Fail => {
                let after = failure.type_name();
                let what = format!("OnError Fail at message {id} after {after} ({self})");
                let error =
                    Error::new(ErrorKind::Handler, "handle", what).caused_by(failure.into_error());
                Flow::End(LaneEnd::Failed(error))
            }
        }
    }

    /// Sleeps before redelivering the in-flight messages.
    #[cold]
    fn rest(&mut self, pause: Duration) {
        if pause >= LONG && !self.progress.is_calm() {
            P::came_back(self);
        }
        self.context.interrupt.sleep(pause, CALLED);
    }

    #[inline]
    fn is_hopeless(&self, before: Before) -> bool {
        let most = self.plan.max_deliveries;
        // Test the common case first to avoid loading the configuration.
        before.deliveries > 0 && most > 0 && before.deliveries >= most
    }

    /// Returns `true` if the failure concerns a single entry that is malformed or lacks its
    /// payload.
    fn is_about_no_message(&self, called: &Called) -> bool {
        let nth = match called.done {
            None if called.handed > 1 => return false,
            None => 0,
            Some(done) => done,
        };
        let record = self.reader.records()[called.start..][..called.handed].get(nth);
        record.is_some_and(|r| r.malformed.is_some() || r.kept == Body::Missing)
    }

    fn lacks_body(&self, nth: usize) -> bool {
        self.reader.records()[nth].kept == Body::Missing
    }

    /// Returns the retry limit: the lowest of the consumer's and the failed messages' own limits.
    #[cold]
    fn most_attempts(&self, called: &Called) -> u32 {
        let bytes = self.reader.bytes();
        let caps = self.concerned(called).iter();
        let caps = caps.filter_map(|r| Message::new(bytes, r, &self.context).max_attempts());
        caps.fold(self.plan.parking.attempts, u32::min)
    }

    /// Returns the failed messages: the first unfinished one if progress was marked, otherwise all.
    fn concerned(&self, called: &Called) -> &[Record] {
        let records = &self.reader.records()[called.start..][..called.handed];
        match called.done {
            None => records,
            Some(done) => &records[done.min(records.len() - 1)..][..1],
        }
    }

    fn classify(&self, failure: &Failure) -> Option<Action> {
        let classify = self.plan.classify.as_ref()?;
        foreign::call(|| classify(failure)).unwrap_or_else(|why| {
            log::error!(
                "classify hook panicked, applying the error policy: {why} \
                 (event=classify_panicked {self})"
            );
            None
        })
    }

    /// Logs a handler failure and the action taken. Throttled records are logged at debug level.
    fn report(&mut self, failure: &Failure, called: &Called, step: Step, attempt: u32) {
        let (verdict, event) = match step.then {
            Then::GoOn => (
                "skipped (OnError BestEffort does not retry)",
                "event=message_skipped",
            ),
            Then::Retry(_) => ("retrying once", "event=message_retrying"),
            Then::TryAgain => ("retrying with backoff", "event=message_retrying"),
            Then::Later(..) => ("retrying later", "event=retry_scheduled"),
            Then::Park(_) => ("dead-lettering", "event=message_rejected"),
            Then::Block => (
                "blocking the partition until a retry succeeds",
                "event=partition_blocked",
            ),
            Then::StopPartition => (
                "stopping the partition without advancing the position",
                "event=handler_stops_partition",
            ),
            Then::Fail => (
                "stopping the consumer (OnError Fail) without advancing the position",
                "event=handler_stops_consumer",
            ),
        };
        // Throttle skips separately so that a retry cannot hide a skipped message.
        let quiet = match step.then {
            Then::GoOn => &mut self.quiet_skips,
            _ => &mut self.quiet_failures,
        };
        let held_back = match step.then {
            Then::Park(_) => None, // Logged once the dead letter is stored.
            _ => quiet.permit(),
        };
        let level = match (step.then, held_back) {
            (
                Then::GoOn
                | Then::Block
                | Then::Retry(_)
                | Then::TryAgain
                | Then::Later(..)
                | Then::Park(_),
                None,
            ) => log::Level::Debug,
            (Then::Retry(_) | Then::TryAgain | Then::Later(..), Some(_)) => log::Level::Warn,
            _ => log::Level::Error,
        };
        let concerned = self.concerned(called);
        let of_type = concerned[0]
            .message_type
            .of(self.reader.bytes())
            .escape_ascii();
        log::log!(
            level,
            "handler failed, {verdict}: {}: {} \
             ({event} {self} id={} type={of_type} attempt={attempt}){}",
            failure.type_name(),
            foreign::text(failure),
            Ids(concerned),
            HeldBack(held_back.unwrap_or(0)),
        );
    }

    fn recovered(&mut self, attempts: &Attempts) {
        self.monitor.calls_failed(0);
        self.monitor.enter(LaneState::Running, "");
        if let Some(since) = attempts.blocked_since {
            self.quiet_failures.reset();
            log::info!(
                "partition recovered after {} attempts and {:.1} s \
                 (event=partition_unblocked {self})",
                attempts.made,
                since.elapsed().as_secs_f64()
            );
        }
    }

    fn make_handler_anew(&mut self) {
        let partition = self.context.partition;
        let factory = &self.plan.factory;
        match foreign::call(|| factory(partition)) {
            Ok(handler) => {
                let old = std::mem::replace(&mut self.handler, handler);
                // Dropping the handler runs user code on state left behind by a panic.
                if let Err(why) = foreign::call(|| drop(old)) {
                    log::warn!(
                        "handler panicked again while being dropped: {why} \
                         (event=handler_drop_panicked {self})"
                    );
                }
            }
            Err(why) => {
                log::error!(
                    "handler factory panicked, keeping the old handler: {why} \
                 (event=handler_factory_panicked {self})"
                );
            }
        }
    }
}

/// Fails a message that reached `MaxDeliveries`, without calling the handler.
#[cold]
fn refused(start: usize, before: Before) -> (HandlerResult, Called) {
    let what = format!(
        "the message was delivered {} times without a result and may be crashing the \
         process; it is not delivered again (MaxDeliveries)",
        before.deliveries
    );
    let called = Called {
        start,
        handed: 1,
        done: None,
    };
    let e = Error::new(ErrorKind::Handler, "deliver", what);
    (Err(e.into()), called)
}

/// Displays a message ID, or `first..last` for several.
struct Ids<'a>(&'a [Record]);

impl fmt::Display for Ids<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [only] => write!(f, "{}", only.id),
            [first, .., last] => write!(f, "{}..{}", first.id, last.id),
            [] => Ok(()),
        }
    }
}
