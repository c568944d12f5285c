//! The first step of a delivery: every wait before a handler call, in order, and then the fence.

use std::sync::Arc;

use super::{
    call::{Caller, Ticket},
    crashes::{self, Suspicion},
    delivery::Delivery,
    settle::RetryState,
    tokens::Tokens,
    tracker::{CallPlan, Tracker},
};
use crate::{
    base::clock,
    consumer::{
        lane::{
            control::Control,
            gates::semaphore::{Permit, Semaphore},
            interruption::Step,
        },
        partition::{CallLock, INTERRUPTS, PAUSE, may_call_at},
    },
    message::{BodyLocation, Message},
    metrics::{DURATION_BOUNDS, LaneId},
    net::Interrupt,
};

/// What to do with the next message.
pub(super) enum Admit<'a> {
    Call(Ticket<'a>),
    /// It has had this many deliveries without a result, and fails without a call.
    Refuse(u32),
    /// An operator has asked to dead-letter it.
    Skip,
    /// A wait was interrupted or has timed out, so the checks start again.
    Again,
    /// It is a retry whose partition is unavailable.
    Leave,
}

/// The gates for which a dispatcher has its own state.
pub(super) struct Gates {
    /// Set under a rate limit.
    tokens: Option<Tokens>,
    /// In a leased queue: the lock of the current partition.
    call_lock: Option<Arc<CallLock>>,
    /// Whether the settings make every call wait for a token, a lock or a permit.
    has_limits: bool,
}

impl Gates {
    pub(super) fn new(control: &Control) -> Self {
        let resources = control.resources();
        let rate_limit = resources.rate_limit;
        Self {
            tokens: rate_limit.map(|(calls, period)| Tokens::new(calls, period)),
            call_lock: None,
            has_limits: rate_limit.is_some()
                || resources.locks_calls
                || resources.permits.is_some(),
        }
    }

    pub(super) fn start_batch(&mut self, control: &Control) {
        if control.resources().locks_calls {
            self.call_lock = control.spec().partition.calls.get();
        }
    }

    /// Blocks until the handler may be called for the next message, or there is a reason not to call it.
    #[inline(always)]
    pub(super) fn admit(
        &mut self,
        d: &mut Delivery<'_, impl Tracker>,
        caller: &mut Caller,
        attempts: &mut RetryState,
    ) -> Step<Admit<'_>> {
        self.pass::<false>(d, caller, attempts)
    }

    #[inline(never)]
    fn wait(
        &mut self,
        d: &mut Delivery<'_, impl Tracker>,
        caller: &mut Caller,
        attempts: &mut RetryState,
    ) -> Step<Admit<'_>> {
        self.pass::<true>(d, caller, attempts)
    }

    /// Passes the gates in order. Most messages meet none, so the loop of the dispatcher contains only their conditions:
    /// without `MAY_WAIT`, the first gate that applies starts again in [`Self::wait`].
    #[inline(always)]
    fn pass<const MAY_WAIT: bool>(
        &mut self,
        d: &mut Delivery<'_, impl Tracker>,
        caller: &mut Caller,
        attempts: &mut RetryState,
    ) -> Step<Admit<'_>> {
        macro_rules! applies {
            ($condition:expr) => {{
                let applies = $condition;
                if applies && !MAY_WAIT {
                    return self.wait(d, caller, attempts);
                }
                // Constant without `MAY_WAIT`, so the compiler omits the body of the gate.
                applies && MAY_WAIT
            }};
        }

        let control = d.cx.control;
        let mut suspicion = Suspicion::None;
        if applies!(d.tracker.unfinished(d.batch, d.next).is_some()) {
            suspicion = crashes::assess(d, &mut attempts.resumed)?;
            if let Suspicion::Suspect(unfinished) = suspicion {
                // A worker returns a waiting suspect many times, which must not use a token or fetch a payload.
                drop(crashes::isolate(d, unfinished)?);
            }
        }

        let was_missing =
            applies!(attempts.calls > 0) && d.remaining()[0].location == BodyLocation::Missing;
        if was_missing || applies!(d.batch.needs_payload(d.next)) {
            d.stop_timer();
            d.fetch_payloads()?;
        }
        if applies!(self.has_limits)
            && let Some(tokens) = &mut self.tokens
            && !is_skipped_request(d, caller)
        {
            d.stop_timer();
            tokens.take(d.tracker, &mut d.cx)?;

            // Under overload, the oldest request always expires during the wait, and would waste every token.
            if is_skipped_request(d, caller) {
                tokens.put_back();
            }
        }
        let now_ms = clock::coarse_ms();
        if applies!(!is_running(control, now_ms) || d.tracker.has_dropped_messages()) {
            d.stop_timer();
            d.check_signals()?;
        }

        let mut plan = d.plan();
        if applies!(plan.partition.is_some()) {
            caller.context.retry_id = d.tracker.retry_id(d.next);
            if !self.select_partition(control, caller, plan) {
                return Ok(Admit::Leave);
            }
        }
        let has_skips = applies!(control.resources().skips.has_any());
        if !MAY_WAIT {
            return Ok(Admit::Call(Ticket::new(plan, 0, now_ms)));
        }

        if !caller.takes_batches() {
            plan.max_messages = 1;
        }
        match has_skips.then(|| find_skipped(d, plan)).flatten() {
            Some(0) => return Ok(Admit::Skip),
            Some(before) => plan.max_messages = before,
            None => {}
        }
        self.issue(d, caller, Ticket::new(plan, attempts.calls, 0), suspicion)
    }

    /// Takes what the call must hold, and checks again what may have changed during the waits. Only runs if a gate of
    /// [`Self::pass`] has applied.
    fn issue<'a>(
        &'a self,
        d: &mut Delivery<'_, impl Tracker>,
        caller: &mut Caller,
        mut ticket: Ticket<'a>,
        suspicion: Suspicion,
    ) -> Step<Admit<'a>> {
        let control = d.cx.control;
        match suspicion {
            Suspicion::Refused(unfinished) => return Ok(Admit::Refuse(unfinished)),
            Suspicion::Suspect(unfinished) => {
                if !caller.wait_for_poll(control) {
                    return Ok(Admit::Again);
                }
                ticket.isolation = crashes::isolate(d, unfinished)?;
                ticket.max_messages = 1;
            }
            Suspicion::Counted | Suspicion::None => {}
        }

        if let Some(lock) = &self.call_lock {
            match lock.acquire(|| d.stop_timer()) {
                Some(guard) => ticket.partition = Some(guard),
                None if control.spec().id == LaneId::Retry => return Ok(Admit::Leave),
                None => return Ok(Admit::Again),
            }
        }
        if let Some(permits) = &control.resources().permits {
            ticket.permit = acquire_permit(d, permits, &caller.context.interrupt);
            if ticket.permit.is_none() {
                return Ok(Admit::Again);
            }
        }
        if suspicion != Suspicion::None {
            ticket.max_messages = crashes::count_call(d, ticket.max_messages);
            ticket.is_counted = true;
        }

        // A retry also obeys the signals of its partition, which must be read after the fence too.
        let lock = self.call_lock.as_deref();
        let may_deliver = control.may_deliver() && lock.is_none_or(CallLock::is_available);
        if !may_deliver || control.has_stale_ids() || d.tracker.has_dropped_messages() {
            ticket.release(d);
            d.stop_timer();
            d.check_signals()?;
            return Ok(Admit::Again);
        }
        ticket.now_ms = clock::coarse_ms();
        Ok(Admit::Call(ticket))
    }

    /// Selects the handler and the lock for the partition of the next call. Returns `false` if that is a retry whose
    /// partition is unavailable.
    fn select_partition(&mut self, control: &Control, caller: &mut Caller, plan: CallPlan) -> bool {
        let Some(partition) = plan.partition else {
            return true;
        };

        let resources = control.resources();
        if resources.locks_calls && control.spec().id == LaneId::Retry {
            let lock = resources
                .partitions
                .find(partition)
                .and_then(|p| p.calls.get());
            let Some(lock) = lock.filter(|lock| lock.is_available()) else {
                return false;
            };
            caller.context.interrupt = Arc::clone(lock.interrupt()); // Revoking the partition cancels the call.
            self.call_lock = Some(lock);
        }

        caller.select_partition(partition);
        true
    }
}

/// Returns `true` if the lane is not signalled, and the fence allows calls at this coarse time.
#[inline(always)]
fn is_running(control: &Control, now_ms: u64) -> bool {
    let fence = &control.resources().fence;
    may_call_at(fence, &control.spec().interrupt, INTERRUPTS | PAUSE, now_ms)
}

/// Returns `true` if the next message is a request that the handler skips. If those took tokens, a backlog would
/// never end.
fn is_skipped_request(d: &Delivery<'_, impl Tracker>, caller: &Caller) -> bool {
    let message = Message::new(d.batch.bytes(), &d.remaining()[0], &caller.context);
    let replier = d.cx.control.resources().replier();
    replier.is_some_and(|replier| replier.will_skip(&message))
}

/// If an operator has asked to skip a message of the planned call, returns the number of messages before it.
fn find_skipped(d: &Delivery<'_, impl Tracker>, plan: CallPlan) -> Option<usize> {
    let skips = &d.cx.control.resources().skips;
    let len = d.remaining().len().min(plan.max_messages);
    skips.find(d.message_ref(d.next).partition, &d.remaining()[..len])
}

/// Waits for a `max_in_flight` permit. Returns `None` if interrupted.
fn acquire_permit(
    d: &mut Delivery<'_, impl Tracker>,
    permits: &Arc<Semaphore>,
    interrupt: &Interrupt,
) -> Option<Permit> {
    if let Some(permit) = permits.try_acquire() {
        return Some(permit);
    }

    d.stop_timer();
    let since = clock::now();
    let permit = permits.acquire(interrupt, INTERRUPTS | PAUSE);
    let waited = since.elapsed().as_nanos() as u64;
    let histogram = &d.cx.control.env().counters.permit_wait;
    histogram.record_shared(&DURATION_BOUNDS, waited);
    permit
}
