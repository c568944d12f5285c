//! The service that publishes due messages for all active topics.
//!
//! An expiring lock selects one process per delay queue. Publishing is a single script, so
//! overlapping lock holders are harmless. Each queue is polled about once per second with `EXISTS`.
//!
//! The holder may have exited, so a woken scheduler publishes due items even without the lock, until its next poll.
//!
//! It runs even if this process schedules nothing, because another one can schedule a message and exit.

use std::{
    iter,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use super::queue::{DelayQueue, DelayQueueKeys, LOCK_TTL, PublishDueResult, Skip, first_due_ms};
use crate::{
    background::{BackgroundLock, Round, RoundErrors, Service, group_by_server, release_locks},
    base::{Deadline, LogThrottle, OutageLog, clock, jittered, log},
    config::{AclRole, AclRules},
    error::{Error, ErrorKind, Result},
    metrics::{Cause, PublishCounter, PublishCountsByTopic},
    net::{
        Connection, RedirectState, Target,
        commands::{self, run_each},
    },
    topic::{
        ActiveTopics, ServedTopic, Size, StreamKeys, Topic, TopicStates, read_partition_count,
        retention::{FULL_POLL_INTERVAL, is_at_limit},
    },
};

/// Poll interval before jitter. Jitter adds up to a quarter, so the interval is at most one second.
const POLL_INTERVAL: Duration = Duration::from_millis(800);

/// How often to wake the scheduler so that it keeps publishing without the lock. Must be below the poll interval.
/// Each wake-up polls all queues, so a much shorter one would slow the publishing down.
pub(crate) const WAKE_INTERVAL: Duration = Duration::from_millis(500);

/// The lock is acquired when an item is due within this time. Must exceed the poll interval.
const LOCK_HORIZON: Duration = Duration::from_secs(2);

/// How often the skipped items are checked again, because a new item can be due before them.
const RESCAN_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of queues that one `EXISTS` checks.
const MAX_KEYS_PER_POLL: usize = 64;

/// How long a queue is skipped after a `NOPERM` error. Only an operator can fix it, so frequent retries would not help.
const NOPERM_BACKOFF: Duration = Duration::from_mins(1);

/// Publishes delayed messages. Wake it when a new message is due earlier than it expects, or a caller waits for one.
pub(crate) struct DelayScheduler {
    topics: TopicStates<TopicQueues>,
    next_poll: Instant,
    backoff: RedirectState,
    /// Identifies this client in locks.
    token: Arc<str>,
    counts: Arc<PublishCountsByTopic>,
}

/// The delay queues of a topic: one if partitions are co-located, otherwise one per partition.
#[derive(Default)]
struct TopicQueues {
    queues: Vec<QueueState>,
    streams: StreamKeys,
    log_throttle: LogThrottle,
    /// Separate, so that failed items do not hide an error that affects all items.
    failure_throttle: LogThrottle,
}

type ScheduledTopic<'a> = ServedTopic<'a, TopicQueues>;

struct QueueState {
    keys: DelayQueueKeys,
    /// The cluster node of the queue. For a spread topic, it differs from the topic's server.
    node: Arc<Target>,
    lock: BackgroundLock,
    /// Whether the queue had items at the last poll.
    has_items: bool,
    /// The next due time, if it is soon and this process publishes the items.
    next: Option<Instant>,
    suspended_until: Option<Instant>,
    skip: Skip,
    /// Whether the last call has left due items.
    is_draining: bool,
    next_rescan: Instant,
}

impl QueueState {
    fn new(topic: &Topic, tag: &str, token: &Arc<str>) -> Self {
        let keys = DelayQueueKeys::new(&topic.keys, tag);
        Self {
            node: topic.target.for_key(keys.queue.as_bytes()),
            lock: BackgroundLock::new(keys.lock.clone(), token, &topic.target),
            keys,
            has_items: false,
            next: None,
            suspended_until: None,
            skip: Skip::default(),
            is_draining: false,
            next_rescan: clock::now(),
        }
    }

    fn is_due(&self) -> bool {
        self.next.is_some_and(|next| next <= clock::now())
    }

    /// Suspends polling and returns `true` if `e` is a permission error.
    fn suspend_if_denied(&mut self, e: &Error) -> bool {
        let is_denied = e.is_denied();
        if is_denied {
            self.suspended_until = Some(clock::now() + NOPERM_BACKOFF);
            self.has_items = false;
        }
        is_denied
    }

    /// Finds the full partitions among the queue's targets.
    fn update_skip(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        targets: Range<u32>,
        by: Deadline,
    ) -> Result<()> {
        let mut is_full = Vec::new();
        for partition in targets {
            if !topic.limits.current().rejects() {
                continue;
            }

            // Moving a message needs no memory, so only the backlog limit applies.
            is_full.push(
                match is_at_limit(&mut topic.client(c, by), topic, partition) {
                    Ok(is_at_limit) => is_at_limit,
                    // The script reports a key of the wrong type.
                    Err(e) if e.is_wrong_type() => false,
                    Err(e) => return Err(e),
                },
            );
        }

        if is_full != self.skip.is_full || self.next_rescan <= clock::now() {
            self.skip = Skip {
                is_full,
                last: Vec::new(),
            };
            self.next_rescan = clock::now() + RESCAN_INTERVAL;
        }

        Ok(())
    }

    fn forget_lock(&mut self) {
        self.lock.forget();
        self.is_draining = false;
        self.next = None;
    }
}

impl TopicQueues {
    fn has_items(&self) -> bool {
        self.queues.iter().any(|queue| queue.has_items)
    }

    fn locks(&mut self) -> impl Iterator<Item = &mut BackgroundLock> {
        self.queues.iter_mut().map(|queue| &mut queue.lock)
    }

    /// Adds streams and queues for newly discovered partitions.
    fn add_partitions(&mut self, topic: &Topic, partitions: u32, token: &Arc<str>) {
        let added = self.streams.len() as u32..partitions;
        self.streams.extend(topic.to_ref().streams(added));
        if !topic.settings.co_locate_partitions {
            let added = &self.streams[self.queues.len()..];
            let tags = added.iter().map(|key| String::from_utf8_lossy(key));
            self.queues
                .extend(tags.map(|tag| QueueState::new(topic, &tag, token)));
        } else if self.queues.is_empty() {
            self.queues.push(QueueState::new(topic, &topic.name, token));
        }
    }
}

impl Service for DelayScheduler {
    const IF_NOT_STARTED: &str = "this process will not publish delayed messages";
    const USES_LOCKS: bool = true;

    fn idle_time(&self) -> Duration {
        let queues = self.topics.states().flat_map(|t| &t.queues);
        let due = queues.filter_map(|queue| queue.next);
        clock::until(due.fold(self.next_poll, Instant::min))
    }

    fn run_round(&mut self, round: &mut Round, is_woken: bool) {
        let has_queues = |topic: &Topic| !topic.settings.has_existing_streams();
        let mut unused = self
            .topics
            .sync(|t| has_queues(t).then(TopicQueues::default));
        release_locks(
            round,
            unused.iter_mut().flat_map(TopicQueues::locks).collect(),
        );
        if self.topics.is_empty() {
            round.disconnect();
        }

        let must_poll = is_woken || clock::now() >= self.next_poll;
        if must_poll {
            self.next_poll = clock::now() + jittered(POLL_INTERVAL);
            self.poll(round, is_woken);
        }
        self.publish_due(round);

        match round.error() {
            // Retry soon after a failover. More attempts on an unreachable server would delay the other servers.
            Some(e) if e.is_outage() && matches!(e.kind(), ErrorKind::Server | ErrorKind::Io) => {
                let delay = self.backoff.next_delay_without_deadline(e);
                self.next_poll = self.next_poll.min(clock::after(delay));
            }
            None if must_poll => self.backoff = RedirectState::default(),
            _ => {}
        }
    }

    fn log_failure(&self, failures: &mut OutageLog, e: &Error) {
        log::warn_throttled!(
            failures,
            "failed to poll delayed messages, retrying: {e} \
             (event=delayed_publish_failed){suppressed}"
        );
    }

    fn locks(&mut self) -> Vec<&mut BackgroundLock> {
        self.topics
            .states_mut()
            .flat_map(TopicQueues::locks)
            .collect()
    }
}

impl DelayScheduler {
    pub(crate) fn new(
        topics: &Arc<ActiveTopics>,
        token: &Arc<str>,
        counts: &Arc<PublishCountsByTopic>,
    ) -> Self {
        Self {
            topics: TopicStates::new(topics),
            token: Arc::clone(token),
            counts: Arc::clone(counts),
            backoff: RedirectState::default(),
            // Delay the first poll so that short-lived processes do not take locks.
            next_poll: clock::now() + jittered(POLL_INTERVAL),
        }
    }

    /// Polls all queues and updates their locks and due times.
    fn poll(&mut self, round: &mut Round, is_woken: bool) {
        let counts = &self.counts;
        let timeout = round.timeout();
        let now = clock::now();
        let mut topics = self.topics.select(|_| true);
        for ServedTopic { topic, state } in &mut topics {
            state.add_partitions(topic, topic.count(), &self.token);
            for queue in &mut state.queues {
                queue
                    .suspended_until
                    .take_if(|until| is_woken || *until <= now);
            }
        }

        let failed =
            round.for_each_server(&mut topics, ServedTopic::server, |c, topics, errors| {
                check_for_items(c, topics, counts, errors, timeout)?;
                if topics.iter().any(|t| t.state.has_items()) {
                    acquire_locks(c, topics, counts, errors, is_woken, timeout)?;
                    refresh_partitions(c, topics, &self.token, errors, timeout)?;
                }
                Ok(())
            });
        forget_locks(failed);
    }

    /// Publishes one batch from each queue that has due items.
    fn publish_due(&mut self, round: &mut Round) {
        let counts = &self.counts;
        let timeout = round.timeout();
        let mut topics = self
            .topics
            .select(|t| t.queues.iter().any(QueueState::is_due));
        let failed = round.for_each_server(&mut topics, ServedTopic::server, |c, topics, _| {
            topics
                .iter_mut()
                .try_for_each(|t| publish_due_items(c, t, counts, timeout))
        });
        forget_locks(failed);
    }
}

fn forget_locks(topics: Vec<&mut ScheduledTopic<'_>>) {
    let queues = topics.into_iter().flat_map(|t| &mut t.state.queues);
    queues.for_each(QueueState::forget_lock);
}

/// Returns the queues that satisfy `filter`, each with its topic.
fn select_queues<'a>(
    topics: &'a mut [ScheduledTopic<'_>],
    filter: impl Fn(&QueueState) -> bool,
) -> Vec<(&'a Topic, &'a mut QueueState)> {
    let all = topics
        .iter_mut()
        .flat_map(|t| iter::repeat(&*t.topic).zip(&mut t.state.queues));
    all.filter(|(_, queue)| filter(queue)).collect()
}

/// Updates `has_items` of each queue that is not suspended.
fn check_for_items(
    c: &mut Connection,
    topics: &mut [ScheduledTopic<'_>],
    counts: &PublishCountsByTopic,
    errors: &mut RoundErrors,
    timeout: Duration,
) -> Result<()> {
    let mut queues = select_queues(topics, |queue| queue.suspended_until.is_none());
    // Most queues stay empty, which one command can confirm. A cluster accepts only keys of one slot.
    if !c.is_in_cluster() {
        let mut empty: Vec<_> = queues.extract_if(.., |(_, q)| !q.has_items).collect();
        while !empty.is_empty() {
            let chunk = empty.split_off(empty.len().saturating_sub(MAX_KEYS_PER_POLL));
            let keys: Vec<_> = chunk.iter().map(|(_, q)| &q.keys.queue).collect();
            match commands::exists(keys).run(c, timeout) {
                Ok(false) => {}
                Err(e) if !e.is_connection_reusable() => return Err(e),
                _ => queues.extend(chunk),
            }
        }
    }

    // One pipeline per node, because a pipeline fails as a whole if one of its nodes is down.
    for queues in group_by_server(&mut queues, |(_, queue)| &queue.node) {
        let requests = queues.iter().map(|(_, q)| commands::exists(&q.keys.queue));
        let replies = errors.check(run_each(c, requests, timeout))?;
        let mut replies = replies.into_iter().flatten();
        for (topic, queue) in queues {
            let reply = replies.next().unwrap_or(Ok(false));
            queue.has_items = matches!(reply, Ok(true));
            if !queue.has_items {
                queue.forget_lock();
            }
            let Err(e) = reply else { continue };
            let e = e
                .with_operation("poll delayed messages")
                .with_key(&queue.keys.queue);
            let is_denied = queue.suspend_if_denied(&e);
            if !is_denied {
                errors.check::<()>(Err(e))?;
            } else if has_scheduled_messages(counts, topic) {
                record_error(counts, topic, &e);
                errors.add(e);
            } else {
                // A process that schedules no messages does not need the permissions.
                log::debug!("failed to poll delayed messages: {e}");
            }
        }
    }

    Ok(())
}

/// Acquires or renews the lock on each queue with an item due soon.
fn acquire_locks(
    c: &mut Connection,
    topics: &mut [ScheduledTopic<'_>],
    counts: &PublishCountsByTopic,
    errors: &mut RoundErrors,
    is_woken: bool,
    timeout: Duration,
) -> Result<()> {
    let mut on_error = |topic: &Topic, queue: &mut QueueState, e| {
        record_error(counts, topic, &e);
        queue.suspend_if_denied(&e);
        queue.forget_lock();
        errors.add(e);
    };

    let queues = select_queues(topics, |queue| queue.has_items);
    let server_ms = commands::time().run(c, timeout)?;
    let now = clock::now();
    let requests = queues
        .iter()
        .map(|(_, queue)| first_due_ms(&queue.keys.queue));
    let replies = run_each(c, requests, timeout)?;
    let mut due_soon = Vec::new();
    for ((topic, queue), reply) in queues.into_iter().zip(replies) {
        match reply.map(|due_ms| Duration::from_millis(due_ms.saturating_sub(server_ms))) {
            Ok(wait) if wait > LOCK_HORIZON => queue.forget_lock(),
            Ok(wait) => {
                queue.next = Some(now + wait);
                due_soon.push((topic, queue));
            }
            Err(e) => on_error(topic, queue, e),
        }
    }

    let requests = due_soon.iter().map(|(_, q)| q.lock.acquire(LOCK_TTL));
    let replies = run_each(c, requests, timeout)?;
    for ((topic, queue), reply) in due_soon.into_iter().zip(replies) {
        match queue.lock.on_reply(reply) {
            Ok(true) => {}
            Ok(false) if is_woken && queue.is_due() => {}
            Ok(false) => queue.next = None,
            Err(e) => on_error(topic, queue, e),
        }
    }

    Ok(())
}

/// Reads the stored partition counts, because a queue publishes nothing until all partitions are known.
fn refresh_partitions(
    c: &mut Connection,
    topics: &mut [ScheduledTopic<'_>],
    token: &Arc<str>,
    errors: &mut RoundErrors,
    timeout: Duration,
) -> Result<()> {
    let topics: Vec<_> = topics
        .iter_mut()
        .filter(|t| t.topic.settings.co_locate_partitions && t.state.has_items())
        .collect();
    let requests = topics.iter().map(|t| read_partition_count(&t.topic));
    let replies = run_each(c, requests, timeout)?;
    for (ServedTopic { topic, state }, reply) in topics.into_iter().zip(replies) {
        match reply {
            Ok(n) => state.add_partitions(topic, n.unwrap_or(0), token),
            Err(e) => errors.add(e),
        }
    }

    Ok(())
}

/// Publishes one batch from each due queue of a topic.
fn publish_due_items(
    c: &mut Connection,
    scheduled: &mut ScheduledTopic<'_>,
    counts: &PublishCountsByTopic,
    timeout: Duration,
) -> Result<()> {
    let ServedTopic { topic, state } = scheduled;
    let streams = &state.streams;
    for (i, queue) in state.queues.iter_mut().enumerate() {
        if !queue.is_due() {
            continue;
        }

        let deadline = Deadline::after(timeout);
        let targets = if topic.settings.co_locate_partitions {
            0..streams.len() as u32
        } else {
            i as u32..i as u32 + 1
        };

        let mut publish = || {
            // Calls are short, so a second round trip for each would halve the throughput. The topic watcher refreshes
            // the limits during a long run.
            if !queue.is_draining {
                topic
                    .limits
                    .load(&mut topic.client(c, deadline), streams.len() as u32)?;
            }
            let limits = topic.limits.current();
            queue.update_skip(c, topic, targets.clone(), deadline)?;
            let meta = topic.keys.topic_meta(&topic.name);
            let indexed = targets.clone().filter(|_| topic.limits.keeps_latest());
            let indexes: Vec<_> = indexed.map(|p| topic.to_ref().latest_index(p)).collect();
            let due = DelayQueue {
                indexes: &indexes,
                queue: queue.keys.queue.as_bytes(),
                items: queue.keys.items.as_bytes(),
                dead_letters: None,
                meta: topic
                    .settings
                    .co_locate_partitions
                    .then_some(meta.as_bytes()),
                limit: Some((limits.append_trim(), limits.max_len)),
                targets: &streams[targets.start as usize..targets.end as usize],
                skip: &queue.skip,
            };
            let result = due.publish(c, timeout)?;

            // Some items may have been handled before a general error ended the run.
            record_result(topic, &mut state.log_throttle, counts, &result);
            if limits.rejects() {
                // The reply does not report which partitions have grown.
                let size = Size {
                    messages: result.published,
                    bytes: result.bytes,
                };
                for partition in targets.clone() {
                    topic.credit(partition).debit(size);
                }
            }

            if result.next == Some(Duration::ZERO) && result.last_skipped != queue.skip.last {
                // Starting again before the end would never reach the items of the other partitions.
                queue.next_rescan = clock::now() + RESCAN_INTERVAL;
            }

            queue.skip.last = result.last_skipped;
            let recheck = (!queue.skip.last.is_empty()).then_some(FULL_POLL_INTERVAL);
            let next = result.next.into_iter().chain(recheck).min();
            result.error.map_or(Ok(next), Err)
        };

        let next_due = publish();
        queue.is_draining = matches!(next_due, Ok(Some(Duration::ZERO)));
        let should_release = match next_due {
            Ok(wait) => {
                queue.next = wait.map(|wait| clock::now() + wait);
                queue.next.is_none()
            }
            Err(e) if e.is_connection_reusable() => {
                // The script returns some errors as values, which the connection does not see.
                let rules = AclRules::of(AclRole::Publisher).with(AclRole::Delay, true);
                let e = rules.any_topic(topic.keys.prefix()).advise(e);
                record_error(counts, topic, &e);
                log::error_throttled!(
                    state.failure_throttle,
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
            queue.lock.release(c, timeout)?;
        }
    }

    Ok(())
}

/// Returns whether this process has scheduled a message on the topic.
fn has_scheduled_messages(counts: &PublishCountsByTopic, topic: &Topic) -> bool {
    let counts = counts.lock();
    let counts = counts.get(&topic.name);
    counts.is_some_and(|c| c.get(PublishCounter::Scheduled) > 0)
}

/// Updates the counters and logs failed items.
fn record_result(
    topic: &Topic,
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
            counts.record_failure(
                Cause::Failing,
                format_args!("delayed message {id}: {reason}"),
            );
        }
    }

    for (id, reason) in &result.postponed {
        log::error_throttled!(
            log_throttle,
            "delayed message was not published when due: {reason} \
             (event=delayed_publish_failed topic={} id={id}){suppressed}",
            topic.name
        );
    }
}

/// Records for the health check that delayed messages cannot be published.
fn record_error(counts: &PublishCountsByTopic, topic: &Topic, e: &Error) {
    counts
        .lock()
        .entry(topic.name.clone())
        .or_default()
        .record_error(e);
}
