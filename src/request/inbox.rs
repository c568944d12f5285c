//! The reply stream of one requester, and the callers that wait for it.
//!
//! One caller at a time takes the *reading* role: it uses the connection, and passes each reply to its call. The others
//! park. A lone caller therefore needs no thread switch. A background thread takes the role once a second while no
//! caller has it, to keep the stream and the clock up to date.

use std::{
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    calls::{Calls, Wakeups},
    reader::{Events, Need, RENEW_INTERVAL, Reader},
    reply::Reply,
    server_clock::ServerClock,
};
use crate::{
    base::{
        Deadline, LogThrottle, clock, exponential,
        lock::{Mutex, MutexGuard},
        log, random,
    },
    config::Durability,
    error::{Error, ErrorKind, Outcome, Result},
    net::{Dialer, Interrupt, STOP, Target},
    publisher::{PooledBuffer, PublishContext},
    services::background_setup_deadline,
    wire::{ReplyEntry, ReplyStreamName},
};

/// After this time without a renewal, a request waits for one. A read and a wait can each delay it for a few seconds.
const MAX_RENEWAL_AGE: Duration = Duration::from_secs(5);

/// The backoff between failed connections.
const MIN_BACKOFF: Duration = Duration::from_millis(5);
const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// A failure after this long without one is retried at once.
const FAILURE_WINDOW: Duration = Duration::from_secs(2);

pub(super) struct Inbox {
    pub(super) name: ReplyStreamName,
    key: Box<[u8]>,
    /// Its target is the server of the reply stream.
    pub(super) context: PublishContext,
    state: Mutex<State>,
    /// Stops the background thread.
    pub(super) interrupt: Interrupt,
}

struct State {
    calls: Calls,
    /// `None` while a thread has the reading role.
    reading: Option<Box<Reading>>,
    /// Set by each renewal, and cleared when the connection fails.
    clock: Option<ServerClock>,
    /// The last failure of the connection, until the next renewal.
    error: Option<Error>,
}

/// What the thread with the reading role uses without the lock.
#[derive(Default)]
struct Reading {
    reader: Option<Reader>,
    dialer: Dialer,
    wake: Wakeups,
    /// The number of failures in a row, and the time of the last.
    failures: Option<(u32, Instant)>,
    log_throttle: LogThrottle,
}

/// A call in progress. Its reply is discarded once this is dropped.
pub(super) struct Call<'a> {
    inbox: &'a Inbox,
    pub(super) id: u64,
}

impl Inbox {
    /// Does not connect.
    pub(super) fn new(context: PublishContext) -> Arc<Self> {
        let name = ReplyStreamName::new(random::bytes());
        let prefix = context.topic.keys.replies_prefix(&context.topic.name);

        Arc::new(Self {
            key: [prefix.as_bytes(), name.as_bytes()].concat().into(),
            name,
            context,
            state: Mutex::new(State {
                calls: Calls::default(),
                reading: Some(Box::default()),
                clock: None,
                error: None,
            }),
            interrupt: Interrupt::default(),
        })
    }

    pub(super) fn start_call(&self) -> Call<'_> {
        let buffer = PooledBuffer::take();
        let id = self.state.lock().calls.start(buffer);
        Call { inbox: self, id }
    }

    /// The work of the background thread.
    pub(super) fn keep_alive(&self) {
        loop {
            let age = self.state.lock().renewal_age();
            let pause = age.map_or(Duration::ZERO, |age| RENEW_INTERVAL.saturating_sub(age));
            if self.interrupt.sleep(pause.max(MAX_BACKOFF), STOP) {
                break;
            }

            let deadline = background_setup_deadline(self.context.connect_timeout);
            let mut state = self.state.lock();
            while state.renewal_age().is_none_or(|age| age >= RENEW_INTERVAL)
                && !deadline.remaining().is_zero()
                && let Some(reading) = state.reading.take()
            {
                let result;
                (state, result) = self.read(state, reading, Need::Renewal, deadline);
                if result.is_err() {
                    break;
                }
            }
            pass_role(state);
        }

        let reading = self.state.lock().reading.take();
        if let Some(reader) = reading.and_then(|reading| reading.reader) {
            reader.close();
        }
    }

    /// Takes one step in the reading role, and then makes the role free. Releases the lock meanwhile.
    fn read<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        mut reading: Box<Reading>,
        need: Need,
        deadline: Deadline,
    ) -> (MutexGuard<'a, State>, Result<()>) {
        let need = if state.calls.has_unconfirmed() {
            // Replies that are held back must not be trimmed, or be joined by others that the wait does not cover.
            Need::Confirmation
        } else if state.renewal_age().is_none() {
            // A read would block the connection while new calls wait for the clock.
            Need::Renewal
        } else {
            need
        };
        drop(state);

        let exchanged = self.exchange(&mut reading, need, deadline);

        state = self.state.lock();
        let Reading { reader, wake, .. } = &mut *reading;
        let state_ref = &mut *state;
        let result = exchanged.and_then(|()| match reader {
            Some(reader) => reader.dispatch(&mut Dispatch(state_ref, wake)),
            None => Ok(()),
        });

        let result = result.map_err(|e| self.add_context(e));
        if let Err(e) = &result {
            state.calls.discard_unconfirmed();
            state.clock = None;

            // A reconnect that is still in progress must not hide the rejection that has caused it.
            let is_connecting = e.kind() == ErrorKind::Connect && self.target().outage().is_none();
            if !is_connecting || state.rejection().is_none() {
                state.error = Some(e.clone());
            }
        }

        if !reading.wake.is_empty() || result.is_err() || need == Need::Confirmation {
            MutexGuard::unlocked(&mut state, || reading.finish_step(&result));
        }
        state.reading = Some(reading);
        (state, result)
    }

    fn exchange(&self, reading: &mut Reading, need: Need, deadline: Deadline) -> Result<()> {
        if need != Need::Confirmation {
            reading.reader.take_if(|reader| reader.is_expiring());
        }

        if let Some(reader) = &mut reading.reader {
            return reader.exchange(need, deadline);
        }
        if !reading.back_off(deadline) {
            return Ok(());
        }

        let dialer = &mut reading.dialer;
        let connection = self
            .context
            .dial(dialer, self.target(), None, None, deadline)?;
        let reader = Reader::new(connection, &self.key, self.durability());
        reading.reader.insert(reader).exchange(need, deadline)
    }

    fn target(&self) -> &Target {
        &self.context.target
    }

    fn durability(&self) -> Durability {
        self.context.topic.settings.durability()
    }

    /// Also passes a redirect on to routing.
    #[cold]
    fn add_context(&self, e: Error) -> Error {
        let e = e.with_operation("read replies").with_key(&self.key);
        self.target().add_context(e)
    }
}

/// Releases the lock, and wakes a caller if the reading role is free.
fn pass_role(mut state: MutexGuard<'_, State>) {
    let next = match state.reading {
        Some(_) => state.calls.unpark_oldest(),
        None => None,
    };
    drop(state);

    if let Some(next) = next {
        next.notify_one();
    }
}

impl State {
    /// Returns `None` if the next request needs a renewal.
    fn renewal_age(&self) -> Option<Duration> {
        let settled = self.clock.filter(|clock| clock.is_settled);
        settled.map(|clock| clock.age(clock::boot_us()))
    }

    /// Returns whether a request can be sent.
    fn is_ready(&self) -> bool {
        self.renewal_age().is_some_and(|age| age < MAX_RENEWAL_AGE)
    }

    /// Returns the last failure if it is an error reply of the server.
    fn rejection(&self) -> Option<&Error> {
        let error = self.error.as_ref();
        error.filter(|e| e.kind() == ErrorKind::Server)
    }
}

impl Reading {
    /// Sleeps before a new connection. Returns `false` if the deadline comes first.
    fn back_off(&self, deadline: Deadline) -> bool {
        let Some((failures @ 2.., at)) = self.failures else {
            return true;
        };

        let delay = clock::until(at + exponential(failures - 1, MIN_BACKOFF, MAX_BACKOFF, 0));
        let remaining = deadline.remaining();
        Interrupt::default().pause(delay.min(remaining));
        delay < remaining
    }

    /// The part of a step that must not hold the lock.
    fn finish_step(&mut self, result: &Result<()>) {
        for caller in self.wake.drain(..) {
            caller.notify_one();
        }
        if let Some(reader) = &self.reader {
            reader.log_refusal();
        }

        let Err(e) = result else {
            return;
        };
        // Connecting limits its own rate.
        if self.reader.take().is_some() || e.kind() != ErrorKind::Connect {
            let recent = self
                .failures
                .filter(|(_, at)| at.elapsed() < FAILURE_WINDOW);
            self.failures = Some((recent.map_or(1, |(n, _)| n.saturating_add(1)), clock::now()));
        }
        if !e.is_outage() && !e.is_outage_or_shutdown() {
            log::warn_throttled!(
                self.log_throttle,
                "cannot read replies, retrying: {e} (event=reply_read_failed){suppressed}"
            );
        }
    }
}

struct Dispatch<'a>(&'a mut State, &'a mut Wakeups);

impl Events for Dispatch<'_> {
    fn on_renewal(&mut self, server_us: u64, local_us: Range<u64>) {
        let Self(state, wake) = self;
        if !state.is_ready() {
            state.calls.unpark_all(wake);
        }
        state.clock = Some(ServerClock::update(state.clock, server_us, local_us));
        state.error = None;
    }

    fn on_reply(&mut self, reply: &ReplyEntry<'_>, needs_wait: bool) {
        self.0.calls.receive(reply, needs_wait, self.1);
    }

    fn on_confirmation(&mut self) {
        self.0.calls.confirm(self.1);
    }
}

impl Call<'_> {
    /// Returns the server's clock once the reply stream is known to exist. Blocks only after a failure or a long pause.
    pub(super) fn wait_until_ready(&self, deadline: Deadline) -> Result<ServerClock> {
        let target = self.inbox.target();
        let ready = |state: &mut State, failure: Option<Error>| {
            if state.is_ready() {
                return state.clock.map(Ok);
            }

            // Connecting has already waited for as long as this call should.
            let is_final = |e: &Error| e.kind() == ErrorKind::Connect || !e.is_retryable();
            let is_reading = state.reading.is_none();
            let outage = || target.fast_failure(deadline).filter(|_| is_reading);
            let cause = failure.filter(is_final).and_then(|_| state.error.clone());
            cause.or_else(outage).map(Err)
        };

        let rejection = || self.inbox.state.lock().rejection().cloned().map(Err);
        self.wait(Need::Renewal, deadline, ready)
            .or_else(rejection)
            .unwrap_or_else(|| Err(self.timeout_error(deadline, "not sent")))
            .map_err(|e| e.with_outcome(Outcome::NotApplied))
    }

    /// Returns `None` at the deadline. No failure ends the wait earlier, because the handler could still start.
    pub(super) fn wait_for_reply(&self, deadline: Deadline) -> Option<Result<Reply>> {
        self.wait(Need::Replies, deadline, |state, _| {
            state.calls.take_result(self.id)
        })
    }

    /// Reads or parks until `check` has a result. It receives the failure of this caller's last step.
    fn wait<T>(
        &self,
        need: Need,
        deadline: Deadline,
        mut check: impl FnMut(&mut State, Option<Error>) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.inbox.state.lock();
        let mut failure = None;

        let result = loop {
            let is_connecting = failure.as_ref().map(Error::kind) == Some(ErrorKind::Connect);
            let result = check(&mut state, failure.take());
            if result.is_some() || deadline.remaining().is_zero() {
                break result;
            }

            // During an outage, connecting can fail at once.
            let time = if is_connecting {
                deadline.remaining().min(MIN_BACKOFF)
            } else if let Some(reading) = state.reading.take() {
                let step;
                (state, step) = self.inbox.read(state, reading, need, deadline);
                failure = step.err();
                continue;
            } else {
                deadline.remaining()
            };

            state.calls.park(self.id).wait_for(&mut state, time);
            state.calls.unpark(self.id);
        };

        pass_role(state);
        result
    }

    /// Creates the error for a call that has reached its deadline. `summary` is the start of the message.
    #[cold]
    pub(super) fn timeout_error(&self, deadline: Deadline, summary: &str) -> Error {
        let mut state = self.inbox.state.lock();
        let ms = clock::ceil_ms(deadline.timeout());
        let error = |cause: &str| {
            let reason = format!("{summary} within {ms} ms{cause}");
            Error::new(ErrorKind::Timeout, "request", reason)
        };

        // A long wait for one commit also holds back the renewals, and so the other calls.
        let is_ready = state.is_ready();
        if state.calls.is_unconfirmed(self.id) || !is_ready && state.calls.has_unconfirmed() {
            return error(", because a reply is not durable yet; check the replicas and the disk");
        }
        match &state.error {
            Some(cause) => error("").with_source(cause.clone().with_outcome(Outcome::NotApplied)),
            None if !is_ready => error("; check the server's latency"),
            None => error("; check that a consumer with a reply handler runs and keeps up"),
        }
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.inbox.state.lock().calls.end(self.id);
    }
}
