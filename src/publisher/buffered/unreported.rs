//! Records where the current thread's next report of each queue must start.
//!
//! Threads can share a handle behind a lock, or clone it only to flush. A start per handle is then not enough, because
//! the first flush would take the losses of all threads.

use std::{
    cell::RefCell,
    sync::{Arc, Weak},
};

use smallvec::SmallVec;

use super::{SenderHandle, accounting::Totals};

/// A queue to which this thread has added messages since its last flush.
struct Unreported {
    queue: Weak<SenderHandle>,
    /// Totals that include none of those messages.
    start: Totals,
}

impl Unreported {
    fn is_of(&self, queue: &Arc<SenderHandle>) -> bool {
        self.queue.as_ptr() == Arc::as_ptr(queue)
    }
}

thread_local! {
    // Access fails only while the thread exits. Its reports then start where their handle's do.
    static QUEUES: RefCell<SmallVec<Unreported, 2>> = RefCell::default();
}

/// Called before each enqueue. Only the first one after a flush takes a lock.
#[inline]
pub(super) fn begin(queue: &Arc<SenderHandle>) {
    // In a forked child, that lock can be held by a thread that does not exist.
    if start(queue).is_none() && !queue.shared.context.target.process().is_forked() {
        let reported = *queue.reported.lock();
        set_start(queue, Some(reported));
    }
}

/// Returns `None` if this thread has received the outcomes of all its messages.
#[inline]
pub(super) fn start(queue: &Arc<SenderHandle>) -> Option<Totals> {
    let found = QUEUES.try_with(|queues| {
        let queues = queues.borrow();
        queues.iter().find(|u| u.is_of(queue)).map(|u| u.start)
    });
    found.ok().flatten()
}

pub(super) fn set_start(queue: &Arc<SenderHandle>, start: Option<Totals>) {
    let _ = QUEUES.try_with(|queues| {
        let mut queues = queues.borrow_mut();
        queues.retain(|u| !u.is_of(queue) && u.queue.strong_count() > 0);

        if let Some(start) = start {
            let queue = Arc::downgrade(queue);
            queues.push(Unreported { queue, start });
        }
    });
}
