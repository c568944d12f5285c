//! Delivers fetched messages to the handler and applies the error policy.

use std::{
    cell::RefCell,
    mem,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    backoff::retry_delay,
    crashes::{self, Admission},
    dead_letter::{FailedMessage, FailureSummary, payload_reference},
    failure_log::{Ids, SharedFailureLog},
    handler_timer::HandlerTimer,
    tokens::Tokens,
    tracker::{CallPlan, Tracker, poll_signals, retry},
};
use crate::{
    base::{clock, exponential, log, unwind},
    config::{Commit, OnError},
    consumer::lane::{
        control::{Control, Interruption, LaneExit, RETRY_DELAY, Step},
        gates::{partition_lock::PartitionLock, semaphore::Permit},
        handlers::kinds::{Handler, Handlers, TransactionalHandler, handle_batch},
        read::{batch::FetchedBatch, io::LaneIo},
        signals::{CHECK_INTERVAL, INTERRUPTS, LOST, PAUSE, RESET},
        spec::LaneId,
    },
    error::{Error, ErrorKind, Outcome},
    handler::{Action, FailedCall, Failure, FailureDecision, HandlerResult, NextAction, decide},
    message::{Batch, BodyLocation, IndexEntry, Message, MessageContext},
    metrics::{Cause, DURATION_BOUNDS, ErrorAction, Fault, LaneCounter, LaneState},
    net::{STOP, commands},
    topic::SkipRequest,
    wire::{DeadLetterReason, MAX_FIELDS, StreamId},
};

const MAX_BLOCK_DELAY: Duration = Duration::from_secs(30);

/// Retry state of the first unprocessed message.
#[derive(Default)]
pub(crate) struct RetryState {
    /// Handler calls that included the message.
    calls: u32,
    /// In-place retries under the dead-letter policy.
    policy_retries: u32,
    /// The time of the first failure.
    failed_since: Option<Instant>,
    /// Retries of a blocked message that have waited with backoff.
    blocked_retries: u32,
    /// Whether a blocked message is retried at a fixed interval, to resume soon after back pressure ends.
    skips_backoff: bool,
    blocked_since: Option<Instant>,
    /// Set if the message has failed, and storing its dead letter was interrupted.
    rejected: Option<Box<FailureSummary>>,
    /// Whether the lane reports that the message holds its partition.
    is_noted: bool,
}

impl RetryState {
    /// Reports a message whose retries hold its partition for long. Workers hold only its key.
    fn note_wait(
        &mut self,
        control: &Control,
        partition: u32,
        id: StreamId,
        failure: &Failure,
        delay: Duration,
    ) {
        const MIN_WAIT: Duration = Duration::from_secs(5);
        let waited = self.failed_since.map(|at| at.elapsed()).unwrap_or_default();
        if waited.saturating_add(delay) >= MIN_WAIT && !control.is_worker() {
            let error = unwind::safe_to_string(failure);
            let reason = format!("message {id} waits for its next attempt: {error}");
            let fault = Fault::new(Cause::Blocked, Some(id), reason).in_partition(partition);
            control.stats().note(fault, delay.saturating_add(MIN_WAIT));
            self.is_noted = true;
        }
    }
}

/// The messages covered by one handler call.
#[derive(Clone, Copy)]
struct CallRange {
    /// Index of the first message within the fetched batch.
    start: usize,
    /// Number of messages passed to the handler.
    delivered: usize,
    /// Number of messages the handler marked as done, if it marked any.
    done: Option<usize>,
}

impl CallRange {
    fn single(start: usize) -> Self {
        Self {
            start,
            delivered: 1,
            done: None,
        }
    }

    fn records<'a>(&self, batch: &'a FetchedBatch) -> &'a [IndexEntry] {
        &batch.records()[self.start..][..self.delivered]
    }

    /// Returns the failed messages: the first unfinished one if progress was marked, otherwise all.
    fn failed_records<'a>(&self, batch: &'a FetchedBatch) -> &'a [IndexEntry] {
        let records = self.records(batch);
        match self.done {
            None => records,
            Some(done) => &records[done.min(records.len() - 1)..][..1],
        }
    }

    /// Returns `true` if the failure concerns a single entry that is malformed or lacks its
    /// payload.
    fn is_invalid_entry(&self, batch: &FetchedBatch) -> bool {
        let nth = match self.done {
            None if self.delivered > 1 => return false,
            None => 0,
            Some(done) => done,
        };
        let record = self.records(batch).get(nth);
        record.is_some_and(|r| r.malformed.is_some() || r.location == BodyLocation::Missing)
    }
}

/// Failed messages to store as dead letters or delayed retries.
struct Rejection {
    /// Their indexes in the fetched batch.
    range: Range<usize>,
    failures: FailureSummary,
    /// `None` for dead letters.
    retry_after: Option<Duration>,
}

/// Calls a lane's handler and acts on the results.
pub(crate) struct Dispatcher {
    handlers: Handlers,
    context: MessageContext,
    timer: HandlerTimer,
    attempts: RetryState,
    /// Set under a rate limit.
    tokens: Option<Tokens>,
    /// In a leased queue: the lock of the current partition.
    partition_lock: Option<Arc<PartitionLock>>,
    log: SharedFailureLog,
}

impl Dispatcher {
    /// Creates the dispatcher of a lane. In a queue with a worker pool, it creates no handler.
    pub(crate) fn new(control: &Control) -> Self {
        let run = Arc::clone(&control.spec().failure_run);
        control
            .resources()
            .failure_runs
            .lock()
            .insert(control.partition(), run);
        let partition = control.spec().id.partition();
        let has_pool = control.env().is_work_queue() && control.settings().concurrency.is_some();
        let partition = partition.filter(|_| !has_pool);
        Self::with_handler_for(partition, control, SharedFailureLog::default())
    }

    /// Creates a dispatcher that calls the handler even if the consumer has a worker pool.
    pub(crate) fn for_worker(control: &Control, log: SharedFailureLog) -> Self {
        Self::with_handler_for(control.spec().id.partition(), control, log)
    }

    fn with_handler_for(partition: Option<u32>, control: &Control, log: SharedFailureLog) -> Self {
        let spec = control.spec();
        let resources = control.resources();
        Self {
            handlers: Handlers::new(Arc::clone(&resources.factory), partition),
            context: MessageContext {
                topic: Arc::clone(&spec.topic),
                consumer: Arc::clone(&spec.consumer),
                partition: partition.unwrap_or(0),
                interrupt: Arc::clone(&spec.interrupt),
                fence: Arc::clone(&resources.fence),
                attempt: AtomicU32::new(1),
                was_cancelled: false.into(),
                replay_id: None,
                timeout: control
                    .settings()
                    .handler_timeout
                    .map(|timeout| (timeout, Arc::clone(&spec.stats))),
                in_order: control.env().group().is_none()
                    && control.settings().concurrency.is_none(),
            },
            timer: HandlerTimer::default(),
            attempts: RetryState::default(),
            tokens: resources
                .rate_limit
                .map(|(calls, period)| Tokens::new(calls, period)),
            partition_lock: None,
            log,
        }
    }

    /// Returns `true` if one handler call can cover several messages.
    pub(crate) fn takes_batches(&mut self) -> bool {
        !matches!(self.handlers.active(), Handler::Messages(_))
    }

    /// Sets the [`Message::replay_id`] of the following calls.
    pub(crate) fn set_replay_id(&mut self, id: Option<StreamId>) {
        self.context.replay_id = id;
    }

    /// Blocks a polled lane until the application starts polling. A long wait is reported as a stalled handler.
    pub(crate) fn wait_for_first_poll(&mut self, control: &Control) {
        if let Handler::Polled(lender) = self.handlers.active() {
            control.stats().start_call(clock::coarse_ms());
            lender.wait_for_first_poll(&self.context);
            control.stats().end_call();
        }
    }

    /// Delivers the fetched messages until all are processed or the lane is interrupted. The retry lane of a leased
    /// queue also stops at a message whose partition is unavailable.
    pub(crate) fn deliver(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Step {
        if let Some(locks) = &control.resources().partition_locks {
            self.partition_lock = locks.get(control.partition());
        }

        self.attempts = RetryState::default();
        let result = self.deliver_each(tracker, io, batch, control);
        if result.is_ok() && self.attempts.calls > 0 {
            self.reset_attempts(control);
        }
        if self.attempts.is_noted {
            control.stats().clear_note();
        }
        result
    }

    /// Like [`deliver`](Self::deliver), but continues the attempts of an interrupted delivery, and updates them.
    pub(crate) fn resume(
        &mut self,
        attempts: &mut RetryState,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Step {
        self.attempts = mem::take(attempts);
        let result = match self.attempts.rejected.take() {
            None => self.deliver_each(tracker, io, batch, control),
            Some(failures) => self.resume_rejection(tracker, io, batch, control, *failures),
        };

        *attempts = self.take_attempts();
        result
    }

    /// Tries again to store the dead letter of the first message, without calling the handler.
    fn resume_rejection(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
        failures: FailureSummary,
    ) -> Step {
        if batch.needs_payload(0) {
            fetch_payloads(tracker, io, batch, control, 0)?;
        }
        let earlier = tracker.plan_call(control.settings(), 0).attempt_offset;
        self.context
            .start_call(earlier.saturating_add(self.attempts.calls));

        let rejection = Rejection {
            range: 0..1,
            failures,
            retry_after: None,
        };
        self.reject(tracker, io, batch, control, rejection)
    }

    /// Returns the attempts of an interrupted delivery, for [`resume`](Self::resume).
    pub(crate) fn take_attempts(&mut self) -> RetryState {
        mem::take(&mut self.attempts)
    }

    #[inline(always)]
    fn deliver_each(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Step {
        let settings = control.settings();
        let stats = control.stats();
        let total = batch.records().len();
        if total == 0 {
            tracker.mark_processed(batch, 0); // All entries were filtered out.
        }
        self.timer = HandlerTimer::default();

        // The commit round trip after each message must not count as handler time.
        let times_each_call = self.takes_batches() || settings.commit == Commit::Message;
        let mut start = 0;
        while start < total {
            let (admission, now_ms) = self.prepare(tracker, io, batch, control, start)?;
            let mut plan = tracker.plan_call(settings, start);
            if !self.select_partition(control, plan) {
                return Ok(());
            }

            if control.resources().skips.has_any() {
                let records = &batch.records()[start..];
                let records = if self.takes_batches() {
                    records
                } else {
                    &records[..1]
                };
                match find_skipped(control, plan, records) {
                    Some(0) => {
                        start += self.skip(tracker, io, batch, control, start)?;
                        continue;
                    }
                    Some(before) => plan.max_messages = plan.max_messages.min(before),
                    None => {}
                }
            }

            let lock = self.partition_lock.clone();
            let (guard, now_ms) = match &lock {
                None => (None, now_ms),
                Some(lock) => match lock.acquire(|| self.timer.stop(stats, start)) {
                    None if control.spec().id == LaneId::Retry => return Ok(()),
                    Some(guard) if control.may_deliver() => (Some(guard), clock::coarse_ms()),
                    _ => continue,
                },
            };

            let Some((permit, now_ms)) = self.acquire_permit(control, start, now_ms) else {
                continue; // Interrupted, or the lease expired while waiting.
            };

            self.attempts.calls += 1;
            self.context
                .start_call(plan.attempt_offset.saturating_add(self.attempts.calls));

            stats.start_call(now_ms);
            self.timer.start(start);
            let max_messages = match admission {
                Admission::Together => plan.max_messages,
                _ => 1,
            };
            let (result, call) = match admission {
                Admission::Refused(unfinished) => {
                    (Err(crashes::refusal(unfinished)), CallRange::single(start))
                }
                _ => self.call(tracker, batch, control, start, max_messages),
            };
            stats.end_call();

            start += call.delivered;
            if result.is_err() || start >= total || times_each_call {
                self.timer.stop(stats, start);
            }

            drop(permit);
            drop(guard);
            if let Admission::Alone(_lock) = admission {
                crashes::set_counted(tracker, io, batch, control, call.start, false);
            }

            if control.has_signal(RESET | LOST) {
                discard_result(batch, control, result, call);
                poll_signals(tracker, io, control)?;
                // The signal was cleared just now, but the rest of the batch must still be read again.
                return Err(Interruption::LeaseExpired);
            }

            if let Err(failure) = result {
                if self.context.is_cancelled() {
                    return on_cancelled(tracker, batch, control, &self.context, failure, call);
                }
                start = self.on_failure(tracker, io, batch, control, failure, call)?;
                continue;
            }

            stats.add(LaneCounter::Handled, call.delivered as u64);
            if call.delivered > 0 {
                end_failure_runs(control, plan);
            }

            if self.attempts.calls > 1 {
                if call.delivered == 0 {
                    self.attempts.calls -= 1; // A polled batch was returned unprocessed, or a transaction had a conflict.
                    continue;
                }
                self.on_retry_succeeded(control);
            }

            self.attempts.calls = 0;
            finish(tracker, io, batch, control, call.start..start)?;
        }

        Ok(())
    }

    /// Prepares the context and the handler for the partition of the next call. Returns `false` if that is a retry whose
    /// partition is unavailable.
    #[inline(always)]
    fn select_partition(&mut self, control: &Control, plan: CallPlan) -> bool {
        let Some(partition) = plan.partition else {
            return true;
        };

        if let Some(locks) = &control.resources().partition_locks
            && control.spec().id == LaneId::Retry
        {
            let Some(lock) = locks.get(partition).filter(|lock| lock.is_available()) else {
                return false;
            };
            self.context.interrupt = Arc::clone(lock.interrupt()); // Revoking the partition cancels the call.
            self.partition_lock = Some(lock);
        }

        self.context.partition = partition;
        self.handlers.activate(partition);
        true
    }

    /// Logs the failures that were suppressed so far. Call when the lane exits.
    pub(crate) fn close(&self, control: &Control) {
        self.log.lock().flush(control);
    }

    /// Fetches the payload of the message at `start`, takes a token and counts the delivery, where needed. Checks the
    /// signals and the fence after each wait. Also returns the coarse time.
    #[inline(always)]
    fn prepare(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &mut FetchedBatch,
        control: &Control,
        start: usize,
    ) -> Step<(Admission, u64)> {
        let is_missing = || batch.records()[start].location == BodyLocation::Missing;
        if batch.needs_payload(start) || self.attempts.calls > 0 && is_missing() {
            self.timer.stop(control.stats(), start);
            fetch_payloads(tracker, io, batch, control, start)?;
        }

        let now_ms = clock::coarse_ms();
        let is_signalled = control.has_signal(INTERRUPTS | PAUSE);
        if !is_signalled
            && control.resources().fence.is_valid_at(now_ms)
            && tracker.unfinished(batch, start).is_none()
            && self.tokens.is_none()
            && control.spec().failure_run.is_empty()
        {
            return Ok((Admission::Together, now_ms));
        }

        self.timer.stop(control.stats(), start);
        let is_single = self.slow_down(tracker, io, control, start)?;
        if let Some(tokens) = &mut self.tokens {
            tokens.take(tracker, io, control)?;
        }

        poll_signals(tracker, io, control)?;
        control.leave_if_paused()?;
        let mut admission = match tracker.unfinished(batch, start) {
            Some(unfinished) => self.admit(tracker, io, batch, control, start, unfinished)?,
            None => Admission::Together,
        };
        if is_single && matches!(admission, Admission::Together) {
            admission = Admission::Single;
        }
        Ok((admission, clock::coarse_ms()))
    }

    /// Waits before the message at `start` during a [run of failures](crate::consumer::lane::gates::failure_run). Returns `true` if the call
    /// must have only that message.
    #[inline(never)]
    fn slow_down(
        &self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        control: &Control,
        start: usize,
    ) -> Step<bool> {
        let run = &control.spec().failure_run;
        let is_worker = control.is_worker();
        let plan = tracker.plan_call(control.settings(), start);
        if run.is_empty() || !self.counts_in_run(control, plan) {
            return Ok(false);
        }

        // The pool has already delayed a worker's first message.
        let waits = self.attempts.calls == 0 && (start > 0 || !is_worker);
        while waits && let Err(due) = run.try_start(is_worker) {
            tracker.commit(io, control)?; // No read will carry the commit of earlier messages.
            let delay = clock::until(due).min(CHECK_INTERVAL);
            control.spec().interrupt.sleep(delay, INTERRUPTS | PAUSE);
            poll_signals(tracker, io, control)?;
            control.leave_if_paused()?;
        }

        Ok(run.has_failed_batch())
    }

    /// Returns `false` for a retry or a replay, which neither counts nor waits in a run of failures.
    fn counts_in_run(&self, control: &Control, plan: CallPlan) -> bool {
        let is_queue_replay = control.spec().id == LaneId::Retry && plan.attempt_offset == 0;
        plan.retries == 0 && self.context.replay_id.is_none() && !is_queue_replay
    }

    /// Applies the rule for [crashes] before the call for the message at `start`.
    #[cold]
    #[inline(never)]
    fn admit(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        start: usize,
        unfinished: u32,
    ) -> Step<Admission> {
        let mut admission = Admission::new(unfinished, control.settings());
        match &mut admission {
            Admission::Refused(_) => return Ok(admission),
            Admission::Alone(lock) => {
                self.wait_for_poll(tracker, io, control, start)?;
                *lock = crashes::isolate(tracker, io, control, unfinished)?;
            }
            Admission::Together | Admission::Single => {}
        }

        crashes::set_counted(tracker, io, batch, control, start, true);
        poll_signals(tracker, io, control)?;
        Ok(admission)
    }

    /// Delays the counting of a suspected poison message until the application polls for it.
    fn wait_for_poll(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        control: &Control,
        start: usize,
    ) -> Step {
        let plan = tracker.plan_call(control.settings(), start);
        while self.select_partition(control, plan)
            && let Handler::Polled(lender) = self.handlers.active()
        {
            control.stats().start_call(clock::coarse_ms());
            let was_polled = lender.wait_for_poll(&self.context, INTERRUPTS | PAUSE);
            control.stats().end_call();
            poll_signals(tracker, io, control)?;
            if was_polled {
                break;
            }
        }

        Ok(())
    }

    /// Waits for a `max_in_flight` permit if one is needed, and returns it with the coarse time.
    /// Returns `None` if interrupted or if the lease expired.
    #[inline(always)]
    fn acquire_permit(
        &mut self,
        control: &Control,
        start: usize,
        now_ms: u64,
    ) -> Option<(Option<Permit>, u64)> {
        let Some(permits) = &control.resources().permits else {
            return Some((None, now_ms));
        };
        let permit = match permits.try_acquire() {
            Some(permit) => permit,
            None => self.wait_for_permit(control, start)?,
        };
        let now_ms = clock::coarse_ms();
        let is_valid = control.resources().fence.is_valid_at(now_ms);
        is_valid.then_some((Some(permit), now_ms))
    }

    #[cold]
    fn wait_for_permit(&mut self, control: &Control, start: usize) -> Option<Permit> {
        self.timer.stop(control.stats(), start);
        let permits = control.resources().permits.as_ref()?;
        let since = clock::now();
        let permit = permits.acquire(&self.context.interrupt, INTERRUPTS | PAUSE);
        let waited = since.elapsed().as_nanos() as u64;
        let histogram = &control.env().counters.permit_wait;
        histogram.record_shared(&DURATION_BOUNDS, waited);
        permit
    }

    /// Calls the handler once, starting with the message at `start`.
    #[inline(always)]
    fn call(
        &mut self,
        tracker: &mut impl Tracker,
        batch: &mut FetchedBatch,
        control: &Control,
        start: usize,
        max_messages: usize,
    ) -> (HandlerResult, CallRange) {
        let bytes = batch.bytes();
        let records = batch.ready_from(start);
        let context = &self.context;
        let (result, delivered, done) = match self.handlers.active() {
            _ if records[0].location == BodyLocation::Missing => {
                control.stats().record_payload_missing();
                let message = Message::new(bytes, &records[0], context);
                (Ok(Err(missing_payload(&message))), 1, None)
            }
            Handler::Batches(_) | Handler::Polled(_) if records[0].withheld().is_some() => {
                let failure = records[0].withheld().map(Failure::malformed);
                (Ok(failure.map_or(Ok(()), Err)), 1, None)
            }
            Handler::Batches(h) => {
                let records = &records[..batch_len(records, max_messages)];
                let tracker = RefCell::new(tracker);
                let mark_done = |r: &IndexEntry| {
                    if control.has_signal(LOST) {
                        return; // Another instance owns the position now.
                    }
                    tracker.borrow_mut().mark_done(r);
                };
                let view = Batch::new(bytes, records, context, &mark_done);
                context.start_timeout(records[0].id);
                let result = unwind::catch(|| handle_batch(&mut **h, &view));
                (result, view.len(), view.progress())
            }
            Handler::Messages(h) => {
                let message = Message::new(bytes, &records[0], context);
                context.start_timeout(records[0].id);
                let result = match message.malformed() {
                    Some(cause) => Ok(Err(Failure::malformed(cause))),
                    None => unwind::catch(|| h.handle(&message)),
                };
                (result, 1, None)
            }
            Handler::Transactional(h) => {
                // The handler is called for each message, and a token covers one call.
                let max = if self.tokens.is_some() {
                    1
                } else {
                    max_messages
                };
                let range = start..start + records.len().min(max);
                let (done, result) = transact(h, tracker, batch, range, context, control);
                let failed = result.is_err();

                (
                    Ok(result),
                    done + usize::from(failed),
                    failed.then_some(done),
                )
            }
            Handler::Polled(lender) => {
                let len = batch_len(records, max_messages);
                let (arena, records) = batch.arena_with_records(start..start + len);
                match lender.lend(arena, records, context, INTERRUPTS | PAUSE) {
                    (processed, None) => (Ok(Ok(())), processed, None),
                    (processed, Some(failure)) => (Ok(Err(failure)), len, Some(processed)),
                }
            }
        };

        context.end_timeout(control);
        let result = result.unwrap_or_else(|panic_message| {
            self.handlers.recreate(context.partition, control.spec());
            Err(Failure::panicked("handler", panic_message))
        });
        let call = CallRange {
            start,
            delivered,
            done,
        };
        (result, call)
    }

    /// Applies the error policy to a failed call. Returns the index of the next message to deliver.
    #[cold]
    fn on_failure(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        failure: Failure,
        call: CallRange,
    ) -> Step<usize> {
        let settings = control.settings();
        let stats = control.stats();
        let plan = tracker.plan_call(settings, call.start);
        let done = call.done.unwrap_or(0);
        stats.add(LaneCounter::Handled, done as u64);

        let run = &control.spec().failure_run;
        if done > 0 {
            run.end();
            // A different message is now first, and this call counts as its first attempt.
            self.attempts = RetryState::default();
            self.attempts.calls = 1;
        }

        let since = *self.attempts.failed_since.get_or_insert_with(clock::now);
        let calls = self.attempts.calls;
        let policy_retries = self.attempts.policy_retries;
        let is_invalid = call.is_invalid_entry(batch);
        let action = self.choose_action(control, &failure, is_invalid);
        let admission = tracker
            .unfinished(batch, call.start)
            .map(|n| Admission::new(n, settings));
        let is_poison = matches!(admission, Some(Admission::Refused(_)));
        let failed = call.failed_records(batch);

        let FailureDecision { finished, next } = decide(&FailedCall {
            policy: settings.on_error,
            action,
            delivered: call.delivered,
            done: call.done,
            attempts: plan.retries.saturating_add(policy_retries),
            max_attempts: self.max_attempts(control, batch.bytes(), failed),
            is_permanent: is_poison || is_invalid,
            out_of_order: (control.env().is_work_queue() || settings.on_error == OnError::Retry)
                && failed.iter().all(|r| r.pairs as usize <= MAX_FIELDS),
        });

        tracker.on_failure(failed, &failure, next);
        stats.record_error(|| unwind::safe_to_string(&failure));
        count_failure(control, next.error_action(), &failure);
        stats.set_failed_calls(calls);
        stats.add(LaneCounter::Skipped, (finished - done) as u64);

        let attempt = self.context.attempt.load(Relaxed);
        self.log
            .lock()
            .report_failure(control, &failure, batch.bytes(), failed, next, attempt);

        let is_permanent = is_poison || is_invalid || action == Some(Action::DeadLetter);
        let may_be_outage =
            control.env().detects_outages && !is_permanent && !failure.is_invalid_message();
        if may_be_outage && self.counts_in_run(control, plan) {
            let starts_waits = run.record(next, policy_retries, failed.len());
            if starts_waits {
                self.log.lock().report_slowed(control);
            }
        }

        if finished > done && control.env().is_live() {
            let id = failed[0].id;
            let reason = format!("skipped failed message {id}");
            let fault = Fault::new(Cause::Lost, Some(id), reason);
            stats.note(fault, Duration::from_mins(10));
        }

        let start = call.start + finished;
        if finished > 0 {
            finish(tracker, io, batch, control, call.start..start)?;
        }

        let (messages, retry_after) = match next {
            NextAction::DeadLetter(messages) => (messages, None),
            NextAction::ScheduleRetry(messages, delay) => {
                let nth = plan.retries.saturating_add(1);
                let delay = delay.unwrap_or_else(|| retry_delay(control, nth));
                (messages, Some(delay))
            }
            _ => {
                // The failed message, or the last one if all were marked done.
                let id = batch.records()[start.min(batch.records().len() - 1)].id;
                if let Some(delay) = self.apply_in_place(control, next, failure, id)? {
                    tracker.commit(io, control)?; // No read will carry the commit of earlier messages.
                    let is_skipped = || find_skipped(control, plan, failed).is_some();
                    tracker.wait_for_retry(control, delay, &is_skipped)?;
                }
                return Ok(start);
            }
        };

        let failures = FailureSummary {
            attempts: policy_retries,
            is_deferred: matches!(next, NextAction::ScheduleRetry(_, Some(_))),
            deliveries: calls - u32::from(is_poison),
            since,
            until: clock::now(),
            error: unwind::safe_to_string(&failure),
            reason: match action {
                _ if is_poison => DeadLetterReason::Deliveries,
                Some(Action::DeadLetter) => DeadLetterReason::Handler,
                _ => DeadLetterReason::Retries,
            },
        };
        let rejection = Rejection {
            range: start..start + messages,
            failures,
            retry_after,
        };
        self.reject(tracker, io, batch, control, rejection)?;
        Ok(start + messages)
    }

    /// Stores the dead letters of the failed messages, or their retries if there is a delay.
    fn reject(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        rejection: Rejection,
    ) -> Step {
        let Rejection {
            range,
            failures,
            retry_after,
        } = rejection;
        let attempt = self.context.attempt.load(Relaxed);

        // Kept in `attempts`, so that `resume` can continue after an interruption.
        let failures = &*self.attempts.rejected.insert(Box::new(failures));
        for index in range.clone() {
            let message =
                FailedMessage::new(batch, control, &self.context, index, failures, retry_after);
            if let Some(stored) = tracker.reject(io, batch, control, &message)? {
                let mut log = self.log.lock();
                log.report_dead_letter(control, batch.bytes(), &message, stored, attempt);
            }
        }

        self.reset_attempts(control);
        match retry_after {
            None => finish(tracker, io, batch, control, range),
            Some(_) => advance(tracker, io, batch, control, range.end),
        }
    }

    /// Dead-letters the message at `index` if its skip request is still stored. Returns the number of skipped messages.
    #[cold]
    fn skip(
        &mut self,
        tracker: &mut impl Tracker,
        io: &mut LaneIo,
        batch: &FetchedBatch,
        control: &Control,
        index: usize,
    ) -> Step<usize> {
        self.timer.stop(control.stats(), index);
        let key = &control.env().keys.pauses;
        let timeout = control.env().timeout;
        let request = skip_request(tracker, batch, control, index);
        let is_stored = retry(tracker, io, control, |_, io| {
            request.is_stored(key).run(io.connection("skip")?, timeout)
        })?;
        if is_stored {
            let failures = FailureSummary {
                attempts: self.attempts.policy_retries,
                is_deferred: false,
                deliveries: self.attempts.calls,
                since: self.attempts.failed_since.unwrap_or_else(clock::now),
                until: clock::now(),
                error: "skipped by an operator".into(),
                reason: DeadLetterReason::Operator,
            };
            let rejection = Rejection {
                range: index..index + 1,
                failures,
                retry_after: None,
            };
            self.reject(tracker, io, batch, control, rejection)?;
        } else {
            control.resources().skips.remove(request);
        }

        Ok(is_stored.into())
    }

    /// Returns the action for a failure, or `None` if the error policy decides.
    fn choose_action(
        &mut self,
        control: &Control,
        failure: &Failure,
        is_invalid: bool,
    ) -> Option<Action> {
        let env = control.env();
        let action = match failure.action() {
            default @ (None | Some(Action::NeverSkip)) => classify(control, failure).or(default),
            action => action,
        };
        let action = match action {
            // A live reader cannot store a dead letter, and no operator can move it past an invalid entry.
            Some(Action::DeadLetter) if env.is_live() => None,
            Some(Action::NeverSkip) if env.is_live() && is_invalid => None,
            action => action,
        };

        let blocking = failure
            .blocking_error()
            .filter(|_| env.detects_outages && matches!(action, None | Some(Action::NeverSkip)));

        // After an unknown outcome, each attempt may store a duplicate.
        self.attempts.skips_backoff =
            blocking.is_some_and(|e| e.is_retryable() && e.outcome() == Outcome::NotApplied);
        if blocking.is_some() || action == Some(Action::NeverSkip) && env.has_default_policy {
            return Some(Action::Block);
        }
        action
    }

    /// Applies an action that stores nothing in Redis. Returns the delay if message `id` is to be retried.
    fn apply_in_place(
        &mut self,
        control: &Control,
        next: NextAction,
        failure: Failure,
        id: StreamId,
    ) -> Step<Option<Duration>> {
        let settings = control.settings();
        let attempts = &mut self.attempts;
        let after = failure.type_name();
        let partition = self.context.partition;
        match next {
            NextAction::Continue | NextAction::DeadLetter(_) | NextAction::ScheduleRetry(..) => {
                control.stats().set_state(LaneState::Running, "");
                self.reset_attempts(control);
                Ok(None)
            }
            NextAction::Defer(delay) => {
                attempts.note_wait(control, partition, id, &failure, delay);
                Ok(Some(delay))
            }
            NextAction::RetryWithBackoff => {
                attempts.policy_retries += 1;
                let delay = retry_delay(control, attempts.policy_retries);
                attempts.note_wait(control, partition, id, &failure, delay);
                Ok(Some(delay))
            }
            NextAction::Block => {
                attempts.blocked_since.get_or_insert_with(clock::now);
                let reason = format!("message {id}: {}", unwind::safe_to_string(&failure));
                let cause = failure.blocking_error().map_or(Cause::Blocked, Cause::of);
                let fault = Fault::new(cause, Some(id), reason);
                control.stats().block(fault.in_partition(partition));
                if attempts.skips_backoff {
                    return Ok(Some(RETRY_DELAY));
                }

                attempts.blocked_retries += 1;
                let delay = exponential(attempts.blocked_retries, RETRY_DELAY, MAX_BLOCK_DELAY, 0);
                Ok(Some(delay))
            }
            NextAction::StopPartition => {
                let origin = match (settings.on_error, failure.action()) {
                    (OnError::StopPartition, None | Some(Action::NeverSkip)) => {
                        "on_error stop_partition"
                    }
                    _ => "stop requested by the handler or classify hook",
                };
                let cause = unwind::safe_to_string(&failure);
                let reason = format!("{origin} at message {id} after {after}: {cause}");
                Err(Interruption::Exit(LaneExit::ByPolicy(reason)))
            }
            NextAction::Fail => {
                let description =
                    format!("on_error fail at message {id} after {after} ({control})");
                let error = Error::new(ErrorKind::Handler, "handle", description)
                    .with_source(failure.into_error());
                Err(Interruption::Exit(LaneExit::Failed(error)))
            }
        }
    }

    /// Returns the retry limit: the lowest of the consumer's and the failed messages' own limits.
    fn max_attempts(&self, control: &Control, bytes: &[u8], records: &[IndexEntry]) -> u32 {
        let limit = |record| Message::new(bytes, record, &self.context).max_attempts();
        let limits = records.iter().filter_map(limit);
        limits.fold(control.settings().retries, u32::min)
    }

    #[cold]
    fn on_retry_succeeded(&mut self, control: &Control) {
        let attempts = self.reset_attempts(control);
        control.stats().set_state(LaneState::Running, "");
        if let Some(since) = attempts.blocked_since {
            self.log
                .lock()
                .report_unblocked(control, attempts.calls, since);
        }
    }

    fn reset_attempts(&mut self, control: &Control) -> RetryState {
        control.stats().set_failed_calls(0);
        if self.attempts.is_noted {
            control.stats().clear_note();
        }
        mem::take(&mut self.attempts)
    }
}

/// Records a success for the lane, and for the partition that a retried message came from.
#[inline(always)]
fn end_failure_runs(control: &Control, plan: CallPlan) {
    control.spec().failure_run.end();
    if let Some(partition) = plan.partition
        && let Some(run) = control.resources().failure_runs.lock().get(&partition)
    {
        run.end();
    }
}

fn skip_request(
    tracker: &impl Tracker,
    batch: &FetchedBatch,
    control: &Control,
    index: usize,
) -> SkipRequest {
    let plan = tracker.plan_call(control.settings(), index);
    SkipRequest {
        partition: plan.partition.unwrap_or(control.partition()),
        id: batch.records()[index].id,
    }
}

/// Deletes the skip requests of finished messages. They would also apply to a replay, or after a reset.
#[cold]
fn delete_skips(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    batch: &FetchedBatch,
    control: &Control,
    range: Range<usize>,
) -> Step {
    for index in range {
        let request = skip_request(tracker, batch, control, index);
        if control.resources().skips.remove(request) {
            let delete = commands::hdel(&control.env().keys.pauses, request.field());
            retry(tracker, io, control, |_, io| {
                delete.run(io.connection("skip")?, control.env().timeout)
            })?;
        }
    }
    Ok(())
}

/// Returns the index of the first of `records` that an operator has asked to skip.
fn find_skipped(control: &Control, plan: CallPlan, records: &[IndexEntry]) -> Option<usize> {
    let partition = plan.partition.unwrap_or(control.partition());
    control.resources().skips.find(partition, records)
}

/// Calls a transactional handler for the messages of `range`. See [`Tracker::transact`].
#[inline(never)]
fn transact(
    handle: &TransactionalHandler,
    tracker: &mut impl Tracker,
    batch: &FetchedBatch,
    range: Range<usize>,
    context: &MessageContext,
    control: &Control,
) -> (usize, HandlerResult) {
    let first = batch.records()[range.start].id;
    tracker.transact(batch, range, control, &mut |record, backend| {
        if record.id != first {
            context.attempt.store(1, Relaxed);
        }

        let message = Message::new(batch.bytes(), record, context);
        if let Some(cause) = message.malformed() {
            return Err(Failure::malformed(cause));
        }

        context.start_timeout(record.id);
        let result = unwind::catch(|| handle(&message, backend));
        context.end_timeout(control);
        result.unwrap_or_else(|cause| Err(Failure::panicked("handler", cause)))
    })
}

/// Returns how many of `records` one batch can hold. It ends before a [withheld](IndexEntry::withheld) entry.
#[inline]
fn batch_len(records: &[IndexEntry], max_messages: usize) -> usize {
    let records = &records[..records.len().min(max_messages)];
    records
        .iter()
        .take_while(|r| r.withheld().is_none())
        .count()
}

/// Marks the messages before `end` as processed. The commit of a whole batch is left to the next read.
#[inline(always)]
fn advance(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    batch: &FetchedBatch,
    control: &Control,
    end: usize,
) -> Step {
    tracker.mark_processed(batch, end);
    if end < batch.records().len() {
        tracker.commit(io, control)?;
    }
    Ok(())
}

/// Like [`advance`], for messages that will not be retried.
#[inline(always)]
fn finish(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    batch: &FetchedBatch,
    control: &Control,
    range: Range<usize>,
) -> Step {
    advance(tracker, io, batch, control, range.end)?;
    if control.resources().skips.has_any() {
        delete_skips(tracker, io, batch, control, range)?;
    }
    Ok(())
}

/// Fetches external payloads starting at message `start`. Retries until it succeeds or is interrupted.
#[cold]
pub(crate) fn fetch_payloads(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    batch: &mut FetchedBatch,
    control: &Control,
    start: usize,
) -> Step {
    retry(tracker, io, control, |_, io| {
        let fetched = batch.fetch_payloads(io, &control.spec().payload_prefix, start);
        fetched.map_err(|e| control.error_at(control.key(), e))
    })?;
    if control.has_outage() {
        control.mark_recovered();
    }
    Ok(())
}

fn classify(control: &Control, failure: &Failure) -> Option<Action> {
    let classify = control.resources().hooks.classify.as_ref()?;
    unwind::catch(|| classify(failure)).unwrap_or_else(|cause| {
        log::error!(
            "classify hook panicked, applying the error policy: {cause} \
             (event=panicked {control})"
        );
        None
    })
}

#[cold]
fn count_failure(control: &Control, error_action: ErrorAction, failure: &Failure) {
    control.stats().add(LaneCounter::Failures, 1);
    let errors = &control.env().counters.errors;
    errors.count(error_action, failure.type_name());
}

/// Ends the batch after a cancelled call returned an error, which is not a failure. The unprocessed messages are
/// redelivered.
#[cold]
fn on_cancelled(
    tracker: &mut impl Tracker,
    batch: &FetchedBatch,
    control: &Control,
    context: &MessageContext,
    failure: Failure,
    call: CallRange,
) -> Step {
    let done = call.done.unwrap_or(0);
    tracker.mark_processed(batch, call.start + done);

    // For a retry in a leased queue, these are the signals of its partition's lane.
    let is_released = context.interrupt.bits() & (STOP | LOST) == STOP;
    if is_released || control.has_signal(STOP) {
        control.stats().add(LaneCounter::Handled, done as u64);
        let cause = unwind::safe_to_string(&failure);
        log::debug!("handler returned an error during shutdown: {cause} ({control})");
    } else {
        discard_result(batch, control, Err(failure), call);
    }

    if control.has_signal(STOP) {
        return Err(Interruption::Exit(LaneExit::Stopped));
    }
    if control.spec().id == LaneId::Retry && control.resources().partition_locks.is_some() {
        return Ok(()); // The message goes to its partition's next owner.
    }

    // Even if the lease has been renewed since, another instance may have processed these messages.
    Err(Interruption::LeaseExpired)
}

/// Counts a call that returned after a reset, a reassignment or a cancellation. Its result does not
/// trigger the error policy.
#[cold]
fn discard_result(batch: &FetchedBatch, control: &Control, result: HandlerResult, call: CallRange) {
    let done = call.done.unwrap_or(0);
    let handled = if result.is_ok() { call.delivered } else { done };
    control.stats().add(LaneCounter::Handled, handled as u64);
    let Err(failure) = result else { return };
    count_failure(control, ErrorAction::Ignored, &failure);

    let ids = Ids(call.records(batch));
    let cause = unwind::safe_to_string(&failure);
    log::warn!(
        "handler failed, result discarded because the partition was reset or reassigned, or its lease \
         expired: {cause} (event=result_discarded {control} id={ids})"
    );
}

/// Builds the failure for a message whose external payload is missing.
#[cold]
fn missing_payload(message: &Message<'_>) -> Failure {
    let reference = payload_reference(message).unwrap_or_default();
    let mut words = reference.split(|b| *b == b' ').map(<[u8]>::escape_ascii);
    let mut word = || words.next().map(|w| w.to_string()).unwrap_or_default();
    let id = word();
    let bytes = word();
    let description = format!(
        "external payload {id} ({bytes} bytes) is missing: it expired (claim_check_ttl), \
         or was deleted or overwritten"
    );
    Error::new(ErrorKind::PayloadMissing, "fetch", description).into()
}
