//! Ensures that a client has at most one running queue per topic.
//!
//! A queue still sends while it closes. A second one would overtake its messages, and a flush would not wait for them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    thread::{self, ThreadId},
    time::Instant,
};

use super::{BufferedPublisher, SenderHandle, queue::SharedQueue};
use crate::{
    base::{clock, lock::Mutex},
    error::{Error, ErrorKind, Result},
};

/// The latest buffered publisher of each topic.
#[derive(Default)]
pub(crate) struct BufferedRegistry(Mutex<BTreeMap<String, Registration>>);

#[derive(Clone, Default)]
struct Registration {
    handle: Weak<SenderHandle>,
    /// Outlives `handle` while the last handle is being dropped.
    queue: Weak<SharedQueue>,
    sender: Option<ThreadId>,
}

impl BufferedRegistry {
    /// Returns the open publisher of `topic`, or else the result of `start`. Waits for a publisher that is closing.
    pub(crate) fn get_or_start(
        &self,
        topic: &str,
        start: impl Fn() -> Result<BufferedPublisher>,
    ) -> Result<BufferedPublisher> {
        let mut started = None;
        let mut since = clock::now();
        // Neither a wait nor a set-up holds the lock, so another thread can register its publisher meanwhile.
        loop {
            let mut all = self.0.lock();
            let latest = all.get(topic).cloned().unwrap_or_default();
            let running = latest.queue.upgrade().filter(|queue| !queue.has_ended());
            if running.is_none()
                && let Some(publisher) = started.take()
            {
                all.insert(topic.to_owned(), Registration::new(&publisher));
                return Ok(publisher);
            }
            drop(all);

            let Some(queue) = running else {
                started = Some(start()?);
                since = clock::now();
                continue;
            };
            if let Some(publisher) = BufferedPublisher::upgrade(&latest.handle) {
                return Ok(publisher);
            }
            latest.wait_for_end(&queue, since)?;
        }
    }

    /// Returns the topics whose publisher has a handle.
    pub(crate) fn topics(&self) -> Vec<String> {
        let all = self.0.lock();
        all.iter()
            .filter(|(_, latest)| latest.handle.strong_count() > 0)
            .map(|(topic, _)| topic.clone())
            .collect()
    }
}

impl Registration {
    fn new(publisher: &BufferedPublisher) -> Self {
        let handle = &publisher.handle;
        Self {
            handle: Arc::downgrade(handle),
            queue: Arc::downgrade(&handle.shared),
            sender: handle.thread.lock().as_ref().map(|t| t.thread().id()),
        }
    }

    fn wait_for_end(&self, queue: &SharedQueue, since: Instant) -> Result<()> {
        let error = |kind| {
            let reason = "the topic's previous buffered publisher is still closing; retry when it has closed";
            Error::new(kind, "open a buffered publisher", reason)
                .with_key(&queue.context.topic.name)
        };

        // A logger on the sender thread would wait for itself.
        if self.sender == Some(thread::current().id()) {
            return Err(error(ErrorKind::Stopped));
        }

        let timeout = queue.max_drop_time().saturating_sub(since.elapsed());
        if !queue.ends_within(timeout) {
            return Err(error(ErrorKind::Timeout));
        }
        Ok(())
    }
}
