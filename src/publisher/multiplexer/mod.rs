//! Multiplexes concurrent callers over one connection, without a background thread.
//!
//! Each caller queues a command and a pending request. Waiting callers take on two roles. The
//! *writer* sends its own command, then everything queued in the meantime in one write. The
//! *reader* matches each reply to the oldest pending request. An uncontended caller performs both
//! roles in turn.
//!
//! A single caller therefore needs no thread switch, and concurrent callers share writes. A mutex around the connection
//! would allow only one publish per round trip.
//!
//! If the server has replicas, each write ends with a *wait*, whose reply confirms all earlier commands. A wait blocks
//! the commands behind it, so calls that arrive meanwhile stay queued, and form the next write. A wait that ends without
//! confirming is repeated alone, because a lagging replica would never catch up with a wait behind ever newer commands.
//!
//! Invariants:
//!
//! - One lock guards all state and is never held during I/O. Removing a request and completing its
//!   waiter are atomic.
//! - Roles are passed only to *parked* callers, so a caller blocked in one role is never assigned
//!   the other.
//! - The writer role goes to a caller whose command or next wait is still unsent, so its reply cannot arrive
//!   first. The reader role goes to a caller that needs an outstanding reply. Every parked caller can take
//!   one of the two, so no writer has to continue past its deadline.
//! - Queued and unconfirmed calls always have a writer, or an outstanding wait. A caller awaiting a reply always has a reader, or a
//!   writer that will become the reader.
//! - If the connection fails during a write, the writer determines the outcome of the commands in
//!   that write.
//! - A caller that times out leaves its request in place, so that its reply is discarded.
//! - The reader fails the connection once requests have waited for `max_silence` without any reply. The
//!   deadlines of the callers do not affect this limit, but a longer wait does.
//!
//! `state` has the data under the lock, and `waiter` the slot in which a caller parks.

mod state;
mod waiter;

use std::{
    mem,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

pub(super) use self::waiter::Waiter;
use self::{
    state::{ConnectionStatus, MultiplexerState},
    waiter::WaiterState,
};
use crate::{
    base::{
        Deadline, MIN_SILENCE, TICK_MS, clock,
        sync::{Mutex, MutexGuard, Ordering},
    },
    error::{Error, ErrorKind, Outcome, Result},
    net::IDLE_CHECK_MS,
    wire::resp::{Head, RawReply, ReplyReader, invalid_reply},
};

/// The replies on a shared connection are IDs and errors.
const MAX_REPLY_BYTES: usize = 1 << 20;

/// The connection under a multiplexer. A trait so that tests can replace it.
pub(super) trait Transport {
    /// The parsed reply.
    type Reply;

    /// Writes all of `bytes` within `timeout`. An error includes the number of bytes written.
    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)>;

    /// Reads available bytes. Returns `None` on timeout, or earlier.
    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>>;

    /// Checks that an idle connection is open and has no unexpected data.
    fn check_idle(&self) -> Result<()>;

    /// Closes the connection after `timeout` without a reply, unblocking all I/O.
    fn close_on_timeout(&self, timeout: Duration) -> Error;

    /// Closes the connection after an error.
    fn shutdown(&self);

    /// Parses a reply. The flag is `true` if the connection must not accept new calls.
    fn parse_reply(&self, reply: Head, text: &[u8]) -> (Result<Self::Reply>, bool);

    /// Returns whether the next write must end with a wait.
    fn needs_wait(&self) -> bool;

    /// Appends a wait, and returns how long the server may take for it.
    fn encode_wait(&self, out: &mut Vec<u8>) -> Duration;

    /// Called before a read that expects only the reply to a wait. May block until that arrives, for up to `timeout`.
    fn watch_wait(&self, _timeout: Duration) {}

    /// Returns whether the reply to a wait confirms the earlier commands. An error fails the connection.
    fn parse_wait(&self, reply: RawReply<'_>) -> Result<bool>;
}

/// Larger queue buffers are freed after use.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;

pub(super) struct Multiplexer<T: Transport> {
    transport: T,
    state: Mutex<MultiplexerState<T::Reply>>,
    /// Locked only by the reader.
    reader_state: Mutex<ReaderState<T::Reply>>,
    max_silence: Duration,
    /// Coarse time of the last read, or of the first request after an idle period. Written under the state lock.
    last_active_ms: AtomicU64,
    /// How long the outstanding wait may take, or 0. Written under the state lock.
    wait_ms: AtomicU64,
}

struct ReaderState<A> {
    replies: ReplyReader,
    /// Waiters to wake after releasing the state lock.
    to_wake: Vec<Arc<Waiter<A>>>,
    /// Whether the last read has left only the reply to a wait outstanding.
    is_wait_next: bool,
}

/// The parameters of one call.
struct Call<'a, A> {
    waiter: &'a Arc<Waiter<A>>,
    deadline: Deadline,
}

type Guard<'a, A> = MutexGuard<'a, MultiplexerState<A>>;

impl<T: Transport> Multiplexer<T> {
    pub(super) fn new(transport: T, max_silence: Duration) -> Self {
        Self {
            transport,
            state: Mutex::new(MultiplexerState::new()),
            reader_state: Mutex::new(ReaderState {
                replies: ReplyReader::with_limit(MAX_REPLY_BYTES),
                to_wake: Vec::with_capacity(16),
                is_wait_next: false,
            }),
            max_silence,
            last_active_ms: AtomicU64::new(clock::coarse_ms()),
            wait_ms: AtomicU64::new(0),
        }
    }

    pub(super) fn transport(&self) -> &T {
        &self.transport
    }

    /// Returns whether new calls are rejected.
    pub(super) fn is_closed(&self) -> bool {
        !matches!(self.state.lock().status, ConnectionStatus::Open)
    }

    /// Restarts the measurement of silence, and returns the milliseconds since the last activity.
    fn mark_active(&self) -> u64 {
        let now_ms = clock::coarse_ms();
        let previous_ms = self.last_active_ms.load(Ordering::Relaxed);
        self.last_active_ms.store(now_ms, Ordering::Relaxed);
        now_ms.saturating_sub(previous_ms)
    }

    /// Returns how much longer the connection may stay silent. Like [`Deadline::io_timeout`], it is constant at first.
    fn silence_left(&self) -> Duration {
        let silent_ms =
            clock::coarse_ms().saturating_sub(self.last_active_ms.load(Ordering::Relaxed));
        if silent_ms <= TICK_MS {
            return self.silence_limit();
        }
        self.silence_limit()
            .saturating_sub(Duration::from_millis(silent_ms))
    }

    fn silence_limit(&self) -> Duration {
        match self.wait_ms.load(Ordering::Relaxed) {
            0 => self.max_silence,
            ms => self
                .max_silence
                .max(Duration::from_millis(ms) + MIN_SILENCE),
        }
    }

    /// Sends a command and waits for its reply. Returns `None` if new calls are rejected.
    ///
    /// # Errors
    ///
    /// Returns errors from [`Transport::parse_reply`], connection failures and timeouts. The outcome is
    /// [`NotApplied`](Outcome::NotApplied) if the command was not fully written. A timeout that a wait has caused is
    /// [`NotDurable`](ErrorKind::NotDurable). If the call fails after its reply, [`Waiter::take_unconfirmed`] has that.
    pub(super) fn call(
        &self,
        waiter: &Arc<Waiter<T::Reply>>,
        command: &[u8],
        deadline: Deadline,
    ) -> Option<Result<T::Reply>> {
        let mut state = self.state.lock();
        if !matches!(state.status, ConnectionStatus::Open) {
            return None;
        }

        let call = Call { waiter, deadline };
        let check_idle = if state.pending.is_empty() {
            let idle_ms = self.mark_active();
            idle_ms > IDLE_CHECK_MS
        } else {
            false
        };

        state.push(command.len(), waiter);

        if state.has_writer || state.wait_end.is_some() {
            state.queue.extend_from_slice(command);
        } else if self.transport.needs_wait() {
            state.has_writer = true;
            state.queue.extend_from_slice(command);
            state = self.write_queue(state, &call, check_idle);
        } else {
            // Yielding here would let more callers share the write, but beside a busy thread it costs a time slice.
            state.has_writer = true;
            state = self.write(state, command, deadline, check_idle);
            state = self.write_queue(state, &call, false);
        }

        Some(self.wait_for_reply(state, &call))
    }

    /// Writes `bytes`, optionally checking the idle connection first. An error fails the
    /// connection.
    fn write<'a>(
        &'a self,
        mut state: Guard<'a, T::Reply>,
        bytes: &[u8],
        deadline: Deadline,
        check_idle: bool,
    ) -> Guard<'a, T::Reply> {
        state.submitted += bytes.len() as u64;
        drop(state);

        let alive = if check_idle {
            self.transport.check_idle()
        } else {
            Ok(())
        };
        let sent = match alive {
            Ok(()) => self
                .transport
                .send(bytes, deadline.io_timeout().min(self.max_silence)),
            Err(e) => Err((0, e)),
        };

        let mut state = self.state.lock();
        let taken = match &sent {
            Ok(()) => bytes.len(),
            Err((written, _)) => *written,
        };
        state.written += taken as u64;

        if let Err((_, e)) = sent {
            // The unwritten bytes are no longer in flight.
            state.submitted = state.written;
            self.fail(&mut state, e);
        } else if state.is_dead() {
            // The reader saw a failure during this write and left these requests to the writer.
            Self::fail_pending(&mut state);
        }

        state
    }

    /// Writes queued commands until none remain, a wait is outstanding, or this call is finished and another caller
    /// can take over.
    fn write_queue<'a>(
        &'a self,
        mut state: Guard<'a, T::Reply>,
        call: &Call<'_, T::Reply>,
        mut check_idle: bool,
    ) -> Guard<'a, T::Reply> {
        while state.can_write() {
            if (call.waiter.is_done() || call.deadline.remaining().is_zero())
                && let Some(next) = state.next_writer()
            {
                next.set(WaiterState::Write);
                next.condvar.notify_one();
                return state;
            }

            let mut bytes = self.take_next_write(&mut state);
            state = self.write(state, &bytes, call.deadline, mem::take(&mut check_idle));
            bytes.clear();

            if bytes.capacity() <= MAX_RETAINED_BYTES {
                state.spare = bytes;
            }
        }

        state.has_writer = false;
        if state.wait_end.is_some() && !state.has_reader && call.waiter.is_done() {
            Self::stop_reading(&mut state); // This caller will not read for the others.
        }
        state
    }

    /// Returns the queued commands, with a wait if they need one. Unconfirmed calls get a wait of their own first.
    fn take_next_write(&self, state: &mut MultiplexerState<T::Reply>) -> Vec<u8> {
        let mut bytes = mem::take(&mut state.spare);
        let is_repeated = !state.unconfirmed.is_empty();
        if !is_repeated {
            mem::swap(&mut bytes, &mut state.queue);
        }

        if is_repeated || self.transport.needs_wait() {
            let commands = bytes.len();
            let time = self.transport.encode_wait(&mut bytes);
            state.insert_wait(commands, bytes.len() - commands);
            self.wait_ms.store(clock::ceil_ms(time), Ordering::Relaxed);
        }
        bytes
    }

    /// Waits for the reply, acting as reader or writer when required.
    fn wait_for_reply<'a>(
        &'a self,
        mut state: Guard<'a, T::Reply>,
        call: &Call<'_, T::Reply>,
    ) -> Result<T::Reply> {
        loop {
            if let WaiterState::Done(result) = call.waiter.take() {
                return result;
            }

            let role = if !state.has_reader && !state.has_writer {
                state.has_reader = true;
                drop(state);
                WaiterState::Read
            } else {
                call.waiter.set(WaiterState::Parked);
                drop(state);
                call.waiter.wait(call.deadline)
            };

            state = match role {
                WaiterState::Done(result) => return result,
                WaiterState::Read => match self.read(call) {
                    Some(result) => return result,
                    None => self.write_queue(self.state.lock(), call, false),
                },
                WaiterState::Write => self.write_queue(self.state.lock(), call, false),
                WaiterState::Busy => self.state.lock(),
                WaiterState::Parked => return self.on_wait_timeout(call),
            };
        }
    }

    /// Handles a parked caller's timeout, which may race with a reply or a role assignment.
    fn on_wait_timeout(&self, call: &Call<'_, T::Reply>) -> Result<T::Reply> {
        let mut state = self.state.lock();
        let waiter_state = call.waiter.take();
        if let WaiterState::Done(result) = waiter_state {
            return result;
        }

        let timeout = Self::abandon(&mut state, call);
        match waiter_state {
            WaiterState::Write => state = self.write_queue(state, call, false),
            WaiterState::Read => Self::stop_reading(&mut state),
            WaiterState::Busy | WaiterState::Parked | WaiterState::Done(_) => {}
        }

        drop(state);
        Err(Self::timeout_error(call, timeout))
    }

    /// Reads until this call is complete, then passes on the reader role. Returns `None` if a wait has ended without
    /// completing it, which makes the caller the writer.
    fn read(&self, call: &Call<'_, T::Reply>) -> Option<Result<T::Reply>> {
        let mut reader_state = self.reader_state.lock();
        loop {
            let timeout = || call.deadline.io_timeout().min(self.silence_left());
            if reader_state.is_wait_next {
                reader_state.is_wait_next = false;
                self.transport.watch_wait(timeout());
            }

            let received = self
                .transport
                .receive(reader_state.replies.spare(), timeout());
            let mut state = self.state.lock();
            let mut own_reply = None;
            let failed = match received {
                Ok(None) if self.silence_left().is_zero() => {
                    Some(self.transport.close_on_timeout(self.silence_limit()))
                }
                Ok(None) => None,
                Ok(Some(n)) => {
                    reader_state.replies.advance(n);
                    self.mark_active();
                    let done = self.dispatch_replies(
                        &mut state,
                        &mut reader_state,
                        call.waiter,
                        &mut own_reply,
                    );
                    done.err()
                }
                Err(e) => Some(e),
            };

            if let Some(e) = failed {
                self.fail(&mut state, e);
            }

            let Some(result) = own_reply else {
                if !state.is_dead() && !call.deadline.remaining().is_zero() {
                    let must_write = !state.has_writer && state.can_write();
                    state.has_writer |= must_write;
                    state.has_reader = !must_write;
                    drop(state);
                    reader_state.wake();
                    if must_write {
                        return None;
                    }
                    continue;
                }

                reader_state.wake();
                drop(reader_state);
                if state.is_dead() {
                    // The call has already failed, or its command is in the current write.
                    return Some(self.wait_for_reply(state, call));
                }

                let timeout = Self::abandon(&mut state, call);
                Self::stop_reading(&mut state);
                drop(state);
                return Some(Err(Self::timeout_error(call, timeout)));
            };

            let next = state.pass_reader_role();
            drop(state);
            reader_state.wake();
            drop(reader_state);
            if let Some(next) = next {
                next.condvar.notify_one();
            }
            return Some(result);
        }
    }

    /// Dispatches buffered replies to pending requests in order. The reader's own reply goes to the
    /// last argument.
    fn dispatch_replies(
        &self,
        state: &mut MultiplexerState<T::Reply>,
        reader_state: &mut ReaderState<T::Reply>,
        reader: &Arc<Waiter<T::Reply>>,
        own_reply: &mut Option<Result<T::Reply>>,
    ) -> Result<()> {
        while reader_state.replies.try_read().map_err(invalid_reply)? {
            let submitted = state.submitted;
            let Some(request) = state
                .pending
                .pop_front_if(|request| request.end <= submitted)
            else {
                return Err(unsolicited_reply());
            };

            let reply = reader_state.replies.reply();
            let Some(waiter) = request.waiter else {
                if state.wait_end == Some(request.end) {
                    state.wait_end = None;
                    self.wait_ms.store(0, Ordering::Relaxed);
                    if self.transport.parse_wait(reply)? {
                        for waiter in state.unconfirmed.drain(..) {
                            let reply = waiter.take_unconfirmed().expect("the call has its reply");
                            reader_state.complete(waiter, Ok(reply), reader, own_reply);
                        }
                    }
                }
                continue;
            };

            let (result, should_close) = self.transport.parse_reply(reply.head(), reply.contents());
            let error = result.as_ref().err();

            // After a protocol error, later replies cannot be matched to requests.
            let protocol_error = error.filter(|e| e.kind() == ErrorKind::Protocol).cloned();
            if should_close {
                state.close();
            }

            match result {
                Ok(reply) if state.wait_end.is_some() => {
                    waiter.set_unconfirmed(reply);
                    state.unconfirmed.push(waiter);
                }
                result => reader_state.complete(waiter, result, reader, own_reply),
            }

            if let Some(e) = protocol_error {
                return Err(e);
            }
        }

        match state.pending.front() {
            None if !reader_state.replies.is_empty() => return Err(unsolicited_reply()),
            None => {}
            Some(next) => reader_state.is_wait_next = state.wait_end == Some(next.end),
        }
        Ok(())
    }

    /// Gives up the reader role after a timeout.
    fn stop_reading(state: &mut MultiplexerState<T::Reply>) {
        if let Some(next) = state.pass_reader_role() {
            next.condvar.notify_one();
        }
    }

    /// Cancels a call that has timed out, and returns the kind and outcome of its error.
    #[cold]
    fn abandon(
        state: &mut MultiplexerState<T::Reply>,
        call: &Call<'_, T::Reply>,
    ) -> (ErrorKind, Outcome) {
        let is_own = |waiter| Arc::ptr_eq(waiter, call.waiter);
        let kind = if state.is_blocked_by_wait() || state.unconfirmed.iter().any(is_own) {
            ErrorKind::NotDurable
        } else {
            ErrorKind::Timeout
        };
        (kind, state.abandon(call.waiter))
    }

    #[cold]
    fn timeout_error(call: &Call<'_, T::Reply>, (kind, outcome): (ErrorKind, Outcome)) -> Error {
        let description = format!(
            "no reply within {} ms",
            clock::ceil_ms(call.deadline.timeout())
        );
        Error::new(kind, "publish", description).with_outcome(outcome)
    }

    /// Marks the connection as failed, keeping the first error.
    fn fail(&self, state: &mut MultiplexerState<T::Reply>, reason: Error) {
        if !state.is_dead() {
            state.status = ConnectionStatus::Dead(reason);
            // Unblock the reader and writer.
            self.transport.shutdown();
        }
        Self::fail_pending(state);
    }

    /// Fails all pending requests except those in the current write, whose outcome only the writer
    /// knows.
    fn fail_pending(state: &mut MultiplexerState<T::Reply>) {
        let in_flight = state.written..state.submitted;
        let ConnectionStatus::Dead(reason) = &state.status else {
            return;
        };

        let fail = |waiter: Arc<Waiter<T::Reply>>, outcome| {
            let e = reason.clone().with_outcome(outcome);
            waiter.set(WaiterState::Done(Err(e))); // May overwrite a role, which is no longer needed.
            waiter.condvar.notify_one();
        };
        for waiter in state.unconfirmed.drain(..) {
            fail(waiter, Outcome::Unknown);
        }

        state.pending.retain_mut(|request| {
            if in_flight.contains(&(request.end - 1)) {
                return true;
            }

            let outcome = if request.end <= state.written {
                Outcome::Unknown
            } else {
                Outcome::NotApplied
            };
            if let Some(waiter) = request.waiter.take() {
                fail(waiter, outcome);
            }
            false
        });
        state.queue.clear();
    }
}

impl<A> ReaderState<A> {
    /// Passes `result` to its caller. If that is the `reader`, it goes to `own_reply`.
    #[inline(always)]
    fn complete(
        &mut self,
        waiter: Arc<Waiter<A>>,
        result: Result<A>,
        reader: &Arc<Waiter<A>>,
        own_reply: &mut Option<Result<A>>,
    ) {
        if Arc::ptr_eq(&waiter, reader) {
            *own_reply = Some(result);
            return;
        }

        let before = waiter.set(WaiterState::Done(result));
        debug_assert!(
            !matches!(before, WaiterState::Read | WaiterState::Write),
            "a reply overwrote a role assignment"
        );
        self.to_wake.push(waiter);
    }

    #[inline]
    fn wake(&mut self) {
        if self.to_wake.is_empty() {
            return; // Saves a single caller the cost of `drain`.
        }
        for waiter in self.to_wake.drain(..) {
            waiter.condvar.notify_one();
        }
    }
}

fn unsolicited_reply() -> Error {
    let description = "received an unsolicited reply";
    Error::new(ErrorKind::Protocol, "publish", description)
}

#[cfg(all(test, loom))]
mod model;

#[cfg(all(test, not(loom)))]
mod tests;
