//! Delivers fetched messages to the handler and applies the error policy.

use std::{
    cell::RefCell,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    dead_letter::FailureHistory,
    handler_timer::HandlerTimer,
    payloads::missing_payload,
    run_loop::{Flow, INTERRUPTS, LOST, Lane, LaneExit, PAUSE},
    semaphore::Permit,
    tracker::{DeliveryHistory, Tracker},
};
use crate::{
    config::OnError,
    consumer::ordered::RESET,
    error::{Error, ErrorKind},
    handler::{
        Action, BatchHandler, FailedCall, Failure, FailureDecision, HandlerResult, MessageHandler,
        NextAction, decide,
    },
    message::{Batch, BodyLocation, IndexEntry, Message},
    metrics::{DURATION_BOUNDS, ErrorAction, LaneState, count},
    net::STOP,
    runtime::{BlockBackoff, Suppressed, clock, log, unwind},
    wire::DeadLetterReason,
};

/// Before a retry delay of at least this length, the delivery is removed from the stored crash
/// count.
const LONG_DELAY: Duration = Duration::from_secs(1);

/// A lane's handler.
pub(crate) enum Handler {
    Batches(Box<dyn BatchHandler>),
    Messages(Box<dyn MessageHandler>),
}

impl Handler {
    /// A placeholder handler that fails every message with the given reason.
    pub(crate) fn missing(cause: String) -> Self {
        let fail = move |_: &Message<'_>| -> HandlerResult { Err(cause.clone().into()) };
        Self::Messages(Box::new(fail))
    }
}

/// Creates a partition's handler. Called on the lane's thread.
pub(crate) type HandlerFactory = Arc<dyn Fn(u32) -> Handler + Send + Sync>;

/// The user hook that maps an error to an action.
pub(crate) type Classify = Arc<dyn Fn(&Failure) -> Option<Action> + Send + Sync>;

/// Retry state of the first unprocessed message.
#[derive(Default)]
struct RetryState {
    /// Handler calls that included the message.
    calls: u32,
    retried: bool,
    /// In-place retries under the dead-letter policy.
    policy_retries: u32,
    /// The time of the first failure.
    failed_since: Option<Instant>,
    backoff: BlockBackoff,
    blocked_since: Option<Instant>,
}

/// The messages covered by one handler call.
struct CallRange {
    /// Index of the first message within the fetched batch.
    start: usize,
    /// Number of messages passed to the handler.
    delivered: usize,
    /// Number of messages the handler marked as done, if it marked any.
    done: Option<usize>,
}

impl<P: Tracker> Lane<P> {
    /// Delivers the fetched messages until all are processed or the lane is interrupted.
    pub(crate) fn deliver(&mut self) -> Flow {
        let total = self.reader.records().len();
        let mut start = 0;
        let mut attempts = RetryState::default();
        self.timer = HandlerTimer::default();
        let each_call = self.times_each_call();
        while start < total {
            let mut now_ms = match self.prepare_delivery(start, attempts.calls) {
                Ok(now_ms) => now_ms,
                Err(other) => return other,
            };
            if !self.tracker.is_fast_path() {
                self.stop_timer(start);
                match P::admit(self, start) {
                    Flow::Continue => {}
                    other => return other,
                }
                now_ms = clock::coarse_ms(); // The call above may have blocked.
            }
            let Some((permit, now_ms)) = self.acquire_permit(start, now_ms) else {
                continue; // Interrupted, or the lease expired while waiting.
            };
            attempts.calls += 1;
            let history = self.tracker.history(start);
            P::set_context(self, start, attempts.calls);
            self.stats.start_call(now_ms);
            self.start_timer(start);
            let (result, call) = if self.exceeds_max_deliveries(history) {
                fail_poison_message(start, history)
            } else {
                self.call(start)
            };
            self.stats.end_call();
            let delivered = start + call.delivered;
            if result.is_err() || delivered >= total || each_call {
                self.stop_timer(delivered);
            }
            drop(permit);
            let bits = self.context.interrupt.bits();
            if bits & (RESET | LOST) != 0 || result.is_err() && !self.config.fence.is_valid() {
                self.discard_result(result, &call);
                return self.poll_signals();
            }
            let flow = match result {
                Ok(()) => {
                    start = delivered;
                    count(&self.stats.handled, call.delivered as u64);
                    if attempts.calls > 1 {
                        self.recovered(&attempts);
                        attempts = RetryState::default();
                    }
                    attempts.calls = 0;
                    P::mark_processed(self, start, total)
                }
                Err(failure) if self.context.interrupt.bits() & STOP != 0 => {
                    // An error during shutdown is not a failure. Unprocessed messages will be
                    // redelivered.
                    let done = call.done.unwrap_or(0);
                    count(&self.stats.handled, done as u64);
                    P::mark_processed_on_exit(self, start + done);
                    let cause = unwind::safe_to_string(&failure);
                    log::debug!("handler returned an error during shutdown: {cause} ({self})");
                    Flow::Exit(LaneExit::Stopped)
                }
                Err(failure) => {
                    let done = call.done.unwrap_or(0);
                    if done > 0 {
                        // A different message is now first, and this call counts as its first
                        // attempt.
                        attempts = RetryState {
                            calls: 1,
                            ..RetryState::default()
                        };
                    }
                    attempts.failed_since.get_or_insert_with(clock::now);
                    let action = failure.action().or_else(|| self.classify(&failure));
                    let decision = decide(&FailedCall {
                        policy: self.config.on_error,
                        action,
                        delivered: call.delivered,
                        done: call.done,
                        retried: attempts.retried || history.attempts > 0,
                        attempts: history.attempts.saturating_add(attempts.policy_retries),
                        max_attempts: self.max_attempts(&call),
                        is_permanent: self.exceeds_max_deliveries(history)
                            || self.is_invalid_entry(&call),
                        out_of_order: self.config.out_of_order,
                    });
                    self.count_failure(decision.next.error_action(), &failure);
                    self.stats.set_failed_calls(attempts.calls);
                    count(&self.stats.handled, done as u64);
                    count(&self.stats.skipped, (decision.finished - done) as u64);
                    self.log_failure(&failure, &call, decision, attempts.calls);
                    start += decision.finished;
                    let failed = (failure, action, history);
                    let flow =
                        self.apply_decision(decision, failed, &mut start, total, &mut attempts);
                    self.stats.set_failed_calls(attempts.calls);
                    flow
                }
            };
            if !matches!(flow, Flow::Continue) {
                return flow;
            }
        }
        Flow::Continue
    }

    /// Fetches the external payload of the message at `start` if needed, and handles pending
    /// signals. Returns the coarse time.
    #[inline]
    fn prepare_delivery(&mut self, start: usize, calls: u32) -> Result<u64, Flow> {
        if self.reader.needs_payload(start) || calls > 0 && self.is_payload_missing(start) {
            self.stop_timer(start);
            match self.fetch_payloads(start) {
                Flow::Continue => {}
                other => return Err(other),
            }
        }
        let now_ms = clock::coarse_ms();
        let signalled = self.context.interrupt.bits() & (INTERRUPTS | PAUSE) != 0;
        if signalled || !self.config.fence.is_valid_at(now_ms) {
            self.stop_timer(start);
            match self.poll_signals() {
                Flow::Continue => {}
                other => return Err(other),
            }
        }
        Ok(now_ms)
    }

    /// Waits for a `MaxInFlight` permit if one is needed, and returns it with the coarse time.
    /// Returns `None` if interrupted or if the lease expired.
    #[inline]
    fn acquire_permit(&mut self, start: usize, now_ms: u64) -> Option<(Option<Permit>, u64)> {
        let Some(permits) = &self.config.permits else {
            return Some((None, now_ms));
        };
        let permit = match permits.try_acquire() {
            Some(permit) => permit,
            None => self.wait_for_permit(start)?,
        };
        let now_ms = clock::coarse_ms();
        let holds = self.config.fence.is_valid_at(now_ms);
        holds.then_some((Some(permit), now_ms))
    }

    #[cold]
    fn wait_for_permit(&mut self, start: usize) -> Option<Permit> {
        self.stop_timer(start);
        let permits = self.config.permits.as_ref()?;
        let since = clock::now();
        let permit = permits.acquire(&self.context.interrupt, INTERRUPTS | PAUSE);
        let waited = since.elapsed().as_nanos() as u64;
        self.config
            .counters
            .permit_wait
            .record_shared(&DURATION_BOUNDS, waited);
        permit
    }

    #[cold]
    fn count_failure(&self, error_action: ErrorAction, failure: &Failure) {
        count(&self.stats.failures, 1);
        let errors = &self.config.counters.errors;
        errors.count(error_action, failure.type_name());
    }

    /// Counts a call that returned after a reset or reassignment. Its result neither moves the
    /// position nor triggers the error policy.
    fn discard_result(&mut self, result: HandlerResult, call: &CallRange) {
        let Err(failure) = result else {
            count(&self.stats.handled, call.delivered as u64);
            return;
        };
        self.count_failure(ErrorAction::Ignored, &failure);
        count(&self.stats.handled, call.done.unwrap_or(0) as u64);
        let ids = Ids(&self.reader.records()[call.start..][..call.delivered]);
        let cause = unwind::safe_to_string(&failure);
        log::warn!(
            "handler failed, result discarded because the partition was reset or reassigned: \
             {cause} (event=result_discarded {self} id={ids})"
        );
    }

    /// Calls the handler once, starting with the message at `start`.
    fn call(&mut self, start: usize) -> (HandlerResult, CallRange) {
        let Self {
            reader,
            handler,
            context,
            config: plan,
            tracker: progress,
            ..
        } = self;
        let (bytes, records) = (reader.bytes(), reader.ready_from(start));
        let records = &records[..progress.max_per_call(plan, start, records.len())];
        let (result, delivered, done) = match handler {
            _ if records[0].location == BodyLocation::Missing => {
                count(&self.stats.payload_missing, 1);
                let message = Message::new(bytes, &records[0], context);
                (Ok(Err(missing_payload(&message))), 1, None)
            }
            Handler::Batches(h) => {
                let progress = RefCell::new(progress);
                let finish = |r: &IndexEntry| {
                    if context.interrupt.bits() & LOST != 0 {
                        return; // Another instance owns the position now.
                    }
                    progress.borrow_mut().mark_done(r);
                };
                let batch = Batch::new(bytes, records, context, &finish);
                let result = unwind::catch(|| h.handle(&batch));
                let result = match result {
                    Ok(Ok(())) if batch.has_stopped_early() => {
                        Ok(Err("stopping before the end of the batch".into()))
                    }
                    result => result,
                };
                (result, batch.len(), batch.progress())
            }
            Handler::Messages(h) => {
                let message = Message::new(bytes, &records[0], context);
                let result = match message.malformed() {
                    Some(cause) => Ok(Err(Failure::malformed(cause))),
                    None => unwind::catch(|| h.handle(&message)),
                };
                (result, 1, None)
            }
        };
        let result = result.unwrap_or_else(|panic_message| {
            self.recreate_handler();
            Err(Failure::panicked("handler", panic_message))
        });
        (
            result,
            CallRange {
                start,
                delivered,
                done,
            },
        )
    }

    fn apply_decision(
        &mut self,
        decision: FailureDecision,
        (failure, action, history): (Failure, Option<Action>, DeliveryHistory),
        start: &mut usize,
        total: usize,
        attempts: &mut RetryState,
    ) -> Flow {
        if decision.finished > 0 {
            match P::mark_processed(self, *start, total) {
                Flow::Continue => {}
                other => return other,
            }
        }
        // The failed message, or the last one if all were marked done.
        let id = self.reader.records()[(*start).min(total - 1)].id;
        match decision.next {
            NextAction::Continue => {
                self.stats.set_state(LaneState::Running, "");
                *attempts = RetryState::default();
                Flow::Continue
            }
            NextAction::Retry(delay) => {
                attempts.retried = true;
                self.sleep_before_retry(delay);
                Flow::Continue
            }
            NextAction::RetryWithBackoff => {
                attempts.policy_retries += 1;
                let delay = self.retry_delay(attempts.policy_retries);
                self.sleep_before_retry(delay);
                Flow::Continue
            }
            NextAction::DeadLetter(messages) | NextAction::ScheduleRetry(messages, _) => {
                let until = clock::now();
                let failures = FailureHistory {
                    attempts: attempts.policy_retries,
                    deliveries: attempts.calls - u32::from(self.exceeds_max_deliveries(history)),
                    since: attempts.failed_since.unwrap_or(until),
                    until,
                    error: &unwind::safe_to_string(&failure),
                    reason: match action {
                        _ if self.exceeds_max_deliveries(history) => DeadLetterReason::Deliveries,
                        Some(Action::DeadLetter) => DeadLetterReason::Handler,
                        _ => DeadLetterReason::Retries,
                    },
                };
                let delay =
                    match decision.next {
                        NextAction::ScheduleRetry(_, delay) => Some(delay.unwrap_or_else(|| {
                            self.retry_delay(history.attempts.saturating_add(1))
                        })),
                        _ => None,
                    };
                for _ in 0..messages {
                    let flow = match delay {
                        Some(delay) => P::retry_later(self, *start, delay, &failures),
                        None => P::dead_letter(self, *start, &failures),
                    };
                    match flow {
                        Flow::Continue => *start += 1,
                        other => return other,
                    }
                }
                *attempts = RetryState::default();
                P::mark_processed(self, *start, total)
            }
            NextAction::Block => {
                attempts.blocked_since.get_or_insert_with(clock::now);
                let reason = format!("message {id}: {}", unwind::safe_to_string(&failure));
                self.stats.set_state(LaneState::Blocked, &reason);
                let wait = attempts.backoff.next_delay();
                self.sleep_before_retry(wait);
                Flow::Continue
            }
            NextAction::StopPartition => Flow::Exit(LaneExit::ByPolicy(format!(
                "{} at message {id} after {}: {}",
                // Under any other policy, only an explicit Stop action gets here.
                if self.config.on_error == OnError::StopPartition && failure.action().is_none() {
                    "OnError StopPartition"
                } else {
                    "stop requested by the handler or classify hook"
                },
                failure.type_name(),
                unwind::safe_to_string(&failure)
            ))),
            NextAction::Fail => {
                let after = failure.type_name();
                let description = format!("OnError Fail at message {id} after {after} ({self})");
                let error = Error::new(ErrorKind::Handler, "handle", description)
                    .with_source(failure.into_error());
                Flow::Exit(LaneExit::Failed(error))
            }
        }
    }

    /// Sleeps before redelivering the in-flight messages.
    #[cold]
    fn sleep_before_retry(&mut self, delay: Duration) {
        if delay >= LONG_DELAY && !self.tracker.is_fast_path() {
            P::on_long_delay(self);
        }
        self.context.interrupt.sleep(delay, INTERRUPTS);
    }

    #[inline]
    fn exceeds_max_deliveries(&self, history: DeliveryHistory) -> bool {
        let max = self.config.max_deliveries;
        // Test the common case first to avoid loading the configuration.
        history.deliveries > 0 && max > 0 && history.deliveries >= max
    }

    /// Returns `true` if the failure concerns a single entry that is malformed or lacks its
    /// payload.
    fn is_invalid_entry(&self, call: &CallRange) -> bool {
        let nth = match call.done {
            None if call.delivered > 1 => return false,
            None => 0,
            Some(done) => done,
        };
        let record = self.reader.records()[call.start..][..call.delivered].get(nth);
        record.is_some_and(|r| r.malformed.is_some() || r.location == BodyLocation::Missing)
    }

    fn is_payload_missing(&self, nth: usize) -> bool {
        self.reader.records()[nth].location == BodyLocation::Missing
    }

    /// Returns the retry limit: the lowest of the consumer's and the failed messages' own limits.
    #[cold]
    fn max_attempts(&self, call: &CallRange) -> u32 {
        let bytes = self.reader.bytes();
        let caps = self.failed_records(call).iter();
        let caps = caps.filter_map(|r| Message::new(bytes, r, &self.context).max_attempts());
        caps.fold(self.config.retry.attempts, u32::min)
    }

    /// Returns the failed messages: the first unfinished one if progress was marked, otherwise all.
    fn failed_records(&self, call: &CallRange) -> &[IndexEntry] {
        let records = &self.reader.records()[call.start..][..call.delivered];
        match call.done {
            None => records,
            Some(done) => &records[done.min(records.len() - 1)..][..1],
        }
    }

    fn classify(&self, failure: &Failure) -> Option<Action> {
        let classify = self.config.classify.as_ref()?;
        unwind::catch(|| classify(failure)).unwrap_or_else(|cause| {
            log::error!(
                "classify hook panicked, applying the error policy: {cause} \
                 (event=classify_panicked {self})"
            );
            None
        })
    }

    /// Logs a handler failure and the action taken. Throttled records are logged at debug level.
    fn log_failure(
        &mut self,
        failure: &Failure,
        call: &CallRange,
        decision: FailureDecision,
        attempt: u32,
    ) {
        let (action_text, event) = match decision.next {
            NextAction::Continue => (
                "skipped (OnError BestEffort does not retry)",
                "event=message_skipped",
            ),
            NextAction::Retry(_) => ("retrying once", "event=message_retrying"),
            NextAction::RetryWithBackoff => ("retrying with backoff", "event=message_retrying"),
            NextAction::ScheduleRetry(..) => ("retrying later", "event=retry_scheduled"),
            NextAction::DeadLetter(_) => ("dead-lettering", "event=message_rejected"),
            NextAction::Block => (
                "blocking the partition until a retry succeeds",
                "event=partition_blocked",
            ),
            NextAction::StopPartition => (
                "stopping the partition without advancing the position",
                "event=handler_stops_partition",
            ),
            NextAction::Fail => (
                "stopping the consumer (OnError Fail) without advancing the position",
                "event=handler_stops_consumer",
            ),
        };
        // Throttle skips separately so that a retry cannot hide a skipped message.
        let log_throttle = match decision.next {
            NextAction::Continue => &mut self.skip_throttle,
            _ => &mut self.failure_throttle,
        };
        let suppressed = match decision.next {
            NextAction::DeadLetter(_) => None, // Logged once the dead letter is stored.
            _ => log_throttle.permit(),
        };
        let level = match (decision.next, suppressed) {
            (
                NextAction::Continue
                | NextAction::Block
                | NextAction::Retry(_)
                | NextAction::RetryWithBackoff
                | NextAction::ScheduleRetry(..)
                | NextAction::DeadLetter(_),
                None,
            ) => log::Level::Debug,
            (
                NextAction::Retry(_) | NextAction::RetryWithBackoff | NextAction::ScheduleRetry(..),
                Some(_),
            ) => log::Level::Warn,
            _ => log::Level::Error,
        };
        let failed_records = self.failed_records(call);
        let message_type = failed_records[0]
            .message_type
            .of(self.reader.bytes())
            .escape_ascii();
        log::log!(
            level,
            "handler failed, {action_text}: {}: {} \
             ({event} {self} id={} type={message_type} attempt={attempt}){}",
            failure.type_name(),
            unwind::safe_to_string(failure),
            Ids(failed_records),
            Suppressed(suppressed.unwrap_or(0)),
        );
    }

    fn recovered(&mut self, attempts: &RetryState) {
        self.stats.set_failed_calls(0);
        self.stats.set_state(LaneState::Running, "");
        if let Some(since) = attempts.blocked_since {
            self.failure_throttle.reset();
            log::info!(
                "partition recovered after {} attempts and {:.1} s \
                 (event=partition_unblocked {self})",
                attempts.calls,
                since.elapsed().as_secs_f64()
            );
        }
    }

    fn recreate_handler(&mut self) {
        let partition = self.context.partition;
        let factory = &self.config.factory;
        match unwind::catch(|| factory(partition)) {
            Ok(handler) => {
                let old = std::mem::replace(&mut self.handler, handler);
                // Dropping the handler runs user code on state left behind by a panic.
                if let Err(cause) = unwind::catch(|| drop(old)) {
                    log::warn!(
                        "handler panicked again while being dropped: {cause} \
                         (event=handler_drop_panicked {self})"
                    );
                }
            }
            Err(cause) => {
                log::error!(
                    "handler factory panicked, keeping the old handler: {cause} \
                 (event=handler_factory_panicked {self})"
                );
            }
        }
    }
}

/// Fails a message that reached `MaxDeliveries`, without calling the handler.
#[cold]
fn fail_poison_message(start: usize, history: DeliveryHistory) -> (HandlerResult, CallRange) {
    let description = format!(
        "the message was delivered {} times without a result and may be crashing the \
         process; it is not delivered again (MaxDeliveries)",
        history.deliveries
    );
    let call = CallRange {
        start,
        delivered: 1,
        done: None,
    };
    let e = Error::new(ErrorKind::Handler, "deliver", description);
    (Err(e.into()), call)
}

/// Displays a message ID, or `first..last` for several.
struct Ids<'a>(&'a [IndexEntry]);

impl fmt::Display for Ids<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            [only] => write!(f, "{}", only.id),
            [first, .., last] => write!(f, "{}..{}", first.id, last.id),
            [] => Ok(()),
        }
    }
}
