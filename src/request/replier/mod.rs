//! Wraps the calls of a reply handler: checks the deadline before each, and sends the reply after it.

mod failures;
mod sending;
mod transactions;

use std::{
    ops::ControlFlow,
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    answers::{Answer, Answers, RequestKey},
    backend::ReplyBackend,
    pace::Pace,
};
use crate::{
    base::{LogThrottle, lock::Mutex, log},
    client::ConsumerEnv,
    error::{Error, ErrorKind, Outcome, Result},
    handler::{Action, Failure, HandlerResult},
    message::Message,
    metrics::{LaneId, ReplyCounts},
    net::RunId,
    publisher::{PooledBuffer, Record},
    trace::{Traceparent, Tracing},
    wire::{Entry, FIRST_ID, REQUEST_HEADER, ReplyEntry, ReplyStatus, RequestHeader, StreamId},
};

/// A request can run on a reading of the clock of this age. Its drift is part of the bounds, but a jump is not.
const MAX_CLOCK_AGE: Duration = Duration::from_secs(10);

/// A request expires only on a reading of this age, which limits the readings for a backlog to ten per second.
const MAX_CLOCK_AGE_TO_EXPIRE: Duration = Duration::from_millis(100);

/// Exceeds the time by which a new reading of the clock can postpone an expiry.
const EXPIRY_MARGIN: Duration = Duration::from_millis(20);

/// A request that expired this long ago belongs to a backlog, and says nothing about the current callers.
const OLD_AFTER_MS: u64 = 60_000;

const NEEDS_TRANSACTION: &str =
    "the request needs a transactional reply handler, and has reached a plain one";

/// As much of an error as a dead letter keeps.
const MAX_REASON_BYTES: usize = 1024;

/// Connects a builder's handler to its replier, which exists only once the consumer starts.
#[derive(Clone, Default)]
pub(crate) struct ReplierSlot(Arc<OnceLock<Replier>>);

impl ReplierSlot {
    pub(crate) fn fill(
        &self,
        env: &Arc<ConsumerEnv>,
        trace: &Tracing,
        backend: Arc<dyn ReplyBackend>,
    ) {
        let replier = self.0.get_or_init(|| Replier {
            env: Arc::clone(env),
            trace: trace.clone(),
            backend,
            answers: Mutex::default(),
            pace: Mutex::default(),
            server: Mutex::default(),
            expiry_log: Mutex::default(),
            repeat_log: Mutex::default(),
            failure_log: Mutex::default(),
        });
        replier.counts();
    }

    pub(crate) fn get(&self) -> &Replier {
        self.0
            .get()
            .expect("the slot is filled before a lane starts")
    }
}

/// Shared by all lanes and workers of a consumer.
pub(crate) struct Replier {
    env: Arc<ConsumerEnv>,
    trace: Tracing,
    backend: Arc<dyn ReplyBackend>,
    answers: Mutex<Answers>,
    pace: Mutex<Pace>,
    /// The latest known server of the requests and their replies. `None` if they can have different servers.
    server: Mutex<Option<RunId>>,
    expiry_log: Mutex<LogThrottle>,
    repeat_log: Mutex<LogThrottle>,
    failure_log: Mutex<LogThrottle>,
}

impl Replier {
    /// Calls `handle` unless the request has expired or was answered, and sends its reply or rejection.
    pub(crate) fn handle<'r>(
        &self,
        message: &Message<'_>,
        handle: impl FnOnce() -> HandlerResult<Record<'r>>,
    ) -> HandlerResult {
        let Some(request) = find_request(message)? else {
            message.set_time_left(None);
            return handle().map(drop);
        };
        let time_left = match self.admit(message, &request)? {
            ControlFlow::Continue(time_left) => time_left,
            ControlFlow::Break(()) => return Ok(()),
        };

        // A slow reading of the clock can use up the timeout, and a pool then retries the request.
        if message.is_overdue() {
            message.check_cancelled()?;
        }

        let server = *self.server.lock();
        let (result, took) = self.time_call(message.id(), time_left, || {
            if request.is_fenced {
                return Ok((ReplyStatus::Failed, reason_record(NEEDS_TRANSACTION.into())));
            }
            to_reply(handle())
        });
        let (status, record) = result?;
        // A slow reply must not make a pool abandon the call and repeat it.
        message.end_timeout(&self.env);

        // A call that has seen a cancellation may have ended early, and is repeated. A rejection also checks for one,
        // because a retry or the partition's next owner may already be executing the request.
        if message.was_cancelled() || status == ReplyStatus::Rejected {
            message.check_cancelled()?;
        }

        let is_answered = self.with_entry(message, &request, status, &record, |reply| {
            Ok(self
                .sending()
                .write(message, &request, &reply, server, took)
                || self
                    .sending()
                    .send(message, &request, &reply, Answer::Reply, server, time_left))
        });
        if is_answered.map_err(|e| e.with_outcome(Outcome::Applied))? {
            Ok(())
        } else {
            Err(Failure::new(
                Action::RetryAfter(Duration::ZERO),
                server_changed(),
            ))
        }
    }

    /// Returns the time that a request has left, if the handler should be called for it.
    fn admit(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
    ) -> HandlerResult<ControlFlow<(), Duration>> {
        let Some(time_left) = self.time_to_start(message, request)? else {
            return self.skip(message).map(ControlFlow::Break);
        };
        if let Some(result) = self.repeat_answer(message, request) {
            return result.map(ControlFlow::Break);
        }

        message.set_time_left(Some(time_left));
        Ok(ControlFlow::Continue(time_left))
    }

    /// Returns a guard that reads the acknowledgements of a batch's replies when it is dropped.
    pub(crate) fn start_burst(&self) -> impl Drop {
        struct Guard<'a>(&'a Replier);
        impl Drop for Guard<'_> {
            fn drop(&mut self) {
                self.0.sending().flush();
            }
        }
        Guard(self)
    }

    /// Records the server that a lane has connected to, if it also has the reply streams.
    pub(crate) fn on_lane_connection(&self, lane: LaneId, stream: &[u8], server: Option<RunId>) {
        if lane != LaneId::Retry && !self.env.target.is_cross_slot(stream) {
            *self.server.lock() = server;
        }
    }

    pub(crate) fn failures(&self) -> failures::Failures<'_> {
        failures::Failures(self)
    }

    pub(crate) fn transactional(&self) -> transactions::Transactional<'_> {
        transactions::Transactional(self)
    }

    fn sending(&self) -> sending::Sending<'_> {
        sending::Sending(self)
    }

    /// Returns whether the handler will not be called for `message`.
    pub(crate) fn will_skip(&self, message: &Message<'_>) -> bool {
        let request = find_request(message).ok().flatten();
        request.is_some_and(|request| matches!(self.time_to_start(message, &request), Ok(None)))
    }

    /// Returns the time that a request has left, or `None` if its reply would probably be late.
    fn time_to_start(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
    ) -> HandlerResult<Option<Duration>> {
        let mut left = None;
        for max_age in [MAX_CLOCK_AGE, MAX_CLOCK_AGE_TO_EXPIRE] {
            let now = self.backend.now(message.id(), max_age);
            left = now
                .map_err(Failure::of_library)?
                .time_left(request, first_id(message, request));
            if left.is_some_and(|left| self.may_start(request, left)) {
                return Ok(left);
            }
        }

        if left.is_none() {
            self.pace.lock().record_miss();
        }
        Ok(None)
    }

    fn may_start(&self, request: &RequestHeader, left: Duration) -> bool {
        let timeout = Duration::from_micros(request.timeout_us);
        !left.is_zero() && self.pace.lock().may_start(left, timeout)
    }

    /// Returns the time that a request has left on the last reading of the clock. Does not block after
    /// [`Self::time_to_start`].
    fn time_left(&self, message: &Message<'_>, request: &RequestHeader) -> Option<Duration> {
        let now = self.backend.now(message.id(), Duration::MAX).ok()?;
        now.time_left(request, first_id(message, request))
    }

    /// Runs a call of the handler, and returns its duration too.
    fn time_call<T>(
        &self,
        id: StreamId,
        time_left: Duration,
        call: impl FnOnce() -> T,
    ) -> (T, Duration) {
        // The test consumer's clock stands still, so that its results do not depend on the machine.
        let now_us = || {
            self.backend
                .now(id, Duration::MAX)
                .map_or(0, |now| now.latest_us)
        };
        let started_us = now_us();
        let result = call();
        let took = Duration::from_micros(now_us().saturating_sub(started_us));

        let mut pace = self.pace.lock();
        pace.record_call(took);
        if took >= time_left {
            pace.record_miss();
        }
        (result, took)
    }

    /// Returns the result of a request that was already answered, in place of another call.
    fn repeat_answer(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
    ) -> Option<HandlerResult> {
        let (key, retry) = (RequestKey::new(request), message.retry_id());
        Some(match self.answers.lock().find(key, message.id(), retry)? {
            // A dead letter is committed with its message, so this server lacks it.
            Answer::Failure {
                has_dead_letter: true,
                ..
            } => Err(failed_earlier()),
            Answer::Refused => self.skip(message),
            Answer::Reply | Answer::Failure { .. } => Ok(()),
        })
    }

    #[cold]
    #[expect(clippy::unnecessary_wraps, reason = "the result of the skipped call")]
    fn skip(&self, message: &Message<'_>) -> HandlerResult {
        let now_ms = self
            .backend
            .now(message.id(), Duration::MAX)
            .map_or(0, |now| now.latest_us / 1000);
        let request = find_request(message).ok().flatten();
        let timeout_ms = request.map_or(0, |request| request.timeout_us / 1000);
        let is_old =
            now_ms.saturating_sub(message.id().ms()) > timeout_ms.saturating_add(OLD_AFTER_MS);
        let counts = self.counts();
        let counter = if is_old {
            &counts.long_expired
        } else {
            &counts.expired
        };
        counter.fetch_add(1, Relaxed);

        self.backend.on_expired(message.id());
        log::warn_throttled!(
            self.expiry_log.lock(),
            "skipped a request that cannot be answered within its timeout (event=request_expired {} partition={} id={}){suppressed}; \
             if this repeats, check the consumer's lag",
            self.env,
            message.partition(),
            message.id()
        );
        Ok(())
    }

    /// Builds the reply, and passes it to `deliver`. Fails if it exceeds a limit.
    fn with_entry<T>(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
        status: ReplyStatus,
        record: &Record<'_>,
        deliver: impl FnOnce(ReplyEntry<'_>) -> Result<T>,
    ) -> Result<T> {
        let current = self.trace.current();
        let inherited = || message.traceparent().map(|text| text.as_bytes());
        let trace = current
            .as_ref()
            .map(Traceparent::as_bytes)
            .or_else(inherited);

        // A reason has its own limit, and must be able to report this one.
        let limit = match status {
            ReplyStatus::Ok => self.env.max_entry_bytes,
            _ => usize::MAX,
        };
        let mut headers = PooledBuffer::take();
        let entry = record.to_entry(&mut headers.0, trace, limit);
        let entry = entry.map_err(|e| e.with_operation("reply"))?;

        let correlation_id = match entry.correlation_id {
            b"" => message.correlation_id().as_bytes(),
            own => own,
        };
        deliver(ReplyEntry {
            call: request.call,
            status,
            is_transactional: false,
            is_sealed: false,
            is_fenced: request.is_fenced,
            entry: Entry {
                correlation_id,
                ..entry
            },
        })
    }

    fn counts(&self) -> &ReplyCounts {
        self.env.counters.replies.get_or_init(ReplyCounts::default)
    }
}

/// Returns `None` if the message is not a request.
fn find_request(message: &Message<'_>) -> HandlerResult<Option<RequestHeader>> {
    RequestHeader::find(message.headers()).map_err(|_| invalid_request())
}

/// Returns the ID from which a request without a start counts its timeout. A replay to all consumers has a new ID.
fn first_id(message: &Message<'_>, request: &RequestHeader) -> StreamId {
    if request.start_us.is_none()
        && let Ok(Some(text)) = message.headers().get(FIRST_ID)
        && let Some(id) = StreamId::parse(text)
    {
        return id;
    }
    message.id()
}

/// Turns a rejection into a reply. Other failures are left to the error policy.
fn to_reply(result: HandlerResult<Record<'_>>) -> HandlerResult<(ReplyStatus, Record<'_>)> {
    match result {
        Ok(record) => Ok((ReplyStatus::Ok, record)),
        Err(failure) => match failure.rejection() {
            Some(rejection) => Ok((
                ReplyStatus::Rejected,
                reason_record(rejection.reason().into()),
            )),
            None => Err(failure),
        },
    }
}

fn reason_record(mut reason: String) -> Record<'static> {
    reason.truncate(reason.floor_char_boundary(MAX_REASON_BYTES));
    Record::new("", reason)
}

#[cold]
fn server_changed() -> Error {
    let reason = "Redis has failed over or restarted during the call, and may lack its writes";
    Error::new(ErrorKind::Handler, "reply", reason)
}

#[cold]
fn failed_earlier() -> Failure {
    let reason = "the request had failed before a failover or restart, and was not executed again; \
                  its caller has received the error";
    Failure::new(
        Action::DeadLetter,
        Error::new(ErrorKind::Handler, "reply", reason),
    )
}

#[cold]
fn invalid_request() -> Failure {
    let reason = format!("the header {REQUEST_HEADER} is invalid; send requests with a Requester");
    Failure::new(
        Action::DeadLetter,
        Error::new(ErrorKind::Malformed, "reply", reason),
    )
}
