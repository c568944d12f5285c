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
    /// `None` if the caller timed out.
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

    /// Finds a parked caller whose command is still queued, to become the writer.
    pub(super) fn parked_in_queue(&self) -> Option<Arc<Waiter<A>>> {
        let queued = self
            .pending
            .iter()
            .rev()
            .take_while(|request| request.end > self.submitted);
        let mut waiters = queued.filter_map(|request| request.waiter.as_ref());
        waiters.find(|waiter| waiter.is_parked()).cloned()
    }

    /// Assigns the reader role to the first parked caller whose command was sent. The returned
    /// waiter must be woken.
    pub(super) fn pass_reader_role(&mut self) -> Option<Arc<Waiter<A>>> {
        self.has_reader = false;
        if self.pending.is_empty() {
            return None;
        }
        let sent = self
            .pending
            .iter()
            .take_while(|request| request.end <= self.submitted);
        let mut waiters = sent.filter_map(|request| request.waiter.as_ref());
        let next = waiters.find(|waiter| waiter.is_parked()).cloned()?;
        next.set(WaiterState::Read);
        self.has_reader = true;
        Some(next)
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
