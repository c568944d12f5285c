//! The retention thread: acquires trim locks and schedules sweeps.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    ADDED, GRACE, RetainedTopic, Shared,
    sweep::{
        PartitionRef, RetentionPolicy, RetentionReport, TrimJob, UnregisteredConsumers, sweep,
    },
};
use crate::{
    commands,
    commands::{TrimOptions, TrimStrategy, trim},
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::{Connection, ConnectionPool, STOP, Target},
    runtime::{Deadline, LogThrottle, clock, jittered, log},
    scripts::{ACQUIRE_LOCK, RELEASE_LOCK, with_eval_fallback},
    topic::ConsumerScan,
    wire::{StreamId, topic::field},
};

/// The TTL of a trim lock.
const LOCK_TTL: Duration = Duration::from_secs(6);
/// How often locks are renewed or acquired.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// The interval between scans for unregistered consumers.
const SCAN_INTERVAL: Duration = Duration::from_mins(10);
/// The maximum and minimum interval between dead-letter trims.
const DEAD_LETTER_INTERVALS: [Duration; 2] = [Duration::from_mins(1), Duration::from_secs(1)];
/// Caps the stored partition count, in case it is corrupt.
const MAX_PARTITIONS: u32 = 65_536;

/// The ACL permissions that trimming needs.
const ACL_RULES: &str = "+evalsha +eval +get +set +pexpire +del +time +hget +hgetall +exists +scan +xlen +xrange \
                      +xtrim +xdel +xinfo +xpending";

pub(super) struct Trimmer {
    shared: Arc<Shared>,
    pool: ConnectionPool,
    watched: Vec<TopicTrimState>,
    /// When to next renew or acquire locks.
    next_renewal: Instant,
    /// The end of the backoff after a failure.
    retry_at: Instant,
    /// The scan in progress. Servers are scanned one at a time.
    scan: Option<(Arc<Target>, ConsumerScan)>,
    next_scan: Instant,
    /// From this time on, a due sweep starts the next search early.
    search_cooldown: Instant,
    /// The next trim time of each dead-letter stream, by key.
    dead_letters: BTreeMap<String, Instant>,
    log_throttle: LogThrottle,
}

/// The trimming state of one topic.
struct TopicTrimState {
    topic: Arc<RetainedTopic>,
    lock_key: String,
    held: bool,
    due: Instant,
    /// Consumers found by scanning for position keys.
    unregistered: BTreeSet<String>,
    /// Whether the current scan covers this topic, and whether such a scan has completed.
    scanned: [bool; 2],
    /// Partitions whose unread entries are currently not protected.
    released: BTreeSet<u32>,
    log_throttle: LogThrottle,
    failure_throttle: LogThrottle,
}

impl Trimmer {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let (now, config) = (clock::now(), &shared.config);
        Self {
            pool: ConnectionPool::new(&config.client_name, &shared.interrupt, config.timeout),
            shared,
            watched: Vec::new(),
            // Start after a delay, so that short-lived processes do not trim.
            next_renewal: now + jittered(RENEW_INTERVAL / 8),
            retry_at: now,
            scan: None,
            next_scan: now,
            search_cooldown: now,
            dead_letters: BTreeMap::new(),
            log_throttle: LogThrottle::default(),
        }
    }

    pub(super) fn run(&mut self) {
        let interrupt = Arc::clone(&self.shared.interrupt);
        while interrupt
            .next_round(clock::until(self.next()), ADDED)
            .is_some()
        {
            let unused = self.collect();
            if let Err(e) = self.run_once(&unused) {
                self.pool.clear();
                self.retry_at = clock::now() + RETRY_DELAY;
                self.next_renewal = self.retry_at;
                self.log_failure(&e);
            }
        }
        self.release_locks();
    }

    /// Returns when the next task is due.
    fn next(&self) -> Instant {
        let held = self.watched.iter().filter(|w| w.held);
        let sweeps = held.map(|w| w.due);
        let step = self.scan.as_ref().map(|(_, s)| s.next);
        let dead_letters = self.dead_letters.values().copied();
        let next = sweeps
            .chain(step)
            .chain(dead_letters)
            .fold(self.next_renewal, Instant::min);
        next.max(self.retry_at)
    }

    /// Refreshes the watched topics. Returns the removed ones whose lock is still held.
    fn collect(&mut self) -> Vec<TopicTrimState> {
        let mut topics = self.shared.topics.lock();
        topics.retain(|_, t| t.partitions.strong_count() > 0);
        let is_unused = |w: &mut TopicTrimState| {
            let topic = topics.get(&w.topic.name);
            topic.is_none_or(|t| !Arc::ptr_eq(t, &w.topic))
        };
        let unused = self.watched.extract_if(.., is_unused);
        let unused = unused.filter(|w| w.held).collect();
        for topic in topics.values() {
            if !self.watched.iter().any(|w| Arc::ptr_eq(topic, &w.topic)) {
                let lock_key = self.shared.config.keys.trim_lease(&topic.name);
                self.watched
                    .push(TopicTrimState::new(Arc::clone(topic), lock_key));
            }
        }
        drop(topics);
        let mut dead_letters = self.shared.dead_letters.lock();
        dead_letters.retain(|_, l| l.partitions.strong_count() > 0);
        self.dead_letters
            .retain(|key, _| dead_letters.contains_key(key));
        for (key, l) in dead_letters.iter() {
            let first = || clock::now() + trim_interval(l.age);
            self.dead_letters.entry(key.clone()).or_insert_with(first);
        }
        unused
    }

    /// Runs all tasks that are due.
    fn run_once(&mut self, unused: &[TopicTrimState]) -> Result<()> {
        let is_idle = self.watched.is_empty() && self.dead_letters.is_empty();
        if is_idle && unused.is_empty() {
            self.pool.clear();
            self.next_renewal = clock::now() + RENEW_INTERVAL;
            return Ok(());
        }
        for w in unused {
            self.release_lock(&w.topic.topic_target, &w.lock_key)?;
        }
        let mut done = Ok(());
        if clock::now() >= self.next_renewal {
            done = self.renew_locks();
        }
        done = done.and(self.search_before_sweep());
        done = done.and(self.for_each_topic(|trimmer, i| {
            if trimmer.watched[i].held && clock::now() >= trimmer.watched[i].due {
                trimmer.sweep(i)?;
            }
            Ok(())
        }));
        if !self.watched.iter().any(|w| w.held) {
            done?;
            done = Ok(());
        }
        done.and(
            self.trim_dead_letters()
                .and_then(|()| self.scan_consumers()),
        )
    }

    /// Scans for new unregistered consumers when a sweep is due, so that it keeps their unread entries.
    fn search_before_sweep(&mut self) -> Result<()> {
        let now = clock::now();
        let held = || self.watched.iter().filter(|w| w.held);
        let is_idle = self.scan.is_none() && held().all(|w| w.scanned[0]);
        if is_idle && now >= self.search_cooldown && held().any(|w| now >= w.due) {
            self.next_scan = now;
            self.scan_consumers()?;
        }
        Ok(())
    }

    /// Calls `f` for each topic. After an error, skips the other topics on that server and treats
    /// their locks as lost.
    fn for_each_topic(&mut self, mut f: impl FnMut(&mut Self, usize) -> Result<()>) -> Result<()> {
        let (mut all, mut failed_servers) = (Ok(()), Vec::<Arc<Target>>::new());
        for i in 0..self.watched.len() {
            let target = Arc::clone(&self.watched[i].topic.topic_target);
            if failed_servers
                .iter()
                .any(|server| server.same_node(&target))
            {
                continue;
            }
            if let Err(e) = f(self, i) {
                self.pool.clear();
                self.topics_on(&target).for_each(|w| w.held = false);
                failed_servers.push(target);
                all = Err(e);
            }
        }
        all
    }

    /// Renews held locks and acquires free ones.
    fn renew_locks(&mut self) -> Result<()> {
        self.next_renewal = clock::now() + jittered(RENEW_INTERVAL);
        let shared = Arc::clone(&self.shared);
        let ms = clock::ceil_ms(LOCK_TTL).to_string();
        self.for_each_topic(|trimmer, i| trimmer.renew_lock(i, &shared, &ms))
    }

    fn renew_lock(&mut self, i: usize, shared: &Shared, ms: &str) -> Result<()> {
        let (target, lock_key) = (
            &self.watched[i].topic.topic_target,
            self.watched[i].lock_key.clone(),
        );
        let args = [shared.config.token.as_bytes(), ms.as_bytes()];
        let connection = self.pool.get(target)?;
        let held = with_eval_fallback(|form| {
            let cmd = ACQUIRE_LOCK.on_key(form, lock_key.as_bytes(), &args);
            connection.query::<i64>(&cmd, shared.config.timeout)
        });
        let w = &mut self.watched[i];
        match held {
            Ok(held) => {
                if held == 1 && !mem::replace(&mut w.held, held == 1) {
                    log::info!(
                        "this process now trims the topic by age (event=retention_started \
                     topic={})",
                        w.topic.name
                    );
                }
                w.held = held == 1;
            }
            Err(e) if e.is_connection_reusable() => {
                connection.on_error_reply(&e);
                w.held = false;
                let e = e.with_key(lock_key.as_bytes());
                self.log_failure(&e);
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Trims the partitions of a topic.
    fn sweep(&mut self, i: usize) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let (config, topic) = (&shared.config, Arc::clone(&self.watched[i].topic));
        let w = &mut self.watched[i];
        let now = clock::now();
        w.due += topic.interval;
        if w.due <= now {
            w.due = now + topic.interval;
        }
        let found = time_and_partitions(self.pool.get(&topic.topic_target)?, &shared, &topic);
        let (server_ms, partitions, policy) = match found {
            Err(e) if e.is_connection_reusable() => {
                self.sweep_failed(i, None, &e);
                return Ok(());
            }
            found => found?,
        };
        let partitions = partitions.max(topic.partitions.upgrade().map_or(0, |p| p.readable()));
        let Some(policy) = policy else {
            return Ok(());
        };
        let cutoff = policy.cutoff(server_ms);
        let mut partition = 0;
        while partition < partitions {
            let renewed = if clock::now() >= self.next_renewal {
                self.renew_locks()
            } else {
                Ok(())
            };
            if !self.watched[i].held || shared.interrupt.bits() & STOP != 0 {
                return renewed;
            }
            let stream = config.keys.stream(&topic.name, partition, topic.co_located);
            let location = PartitionRef {
                keys: &config.keys,
                topic: &topic.name,
                partition,
                stream: stream.as_bytes(),
            };
            let w = &self.watched[i];
            let unregistered = UnregisteredConsumers {
                names: &w.unregistered,
                complete: w.scanned[1],
            };
            let counts = config.counts.for_partition(&topic.name, partition);
            let (renew_at, is_cut_short) = (self.next_renewal, Cell::new(false));
            let job = TrimJob {
                connection: self.pool.get(&topic.topic_target)?,
                stream: stream.as_bytes(),
                counts: &counts,
                timeout: config.timeout,
                should_continue: &mut |_| {
                    is_cut_short.set(clock::now() >= renew_at);
                    !is_cut_short.get() && shared.interrupt.bits() & STOP == 0
                },
                trimmed: 0,
            };
            let done = sweep(job, &location, (&policy, cutoff), unregistered);
            match done {
                Ok(done) => {
                    if self.watched[i].report(&done) {
                        done.held_by
                            .iter()
                            .for_each(|name| counts.record_release(name));
                    }
                }
                Err(e) if e.is_connection_reusable() => {
                    if let Ok(connection) = self.pool.get(&topic.topic_target) {
                        connection.on_error_reply(&e);
                    }
                    let e = e.with_key(stream.as_bytes());
                    self.sweep_failed(i, Some(partition), &e);
                }
                Err(e) => return Err(e),
            }
            // Repeat an interrupted partition after renewing the lock.
            partition += u32::from(!is_cut_short.get());
        }
        Ok(())
    }

    /// Logs a failure that affects only one topic or partition.
    fn sweep_failed(&mut self, i: usize, partition: Option<u32>, e: &Error) {
        let w = &mut self.watched[i];
        let topic = &w.topic.name;
        let partition_label = partition.map_or(String::new(), |p| format!(" partition={p}"));
        let acl_hint = acl_hint(e, self.shared.config.keys.prefix(), topic);
        log::error_throttled!(
            w.failure_throttle,
            "cannot trim by age, retrying: {e} (event=retention_sweep_failed \
             topic={topic}{partition_label}){suppressed}{acl_hint}"
        );
    }

    /// Deletes expired dead letters.
    fn trim_dead_letters(&mut self) -> Result<()> {
        let now = clock::now();
        let due = self.dead_letters.iter().filter(|(_, due)| **due <= now);
        let due: Vec<String> = due.map(|(key, _)| key.clone()).collect();
        let shared = Arc::clone(&self.shared);
        for key in due {
            let found = shared.dead_letters.lock().get(&key).cloned();
            let Some(dead_letters) = found else {
                continue;
            };
            self.dead_letters
                .insert(key.clone(), now + trim_interval(dead_letters.age));
            let timeout = shared.config.timeout;
            let mut should_continue = |_| shared.interrupt.bits() & STOP == 0;
            let connection = self.pool.get(&dead_letters.topic_target)?;
            let done = server_ms(connection, timeout).and_then(|ms| {
                let age = u64::try_from(dead_letters.age.as_millis()).unwrap_or(u64::MAX);
                let from = StreamId::new(ms.saturating_sub(age), 0);
                let options = TrimOptions {
                    exact: true,
                    timeout,
                };
                let stream = key.as_bytes();
                trim(
                    connection,
                    stream,
                    TrimStrategy::MinId(from),
                    options,
                    &mut should_continue,
                )
            });
            match done {
                Ok(0) => {}
                Ok(n) => {
                    let [topic, consumer] = &dead_letters.names;
                    let all = &shared.config.dead_letters;
                    all.count(topic, consumer, |counts| counts.trimmed += n);
                    log::info!(
                        "deleted expired dead letters (event=dead_letters_expired topic={topic} \
                     consumer={consumer} count={n} key={key})"
                    );
                }
                Err(e) if e.is_connection_reusable() => {
                    connection.on_error_reply(&e);
                    self.log_failure(&e.with_key(key.as_bytes()));
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Looks for positions of services that write no register, a step at a time: when a lease is taken, and
    /// before sweeps.
    fn scan_consumers(&mut self) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let now = clock::now();
        if self.scan.is_none() {
            if now >= self.next_scan {
                self.next_scan = now + jittered(SCAN_INTERVAL);
                self.watched.iter_mut().for_each(|w| w.scanned[0] = false);
            }
            let next = self.watched.iter().find(|w| w.held && !w.scanned[0]);
            let target = next.map(|w| Arc::clone(&w.topic.topic_target));
            self.scan = target.map(|target| {
                self.topics_on(&target).for_each(|w| w.scanned[0] = true);
                (target, ConsumerScan::new(&shared.config.keys, None))
            });
        }
        let Some((target, mut scan)) = self.scan.take() else {
            return Ok(());
        };
        if scan.next > now {
            self.scan = Some((target, scan));
            return Ok(());
        }
        let (keys, timeout) = (&shared.config.keys, shared.config.timeout);
        let step = |c: &mut Connection| scan.step(c, keys, timeout);
        match self.pool.get(&target).and_then(step) {
            Err(e) if e.is_connection_reusable() => {
                self.log_failure(&e);
                return Ok(());
            }
            Err(e) => {
                self.topics_on(&target).for_each(|w| w.scanned[0] = false);
                return Err(e);
            }
            Ok(found) => {
                for (topic, consumer) in found {
                    if let Some(w) = self.watched.iter_mut().find(|w| w.topic.name == topic) {
                        w.unregistered.insert(consumer);
                    }
                }
            }
        }
        if scan.done {
            self.search_cooldown = now + scan.cooldown();
            self.topics_on(&target)
                .for_each(|w| w.scanned[1] |= w.scanned[0]);
        } else {
            self.scan = Some((target, scan));
        }
        Ok(())
    }

    /// Returns the topics stored on the given server.
    fn topics_on(&mut self, target: &Target) -> impl Iterator<Item = &mut TopicTrimState> {
        self.watched
            .iter_mut()
            .filter(|w| w.topic.topic_target.same_node(target))
    }

    /// Releases all locks so that other processes can take over immediately.
    fn release_locks(&mut self) {
        for w in mem::take(&mut self.watched).iter().filter(|w| w.held) {
            if self.pool.is_empty()
                || self
                    .release_lock(&w.topic.topic_target, &w.lock_key)
                    .is_err()
            {
                return; // The remaining locks expire.
            }
        }
    }

    /// Deletes a lock if this process holds it.
    fn release_lock(&mut self, target: &Target, lock_key: &str) -> Result<()> {
        let shared = Arc::clone(&self.shared);
        let (token, timeout) = (
            shared.config.token.as_bytes(),
            shared.config.timeout.min(GRACE),
        );
        let connection = self.pool.get(target)?;
        let result = with_eval_fallback(|form| {
            connection.call(
                &RELEASE_LOCK.on_key(form, lock_key.as_bytes(), &[token]),
                timeout,
            )
        });
        match result {
            // The lock expires anyway.
            Err(e) if e.is_connection_reusable() => {
                log::debug!("cannot release the trim lock: {e}")
            }
            result => drop(result?),
        }
        Ok(())
    }

    fn log_failure(&mut self, e: &Error) {
        // Other threads already report an unreachable server.
        let logged_elsewhere = matches!(
            e.kind(),
            ErrorKind::Connect | ErrorKind::Io | ErrorKind::Timeout | ErrorKind::Stopped
        );
        if logged_elsewhere {
            log::debug!("cannot trim topics by age: {e}");
        } else {
            let acl_hint = acl_hint(e, self.shared.config.keys.prefix(), "<topic>");
            log::warn_throttled!(
                self.log_throttle,
                "cannot trim topics by age, retrying: {e} (event=retention_failed){suppressed}{acl_hint}"
            );
        }
    }
}

impl TopicTrimState {
    fn new(topic: Arc<RetainedTopic>, lock_key: String) -> Self {
        Self {
            lock_key,
            held: false,
            due: clock::now() + topic.interval,
            unregistered: BTreeSet::new(),
            scanned: [false; 2],
            released: BTreeSet::new(),
            log_throttle: LogThrottle::default(),
            failure_throttle: LogThrottle::default(),
            topic,
        }
    }

    /// Logs the result of a sweep. Returns `true` if it newly reached the release threshold.
    fn report(&mut self, done: &RetentionReport) -> bool {
        let RetentionReport {
            partition: p,
            trimmed,
            unread,
            length,
            ..
        } = done;
        let (topic, names) = (&self.topic.name, done.held_by.join(","));
        log::debug!(
            "retention sweep finished (topic={topic} partition={p} trimmed={trimmed} \
         length={length})"
        );
        if done.released {
            let finished = done.low_watermark.unwrap_or_default();
            if self.released.insert(*p) {
                log::error!(
                    "deleted unread messages because a lagging consumer reached \
                     ClampReleaseThreshold (event=retention_forced topic={topic} \
                     partition={p} consumer={names} count={unread} position={finished} \
                     length={length}); if the consumer is no longer in use, delete it"
                );
                return true;
            }
            if *unread > 0 {
                log::warn_throttled!(
                    self.log_throttle,
                    "deleted more unread messages (event=retention_still_forced \
                     topic={topic} partition={p} consumer={names} count={unread}){suppressed}"
                );
            }
            return false;
        }
        if self.released.remove(p) {
            log::info!(
                "unread messages are protected again (event=unread_protected topic={topic} \
             partition={p})"
            );
        }
        if !done.held_by.is_empty() && *length > 0 {
            log::warn_throttled!(
                self.log_throttle,
                "keeping unread messages older than RetentionSeconds \
                 (event=retention_blocked topic={topic} partition={p} consumer={names} \
                 position={} length={length}){suppressed}",
                done.low_watermark.unwrap_or_default()
            );
        }
        false
    }
}

/// Returns the server's time, the topic's partition count and its current age limit.
fn time_and_partitions(
    connection: &mut Connection,
    shared: &Shared,
    topic: &RetainedTopic,
) -> Result<(u64, u32, Option<RetentionPolicy>)> {
    let (keys, timeout) = (&shared.config.keys, shared.config.timeout);
    let ms = server_ms(connection, timeout)?;
    let meta = keys.topic_meta(&topic.name);
    let partitions = commands::hget(meta, field::PARTITIONS).run(connection, timeout)?;
    let partitions = partitions.unwrap_or(0).min(MAX_PARTITIONS);
    let in_use = topic.partitions.upgrade().filter(|_| partitions > 0);
    let limits = in_use.map(|p| {
        p.limits
            .load(connection, partitions, Deadline::after(timeout))
    });
    Ok((
        ms,
        partitions,
        limits.transpose()?.and_then(RetentionPolicy::from_settings),
    ))
}

/// Returns the server time in Unix milliseconds.
pub(crate) fn server_ms(connection: &mut Connection, timeout: Duration) -> Result<u64> {
    commands::time().run(connection, timeout)
}

/// Returns the trim interval for dead letters with this maximum age.
fn trim_interval(age: Duration) -> Duration {
    let [max, min] = DEAD_LETTER_INTERVALS;
    (age / 10).clamp(min, max)
}

/// Returns the ACL hint to append for a permission error, or an empty string.
fn acl_hint(e: &Error, prefix: &str, topic: &str) -> String {
    if e.server_error_kind() != Some(ServerErrorKind::NoPermission) {
        return String::new();
    }
    format!("; trimming needs ACL SETUSER <user> {ACL_RULES} ~{prefix}*{{{topic}}}*")
}

#[cfg(all(test, not(loom)))]
mod tests {
    use std::sync::Weak;

    use super::*;
    use crate::testing::PrivateServer;

    #[test]
    fn lock_script_matches_hash_and_is_exclusive() {
        let server = PrivateServer::start().unwrap();
        let acquire = |who: &str| {
            let args = ["EVAL", ACQUIRE_LOCK.text, "1", "lease", who, "60000"];
            server.command(&args).unwrap().int()
        };
        let holds = ["a", "a", "b"].map(acquire);
        assert_eq!(holds, [Some(1), Some(1), Some(0)]);
        let ttl = server.command(&["PTTL", "lease"]).unwrap().int().unwrap();
        assert!((1..=60_000).contains(&ttl), "{ttl}");
    }

    #[test]
    fn release_threshold_is_reported_once_until_recovery() {
        let topic = RetainedTopic {
            name: "orders".into(),
            topic_target: Target::parse("redis://127.0.0.1:1").unwrap().into(),
            interval: Duration::ZERO,
            co_located: true,
            partitions: Weak::new(),
        };
        let mut watched = TopicTrimState::new(topic.into(), String::new());
        let mut report = |partition, released| {
            watched.report(&RetentionReport {
                partition,
                cutoff: StreamId::MIN,
                trimmed: 10,
                unread: 10,
                length: 5,
                low_watermark: None,
                held_by: vec!["old".into()],
                released,
            })
        };
        let sweeps = [(0, true), (0, true), (1, true), (0, false), (0, true)];
        let reported = sweeps.map(|(partition, released)| report(partition, released));
        assert_eq!(reported, [true, false, true, false, true]);
    }

    #[test]
    fn dead_letter_trim_interval_scales_with_max_age() {
        let seconds = Duration::from_secs;
        for (age, want) in [(1, 1), (10, 1), (50, 5), (600, 60), (86_400, 60)] {
            assert_eq!(trim_interval(seconds(age)), seconds(want), "{age}");
        }
    }
}
