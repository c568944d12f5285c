//! The multiplexer's lock-protected state: queued commands and pending requests.

use std::{collections::VecDeque, sync::Arc};

use super::waiter::{Waiter, WaiterState};
use crate::error::{Error, Outcome};

pub(super) struct MultiplexerState<A> {
    /// Commands that were queued while another was being written.
    pub(super) queue: Vec<u8>,
    /// Swapped with `queue` for each write.
    pub(super) spare: Vec<u8>,
    /// Byte offsets since connecting: total queued, total passed to a write, and total accepted by
    /// the kernel.
    pub(super) queued: u64,
    pub(super) submitted: u64,
    pub(super) written: u64,
    /// In command order.
    pub(super) pending: VecDeque<PendingRequest<A>>,
    /// The offset of the end of the wait that has no reply yet. Nothing is written until then.
    pub(super) wait_end: Option<u64>,
    /// The calls that have their reply, and need a wait to confirm it.
    pub(super) unconfirmed: Vec<Arc<Waiter<A>>>,
    pub(super) has_writer: bool,
    pub(super) has_reader: bool,
    pub(super) status: ConnectionStatus,
}

const INITIAL_QUEUE_BYTES: usize = 8 * 1024;

pub(super) enum ConnectionStatus {
    Open,
    /// Completes pending requests but rejects new ones.
    Closing,
    Dead(Error),
}

pub(super) struct PendingRequest<A> {
    /// Byte offset of the end of the command.
    pub(super) end: u64,
    /// `None` for a wait, or if the caller timed out.
    pub(super) waiter: Option<Arc<Waiter<A>>>,
}

impl<A> MultiplexerState<A> {
    pub(super) fn new() -> Self {
        Self {
            queue: Vec::with_capacity(INITIAL_QUEUE_BYTES),
            spare: Vec::with_capacity(INITIAL_QUEUE_BYTES),
            queued: 0,
            submitted: 0,
            written: 0,
            pending: VecDeque::with_capacity(16),
            wait_end: None,
            unconfirmed: Vec::with_capacity(16),
            has_writer: false,
            has_reader: false,
            status: ConnectionStatus::Open,
        }
    }

    pub(super) fn is_dead(&self) -> bool {
        matches!(self.status, ConnectionStatus::Dead(_))
    }

    /// Stops accepting new calls.
    pub(super) fn close(&mut self) {
        if matches!(self.status, ConnectionStatus::Open) {
            self.status = ConnectionStatus::Closing;
        }
    }

    /// Adds a request of `len` bytes, which the caller then queues or writes.
    #[inline]
    pub(super) fn push(&mut self, len: usize, waiter: &Arc<Waiter<A>>) {
        self.queued += len as u64;
        self.pending.push_back(PendingRequest {
            end: self.queued,
            waiter: Some(Arc::clone(waiter)),
        });
    }

    /// Adds a wait of `len` bytes, which follows the first `after` bytes that are not submitted yet.
    pub(super) fn insert_wait(&mut self, after: usize, len: usize) {
        let start = self.submitted + after as u64;
        let at = self.pending.partition_point(|request| request.end <= start);
        for later in self.pending.range_mut(at..) {
            later.end += len as u64;
        }

        let end = start + len as u64;
        self.pending
            .insert(at, PendingRequest { end, waiter: None });
        self.queued += len as u64;
        self.wait_end = Some(end);
    }

    /// Returns whether commands or another wait can be written now.
    #[inline]
    pub(super) fn can_write(&self) -> bool {
        (!self.queue.is_empty() || !self.unconfirmed.is_empty()) && self.wait_end.is_none()
    }

    /// Returns whether only the reply to a wait is outstanding.
    pub(super) fn is_blocked_by_wait(&self) -> bool {
        let oldest = self.pending.front();
        oldest.is_some_and(|request| Some(request.end) == self.wait_end)
    }

    /// Finds a parked caller that no outstanding reply can complete, to become the writer.
    pub(super) fn next_writer(&self) -> Option<Arc<Waiter<A>>> {
        let queued = self
            .pending
            .iter()
            .rev()
            .take_while(|request| request.end > self.submitted);
        let queued = queued.filter_map(|request| request.waiter.as_ref());
        let mut waiters = queued.chain(&self.unconfirmed);
        waiters.find(|waiter| waiter.is_parked()).cloned()
    }

    /// Ends a reader's turn, and assigns the role that is needed next. The returned waiter must be woken.
    #[inline]
    pub(super) fn pass_reader_role(&mut self) -> Option<Arc<Waiter<A>>> {
        self.has_reader = false;
        if self.pending.is_empty() && self.unconfirmed.is_empty() {
            return None;
        }

        if !self.has_writer && self.can_write() {
            let next = self.next_writer()?;
            next.set(WaiterState::Write);
            self.has_writer = true;
            return Some(next);
        }

        let next = self.next_reader()?;
        next.set(WaiterState::Read);
        self.has_reader = true;
        Some(next)
    }

    /// Finds a parked caller that needs an outstanding reply. While a wait is outstanding, they all do.
    fn next_reader(&self) -> Option<Arc<Waiter<A>>> {
        let is_waiting = self.wait_end.is_some();
        let includes_queued = is_waiting && !self.has_writer;
        let requests = self
            .pending
            .iter()
            .take_while(|request| includes_queued || request.end <= self.submitted);
        let unconfirmed = self.unconfirmed.iter().filter(|_| is_waiting);
        let mut waiters = unconfirmed.chain(requests.filter_map(|r| r.waiter.as_ref()));
        waiters.find(|waiter| waiter.is_parked()).cloned()
    }

    /// Cancels a timed-out call: removes an unsent command, or detaches the waiter from a sent one.
    pub(super) fn abandon(&mut self, waiter: &Arc<Waiter<A>>) -> Outcome {
        let is_own = |request: &PendingRequest<A>| {
            request
                .waiter
                .as_ref()
                .is_some_and(|s| Arc::ptr_eq(s, waiter))
        };
        let Some(at) = self.pending.iter().position(is_own) else {
            self.unconfirmed.retain(|other| !Arc::ptr_eq(other, waiter));
            return Outcome::Unknown;
        };

        let end = self.pending[at].end;
        if end <= self.submitted {
            self.pending[at].waiter = None;
            return Outcome::Unknown;
        }

        let before = at.checked_sub(1).map_or(0, |b| self.pending[b].end);
        let start = before.max(self.submitted);
        let queue_index = |offset| (offset - self.submitted) as usize;
        self.queue.drain(queue_index(start)..queue_index(end));
        self.pending.remove(at);
        self.queued -= end - start;
        for later in self.pending.iter_mut().skip(at) {
            later.end -= end - start;
        }
        Outcome::NotApplied
    }
}
