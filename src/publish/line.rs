//! Multiplexes concurrent callers over one connection, without a background thread.
//!
//! Each caller queues a command and a pending request. Waiting callers take on two roles. The
//! *writer* sends its own command, then everything queued in the meantime in one write. The
//! *reader* matches each reply to the oldest pending request. An uncontended caller performs both
//! roles in turn.
//!
//! Invariants:
//!
//! - One lock guards all state and is never held during I/O. Removing a request and completing its
//!   waiter are atomic.
//! - Roles are passed only to *parked* callers, so a caller blocked in one role is never assigned
//!   the other.
//! - The writer role goes to a caller whose command is still queued, so its reply cannot arrive
//!   first. The reader role goes to a caller whose command was sent. Every parked caller can take
//!   one of the two, so no writer has to continue past its deadline.
//! - A non-empty queue always has a writer. A caller awaiting a reply always has a reader, or a
//!   writer that will become the reader.
//! - If the connection fails during a write, the writer determines the outcome of the commands in
//!   that write.
//! - A caller that times out leaves its request in place, so that its reply is discarded. If
//!   nothing was received for most of its timeout, the connection rejects new calls. Existing calls
//!   keep their own deadlines.

mod seat;
mod state;

use std::{fmt, mem, sync::Arc, time::Duration};

use crate::{
    Result, clock,
    error::{Error, ErrorKind, Outcome},
    net::{Deadline, Inbox, resp::Head},
    sync::{self, AtomicU32, Mutex, MutexGuard, Ordering},
};

pub(super) use seat::Seat;
use {
    seat::Word,
    state::{Standing, State, Ticket},
};

/// The connection under a multiplexer. A trait so that tests can replace it.
pub(super) trait Far {
    /// The parsed reply.
    type Answer;

    /// Writes all of `bytes` within `timeout`. An error includes the number of bytes written.
    fn send(&self, bytes: &[u8], timeout: Duration) -> Result<(), (usize, Error)>;

    /// Reads available bytes. Returns `None` on timeout.
    fn receive(&self, buf: &mut [u8], timeout: Duration) -> Result<Option<usize>>;

    /// Checks that an idle connection is open and has no unexpected data.
    fn check_idle(&self) -> Result<()>;

    /// Closes the connection after `timeout` without a reply, unblocking all I/O.
    fn give_up(&self, timeout: Duration) -> Error;

    /// Closes the connection after an error.
    fn shut(&self);

    /// Parses the reply to the request with `tag`. The flag is `true` if the connection must not
    /// accept new calls.
    fn answer(&self, reply: Head, text: &[u8], tag: u32) -> (Result<Self::Answer>, bool);

    /// Adds the context of the request with `tag` to an error.
    fn about(&self, e: Error, tag: u32) -> Error;
}

/// A connection idle for longer is checked before writing, because writing to a closed socket gives
/// an unknown outcome.
const IDLE_MS: u64 = 5;

/// Larger queue buffers are freed after use.
const KEPT_BYTES: usize = 1024 * 1024;

pub(super) struct Line<F: Far> {
    far: F,
    state: Mutex<State<F::Answer>>,
    /// Locked only by the reader.
    reading: Mutex<Reading<F::Answer>>,
    /// Number of callers that have their result but have not returned yet. Only a batching hint.
    leaving: AtomicU32,
}

struct Reading<A> {
    inbox: Inbox,
    /// Waiters to wake after releasing the state lock.
    told: Vec<Arc<Seat<A>>>,
}

/// The parameters of one call.
struct Call<'a, A> {
    seat: &'a Arc<Seat<A>>,
    tag: u32,
    by: Deadline,
}

type Guard<'a, A> = MutexGuard<'a, State<A>>;

impl<F: Far> Line<F> {
    pub(super) fn new(far: F) -> Self {
        Self {
            far,
            state: Mutex::new(State::new()),
            reading: Mutex::new(Reading {
                inbox: Inbox::default(),
                told: Vec::with_capacity(16),
            }),
            leaving: AtomicU32::new(0),
        }
    }

    pub(super) fn far(&self) -> &F {
        &self.far
    }

    /// Returns whether new calls are rejected.
    pub(super) fn is_over(&self) -> bool {
        !matches!(self.state.lock().standing, Standing::Open)
    }

    /// Sends a command and waits for its reply. Returns `None` if new calls are rejected.
    ///
    /// # Errors
    ///
    /// Returns errors from [`Far::answer`], connection failures and timeouts. The outcome is
    /// [`NotApplied`](Outcome::NotApplied) if the command was not fully written.
    pub(super) fn call(
        &self,
        seat: &Arc<Seat<F::Answer>>,
        command: &[u8],
        tag: u32,
        by: Deadline,
    ) -> Option<Result<F::Answer>> {
        let mut s = self.state.lock();
        if !matches!(s.standing, Standing::Open) {
            return None;
        }
        let call = Call { seat, tag, by };
        let look = s.tickets.is_empty() && s.end_rest() > IDLE_MS;
        s.queued += command.len() as u64;
        let end = s.queued;
        s.tickets.push_back(Ticket {
            end,
            tag,
            seat: Some(Arc::clone(seat)),
        });
        if s.has_writer {
            s.queue.extend_from_slice(command);
        } else if self.leaving.load(Ordering::Relaxed) > 0 {
            // Returning callers are likely to publish again. Yield so that their commands share
            // this write.
            s.has_writer = true;
            s.queue.extend_from_slice(command);
            drop(s);
            sync::pause();
            s = self.write_queue(self.state.lock(), &call);
        } else {
            s.has_writer = true;
            s = self.write(s, command, by, look);
            s = self.write_queue(s, &call);
        }
        let answer = self.settle(s, &call);
        self.leaving.fetch_sub(1, Ordering::Relaxed);
        Some(answer)
    }

    /// Writes `bytes`, optionally checking the idle connection first. An error fails the
    /// connection.
    fn write<'a>(
        &'a self,
        mut s: Guard<'a, F::Answer>,
        bytes: &[u8],
        by: Deadline,
        look: bool,
    ) -> Guard<'a, F::Answer> {
        s.begun += bytes.len() as u64;
        drop(s);
        let there = if look { self.far.check_idle() } else { Ok(()) };
        let there = there.map_err(|e| (0, e));
        let sent = there.and_then(|()| self.far.send(bytes, by.wait()));
        let mut s = self.state.lock();
        let taken = sent.as_ref().map_or_else(|(n, _)| *n, |()| bytes.len());
        s.written += taken as u64;
        if let Err((_, e)) = sent {
            // The unwritten bytes are no longer in flight.
            s.begun = s.written;
            self.end(&mut s, e);
        } else if s.is_dead() {
            // The reader saw a failure during this write and left these requests to the writer.
            self.tell_of_the_end(&mut s);
        }
        s
    }

    /// Writes queued commands until none remain, or until this call is finished and another caller
    /// can take over.
    fn write_queue<'a>(
        &'a self,
        mut s: Guard<'a, F::Answer>,
        call: &Call<'_, F::Answer>,
    ) -> Guard<'a, F::Answer> {
        while !s.queue.is_empty() {
            if (call.seat.is_told() || call.by.left().is_zero())
                && let Some(next) = s.parked_in_queue()
            {
                next.tell(Word::Write);
                next.bell.notify_one();
                return s;
            }
            let spare = mem::take(&mut s.spare);
            let mut bytes = mem::replace(&mut s.queue, spare);
            s = self.write(s, &bytes, call.by, false);
            bytes.clear();
            if bytes.capacity() <= KEPT_BYTES {
                s.spare = bytes;
            }
        }
        s.has_writer = false;
        s
    }

    /// Waits for the reply, acting as reader or writer when required.
    fn settle<'a>(
        &'a self,
        mut s: Guard<'a, F::Answer>,
        call: &Call<'_, F::Answer>,
    ) -> Result<F::Answer> {
        loop {
            if let Word::Done(answer) = call.seat.take() {
                return answer;
            }
            if !s.has_reader && !s.has_writer {
                s.has_reader = true;
                drop(s);
                return self.read(call);
            }
            call.seat.tell(Word::Parked);
            drop(s);
            let word = call.seat.wait(call.by);
            match word {
                Word::Done(answer) => return answer,
                Word::Read => return self.read(call),
                Word::Write => s = self.write_queue(self.state.lock(), call),
                Word::Busy => s = self.state.lock(),
                Word::Parked => return self.give_up_waiting(call),
            }
        }
    }

    /// Handles a parked caller's timeout, which may race with a reply or a role assignment.
    fn give_up_waiting(&self, call: &Call<'_, F::Answer>) -> Result<F::Answer> {
        let mut s = self.state.lock();
        let word = call.seat.take();
        if let Word::Done(answer) = word {
            return answer;
        }
        let outcome = s.abandon(call.seat, call.by);
        match word {
            Word::Write => s = self.write_queue(s, call),
            Word::Read => self.stop_reading(&mut s, call),
            Word::Busy | Word::Parked | Word::Done(_) => {}
        }
        drop(s);
        Err(self.late(call, outcome))
    }

    /// Reads until this caller's reply arrives, then passes on the reader role.
    fn read(&self, call: &Call<'_, F::Answer>) -> Result<F::Answer> {
        let mut reading = self.reading.lock();
        loop {
            let got = match reading.inbox.room() {
                Ok(room) => self.far.receive(room, call.by.wait()),
                Err(e) => Err(e),
            };
            let mut s = self.state.lock();
            let mut mine = None;
            let failed = match got {
                Ok(None) => None,
                Ok(Some(n)) => {
                    reading.inbox.filled(n);
                    s.used_ms = clock::coarse_ms();
                    let done = self.deliver(&mut s, &mut reading, call.seat, &mut mine);
                    s.half_read = !reading.inbox.is_drained();
                    done.err()
                }
                Err(e) => Some(e),
            };
            if let Some(e) = failed {
                self.end(&mut s, e);
            }
            let Some(answer) = mine else {
                if !s.is_dead() && !call.by.left().is_zero() {
                    drop(s);
                    reading.wake();
                    continue;
                }
                reading.wake();
                drop(reading);
                if s.is_dead() {
                    // The call has already failed, or its command is in the current write.
                    return self.settle(s, call);
                }
                let outcome = s.abandon(call.seat, call.by);
                self.stop_reading(&mut s, call);
                drop(s);
                return Err(self.late(call, outcome));
            };
            let next = s.pass_reading();
            drop(s);
            reading.wake();
            drop(reading);
            if let Some(next) = next {
                next.bell.notify_one();
            }
            return answer;
        }
    }

    fn tell(&self, seat: &Seat<F::Answer>, answer: Result<F::Answer>) -> Word<F::Answer> {
        self.leaving.fetch_add(1, Ordering::Relaxed);
        seat.tell(Word::Done(answer))
    }

    /// Dispatches buffered replies to pending requests in order. The reader's own reply goes to the
    /// last argument.
    fn deliver(
        &self,
        s: &mut State<F::Answer>,
        reading: &mut Reading<F::Answer>,
        reader: &Arc<Seat<F::Answer>>,
        mine: &mut Option<Result<F::Answer>>,
    ) -> Result<()> {
        while let Some(reply) = reading.inbox.take()? {
            let begun = s.begun;
            let Some(ticket) = s.tickets.pop_front_if(|t| t.end <= begun) else {
                return Err(unasked());
            };
            let Some(seat) = ticket.seat else {
                continue;
            };
            let text = reading.inbox.bytes_of(reply);
            let (answer, is_last) = self.far.answer(reply, text, ticket.tag);
            let error = answer.as_ref().err();
            // After a protocol error, later replies cannot be matched to requests.
            let out_of_step = error.filter(|e| e.kind() == ErrorKind::Protocol);
            let out_of_step = out_of_step.map(Error::again);
            if is_last {
                s.close();
            }
            if Arc::ptr_eq(&seat, reader) {
                self.leaving.fetch_add(1, Ordering::Relaxed);
                *mine = Some(answer);
            } else {
                let before = self.tell(&seat, answer);
                debug_assert!(
                    !matches!(before, Word::Read | Word::Write),
                    "a reply overwrote a role assignment"
                );
                reading.told.push(seat);
            }
            if let Some(e) = out_of_step {
                return Err(e);
            }
        }
        if s.tickets.is_empty() && !reading.inbox.is_drained() {
            return Err(unasked());
        }
        Ok(())
    }

    /// Gives up the reader role after a timeout.
    fn stop_reading(&self, s: &mut State<F::Answer>, call: &Call<'_, F::Answer>) {
        if let Some(next) = s.pass_reading() {
            next.bell.notify_one();
        }
        // With no waiters left, close a silent connection or one stalled mid-reply. Keep one that
        // is only slow.
        let is_silent = call.by.is_mostly_after(s.used_ms);
        let is_empty = s.tickets.iter().all(|t| t.seat.is_none());
        if is_empty && !s.is_dead() && (s.half_read || is_silent) {
            let e = self.far.give_up(call.by.allowed());
            self.end(s, e);
        }
    }

    #[cold]
    fn late(&self, call: &Call<'_, F::Answer>, outcome: Outcome) -> Error {
        self.leaving.fetch_add(1, Ordering::Relaxed);
        let what = format!("no reply within {} ms", clock::ceil_ms(call.by.allowed()));
        let e = Error::new(ErrorKind::Timeout, "publish", what);
        self.far.about(e.with_outcome(outcome), call.tag)
    }

    /// Marks the connection as failed, keeping the first error.
    fn end(&self, s: &mut State<F::Answer>, why: Error) {
        if !s.is_dead() {
            s.standing = Standing::Dead(why);
            // Unblock the reader and writer.
            self.far.shut();
        }
        self.tell_of_the_end(s);
    }

    /// Fails all pending requests except those in the current write, whose outcome only the writer
    /// knows.
    fn tell_of_the_end(&self, s: &mut State<F::Answer>) {
        let under_way = s.written..s.begun;
        let Standing::Dead(why) = &s.standing else {
            return;
        };
        s.tickets.retain_mut(|t| {
            if under_way.contains(&(t.end - 1)) {
                return true;
            }
            let outcome = if t.end <= s.written {
                Outcome::Unknown
            } else {
                Outcome::NotApplied
            };
            if let Some(seat) = t.seat.take() {
                let e = self.far.about(why.again().with_outcome(outcome), t.tag);
                self.tell(&seat, Err(e)); // May overwrite a role, which is no longer needed.
                seat.bell.notify_one();
            }
            false
        });
        s.queue.clear();
    }
}

impl<A> Reading<A> {
    fn wake(&mut self) {
        for seat in self.told.drain(..) {
            seat.bell.notify_one();
        }
    }
}

fn unasked() -> Error {
    let what = "received an unsolicited reply";
    Error::new(ErrorKind::Protocol, "publish", what)
}

impl<F: Far> fmt::Debug for Line<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Line").finish_non_exhaustive()
    }
}

#[cfg(all(test, loom))]
mod model;
#[cfg(all(test, not(loom)))]
mod tests;
