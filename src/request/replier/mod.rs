//! Wraps the calls of a reply handler: checks the deadline before each, and sends the reply after it.

mod failures;

use std::{
    sync::{Arc, OnceLock, atomic::Ordering::Relaxed},
    time::Duration,
};

use super::{
    answers::{Answer, Answers, RequestKey},
    backend::{ReplyBackend, Sent},
};
use crate::{
    base::{LogThrottle, clock, lock::Mutex, log},
    error::{Error, ErrorKind, Outcome, Result},
    handler::{Action, Failure, HandlerResult},
    message::Message,
    metrics::{LaneId, ReplyCounts},
    net::RunId,
    publisher::{PooledBuffer, Record},
    services::ConsumerEnv,
    state::HandlerTransaction,
    trace::{Traceparent, Tracing},
    wire::{Entry, FIRST_ID, REQUEST_HEADER, ReplyEntry, ReplyStatus, RequestHeader, StreamId},
};

/// A request can run on a reading of the clock of this age. Its drift is part of the bounds, but a jump is not.
const MAX_CLOCK_AGE: Duration = Duration::from_secs(10);

/// A request expires only on a reading of this age, which limits the readings for a backlog to ten per second.
const MAX_CLOCK_AGE_TO_EXPIRE: Duration = Duration::from_millis(100);

/// Exceeds the time by which a new reading of the clock can postpone an expiry.
const EXPIRY_MARGIN: Duration = Duration::from_millis(20);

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
            server: Mutex::default(),
            expiry_log: Mutex::default(),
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
    /// The latest known server of the requests and their replies. `None` if they can have different servers.
    server: Mutex<Option<RunId>>,
    expiry_log: Mutex<LogThrottle>,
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
            return handle().map(drop);
        };
        let Some(time_left) = self.time_left(message, &request)? else {
            return self.skip(message);
        };
        if let Some(result) = self.repeat_answer(message, &request) {
            return result;
        }

        // A slow reading of the clock can use up the timeout, and a pool then retries the request.
        if message.is_overdue() {
            message.check_cancelled()?;
        }

        let server = *self.server.lock();
        let (status, record) = to_reply(handle())?;
        // A slow reply must not make a pool abandon the call and repeat it.
        message.end_timeout(&self.env);

        // A call that has seen a cancellation may have ended early, and is repeated. A rejection also checks for one,
        // because a retry or the partition's next owner may already be executing the request.
        if message.was_cancelled() || status == ReplyStatus::Rejected {
            message.check_cancelled()?;
        }

        let is_answered = self.with_entry(message, &request, status, &record, |reply| {
            Ok(self.send(message, &request, &reply, Answer::Reply, server, time_left))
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

    /// Records the server that a lane has connected to, if it also has the reply streams.
    pub(crate) fn on_lane_connection(&self, lane: LaneId, stream: &[u8], server: Option<RunId>) {
        if lane != LaneId::Retry && !self.env.target.is_cross_slot(stream) {
            *self.server.lock() = server;
        }
    }

    /// Like [`Self::handle`], but adds the reply to the transaction. A rejection replaces the effects of the call.
    pub(crate) fn transact<'r>(
        &self,
        message: &Message<'_>,
        transaction: &mut HandlerTransaction<'_>,
        handle: impl FnOnce(&mut HandlerTransaction<'_>) -> HandlerResult<Record<'r>>,
    ) -> HandlerResult {
        let Some(request) = find_request(message)? else {
            return handle(transaction).map(drop);
        };
        if self.time_left(message, &request)?.is_none() {
            return self.skip(message);
        }

        // Only failures are remembered. A reply is lost together with its effects, and the request must then run again.
        if let Some(result) = self.repeat_answer(message, &request) {
            return result;
        }

        let (status, record) = to_reply(handle(transaction))?;
        if status == ReplyStatus::Rejected {
            transaction.backend().discard_writes()?;
        }

        let added = self.with_entry(message, &request, status, &record, |mut reply| {
            reply.is_transactional = true;
            self.backend.add(request.stream, &reply, transaction)
        });
        added?;
        self.counts().answered.fetch_add(1, Relaxed);
        Ok(())
    }

    /// Returns whether the handler will not be called for `message`.
    pub(crate) fn has_expired(&self, message: &Message<'_>) -> bool {
        let request = find_request(message).ok().flatten();
        request.is_some_and(|request| matches!(self.time_left(message, &request), Ok(None)))
    }

    /// Returns `None` if the caller has timed out.
    fn time_left(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
    ) -> HandlerResult<Option<Duration>> {
        for max_age in [MAX_CLOCK_AGE, MAX_CLOCK_AGE_TO_EXPIRE] {
            let now = self.backend.now(message.id(), max_age);
            let now = now.map_err(Failure::of_library)?;
            if let Some(time_left) = now.time_left(request, first_id(message, request)) {
                return Ok(Some(time_left));
            }
        }
        Ok(None)
    }

    /// Returns the result of a request that was already answered, in place of another call.
    fn repeat_answer(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
    ) -> Option<HandlerResult> {
        let key = RequestKey::new(request, message.id());
        Some(match self.answers.lock().find(key, message.retry_id())? {
            // A dead letter is committed with its message, so this server lacks it.
            Answer::Failure {
                has_dead_letter: true,
                ..
            } => Err(failed_earlier()),
            Answer::Reply | Answer::Failure { .. } => Ok(()),
        })
    }

    #[cold]
    #[expect(clippy::unnecessary_wraps, reason = "the result of the skipped call")]
    fn skip(&self, message: &Message<'_>) -> HandlerResult {
        self.counts().expired.fetch_add(1, Relaxed);
        self.backend.on_expired(message.id());
        log::warn_throttled!(
            self.expiry_log.lock(),
            "skipped a request whose caller has timed out (event=request_expired {} partition={} id={}){suppressed}; \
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
            ReplyStatus::Rejected | ReplyStatus::Failed => usize::MAX,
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
            entry: Entry {
                correlation_id,
                ..entry
            },
        })
    }

    /// Sends `reply`, and remembers it if the caller may receive it. Returns `false` if the request must run again,
    /// because `server` was replaced first.
    ///
    /// A lost reply is only a timeout for the caller. A failure of the call would execute the request again.
    fn send(
        &self,
        message: &Message<'_>,
        request: &RequestHeader,
        reply: &ReplyEntry<'_>,
        answer: Answer,
        server: Option<RunId>,
        time_left: Duration,
    ) -> bool {
        let mut sent = self.backend.send(request.stream, reply, server, time_left);
        if let Ok(Sent::Withheld {
            successor,
            may_be_stored,
        }) = sent
        {
            *self.server.lock() = Some(successor); // The lane may not notice before the end of its batch.
            if !may_be_stored {
                return false;
            }
            sent = Err(server_changed().with_outcome(Outcome::Unknown));
        }

        if !sent
            .as_ref()
            .is_err_and(|e| e.outcome() == Outcome::NotApplied)
        {
            let key = RequestKey::new(request, message.id());
            let now_ms = clock::coarse_ms();
            let expires_ms = now_ms.saturating_add(clock::ceil_ms(time_left + EXPIRY_MARGIN));
            self.answers.lock().insert(key, answer, now_ms, expires_ms);
        }
        let Err(e) = sent else {
            let is_in_time = matches!(self.time_left(message, request), Ok(Some(_)));
            let counts = self.counts();
            let counter = if is_in_time {
                &counts.answered
            } else {
                &counts.late
            };
            counter.fetch_add(1, Relaxed);
            return true;
        };

        self.counts().unsent.fetch_add(1, Relaxed);
        log::error_throttled!(
            self.failure_log.lock(),
            "cannot send a reply, so its caller times out: {e} (event=reply_failed {} partition={} id={}){suppressed}",
            self.env,
            message.partition(),
            message.id()
        );
        true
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
