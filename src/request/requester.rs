//! The handle that makes requests.

use std::{fmt, sync::Arc, time::Duration};

use super::{
    calls::Ending,
    inbox::{Call, Inbox, Readiness},
    link::RedisLink,
    outcome::Canceller,
    reply::Reply,
};
use crate::{
    base::{
        Deadline, TICK_MS, clock, random,
        thread::{ThreadRole, spawn},
    },
    client::Context,
    config::AclRole,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::RequestCounts,
    net::{Interrupt, STOP},
    publisher::{PooledBuffer, PublishContext, Publisher, Record},
    wire::{MAX_REQUEST_BYTES, REQUEST_HEADER, ReplyStreamName, RequestHeader},
};

const MAX_TIMEOUT: Duration = Duration::from_hours(1);

/// Publishes requests to one topic, and waits for their replies. See [requests](crate::guide::work_queues#requests).
///
/// Created by [`Streams::requester`](crate::Streams::requester) or
/// [`Streams::transactional_requester`](crate::Streams::transactional_requester). Create it once and share it between
/// threads. Cloning is cheap. A requester and its clones have one reply stream, one connection that reads it, and one
/// background thread. A transactional requester also has a connection for each concurrent cancellation, and at least one.
/// Dropping the last clone releases them.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// use std::time::Duration;
/// use streamlane::{Record, Streams};
///
/// let quotes = Streams::connect("redis://127.0.0.1:6379")?.requester("quotes")?;
/// let request = Record::json("GetQuote", "EURUSD")?;
/// let price: f64 = quotes.request(&request, Duration::from_millis(50))?.json()?;
/// # Ok(()) }
/// ```
///
#[doc = include_str!("../docs/links.txt")]
#[doc = include_str!("reply_streams.md")]
#[derive(Clone)]
pub struct Requester(Arc<Shared>);

struct Shared {
    publisher: Publisher,
    /// Its target is the server of the reply stream.
    context: Arc<PublishContext>,
    stream: ReplyStreamName,
    inbox: Arc<Inbox<RedisLink>>,
    /// Set if the requests are fenced.
    canceller: Option<Canceller>,
    /// Stops the background thread.
    stop: Arc<Interrupt>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        if !self.context.target.process().is_forked() {
            self.stop.set(STOP);
        }
    }
}

impl Requester {
    /// `open` creates the publisher of a context.
    pub(crate) fn new(
        client: &Context,
        topic: &str,
        is_fenced: bool,
        open: impl FnOnce(PublishContext) -> Result<Publisher>,
    ) -> Result<Self> {
        let context = |name| PublishContext::new(client, name, AclRole::Requester, topic);
        let publisher = open(context("streams-pub")?)?;
        let context = Arc::new(context("streams-replies")?);
        let stream = ReplyStreamName::new(random::bytes());
        let inbox = Arc::new(Inbox::new(
            RedisLink::new(&context, stream, is_fenced),
            is_fenced,
        ));

        // During an outage, the background thread continues.
        let timeout = context.connect_timeout;
        if client.setups.is_available(&context.target) {
            let deadline = Deadline::after(timeout);
            let call = inbox.start_call(PooledBuffer::take());
            match call.wait_for_stream(deadline, || context.target.fast_failure(deadline)) {
                Err(e) if e.is_denied() => return Err(e),
                _ => {}
            }
        }

        let stop = Arc::<Interrupt>::default();
        let shared = Shared {
            publisher,
            canceller: is_fenced.then(|| Canceller::connect(client, &context, stream)),
            context,
            stream,
            inbox: Arc::clone(&inbox),
            stop: Arc::clone(&stop),
        };
        spawn(ThreadRole::Background("replies"), move || {
            inbox.keep_alive(&stop, timeout);
        })?;
        let requester = Self(Arc::new(shared));
        requester.counts();
        Ok(requester)
    }

    /// Returns the topic name.
    pub fn topic(&self) -> &str {
        self.0.publisher.topic()
    }

    /// Publishes `record`, and blocks until its reply arrives, for at most `timeout`.
    ///
    /// The request is an ordinary message, in order with its key. **A reply handler does not start it after the
    /// timeout, and a transactional one does not commit it.** A plain handler's call that has started by then runs to
    /// its end, and its reply is discarded.
    ///
    /// Without a reply, a [transactional requester](crate::Streams::transactional_requester) then finds the outcome. That
    /// takes a few round trips, and up to `publish_timeout` during an outage.
    ///
    /// `timeout` covers all steps, in place of `publish_timeout`, and is limited to an hour. Below a second, it is
    /// accurate to about a millisecond. The request has one more header, which counts towards the limits of
    /// [`Record::header`]. A call does not allocate in steady state, unless the record has more than three headers or
    /// owns one.
    ///
    /// # Errors
    ///
    /// | Kind | [Outcome](Error::outcome) | Meaning |
    /// |---|---|---|
    /// | [`Rejected`](ErrorKind::Rejected) | `NotApplied` | A transactional handler has [rejected](crate::Failure::reject) the request, which is final |
    /// | `Rejected` | `Unknown` | A plain handler has rejected it. After a crash, another call can execute it |
    /// | [`Handler`](ErrorKind::Handler) | `Unknown` | The handler has failed, and no retry is due within the timeout |
    /// | [`Timeout`](ErrorKind::Timeout) | `Unknown` | The request was sent, and may have been executed |
    /// | `Timeout`, or an error of [`Publisher::send`] | `NotApplied` | The request was not stored, so a retry is safe |
    ///
    /// For a transactional requester, `Handler` and `Timeout` have the outcome `NotApplied` once the request is certain to
    /// have no effect. See [the outcomes](crate::guide::work_queues#outcomes).
    ///
    /// Returns [`ErrorKind::Argument`] if the record has a dedupe ID, because a repeated request would get no reply.
    pub fn request(&self, record: &Record<'_>, timeout: Duration) -> Result<Reply> {
        let context = &self.0.context;
        context.target.process().check()?;

        let started = clock::now();
        let deadline = Deadline::after(timeout.min(MAX_TIMEOUT));
        let result = check_request(record, timeout).and_then(|()| self.call(record, deadline));

        self.counts().record(
            started.elapsed(),
            result.as_ref().err(),
            self.0.canceller.is_some(),
        );
        result.map_err(|e| match e.key() {
            Some(_) => e,
            None => context.target.add_context(e.with_key(self.topic())),
        })
    }

    fn counts(&self) -> &RequestCounts {
        let counts = &self.0.context.counts;
        counts.requests.get_or_init(RequestCounts::default)
    }

    fn call(&self, record: &Record<'_>, deadline: Deadline) -> Result<Reply> {
        let call = self.0.inbox.start_call(PooledBuffer::take());
        let (header, epoch) = self.prepare(&call, deadline)?;

        let mut text = [0; MAX_REQUEST_BYTES];
        let request = record.with_first_header(REQUEST_HEADER, header.encode(&mut text));
        let unconfirmed = match self.0.publisher.send_within(&request, deadline) {
            Ok(_) => None,
            Err(e) if e.outcome() == Outcome::NotApplied && !e.was_sent() => return Err(e),
            // The request may be stored, and a reply would show that.
            Err(e) => {
                self.0
                    .inbox
                    .suspect_stall(deadline.timeout().saturating_sub(deadline.remaining()));
                Some(e)
            }
        };

        let e = match (call.wait_for_ending(deadline), unconfirmed) {
            (Some(Ending::Reply(result)), _) => return result,
            (Some(Ending::Failed(e)), _) => e,
            (_, Some(cause)) => lost_reply_error(deadline.timeout()).with_source(cause),
            (_, None) => call.timeout_error(deadline, "no reply"),
        };
        match self.0.canceller.as_ref().zip(epoch) {
            Some((canceller, epoch)) => canceller.settle(&call, epoch, deadline, e),
            None => Err(e.with_outcome(Outcome::Unknown)),
        }
    }

    /// Returns a header whose deadline is not later than that of the call, however late the request is stored. Also
    /// returns the epoch of the reply stream.
    fn prepare(
        &self,
        call: &Call<'_, RedisLink>,
        deadline: Deadline,
    ) -> Result<(RequestHeader, Option<u64>)> {
        // The publisher does not see this failure, so the health check would miss it.
        let PublishContext { counts, target, .. } = &*self.0.context;
        let ready = call.wait_until_ready(deadline, || target.fast_failure(deadline));
        let Readiness {
            clock: server,
            epoch,
        } = ready.inspect_err(|e| counts.record_error(e))?;
        let start_us = server.at(clock::boot_us()).earliest_us;

        let mut left = deadline.remaining();
        if !deadline.is_short() {
            left = left.saturating_sub(Duration::from_millis(TICK_MS));
        }
        if left.is_zero() {
            return Err(not_sent_error(deadline.timeout()));
        }

        let header = RequestHeader {
            stream: self.0.stream,
            call: call.id,
            timeout_us: left.as_micros() as u64,
            start_us: Some(start_us),
            is_fenced: self.0.canceller.is_some(),
        };
        Ok((header, epoch))
    }
}

/// Runs the checks that a publisher does not.
pub(crate) fn check_request(record: &Record<'_>, timeout: Duration) -> Result<()> {
    if record.dedupe_marker().is_some() {
        let reason = "a request cannot have a dedupe id; detect a repeated request in its handler";
        return Err(Error::new(ErrorKind::Argument, "request", reason));
    }
    if timeout.is_zero() {
        return Err(not_sent_error(timeout));
    }
    Ok(())
}

#[cold]
fn not_sent_error(timeout: Duration) -> Error {
    let reason = format!("not sent, because the timeout of {timeout:?} has already passed");
    Error::new(ErrorKind::Timeout, "request", reason)
}

/// Creates the error for a stored request that its handler has not answered.
#[cfg(feature = "testing")]
pub(crate) fn no_reply_error(timeout: Duration) -> Error {
    lost_reply_error(timeout).unanswered()
}

/// Creates the error for a request that has no reply during an outage.
#[cold]
pub(crate) fn lost_reply_error(timeout: Duration) -> Error {
    let reason = format!("no reply within {} ms", clock::ceil_ms(timeout));
    Error::new(ErrorKind::Timeout, "request", reason).with_outcome(Outcome::Unknown)
}

impl fmt::Debug for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Requester")
            .field("topic", &self.topic())
            .field("endpoint", &self.0.context.target.endpoint())
            .finish_non_exhaustive()
    }
}

/// Makes requests to one topic.
///
/// Take an `impl Request` or store an `Arc<dyn Request>`, so that [unit tests](crate::guide::tutorial#test-without-redis) can pass a
/// `testing::MemoryRequester` instead of a [`Requester`].
pub trait Request: Send + Sync {
    /// Publishes a request, and blocks until its reply arrives, for at most `timeout`.
    ///
    /// # Errors
    ///
    /// See [`Requester::request`].
    fn request(&self, record: &Record<'_>, timeout: Duration) -> Result<Reply>;
}

impl Request for Requester {
    fn request(&self, record: &Record<'_>, timeout: Duration) -> Result<Reply> {
        self.request(record, timeout)
    }
}

/// Implements [`Request`] for pointers to an `R`.
macro_rules! forward {
    ($($pointer:ty),+) => {$(
        impl<R: Request + ?Sized> Request for $pointer {
            fn request(&self, record: &Record<'_>, timeout: Duration) -> Result<Reply> {
                R::request(self, record, timeout)
            }
        }
    )+};
}

forward!(&R, Box<R>, Arc<R>);
