//! The scheduler thread, which publishes due messages for all topics in use.
//!
//! An expiring lease selects one process per delay queue. Publishing is a single script, so
//! overlapping lease holders are harmless. An empty queue costs about one `EXISTS` per second.

use std::{
    iter, mem,
    sync::Arc,
    time::{Duration, Instant},
};

use redis::{Value, cmd};

use super::{
    DelayQueue, DelayQueueKeys, LEASE_TTL, PublishDueResult,
    handle::{ADDED, GRACE, ScheduledTopic, SchedulerShared},
};
use crate::{
    error::{Error, ErrorKind, Result, ServerErrorKind},
    metrics::{PublishCounter, PublishCountsByTopic},
    net::{Connection, ConnectionPool, ShortReplyReader},
    resp,
    runtime::{Deadline, LogThrottle, clock, jittered, log},
    scripts::{PUBLISH_DUE, RELEASE_LOCK, with_eval_fallback},
    topic::{MAX_PARTITIONS, StreamKeys, TopicRef},
    wire::{
        Keys,
        topic::{TopicRecord, field},
    },
};

/// Poll interval before jitter.
const POLL_INTERVAL: Duration = Duration::from_millis(800);

/// The lease is acquired when an item is due within this time. Must exceed the poll interval.
const LEASE_HORIZON: Duration = Duration::from_secs(2);

/// How long a queue is skipped after a `NOPERM` error.
const NOPERM_BACKOFF: Duration = Duration::from_mins(1);

/// ACL permissions for polling and leasing, in addition to those of [`PUBLISH_DUE`].
const SCHEDULER_PERMISSIONS: &str = "+exists +get +set +pexpire +del";

pub(super) struct Scheduler {
    shared: Arc<SchedulerShared>,
    watched: Vec<WatchedTopic>,
    commands: Vec<u8>,
    reader: ShortReplyReader,
    log_throttle: LogThrottle,
}

/// A topic and its delay queues: one if partitions are co-located, otherwise one per partition.
struct WatchedTopic {
    topic: Arc<ScheduledTopic>,
    queues: Vec<DelayQueueState>,
    streams: StreamKeys,
    log_throttle: LogThrottle,
    /// Whether the last operation on the topic's server succeeded.
    done: bool,
}

struct DelayQueueState {
    keys: DelayQueueKeys,
    /// Whether the queue had items at the last poll.
    has_items: bool,
    /// Whether this process held the lease at the last poll.
    holds_lease: bool,
    /// The next due time, if it is soon and the lease is held.
    next: Option<Instant>,
    suspended_until: Option<Instant>,
}

impl DelayQueueState {
    fn new(keys: &Keys, tag: &str) -> Self {
        Self {
            keys: DelayQueueKeys::new(keys, tag),
            has_items: false,
            holds_lease: false,
            next: None,
            suspended_until: None,
        }
    }

    fn is_due(&self, now: Instant) -> bool {
        self.holds_lease && self.next.is_some_and(|next| next <= now)
    }

    /// Suspends polling and returns `true` if `e` is a permission error.
    fn suspend_if_denied(&mut self, e: &Error) -> bool {
        let refused = e.server_error_kind() == Some(ServerErrorKind::NoPermission);
        if refused {
            self.suspended_until = Some(clock::now() + NOPERM_BACKOFF);
            self.has_items = false;
        }
        refused
    }

    fn clear_lease(&mut self) {
        self.holds_lease = false;
        self.next = None;
    }
}

/// The error to log for one poll: the first that merits a warning, otherwise the first.
#[derive(Default)]
struct PollError(Option<(Error, bool)>);

impl PollError {
    fn add(&mut self, e: Error, should_warn: bool) {
        if self
            .0
            .as_ref()
            .is_none_or(|(_, has_warning)| should_warn && !has_warning)
        {
            self.0 = Some((e, should_warn));
        }
    }
}

impl WatchedTopic {
    /// Returns whether this process has scheduled a message on the topic.
    fn has_scheduled_messages(&self, counts: &PublishCountsByTopic) -> bool {
        let counts = counts.lock();
        let counts = counts.get(&self.topic.name);
        counts.is_some_and(|c| c.get(PublishCounter::Scheduled) > 0)
    }

    /// Adds streams and queues for newly discovered partitions.
    fn add_partitions(&mut self, keys: &Keys, partitions: u32) {
        let ScheduledTopic { name, settings, .. } = &*self.topic;
        let known = self.streams.len() as u32;
        if known < partitions {
            let subject = TopicRef {
                keys,
                name,
                settings,
            };
            self.streams.extend(subject.streams(known..partitions));
        }
        if settings.co_locate_partitions {
            if self.queues.is_empty() {
                self.queues.push(DelayQueueState::new(keys, name));
            }
        } else {
            let more = &self.streams[self.queues.len()..];
            let tags = more.iter().map(|key| String::from_utf8_lossy(key));
            let queues = tags.map(|tag| DelayQueueState::new(keys, &tag));
            self.queues.extend(queues);
        }
    }
}

impl Scheduler {
    pub(super) fn new(shared: Arc<SchedulerShared>) -> Self {
        Self {
            shared,
            watched: Vec::new(),
            commands: Vec::new(),
            reader: ShortReplyReader::default(),
            log_throttle: LogThrottle::default(),
        }
    }

    pub(super) fn run(&mut self) {
        let shared = Arc::clone(&self.shared);
        let (config, interrupt) = (&shared.config, &shared.interrupt);
        let mut pool = ConnectionPool::new(&config.client_name, interrupt, config.timeout);
        // Delay the first poll so that short-lived processes do not take leases.
        let mut poll_at = clock::now() + jittered(POLL_INTERVAL);
        loop {
            let next = self.next().map_or(poll_at, |next| next.min(poll_at));
            let Some(added) = interrupt.next_round(clock::until(next), ADDED) else {
                return self.release_leases(&mut pool);
            };
            let mut done = Ok(());
            if added || clock::now() >= poll_at {
                poll_at = clock::now() + jittered(POLL_INTERVAL);
                done = self.poll(&mut pool, added);
            }
            if self.queues().any(|b| b.is_due(clock::now())) {
                done = done.and(self.for_each_server(&mut pool, Self::publish_due));
            }
            if let Err(e) = done {
                self.log_poll_failure(&e, true);
            }
        }
    }

    fn queues(&mut self) -> impl Iterator<Item = &mut DelayQueueState> {
        self.watched.iter_mut().flat_map(|w| &mut w.queues)
    }

    /// The earliest due time among the leased queues.
    fn next(&mut self) -> Option<Instant> {
        self.queues().filter_map(|b| b.next).min()
    }

    /// Calls `f` for each server with its topics. A failure resets the lease state of that server's
    /// queues only.
    fn for_each_server(
        &mut self,
        pool: &mut ConnectionPool,
        mut f: impl FnMut(&mut Self, &mut Connection, &mut [WatchedTopic]) -> Result<()>,
    ) -> Result<()> {
        let mut watched = mem::take(&mut self.watched);
        for w in &mut watched {
            w.done = false;
        }
        let done = pool.for_each_server(
            &mut watched,
            |w| &w.topic.server,
            |c, server_topics| {
                f(self, c, server_topics)?;
                for w in server_topics {
                    w.done = true;
                }
                Ok(())
            },
        );
        let failed = watched.iter_mut().filter(|w| !w.done);
        failed
            .flat_map(|w| &mut w.queues)
            .for_each(DelayQueueState::clear_lease);
        self.watched = watched;
        done
    }

    /// Refreshes the watched topics and returns those no longer in use.
    fn refresh_topics(&mut self) -> Vec<WatchedTopic> {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let is_unused = |w: &mut WatchedTopic| {
            let topic = topics.get(&w.topic.name);
            topic.is_none_or(|t| !Arc::ptr_eq(t, &w.topic))
        };
        let unused = self.watched.extract_if(.., is_unused).collect();
        for topic in topics.values() {
            if !self.watched.iter().any(|w| Arc::ptr_eq(topic, &w.topic)) {
                self.watched.push(WatchedTopic {
                    topic: Arc::clone(topic),
                    queues: Vec::new(),
                    streams: Vec::new(),
                    log_throttle: LogThrottle::default(),
                    done: false,
                });
            }
        }
        drop(topics);
        for w in &mut self.watched {
            let partitions = w.topic.partitions.upgrade().map_or(0, |p| p.count());
            w.add_partitions(&self.shared.config.keys, partitions);
        }
        unused
    }

    /// Polls all queues and updates their leases and due times.
    fn poll(&mut self, pool: &mut ConnectionPool, added: bool) -> Result<()> {
        let (unused, config) = (self.refresh_topics(), &self.shared.config);
        for w in &unused {
            for b in w.queues.iter().filter(|b| b.holds_lease) {
                let c = pool.get(&w.topic.server)?;
                release_lease(c, &b.keys, &self.shared.token, config.timeout)?;
            }
        }
        if self.watched.is_empty() {
            pool.clear();
        }
        let now = clock::now();
        for b in self.queues() {
            b.suspended_until = b.suspended_until.filter(|until| *until > now && !added);
        }
        self.for_each_server(pool, |scheduler, c, server_topics| {
            let mut refused = PollError::default();
            scheduler.check_for_items(c, server_topics, &mut refused)?;
            if server_topics
                .iter()
                .flat_map(|w| &w.queues)
                .any(|b| b.has_items)
            {
                scheduler.acquire_leases(c, server_topics, &mut refused)?;
            }
            // An error on one queue must not affect the others.
            if let PollError(Some((e, should_warn))) = refused {
                scheduler.log_poll_failure(&e, should_warn);
            }
            Ok(())
        })
    }

    /// Does not allocate in steady state.
    fn check_for_items(
        &mut self,
        c: &mut Connection,
        server_topics: &mut [WatchedTopic],
        refused: &mut PollError,
    ) -> Result<()> {
        let deadline = Deadline::after(self.shared.config.timeout);
        self.commands.clear();
        let queues = server_topics.iter().flat_map(|w| &w.queues);
        for b in queues.filter(|b| b.suspended_until.is_none()) {
            resp::encode_command(&mut self.commands, &[b"EXISTS", b.keys.queue.as_bytes()]);
        }
        if self.commands.is_empty() {
            return Ok(());
        }
        self.reader.clear();
        c.send(&self.commands, deadline.io_timeout())?;
        let counts = &self.shared.config.counts;
        for w in server_topics {
            let mut denied = None;
            for b in &mut w.queues {
                b.has_items = false;
                if b.suspended_until.is_some() {
                    continue;
                }
                let head = self.reader.next(c, deadline)?;
                let text = self.reader.bytes_of(head);
                if let resp::Head::Error(_) = head {
                    let e = Error::server("poll delayed messages", text).with_key(&b.keys.queue);
                    c.on_error_reply(&e);
                    if b.suspend_if_denied(&e) {
                        denied.get_or_insert(e);
                    } else {
                        refused.add(e, true);
                    }
                } else {
                    b.has_items = text != b"0";
                }
                if !b.has_items {
                    b.clear_lease();
                }
            }
            if let Some(e) = denied {
                // Missing permissions only merit a warning if this process schedules messages.
                let should_warn = w.has_scheduled_messages(counts);
                if should_warn {
                    record_error(counts, &w.topic, &e);
                }
                refused.add(e, should_warn);
            }
        }
        Ok(())
    }

    /// Acquires or renews the lease on each queue with an item due soon, unless another process
    /// holds it.
    fn acquire_leases(
        &self,
        c: &mut Connection,
        server_topics: &mut [WatchedTopic],
        refused: &mut PollError,
    ) -> Result<()> {
        let (config, token) = (&self.shared.config, &*self.shared.token);
        let mut cmds = vec![cmd("TIME")];
        for w in &*server_topics {
            for b in w.queues.iter().filter(|b| b.has_items) {
                let mut head = cmd("ZRANGE");
                head.arg(&b.keys.queue).arg(0).arg(0).arg("WITHSCORES");
                let mut lease = cmd("GET");
                lease.arg(&b.keys.lease);
                let mut partitions = cmd("HGET");
                let meta = config.keys.topic_meta(&w.topic.name);
                partitions.arg(meta).arg(field::PARTITIONS);
                cmds.extend([head, lease, partitions]);
            }
        }
        let mut replies = c.pipeline(&cmds, config.timeout)?.into_iter();
        let now = clock::now();
        let time = replies.next().unwrap_or(Ok(Value::Nil))?;
        let time = redis::from_redis_value::<(u64, u64)>(time);
        let (seconds, micros) = time.map_err(|_| protocol_error("unexpected reply to TIME"))?;
        let server_ms = seconds * 1000 + micros / 1000;
        let mut lease_commands = Vec::new();
        for w in &mut *server_topics {
            let mut recorded = 0;
            for b in w.queues.iter_mut().filter(|b| b.has_items) {
                let mut reply = |is_needed| match replies.next() {
                    Some(Ok(value)) => value,
                    Some(Err(e)) => {
                        if is_needed {
                            record_error(&config.counts, &w.topic, &e);
                            b.suspend_if_denied(&e);
                        }
                        refused.add(e, true);
                        Value::Nil
                    }
                    None => Value::Nil,
                };
                // The stored partition count is optional: fall back to the known partitions.
                let (head, lease, partitions) = (reply(true), reply(true), reply(false));
                let partitions = bytes(&partitions);
                let record = TopicRecord::parse([partitions, None, None]);
                recorded = recorded.max(record.partitions.unwrap_or(0).min(MAX_PARTITIONS));
                b.clear_lease();
                if b.suspended_until.is_some() {
                    continue;
                }
                let Some(wait) = due_ms(&head).map(|due| due.saturating_sub(server_ms)) else {
                    continue;
                };
                let wait = Duration::from_millis(wait);
                let is_holder = bytes(&lease) == Some(token.as_bytes());
                if wait > LEASE_HORIZON || !is_holder && lease != Value::Nil {
                    continue;
                }
                b.next = Some(now + wait);
                let ms = clock::ceil_ms(LEASE_TTL);
                lease_commands.push(if is_holder {
                    let mut renew = cmd("PEXPIRE");
                    renew.arg(&b.keys.lease).arg(ms);
                    renew
                } else {
                    let mut take = cmd("SET");
                    take.arg(&b.keys.lease)
                        .arg(token)
                        .arg("NX")
                        .arg("PX")
                        .arg(ms);
                    take
                });
            }
            if w.topic.settings.co_locate_partitions {
                w.add_partitions(&config.keys, recorded);
            }
        }
        let replies = c.pipeline(&lease_commands, config.timeout)?;
        let waiting = server_topics
            .iter_mut()
            .flat_map(|w| iter::repeat(&w.topic).zip(&mut w.queues));
        for ((topic, b), reply) in waiting.filter(|(_, b)| b.next.is_some()).zip(replies) {
            match reply {
                Ok(Value::Okay | Value::Int(1)) => b.holds_lease = true,
                Ok(_) => b.clear_lease(),
                Err(e) => {
                    record_error(&config.counts, topic, &e);
                    b.clear_lease();
                    b.suspend_if_denied(&e);
                    refused.add(e, true);
                }
            }
        }
        Ok(())
    }

    /// Publishes one batch from each queue that has due items.
    fn publish_due(
        &mut self,
        c: &mut Connection,
        server_topics: &mut [WatchedTopic],
    ) -> Result<()> {
        let SchedulerShared {
            config: terms,
            token,
            ..
        } = &*self.shared;
        for w in server_topics {
            let WatchedTopic {
                topic,
                queues: buckets,
                streams,
                log_throttle: quiet,
                ..
            } = w;
            for (i, b) in buckets.iter_mut().enumerate() {
                if !b.is_due(clock::now()) {
                    continue;
                }
                let deadline = Deadline::after(terms.timeout);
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
                    queue: b.keys.queue.as_bytes(),
                    items: b.keys.items.as_bytes(),
                    dead_letters: None,
                    limit,
                    targets: if topic.settings.co_locate_partitions {
                        &streams[..]
                    } else {
                        &streams[i..=i]
                    },
                };
                let moved = due.publish(c, terms.timeout);
                let moved = moved.and_then(|mut m| m.error.take().map_or(Ok(m), Err));
                let should_release = match moved {
                    Ok(moved) => {
                        record_result(topic, quiet, &terms.counts, &moved);
                        b.next = moved.next.map(|wait| clock::now() + wait);
                        b.next.is_none()
                    }
                    Err(e) if e.is_connection_reusable() => {
                        c.on_error_reply(&e);
                        record_error(&terms.counts, topic, &e);
                        log::error_throttled!(
                            quiet,
                            "failed to publish due messages, retrying: {e} \
                             (event=delayed_publish_failed topic={}){suppressed}",
                            topic.name
                        );
                        b.next = None; // Retry at the next poll.
                        b.suspend_if_denied(&e)
                    }
                    Err(e) => return Err(e),
                };
                if should_release {
                    release_lease(c, &b.keys, token, terms.timeout)?;
                    b.clear_lease();
                }
            }
        }
        Ok(())
    }

    /// Releases all leases so that other processes can take over immediately.
    fn release_leases(&mut self, pool: &mut ConnectionPool) {
        if pool.is_empty() {
            return;
        }
        let token = &self.shared.token;
        for w in &self.watched {
            for b in w.queues.iter().filter(|b| b.holds_lease) {
                let connection = pool.get(&w.topic.server);
                if connection
                    .and_then(|c| release_lease(c, &b.keys, token, GRACE / 2))
                    .is_err()
                {
                    return; // The remaining leases will expire.
                }
            }
        }
    }

    /// Logs a poll failure, at debug level if no delayed messages are known to be affected.
    fn log_poll_failure(&mut self, e: &Error, should_warn: bool) {
        // Outages are logged elsewhere.
        let logged_elsewhere = matches!(
            e.kind(),
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Stopped
        );
        if logged_elsewhere || !should_warn {
            log::debug!("failed to poll delayed messages: {e}");
        } else {
            let mut grant = String::new();
            if e.server_error_kind() == Some(ServerErrorKind::NoPermission) {
                let (rights, prefix) = (PUBLISH_DUE.acl_rules, self.shared.config.keys.prefix());
                grant = format!(
                    "; grant access to the topic's keys and run ACL SETUSER <user> {rights} \
                     {SCHEDULER_PERMISSIONS} ~{prefix}dl:* ~{prefix}di:*"
                );
            }
            log::warn_throttled!(
                self.log_throttle,
                "failed to poll delayed messages, retrying: {e} \
                 (event=delayed_poll_failed){grant}{suppressed}"
            );
        }
    }
}

/// Updates the counters and logs failed items.
fn record_result(
    topic: &ScheduledTopic,
    log_throttle: &mut LogThrottle,
    counts: &PublishCountsByTopic,
    moved: &PublishDueResult,
) {
    let n = moved.postponed.len() as u64;
    if n > 0 || moved.published > 0 {
        let counts = Arc::clone(counts.lock().entry(topic.name.clone()).or_default());
        counts.add(PublishCounter::Moved, moved.published);
        counts.add(PublishCounter::Postponed, n);
        if let Some((id, why)) = moved.postponed.last() {
            counts.record_failure(format_args!("delayed message {id}: {why}"));
        }
    }
    for (id, why) in &moved.postponed {
        log::error_throttled!(
            log_throttle,
            "delayed message was not published when due: {why} \
             (event=delayed_message_failed topic={} id={id}){suppressed}",
            topic.name
        );
    }
}

/// Deletes the lease if this process holds it.
fn release_lease(
    c: &mut Connection,
    keys: &DelayQueueKeys,
    token: &str,
    timeout: Duration,
) -> Result<()> {
    let key = keys.lease.as_bytes();
    let released = with_eval_fallback(|mode| {
        c.call(
            &RELEASE_LOCK.on_key(mode, key, &[token.as_bytes()]),
            timeout,
        )
    });
    match released {
        // Harmless: the lease will expire.
        Err(e) if e.is_connection_reusable() => {
            log::debug!("failed to release the scheduler lease: {e}")
        }
        Err(e) => return Err(e),
        Ok(_) => {}
    }
    Ok(())
}

/// Records for the health check that delayed messages cannot be published.
fn record_error(counts: &PublishCountsByTopic, topic: &ScheduledTopic, e: &Error) {
    counts
        .lock()
        .entry(topic.name.clone())
        .or_default()
        .record_error(e);
}

fn bytes(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(bytes) => Some(bytes),
        _ => None,
    }
}

fn text(value: &Value) -> Option<&str> {
    str::from_utf8(bytes(value)?).ok()
}

/// Parses the first item's due time. Redis may format scores as floats.
fn due_ms(reply: &Value) -> Option<u64> {
    let Value::Array(parts) = reply else {
        return None;
    };
    let score: f64 = text(parts.get(1)?)?.parse().ok()?;
    #[expect(
        clippy::cast_sign_loss,
        reason = "negative scores saturate to 0 and are still due"
    )]
    Some(score.ceil() as u64)
}

#[cold]
fn protocol_error(why: &'static str) -> Error {
    Error::new(ErrorKind::Protocol, "poll delayed messages", why)
}
