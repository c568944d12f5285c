//! The reply stream of one requester, and the callers that wait for it.
//!
//! One caller at a time takes the *reading* role: it uses the connection, and passes each reply to its call. The others
//! park. A lone caller therefore needs no thread switch. A background thread takes the role once a second while no
//! caller has it, to keep the stream and the clock up to date.

use std::time::Duration;

use super::{
    calls::{Calls, Ending, Wakeups},
    reader::{Events, Need, RENEW_INTERVAL, Renewal},
    server_clock::ServerClock,
};
use crate::{
    base::{
        Deadline, clock,
        sync::{Mutex, MutexGuard},
    },
    client::background_setup_deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{Interrupt, STOP},
    publisher::PooledBuffer,
    wire::ReplyEntry,
};

/// After this time without a renewal, a request waits for one. A read and a wait can each delay it for a few seconds.
const MAX_RENEWAL_AGE: Duration = Duration::from_secs(5);

/// A shorter stall holds back no request. Finding its end can take a second, while a read blocks the connection.
const MIN_STALL: Duration = Duration::from_millis(100);

/// The backoff between failed connections.
pub(super) const MIN_BACKOFF: Duration = Duration::from_millis(5);
pub(super) const MAX_BACKOFF: Duration = Duration::from_millis(250);

/// The server, as the thread with the reading role uses it. The loom models have their own.
pub(super) trait InboxLink {
    /// Sends the request for `need` if none is outstanding, and waits for bytes until the deadline at most.
    fn exchange(&mut self, need: Need, deadline: Deadline) -> Result<()>;

    /// Passes on the complete replies of the server. Does not block.
    fn dispatch(&mut self, events: &mut impl Events) -> Result<()>;

    /// Returns whether a reply counts only after a wait.
    fn needs_wait(&self) -> bool;

    /// Adds the context to a failure, and tells whether it only means that a connection attempt is still in progress.
    fn explain(&self, e: Error) -> (Error, bool);

    /// The part of a step that must not hold the lock.
    fn finish_step(&mut self, result: &Result<()>);

    /// Deletes the stream.
    fn close(&mut self);
}

pub(super) struct Inbox<L> {
    is_fenced: bool,
    state: Mutex<State<L>>,
}

struct State<L> {
    calls: Calls,
    /// `None` while a thread has the reading role.
    reading: Option<Box<Reading<L>>>,
    /// Set by each renewal, and cleared when the connection fails.
    clock: Option<ServerClock>,
    /// That of the last renewal.
    epoch: Option<u64>,
    /// Set when a wait for durability may have failed, until one succeeds. A new request would then be executed, but could
    /// not be confirmed.
    is_stalled: bool,
    /// Since when publishes have not been confirmed, on the boot clock.
    suspect_us: Option<u64>,
    /// Whether a reply counted only after a wait, at the last step.
    needs_wait: bool,
    /// The last failure of the connection, until the next renewal.
    error: Option<Error>,
}

/// What the thread with the reading role uses without the lock.
struct Reading<L> {
    link: L,
    wake: Wakeups,
}

/// A call in progress. Its reply is discarded once this is dropped.
pub(super) struct Call<'a, L> {
    inbox: &'a Inbox<L>,
    pub(super) id: u64,
}

/// Allows a request to be sent.
pub(super) struct Readiness {
    pub(super) clock: ServerClock,
    /// Identifies the reply stream for a fenced request.
    pub(super) epoch: Option<u64>,
}

impl<L: InboxLink> Inbox<L> {
    pub(super) fn new(link: L, is_fenced: bool) -> Self {
        let wake = Wakeups::new();
        Self {
            is_fenced,
            state: Mutex::new(State {
                calls: Calls::new(is_fenced),
                reading: Some(Box::new(Reading { link, wake })),
                clock: None,
                epoch: None,
                is_stalled: false,
                suspect_us: None,
                needs_wait: false,
                error: None,
            }),
        }
    }

    pub(super) fn start_call(&self, buffer: PooledBuffer) -> Call<'_, L> {
        let id = self.state.lock().calls.start(buffer);
        Call { inbox: self, id }
    }

    /// Records a publish that was not confirmed in the time that it has `waited`. If that continues, new requests are held
    /// back until a wait succeeds.
    #[cold]
    pub(super) fn suspect_stall(&self, waited: Duration) {
        let mut state = self.state.lock();
        if state.needs_wait {
            let now_us = clock::boot_us();
            let since_us = *state
                .suspect_us
                .get_or_insert(now_us.saturating_sub(waited.as_micros() as u64));
            state.is_stalled |= Duration::from_micros(now_us - since_us) >= MIN_STALL;
        }
    }

    /// The work of the background thread.
    pub(super) fn keep_alive(&self, stop: &Interrupt, connect_timeout: Duration) {
        loop {
            let age = self.state.lock().renewal_age();
            let pause = age.map_or(Duration::ZERO, |age| RENEW_INTERVAL.saturating_sub(age));
            if stop.sleep(pause.max(MAX_BACKOFF), STOP) {
                break;
            }
            self.renew(background_setup_deadline(connect_timeout));
        }

        let reading = self.state.lock().reading.take();
        if let Some(mut reading) = reading {
            reading.link.close();
        }
    }

    /// Renews the stream if that is due and no caller has the reading role.
    fn renew(&self, deadline: Deadline) {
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

    /// Takes one step in the reading role, and then makes the role free. Releases the lock meanwhile.
    fn read<'a>(
        &'a self,
        mut state: MutexGuard<'a, State<L>>,
        mut reading: Box<Reading<L>>,
        need: Need,
        deadline: Deadline,
    ) -> (MutexGuard<'a, State<L>>, Result<()>) {
        let Reading { link, wake } = &mut *reading;
        let need = if state.calls.has_unconfirmed() {
            // Replies that are held back must not be trimmed, or be joined by others that the wait does not cover.
            Need::Confirmation
        } else if state.renewal_age().is_none() {
            // A read would block the connection while new calls wait for the clock.
            Need::Renewal
        } else if state.is_stalled && link.needs_wait() {
            Need::Confirmation
        } else {
            state.end_stall(wake);
            need
        };
        drop(state);

        // The exchange can block for a second.
        wake_all(wake);
        let exchanged = link.exchange(need, deadline);

        state = self.state.lock();
        let result = exchanged.and_then(|()| link.dispatch(&mut Dispatch(&mut state, wake)));
        state.needs_wait = link.needs_wait();
        let result = result.map_err(|e| {
            let (e, is_connecting) = link.explain(e);
            state.calls.discard_unconfirmed();
            state.clock = None;

            // A reconnect that is still in progress must not hide the rejection that has caused it.
            if !is_connecting || state.rejection().is_none() {
                state.error = Some(e.clone());
            }
            e
        });

        if !wake.is_empty() || result.is_err() || need == Need::Confirmation {
            drop(state);
            wake_all(wake);
            link.finish_step(&result);
            state = self.state.lock();
        }
        state.reading = Some(reading);
        (state, result)
    }
}

fn wake_all(callers: &mut Wakeups) {
    for caller in callers.drain(..) {
        caller.notify_one();
    }
}

/// Releases the lock, and wakes a caller if the reading role is free.
fn pass_role<L>(mut state: MutexGuard<'_, State<L>>) {
    let next = match state.reading {
        Some(_) => state.calls.unpark_oldest(),
        None => None,
    };
    drop(state);

    if let Some(next) = next {
        next.notify_one();
    }
}

impl<L> State<L> {
    /// Returns `None` if the next request needs a renewal.
    fn renewal_age(&self) -> Option<Duration> {
        let settled = self.clock.filter(|clock| clock.is_settled);
        settled.map(|clock| clock.age(clock::boot_us()))
    }

    /// Returns whether the stream is known to exist.
    fn is_renewed(&self) -> bool {
        self.renewal_age().is_some_and(|age| age < MAX_RENEWAL_AGE)
    }

    fn end_stall(&mut self, wake: &mut Wakeups) {
        if std::mem::take(&mut self.is_stalled) {
            self.calls.unpark_all(wake);
        }
    }

    /// Returns the last failure if it is an error reply of the server.
    fn rejection(&self) -> Option<&Error> {
        let error = self.error.as_ref();
        error.filter(|e| e.kind() == ErrorKind::Server)
    }
}

struct Dispatch<'a, L>(&'a mut State<L>, &'a mut Wakeups);

impl<L> Events for Dispatch<'_, L> {
    fn on_renewal(&mut self, renewal: Renewal) {
        let Self(state, wake) = self;
        if !state.is_renewed() || state.epoch != renewal.epoch {
            state.calls.unpark_all(wake);
        }
        state.clock = Some(ServerClock::update(
            state.clock,
            renewal.server_us,
            renewal.local_us,
        ));
        state.epoch = renewal.epoch;
        state.is_stalled |= renewal.is_stalled;
        state.error = None;
    }

    fn on_reply(&mut self, reply: &ReplyEntry<'_>, needs_wait: bool) {
        self.0.calls.receive(reply, needs_wait, self.1);
    }

    fn on_confirmation(&mut self) {
        self.0.calls.confirm(self.1);
        self.0.suspect_us = None;
        self.0.end_stall(self.1);
    }
}

impl<L: InboxLink> Call<'_, L> {
    /// Blocks until the reply stream is known to exist. `outage` returns the error of a call that should fail at once.
    pub(super) fn wait_for_stream(
        &self,
        deadline: Deadline,
        outage: impl Fn() -> Option<Error>,
    ) -> Result<()> {
        self.wait_for_state(deadline, outage, |_| true).map(drop)
    }

    /// Like [`Self::wait_for_stream`], until a request could also be answered. Blocks only after a failure or a long pause.
    pub(super) fn wait_until_ready(
        &self,
        deadline: Deadline,
        outage: impl Fn() -> Option<Error>,
    ) -> Result<Readiness> {
        self.wait_for_state(deadline, outage, |state| {
            !state.is_stalled && !self.lacks_handler(state)
        })
    }

    fn lacks_handler(&self, state: &State<L>) -> bool {
        self.inbox.is_fenced && state.epoch.is_none() && state.is_renewed()
    }

    fn wait_for_state(
        &self,
        deadline: Deadline,
        outage: impl Fn() -> Option<Error>,
        is_suitable: impl Fn(&State<L>) -> bool,
    ) -> Result<Readiness> {
        let ready = |state: &mut State<L>, failure: Option<Error>| {
            if state.is_renewed() && is_suitable(state) {
                let epoch = state.epoch;
                return state.clock.map(|clock| Ok(Readiness { clock, epoch }));
            }

            // Connecting has already waited for as long as this call should.
            let is_final = |e: &Error| e.kind() == ErrorKind::Connect || !e.is_retryable();
            let is_reading = state.reading.is_none();
            let cause = failure.filter(is_final).and_then(|_| state.error.clone());
            cause.or_else(|| outage().filter(|_| is_reading)).map(Err)
        };

        let rejection = || self.inbox.state.lock().rejection().cloned().map(Err);
        self.wait(Need::Renewal, deadline, ready)
            .or_else(rejection)
            .unwrap_or_else(|| Err(self.timeout_error(deadline, "not sent")))
            .map_err(|e| e.with_outcome(Outcome::NotApplied))
    }

    /// Returns `None` at the deadline. No failure ends the wait earlier, because the handler could still start.
    pub(super) fn wait_for_ending(&self, deadline: Deadline) -> Option<Ending> {
        self.wait(Need::Replies, deadline, |state, _| {
            state.calls.take_ending(self.id)
        })
    }

    /// See [`Calls::is_undecided`].
    pub(super) fn is_undecided(&self) -> bool {
        self.inbox.state.lock().calls.is_undecided(self.id)
    }

    /// Reads or parks until `check` has a result. It receives the failure of this caller's last step.
    fn wait<T>(
        &self,
        need: Need,
        deadline: Deadline,
        mut check: impl FnMut(&mut State<L>, Option<Error>) -> Option<T>,
    ) -> Option<T> {
        let mut state = self.inbox.state.lock();
        let mut failure = None;
        // During an outage, connecting can fail at once. Only renewals show the start of the first handler.
        let mut must_pause = false;

        let result = loop {
            let result = check(&mut state, failure.take());
            if result.is_some() || deadline.remaining().is_zero() {
                break result;
            }

            let time = if std::mem::take(&mut must_pause) {
                deadline.remaining().min(MIN_BACKOFF)
            } else if let Some(reading) = state.reading.take() {
                let step;
                (state, step) = self.inbox.read(state, reading, need, deadline);
                failure = step.err();
                must_pause = failure.as_ref().map(Error::kind) == Some(ErrorKind::Connect)
                    || need == Need::Renewal && self.lacks_handler(&state);
                continue;
            } else {
                deadline.remaining()
            };

            state
                .calls
                .park(self.id)
                .wait_until(&mut state, clock::now() + time);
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
        let is_renewed = state.is_renewed();
        if state.calls.is_unconfirmed(self.id) || !is_renewed && state.calls.has_unconfirmed() {
            state.is_stalled = true;
            return error(", because a reply is not durable yet; check the replicas and the disk");
        }
        match &state.error {
            Some(cause) => error("").with_source(cause.clone().with_outcome(Outcome::NotApplied)),
            None if state.is_stalled => error(
                ", because earlier writes are not durable yet; check the server, its replicas and the disk",
            ),
            None if !is_renewed => error("; check the server's latency"),
            None if self.lacks_handler(&state) => {
                error(", because no transactional reply handler has served the topic; start one")
                    .unanswered()
            }
            None => {
                error("; check that a consumer with a reply handler runs and keeps up").unanswered()
            }
        }
    }
}

impl<L> Drop for Call<'_, L> {
    fn drop(&mut self) {
        self.inbox.state.lock().calls.end(self.id);
    }
}

#[cfg(all(test, loom))]
mod model;
