//! The multiplexer's lock-protected state: queued commands and pending requests.

use std::{collections::VecDeque, sync::Arc};

use crate::{Error, Outcome, clock, net::Deadline};

use super::seat::{Seat, Word};

pub(super) struct State<A> {
    /// Commands that were queued while another was being written.
    pub(super) queue: Vec<u8>,
    /// Swapped with `queue` for each write.
    pub(super) spare: Vec<u8>,
    /// Byte offsets since connecting: total queued, total passed to a write, and total accepted by
    /// the kernel.
    pub(super) queued: u64,
    pub(super) begun: u64,
    pub(super) written: u64,
    /// In command order.
    pub(super) tickets: VecDeque<Ticket<A>>,
    pub(super) has_writer: bool,
    pub(super) has_reader: bool,
    /// Coarse time of the last read, or of the first request after an idle period.
    pub(super) used_ms: u64,
    /// Whether a partial reply is buffered.
    pub(super) half_read: bool,
    pub(super) standing: Standing,
}

const QUEUE: usize = 8 * 1024;

pub(super) enum Standing {
    Open,
    /// Completes pending requests but rejects new ones.
    Closing,
    Dead(Error),
}

pub(super) struct Ticket<A> {
    /// Byte offset of the end of the command.
    pub(super) end: u64,
    pub(super) tag: u32,
    /// `None` if the caller timed out.
    pub(super) seat: Option<Arc<Seat<A>>>,
}

impl<A> State<A> {
    pub(super) fn new() -> Self {
        Self {
            queue: Vec::with_capacity(QUEUE),
            spare: Vec::with_capacity(QUEUE),
            queued: 0,
            begun: 0,
            written: 0,
            tickets: VecDeque::with_capacity(16),
            has_writer: false,
            has_reader: false,
            used_ms: clock::coarse_ms(),
            half_read: false,
            standing: Standing::Open,
        }
    }

    pub(super) fn is_dead(&self) -> bool {
        matches!(self.standing, Standing::Dead(_))
    }

    /// Stops accepting new calls.
    pub(super) fn close(&mut self) {
        if matches!(self.standing, Standing::Open) {
            self.standing = Standing::Closing;
        }
    }

    /// Ends an idle period and returns its length in milliseconds.
    pub(super) fn end_rest(&mut self) -> u64 {
        let now = clock::coarse_ms();
        let rest = now.saturating_sub(self.used_ms);
        self.used_ms = now;
        rest
    }

    /// Finds a parked caller whose command is still queued, to become the writer.
    pub(super) fn parked_in_queue(&self) -> Option<Arc<Seat<A>>> {
        let queued = self.tickets.iter().rev().take_while(|t| t.end > self.begun);
        let mut seats = queued.filter_map(|t| t.seat.as_ref());
        seats.find(|seat| seat.is_parked()).cloned()
    }

    /// Assigns the reader role to the first parked caller whose command was sent. The returned
    /// waiter must be woken.
    pub(super) fn pass_reading(&mut self) -> Option<Arc<Seat<A>>> {
        self.has_reader = false;
        let sent = self.tickets.iter().take_while(|t| t.end <= self.begun);
        let mut seats = sent.filter_map(|t| t.seat.as_ref());
        let next = seats.find(|seat| seat.is_parked()).cloned()?;
        next.tell(Word::Read);
        self.has_reader = true;
        Some(next)
    }

    /// Cancels a timed-out call: removes an unsent command, or detaches the waiter from a sent one.
    ///
    /// Stops accepting calls if nothing was received for most of the timeout.
    pub(super) fn abandon(&mut self, seat: &Arc<Seat<A>>, by: Deadline) -> Outcome {
        if by.is_mostly_after(self.used_ms) {
            self.close();
        }
        let is_its = |t: &Ticket<A>| t.seat.as_ref().is_some_and(|s| Arc::ptr_eq(s, seat));
        let Some(at) = self.tickets.iter().position(is_its) else {
            return Outcome::Unknown;
        };
        let end = self.tickets[at].end;
        if end <= self.begun {
            self.tickets[at].seat = None;
            return Outcome::Unknown;
        }
        let before = at.checked_sub(1).map_or(0, |b| self.tickets[b].end);
        let start = before.max(self.begun);
        let place = |offset| (offset - self.begun) as usize;
        self.queue.drain(place(start)..place(end));
        self.tickets.remove(at);
        self.queued -= end - start;
        for later in self.tickets.iter_mut().skip(at) {
            later.end -= end - start;
        }
        Outcome::NotApplied
    }
}
