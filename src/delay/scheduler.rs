//! The scheduler thread, which publishes due messages for all topics in use.
//!
//! An expiring lock selects one process per delay queue. Publishing is a single script, so
//! overlapping lock holders are harmless. Empty queues are polled about once per second, with one
//! `EXISTS` for many queues, or one each in a cluster.

use std::{
    fmt, iter, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::queue::{DelayQueue, DelayQueueKeys, LOCK_TTL, PublishDueResult};
use crate::{
    commands::{self, lock, run_each},
    config::{AclRole, AclRules, TopicSettings},
    error::{Error, ErrorKind, Result, ServerErrorKind},
    metrics::{PublishCounter, PublishCountsByTopic},
    net::{Connection, ConnectionPool, Interrupt, Target, Worker},
    resp,
    runtime::{Deadline, LogThrottle, clock, jittered, log, random},
    topic::{ActiveTopic, ActiveTopics, MAX_PARTITIONS, StreamKeys, Topic, TopicRef},
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

/// Poll interval before jitter.
const POLL_INTERVAL: Duration = Duration::from_millis(800);

/// The lock is acquired when an item is due within this time. Must exceed the poll interval.
const LOCK_HORIZON: Duration = Duration::from_secs(2);

/// Limits the time that one `EXISTS` blocks the server.
const MAX_KEYS_PER_POLL: usize = 256;

/// How long a queue is skipped after a `NOPERM` error.
const NOPERM_BACKOFF: Duration = Duration::from_mins(1);

/// Interrupt bit: a new message is due earlier than the scheduler expects.
const ADDED: u32 = 1 << 1;

/// Time the scheduler gets to shut down before its connections are closed.
const GRACE: Duration = Duration::from_millis(300);

pub(crate) struct SchedulerConfig {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) client_name: String,
    pub(crate) timeout: Duration,
    pub(crate) counts: Arc<PublishCountsByTopic>,
}

/// Handle to the thread that publishes delayed messages. Dropping it stops the thread.
pub(crate) struct SchedulerHandle {
    shared: Arc<SchedulerShared>,
    thread: Worker,
}

struct SchedulerShared {
    config: SchedulerConfig,
    /// Identifies this scheduler in locks and item IDs (16 hex digits).
    token: String,
    interrupt: Arc<Interrupt>,
    topics: ActiveTopics,
}

impl SchedulerHandle {
    pub(crate) fn new(config: SchedulerConfig) -> Self {
        let token = hex::encode(random::bytes::<8>());
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Worker::new(Arc::clone(&interrupt), GRACE),
            shared: Arc::new(SchedulerShared {
                config,
                token,
                interrupt,
                topics: ActiveTopics::default(),
            }),
        }
    }

    pub(crate) fn token(&self) -> &str {
        &self.shared.token
    }

    /// Publishes the topic's delayed messages for as long as `partitions` is alive.
    pub(crate) fn watch(&self, name: &str, settings: &TopicSettings, partitions: &Arc<Topic>) {
        let (config, topics) = (&self.shared.config, &self.shared.topics);
        let server = config.target.for_slot(config.keys.slot(name));
        if topics.insert(name, server, settings, partitions) {
            let consequence = "this process will not publish delayed messages";
            self.thread.start("delays", consequence, || {
                let mut scheduler = Scheduler {
                    shared: Arc::clone(&self.shared),
                    watched: Vec::new(),
                    log_throttle: LogThrottle::default(),
                };
                move || scheduler.run()
            });
        }
    }

    /// Makes the scheduler poll immediately.
    pub(crate) fn wake(&self) {
        self.shared.interrupt.set(ADDED);
    }
}

impl fmt::Debug for SchedulerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchedulerHandle")
            .field("token", &self.shared.token)
            .finish_non_exhaustive()
    }
}

/// The state of the scheduler thread.
struct Scheduler {
    shared: Arc<SchedulerShared>,
    watched: Vec<ScheduledTopic>,
    log_throttle: LogThrottle,
}

/// A topic and its delay queues: one if partitions are co-located, otherwise one per partition.
struct ScheduledTopic {
    topic: Arc<ActiveTopic>,
    queues: Vec<DelayQueueState>,
    streams: StreamKeys,
    log_throttle: LogThrottle,
    /// Separate, so that failed items do not hide an error that affects all items.
    failure_throttle: LogThrottle,
    /// Whether the last operation on the topic's server succeeded.
    succeeded: bool,
}

struct DelayQueueState {
    keys: DelayQueueKeys,
    /// Whether the queue had items at the last poll.
    has_items: bool,
    /// Whether this process held the lock at the last poll.
    holds_lock: bool,
    /// The next due time, if it is soon and the lock is held.
    next: Option<Instant>,
    suspended_until: Option<Instant>,
}

impl DelayQueueState {
    fn new(keys: &Keys, tag: &str) -> Self {
        Self {
            keys: DelayQueueKeys::new(keys, tag),
            has_items: false,
            holds_lock: false,
            next: None,
            suspended_until: None,
        }
    }

    fn was_empty(&self) -> bool {
        !self.has_items && self.suspended_until.is_none()
    }

    fn is_due(&self, now: Instant) -> bool {
        self.holds_lock && self.next.is_some_and(|next| next <= now)
    }

    /// Suspends polling and returns `true` if `e` is a permission error.
    fn suspend_if_denied(&mut self, e: &Error) -> bool {
        let is_denied = e.server_error_kind() == Some(ServerErrorKind::NoPermission);
        if is_denied {
            self.suspended_until = Some(clock::now() + NOPERM_BACKOFF);
            self.has_items = false;
        }
        is_denied
    }

    fn clear_lock(&mut self) {
        self.holds_lock = false;
        self.next = None;
    }
}

/// The error to log for one poll: the first that merits a warning, otherwise the first.
#[derive(Default)]
struct PollError(Option<(Error, bool)>);

impl PollError {
    fn add(&mut self, e: Error, should_warn: bool) {
        let current = self.0.as_ref();
        if current.is_none_or(|(_, has_warning)| should_warn && !has_warning) {
            self.0 = Some((e, should_warn));
        }
    }
}

impl ScheduledTopic {
    fn has_items(&self) -> bool {
        self.queues.iter().any(|queue| queue.has_items)
    }

    /// Returns whether this process has scheduled a message on the topic.
    fn has_scheduled_messages(&self, counts: &PublishCountsByTopic) -> bool {
        let counts = counts.lock();
        let counts = counts.get(&self.topic.name);
        counts.is_some_and(|c| c.get(PublishCounter::Scheduled) > 0)
    }

    /// Adds streams and queues for newly discovered partitions.
    fn add_partitions(&mut self, keys: &Keys, partitions: u32) {
        let ActiveTopic { name, settings, .. } = &*self.topic;
        let known = self.streams.len() as u32;
        if known < partitions {
            let topic = TopicRef::new(keys, name, settings);
            self.streams.extend(topic.streams(known..partitions));
        }
        if settings.co_locate_partitions {
            if self.queues.is_empty() {
                self.queues.push(DelayQueueState::new(keys, name));
            }
        } else {
            let added = &self.streams[self.queues.len()..];
            let tags = added.iter().map(|key| String::from_utf8_lossy(key));
            let queues = tags.map(|tag| DelayQueueState::new(keys, &tag));
            self.queues.extend(queues);
        }
    }
}

impl Scheduler {
    fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (config, interrupt) = (&shared.config, &shared.interrupt);
        let mut pool = ConnectionPool::new(&config.client_name, interrupt, config.timeout);
        // Delay the first poll so that short-lived processes do not take locks.
        let mut poll_at = clock::now() + jittered(POLL_INTERVAL);
        loop {
            let due = self.queues().filter_map(|queue| queue.next);
            let next = due.fold(poll_at, Instant::min);
            let Some(added) = interrupt.next_round(clock::until(next), ADDED) else {
                if !pool.is_empty() {
                    // After a failure, the locks expire.
                    let _ = self.release_locks(&mut pool, &self.watched, GRACE / 2);
                }
                return;
            };
            let mut result = Ok(());
            if added || clock::now() >= poll_at {
                poll_at = clock::now() + jittered(POLL_INTERVAL);
                result = self.poll(&mut pool, added);
            }
            if self.queues().any(|queue| queue.is_due(clock::now())) {
                result = result.and(self.for_each_server(&mut pool, Self::publish_due));
            }
            if let Err(e) = result {
                self.log_poll_failure(&e, true);
            }
        }
    }

    fn queues(&mut self) -> impl Iterator<Item = &mut DelayQueueState> {
        self.watched.iter_mut().flat_map(|w| &mut w.queues)
    }

    /// Calls `f` for each server with its topics. A failure resets the lock state of that server's
    /// queues only.
    fn for_each_server(
        &mut self,
        pool: &mut ConnectionPool,
        mut f: impl FnMut(&mut Self, &mut Connection, &mut [ScheduledTopic]) -> Result<()>,
    ) -> Result<()> {
        let mut watched = mem::take(&mut self.watched);
        for w in &mut watched {
            w.succeeded = false;
        }
        let result = pool.for_each_server(
            &mut watched,
            |w| &w.topic.server,
            |c, topics| {
                f(self, c, topics)?;
                for w in topics {
                    w.succeeded = true;
                }
                Ok(())
            },
        );
        let failed = watched.iter_mut().filter(|w| !w.succeeded);
        failed
            .flat_map(|w| &mut w.queues)
            .for_each(DelayQueueState::clear_lock);
        self.watched = watched;
        result
    }

    /// Refreshes the watched topics and returns those no longer in use.
    fn refresh_topics(&mut self) -> Vec<ScheduledTopic> {
        let new_state = |topic| ScheduledTopic {
            topic,
            queues: Vec::new(),
            streams: Vec::new(),
            log_throttle: LogThrottle::default(),
            failure_throttle: LogThrottle::default(),
            succeeded: false,
        };
        let topics = &self.shared.topics;
        let unused = topics.sync(&mut self.watched, |w| &w.topic, new_state);
        for w in &mut self.watched {
            let partitions = w.topic.partitions.upgrade().map_or(0, |p| p.count());
            w.add_partitions(&self.shared.config.keys, partitions);
        }
        unused
    }

    /// Polls all queues and updates their locks and due times.
    fn poll(&mut self, pool: &mut ConnectionPool, added: bool) -> Result<()> {
        let unused = self.refresh_topics();
        self.release_locks(pool, &unused, self.shared.config.timeout)?;
        if self.watched.is_empty() {
            pool.clear();
        }
        let now = clock::now();
        for queue in self.queues() {
            queue.suspended_until = queue.suspended_until.filter(|until| *until > now && !added);
        }
        self.for_each_server(pool, |scheduler, c, topics| {
            let mut errors = PollError::default();
            scheduler.check_for_items(c, topics, &mut errors)?;
            if topics.iter().any(ScheduledTopic::has_items) {
                scheduler.acquire_locks(c, topics, &mut errors)?;
                scheduler.refresh_partitions(c, topics, &mut errors)?;
            }
            // An error on one queue must not affect the others.
            if let PollError(Some((e, should_warn))) = errors {
                scheduler.log_poll_failure(&e, should_warn);
            }
            Ok(())
        })
    }

    /// Returns `true` if a combined check shows that all empty queues are still empty.
    fn are_still_empty(&self, c: &mut Connection, topics: &[ScheduledTopic]) -> Result<bool> {
        let empty = topics
            .iter()
            .flat_map(|w| &w.queues)
            .filter(|queue| queue.was_empty());
        let count = empty.clone().count();
        // A cluster rejects a command with keys in several slots.
        if count < 2 || c.is_in_cluster() {
            return Ok(false);
        }
        let encode = |out: &mut Vec<u8>| {
            for (i, queue) in empty.enumerate() {
                if i % MAX_KEYS_PER_POLL == 0 {
                    resp::command(out, 1 + MAX_KEYS_PER_POLL.min(count - i));
                    resp::arg(out, b"EXISTS");
                }
                resp::arg(out, queue.keys.queue.as_bytes());
            }
            count.div_ceil(MAX_KEYS_PER_POLL)
        };
        let mut are_empty = true;
        let checked = c.exchange(self.shared.config.timeout, encode, |_, n| {
            are_empty &= n.text()? == b"0";
            Ok(())
        });
        match checked {
            // Separate commands show which queue is affected.
            Err(e) if e.kind() == ErrorKind::Server => Ok(false),
            result => result.map(|()| are_empty),
        }
    }

    /// Does not allocate in steady state.
    fn check_for_items(
        &self,
        c: &mut Connection,
        topics: &mut [ScheduledTopic],
        errors: &mut PollError,
    ) -> Result<()> {
        let skips_empty = self.are_still_empty(c, topics)?;
        let needs_poll = |queue: &DelayQueueState| {
            queue.suspended_until.is_none() && (queue.has_items || !skips_empty)
        };
        let deadline = Deadline::after(self.shared.config.timeout);
        let queues = topics.iter().flat_map(|w| &w.queues);
        let queues = queues.filter(|queue| needs_poll(queue));
        let count = queues.clone().count();
        if count == 0 {
            return Ok(());
        }
        c.send_commands(deadline, |out| {
            for queue in queues {
                resp::encode_command(out, &[b"EXISTS", queue.keys.queue.as_bytes()]);
            }
            count
        })?;
        let counts = &self.shared.config.counts;
        for w in topics {
            let mut denied = None;
            for queue in w.queues.iter_mut().filter(|queue| needs_poll(queue)) {
                queue.has_items = false;
                let reply = match c.read_reply(deadline) {
                    Err(e) if e.is_node_failure() => {
                        queue.clear_lock();
                        errors.add(e, true);
                        continue;
                    }
                    reply => reply?,
                };
                if let Err(e) = reply.check() {
                    let e = e
                        .with_operation("poll delayed messages")
                        .with_key(&queue.keys.queue);
                    if queue.suspend_if_denied(&e) {
                        denied.get_or_insert(e);
                    } else {
                        errors.add(e, true);
                    }
                } else {
                    queue.has_items = reply.contents() != b"0";
                }
                if !queue.has_items {
                    queue.clear_lock();
                }
            }
            if let Some(e) = denied {
                // Missing permissions only merit a warning if this process schedules messages.
                let should_warn = w.has_scheduled_messages(counts);
                if should_warn {
                    record_error(counts, &w.topic, &e);
                }
                errors.add(e, should_warn);
            }
        }
        Ok(())
    }

    /// Acquires or renews the lock on each queue with an item due soon.
    fn acquire_locks(
        &self,
        c: &mut Connection,
        topics: &mut [ScheduledTopic],
        errors: &mut PollError,
    ) -> Result<()> {
        let SchedulerShared { config, token, .. } = &*self.shared;
        let mut on_error = |topic: &ActiveTopic, queue: &mut DelayQueueState, e| {
            record_error(&config.counts, topic, &e);
            queue.suspend_if_denied(&e);
            errors.add(e, true);
        };
        let queues: Vec<_> = topics
            .iter_mut()
            .flat_map(|w| iter::repeat(&w.topic).zip(&mut w.queues))
            .filter(|(_, queue)| queue.has_items)
            .collect();
        let (server_ms, now) = (commands::time().run(c, config.timeout)?, clock::now());
        let requests = queues.iter().map(|(_, q)| first_due_ms(&q.keys));
        let replies = run_each(c, requests, config.timeout)?;
        let (mut due_soon, mut requests) = (Vec::new(), Vec::new());
        for ((topic, queue), reply) in queues.into_iter().zip(replies) {
            queue.clear_lock();
            match reply.map(|due_ms| Duration::from_millis(due_ms.saturating_sub(server_ms))) {
                Ok(wait) if wait > LOCK_HORIZON => {}
                Ok(wait) => {
                    requests.push(lock::acquire(&queue.keys.lock, token, LOCK_TTL));
                    due_soon.push((topic, queue, now + wait));
                }
                Err(e) => on_error(topic, queue, e),
            }
        }
        let replies = run_each(c, requests, config.timeout)?;
        for ((topic, queue, due), reply) in due_soon.into_iter().zip(replies) {
            match reply {
                Ok(held) => (queue.holds_lock, queue.next) = (held, held.then_some(due)),
                Err(e) => on_error(topic, queue, e),
            }
        }
        Ok(())
    }

    /// Reads the stored partition counts, because an item may target a partition that is new.
    fn refresh_partitions(
        &self,
        c: &mut Connection,
        topics: &mut [ScheduledTopic],
        errors: &mut PollError,
    ) -> Result<()> {
        let SchedulerConfig { keys, timeout, .. } = &self.shared.config;
        let is_needed = |w: &ScheduledTopic| w.topic.settings.co_locate_partitions && w.has_items();
        let requests = topics
            .iter()
            .filter(|w| is_needed(w))
            .map(|w| commands::hget::<Vec<u8>>(keys.topic_meta(&w.topic.name), field::PARTITIONS));
        let replies = run_each(c, requests, *timeout)?;
        for (w, reply) in topics.iter_mut().filter(|w| is_needed(w)).zip(replies) {
            match reply.map(|n| TopicRecord::parse([n.as_deref(), None, None]).partitions) {
                Ok(n) => w.add_partitions(keys, n.unwrap_or(0).min(MAX_PARTITIONS)),
                Err(e) => errors.add(e, true),
            }
        }
        Ok(())
    }

    /// Publishes one batch from each queue that has due items.
    fn publish_due(&mut self, c: &mut Connection, topics: &mut [ScheduledTopic]) -> Result<()> {
        let SchedulerShared { config, token, .. } = &*self.shared;
        for w in topics {
            let (topic, streams) = (&w.topic, &w.streams);
            for (i, queue) in w.queues.iter_mut().enumerate() {
                if !queue.is_due(clock::now()) {
                    continue;
                }
                let deadline = Deadline::after(config.timeout);
                let partitions = topic.partitions.upgrade();
                let limit =
                    match partitions.map(|p| p.limits.load(c, streams.len() as u32, deadline)) {
                        Some(Ok(limits)) => Some((limits.trim, limits.max_len)),
                        Some(Err(e)) if !e.is_connection_reusable() => return Err(e),
                        // The limits are unknown, so deliver without trimming.
                        _ => None,
                    };
                let due = DelayQueue {
                    allow_oom: false,
                    queue: queue.keys.queue.as_bytes(),
                    items: queue.keys.items.as_bytes(),
                    dead_letters: None,
                    limit,
                    targets: if topic.settings.co_locate_partitions {
                        &streams[..]
                    } else {
                        &streams[i..=i]
                    },
                };
                let next_due = due.publish(c, config.timeout).and_then(|result| {
                    // Some items may have been handled before a general error ended the run.
                    record_result(topic, &mut w.log_throttle, &config.counts, &result);
                    result.error.map_or(Ok(result.next), Err)
                });
                let should_release = match next_due {
                    Ok(wait) => {
                        queue.next = wait.map(|wait| clock::now() + wait);
                        queue.next.is_none()
                    }
                    Err(e) if e.is_connection_reusable() => {
                        record_error(&config.counts, topic, &e);
                        log::error_throttled!(
                            w.failure_throttle,
                            "failed to publish due messages, retrying: {e} \
                             (event=delayed_publish_failed topic={}){suppressed}",
                            topic.name
                        );
                        queue.next = None; // Retry at the next poll.
                        queue.suspend_if_denied(&e)
                    }
                    Err(e) => return Err(e),
                };
                if should_release {
                    lock::release(c, &queue.keys.lock, token, config.timeout)?;
                    queue.clear_lock();
                }
            }
        }
        Ok(())
    }

    /// Releases locks so that other processes can take over immediately.
    fn release_locks(
        &self,
        pool: &mut ConnectionPool,
        topics: &[ScheduledTopic],
        timeout: Duration,
    ) -> Result<()> {
        for w in topics {
            for queue in w.queues.iter().filter(|queue| queue.holds_lock) {
                let c = pool.get(&w.topic.server)?;
                lock::release(c, &queue.keys.lock, &self.shared.token, timeout)?;
            }
        }
        Ok(())
    }

    /// Logs a poll failure, at debug level if no delayed messages are known to be affected.
    fn log_poll_failure(&mut self, e: &Error, should_warn: bool) {
        // Outages are logged elsewhere.
        if e.is_outage_or_shutdown() || !should_warn {
            log::debug!("failed to poll delayed messages: {e}");
        } else {
            let rules = AclRules::of(AclRole::Publisher).with(AclRole::Delay, true);
            let e = rules
                .any_topic(self.shared.config.keys.prefix())
                .advise(e.clone());
            log::warn_throttled!(
                self.log_throttle,
                "failed to poll delayed messages, retrying: {e} \
                 (event=delayed_poll_failed){suppressed}"
            );
        }
    }
}

/// Updates the counters and logs failed items.
fn record_result(
    topic: &ActiveTopic,
    log_throttle: &mut LogThrottle,
    counts: &PublishCountsByTopic,
    result: &PublishDueResult,
) {
    let n = result.postponed.len() as u64;
    if n > 0 || result.published > 0 {
        let counts = Arc::clone(counts.lock().entry(topic.name.clone()).or_default());
        counts.add(PublishCounter::Moved, result.published);
        counts.add(PublishCounter::Postponed, n);
        if let Some((id, reason)) = result.postponed.last() {
            counts.record_failure(format_args!("delayed message {id}: {reason}"));
        }
    }
    for (id, reason) in &result.postponed {
        log::error_throttled!(
            log_throttle,
            "delayed message was not published when due: {reason} \
             (event=delayed_message_failed topic={} id={id}){suppressed}",
            topic.name
        );
    }
}

/// Records for the health check that delayed messages cannot be published.
fn record_error(counts: &PublishCountsByTopic, topic: &ActiveTopic, e: &Error) {
    counts
        .lock()
        .entry(topic.name.clone())
        .or_default()
        .record_error(e);
}

/// Returns the due time of a queue's first item, or `u64::MAX` if it is empty.
#[expect(clippy::cast_sign_loss, reason = "negative scores are due")]
fn first_due_ms(keys: &DelayQueueKeys) -> commands::Request<u64> {
    commands::zrange_with_scores(&keys.queue, 0)
        .map(|items| items.first().map_or(u64::MAX, |(_, ms)| ms.ceil() as u64))
}
