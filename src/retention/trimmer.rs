//! The retention thread: acquires trim locks, schedules sweeps and expires dead letters.
//!
//! Unregistered consumers can only be found with `SCAN`, which may miss a consumer that starts
//! meanwhile. Each sweep therefore has three steps: take a [`ScanBaseline`], scan, and trim the
//! entries that had expired at the snapshot. A large keyspace makes sweeps less frequent.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::{
    report_log::ReportLog,
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
};
use crate::{
    commands::{self, StreamInfo, TrimOptions, TrimStrategy, lock, trim},
    config::{TopicSettings, Trim},
    error::{Error, Result},
    metrics::TrimCounters,
    net::{ConnectionPool, Interrupt, STOP, Target, Worker},
    runtime::{Deadline, LogThrottle, clock, jittered, log},
    topic::{ActiveTopic, ActiveTopics, ConsumerScan, MAX_PARTITIONS, Topic},
    wire::{Keys, StreamId, topic::field},
};

/// The TTL of a trim lock.
const LOCK_TTL: Duration = Duration::from_secs(6);
/// How often locks are renewed or acquired.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Caps the delay between consumer scans of a very large keyspace.
const MAX_SCAN_COOLDOWN: Duration = Duration::from_mins(10);

/// Signals that a topic or dead-letter stream was added.
const ADDED: u32 = 1 << 1;
/// How long the trimmer may take to release its locks at shutdown.
const GRACE: Duration = Duration::from_millis(300);

pub(crate) struct RetentionConfig {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) client_name: String,
    /// The 16-digit lock token that identifies this client.
    pub(crate) token: String,
    pub(crate) timeout: Duration,
    pub(crate) counts: Arc<TrimCounters>,
    /// Dead-letter counters.
    pub(crate) dead_letters: Arc<crate::metrics::DeadLetterStats>,
}

impl RetentionConfig {
    fn stream(&self, topic: &ActiveTopic, partition: u32) -> String {
        let co_located = topic.settings.co_locate_partitions;
        self.keys.stream(&topic.name, partition, co_located)
    }

    /// Returns the server that stores `topic`.
    fn server(&self, topic: &str) -> Arc<Target> {
        self.target.for_slot(self.keys.slot(topic))
    }
}

/// A handle to the trimmer thread, which stops on drop.
pub(crate) struct Retention {
    shared: Arc<TrimmerState>,
    thread: Worker,
}

struct TrimmerState {
    config: RetentionConfig,
    interrupt: Arc<Interrupt>,
    topics: ActiveTopics,
    /// By topic and consumer.
    dead_letters: Mutex<BTreeMap<[String; 2], DeadLetterRetention>>,
}

impl TrimmerState {
    /// Returns a dead-letter stream that is due, with its maximum age, and schedules its next trim.
    fn take_due_dead_letters(&self, now: Instant) -> Option<([String; 2], Duration)> {
        let mut streams = self.dead_letters.lock();
        let (names, stream) = streams.iter_mut().find(|(_, d)| d.due <= now)?;
        stream.due = now + trim_interval(stream.age);
        Some((names.clone(), stream.age))
    }
}

/// A dead-letter stream with a maximum age.
struct DeadLetterRetention {
    due: Instant,
    age: Duration,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<Topic>,
}

impl Retention {
    pub(crate) fn new(config: RetentionConfig) -> Self {
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Worker::new(Arc::clone(&interrupt), GRACE),
            shared: Arc::new(TrimmerState {
                config,
                interrupt,
                topics: ActiveTopics::default(),
                dead_letters: Mutex::default(),
            }),
        }
    }

    /// Trims the topic by age, if configured, for as long as `partitions` is alive.
    pub(crate) fn watch(&self, name: &str, settings: &TopicSettings, partitions: &Arc<Topic>) {
        if settings.background_trim_interval.is_zero() || settings.trim == Trim::None {
            return;
        }
        let TrimmerState { config, topics, .. } = &*self.shared;
        if topics.insert(name, config.server(name), settings, partitions) {
            self.start();
        }
    }

    /// Deletes a consumer's dead letters older than `age`, for as long as `partitions` is alive.
    /// Does nothing if `age` is zero.
    pub(crate) fn watch_dead_letters(
        &self,
        (topic, consumer): (&str, &str),
        age: Duration,
        partitions: &Arc<Topic>,
    ) {
        if age.is_zero() {
            return;
        }
        let names = [topic, consumer].map(str::to_owned);
        let mut streams = self.shared.dead_letters.lock();
        let scheduled = streams.get(&names).map(|stream| stream.due);
        let stream = DeadLetterRetention {
            due: scheduled.unwrap_or_else(|| clock::now() + trim_interval(age)),
            age,
            partitions: Arc::downgrade(partitions),
        };
        streams.insert(names, stream);
        drop(streams);
        self.start();
    }

    fn start(&self) {
        let trim = || {
            let mut trimmer = Trimmer::new(Arc::clone(&self.shared));
            move || trimmer.run()
        };
        let consequence = "this process will not trim topics by age";
        if self.thread.start("retention", consequence, trim) {
            self.shared.interrupt.set(ADDED);
        }
    }
}

/// The state of the retention thread.
struct Trimmer {
    shared: Arc<TrimmerState>,
    pool: ConnectionPool,
    topics: Vec<TopicState>,
    /// When to next renew or acquire locks.
    next_renewal: Instant,
    /// The end of the backoff after a failure.
    retry_at: Instant,
    /// The scan in progress. Servers are scanned one at a time.
    scan: Option<(Arc<Target>, ConsumerScan)>,
    log_throttle: LogThrottle,
}

/// The trimming state of one topic.
struct TopicState {
    topic: Arc<ActiveTopic>,
    holds_lock: bool,
    due: Instant,
    /// Set while the topic waits for the scan in progress.
    snapshot: Option<ScanBaseline>,
    /// Consumers found by scanning for position keys.
    unregistered: BTreeSet<String>,
    report_log: ReportLog,
    failure_throttle: LogThrottle,
}

/// The state of a topic before a consumer scan.
struct ScanBaseline {
    server_ms: u64,
    /// The last ID of each partition. It protects later entries that have an explicit, old ID.
    last_ids: Vec<StreamId>,
}

impl Trimmer {
    fn new(shared: Arc<TrimmerState>) -> Self {
        let (now, config) = (clock::now(), &shared.config);
        Self {
            pool: ConnectionPool::new(&config.client_name, &shared.interrupt, config.timeout),
            shared,
            topics: Vec::new(),
            // Start after a delay, so that short-lived processes do not trim.
            next_renewal: now + jittered(RENEW_INTERVAL / 8),
            retry_at: now,
            scan: None,
            log_throttle: LogThrottle::default(),
        }
    }

    fn run(&mut self) {
        let interrupt = Arc::clone(&self.shared.interrupt);
        while interrupt.next_round(self.idle_time(), ADDED).is_some() {
            if let Err(e) = self.run_once() {
                self.pool.clear();
                self.retry_at = clock::now() + RETRY_DELAY;
                self.next_renewal = self.retry_at;
                self.log_failure(&e);
            }
        }
        if !self.pool.is_empty() {
            let topics = std::mem::take(&mut self.topics);
            let _ = self.release_locks(&topics); // After a failure, the locks expire.
        }
    }

    /// Returns the time until the next task is due.
    fn idle_time(&self) -> Duration {
        let scan_step = self.scan.as_ref().map(|(_, scan)| scan.next);
        let sweep = scan_step.or_else(|| Some(self.next_topic()?.due));
        let dead_letters = self.shared.dead_letters.lock();
        let times = dead_letters.values().map(|d| d.due).chain(sweep);
        let next = times.fold(self.next_renewal, Instant::min);
        clock::until(next.max(self.retry_at))
    }

    /// Returns the topic that this process sweeps next.
    fn next_topic(&self) -> Option<&TopicState> {
        let locked = self.topics.iter().filter(|t| t.holds_lock);
        locked.min_by_key(|t| t.due)
    }

    /// Runs all tasks that are due.
    fn run_once(&mut self) -> Result<()> {
        let TrimmerState {
            topics,
            dead_letters,
            ..
        } = &*self.shared;
        let unused = topics.sync(&mut self.topics, |t| &t.topic, TopicState::new);
        dead_letters
            .lock()
            .retain(|_, d| d.partitions.strong_count() > 0);
        let is_idle = self.topics.is_empty() && dead_letters.lock().is_empty();
        self.release_locks(&unused)?;
        if is_idle {
            self.pool.clear();
            self.scan = None;
        }
        // A failure on one server must not stop the work on the others.
        let result = self.renew_locks().and(self.start_scan());
        let result = result.and(self.continue_scan());
        if result.is_err() && self.next_topic().is_none() {
            return result;
        }
        result.and(self.trim_dead_letters())
    }

    /// Calls `f` for each topic. After an error, skips the other topics on that server and treats
    /// their locks as lost.
    fn for_each_topic(&mut self, mut f: impl FnMut(&mut Self, usize) -> Result<()>) -> Result<()> {
        let (mut result, mut failed) = (Ok(()), Vec::<Arc<Target>>::new());
        for i in 0..self.topics.len() {
            let target = Arc::clone(&self.topics[i].topic.server);
            if failed.iter().any(|server| server.same_node(&target)) {
                continue;
            }
            if let Err(e) = f(self, i) {
                self.pool.clear();
                self.topics_on(&target).for_each(|t| t.holds_lock = false);
                failed.push(target);
                result = Err(e);
            }
        }
        result
    }

    /// Renews held locks and acquires free ones, if that is due.
    fn renew_locks(&mut self) -> Result<()> {
        if clock::now() < self.next_renewal {
            return Ok(());
        }
        self.next_renewal = clock::now() + jittered(RENEW_INTERVAL);
        self.for_each_topic(Self::renew_lock)
    }

    fn renew_lock(&mut self, i: usize) -> Result<()> {
        let (config, state) = (&self.shared.config, &mut self.topics[i]);
        let key = config.keys.trim_lock(&state.topic.name);
        let connection = self.pool.get(&state.topic.server)?;
        let result = lock::acquire(&key, &config.token, LOCK_TTL).run(connection, config.timeout);
        let was_held = std::mem::replace(&mut state.holds_lock, matches!(result, Ok(true)));
        match result {
            Ok(true) if !was_held => log::info!(
                "this process now trims the topic by age (event=retention_started topic={})",
                state.topic.name
            ),
            Ok(_) => {}
            Err(e) if e.is_connection_reusable() => {
                self.log_failure(&e.with_key(key));
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Releases locks so that other processes can take over immediately.
    fn release_locks(&mut self, topics: &[TopicState]) -> Result<()> {
        let config = &self.shared.config;
        for TopicState { topic, .. } in topics.iter().filter(|t| t.holds_lock) {
            let key = config.keys.trim_lock(&topic.name);
            let connection = self.pool.get(&topic.server)?;
            lock::release(connection, &key, &config.token, config.timeout.min(GRACE))?;
        }
        Ok(())
    }

    /// Takes a snapshot of the due topics on one server and starts a consumer scan for them.
    fn start_scan(&mut self) -> Result<()> {
        let now = clock::now();
        let server = match self.next_topic() {
            Some(t) if t.due <= now && self.scan.is_none() => Arc::clone(&t.topic.server),
            _ => return Ok(()),
        };
        self.for_each_topic(|trimmer, i| {
            let state = &mut trimmer.topics[i];
            state.snapshot = None;
            if state.holds_lock && state.due <= now && state.topic.server.same_node(&server) {
                state.due = now + state.topic.settings.background_trim_interval;
                let result = trimmer.take_snapshot(i);
                result.or_else(|e| trimmer.on_sweep_error(i, None, e))?;
            }
            Ok(())
        })?;
        if self.topics.iter().any(|t| t.snapshot.is_some()) {
            self.scan = Some((server, ConsumerScan::new(&self.shared.config.keys, None)));
        }
        Ok(())
    }

    /// Does nothing if the topic has no age limit.
    fn take_snapshot(&mut self, i: usize) -> Result<()> {
        let (topic, timeout) = (
            Arc::clone(&self.topics[i].topic),
            self.shared.config.timeout,
        );
        let Some((_, partitions)) = self.load_policy(&topic)? else {
            return Ok(());
        };
        let server_ms = commands::time().run(self.pool.get(&topic.server)?, timeout)?;
        let mut last_ids = vec![StreamId::MIN; partitions as usize];
        for (partition, last_id) in (0..).zip(&mut last_ids) {
            let stream = self.shared.config.stream(&topic, partition);
            let connection = self.pool.get(&topic.server)?;
            match StreamInfo::without_bodies(connection, stream.as_bytes(), timeout) {
                Ok(info) => *last_id = info.last,
                Err(e) => self.on_sweep_error(i, Some(partition), e.with_key(stream))?,
            }
        }
        self.topics[i].snapshot = Some(ScanBaseline {
            server_ms,
            last_ids,
        });
        Ok(())
    }

    /// Returns a topic's current policy and partition count, or `None` if it has no age limit.
    fn load_policy(&mut self, topic: &ActiveTopic) -> Result<Option<(RetentionPolicy, u32)>> {
        let RetentionConfig { keys, timeout, .. } = &self.shared.config;
        let c = self.pool.get(&topic.server)?;
        let request = commands::hget(keys.topic_meta(&topic.name), field::PARTITIONS);
        let stored = request.run(c, *timeout)?.unwrap_or(0).min(MAX_PARTITIONS);
        let Some(local) = topic.partitions.upgrade().filter(|_| stored > 0) else {
            return Ok(None);
        };
        let limits = local.limits.load(c, stored, Deadline::after(*timeout))?;
        let policy = RetentionPolicy::from_settings(limits);
        Ok(policy.map(|policy| (policy, stored.max(local.readable()))))
    }

    /// Runs one step of the consumer scan. After the last step, sweeps the topics that waited for it.
    fn continue_scan(&mut self) -> Result<()> {
        let Some((server, mut scan)) = self.scan.take_if(|(_, s)| s.next <= clock::now()) else {
            return Ok(());
        };
        let RetentionConfig { keys, timeout, .. } = &self.shared.config;
        let connection = self.pool.get(&server);
        match connection.and_then(|c| scan.step(c, keys, *timeout)) {
            Ok(found) => {
                for (topic, consumer) in found {
                    if let Some(state) = self.topics.iter_mut().find(|t| t.topic.name == topic) {
                        state.unregistered.insert(consumer);
                    }
                }
                if !scan.done {
                    self.scan = Some((server, scan));
                    return Ok(());
                }
            }
            // Without SCAN, the sweep treats all entries as unread.
            Err(e) if e.is_permanent_rejection() => self.log_failure(&e),
            Err(e) => {
                self.pool.clear();
                return Err(e);
            }
        }
        let next_scan = clock::now() + scan.cooldown().min(MAX_SCAN_COOLDOWN);
        self.topics_on(&server)
            .for_each(|t| t.due = t.due.max(next_scan));
        self.for_each_topic(|trimmer, i| {
            let result = trimmer.sweep(i, scan.done);
            result.or_else(|e| trimmer.on_sweep_error(i, None, e))
        })
    }

    /// Trims the partitions of a topic that has a snapshot.
    fn sweep(&mut self, i: usize, is_scan_complete: bool) -> Result<()> {
        let (shared, topic) = (Arc::clone(&self.shared), Arc::clone(&self.topics[i].topic));
        let Some(snapshot) = self.topics[i].snapshot.take() else {
            return Ok(());
        };
        // The limits may have been raised during the scan.
        let Some((policy, _)) = self.load_policy(&topic)? else {
            return Ok(());
        };
        let (config, mut partition) = (&shared.config, 0);
        while let Some(last_id) = snapshot.last_ids.get(partition as usize) {
            let renewed = self.renew_locks();
            if !self.topics[i].holds_lock || shared.interrupt.bits() & STOP != 0 {
                return renewed;
            }
            let stream = config.stream(&topic, partition);

            let counts = config.counts.for_partition(&topic.name, partition);
            let mut is_interrupted = false;
            let mut job = TrimJob {
                keys: &config.keys,
                topic: &topic.name,
                partition,
                unregistered: &self.topics[i].unregistered,
                is_scan_complete,
                connection: self.pool.get(&topic.server)?,
                stream: stream.as_bytes(),
                counts: &counts,
                timeout: config.timeout,
                should_continue: &mut |_| {
                    is_interrupted = clock::now() >= self.next_renewal;
                    !is_interrupted && shared.interrupt.bits() & STOP == 0
                },
            };
            let cutoff = policy.cutoff(snapshot.server_ms).min(last_id.next());
            match sweep(&mut job, &policy, cutoff) {
                Ok(report) => {
                    if self.topics[i].report_log.log(&topic.name, &report) {
                        report.held_by.iter().for_each(|c| counts.record_release(c));
                    }
                }
                Err(e) => self.on_sweep_error(i, Some(partition), e.with_key(stream))?,
            }
            // Repeat an interrupted partition after renewing the lock.
            partition += u32::from(!is_interrupted);
        }
        Ok(())
    }

    /// Logs an error that affects only one topic or partition. Returns a connection failure.
    fn on_sweep_error(&mut self, i: usize, partition: Option<u32>, e: Error) -> Result<()> {
        if !e.is_connection_reusable() {
            return Err(e);
        }
        let state = &mut self.topics[i];
        let topic = &state.topic.name;
        let partition_label = partition.map_or(String::new(), |p| format!(" partition={p}"));
        log::error_throttled!(
            state.failure_throttle,
            "cannot trim by age, retrying: {e} (event=retention_sweep_failed \
             topic={topic}{partition_label}){suppressed}"
        );
        Ok(())
    }

    /// Deletes expired dead letters.
    fn trim_dead_letters(&mut self) -> Result<()> {
        let (shared, now) = (Arc::clone(&self.shared), clock::now());
        let (config, timeout) = (&shared.config, shared.config.timeout);
        while let Some(([topic, consumer], age)) = shared.take_due_dead_letters(now) {
            let key = config.keys.dead_letters(&topic, &consumer);
            let c = self.pool.get(&config.server(&topic))?;
            let result = commands::time().run(c, timeout).and_then(|ms| {
                let strategy = TrimStrategy::MinId(expiry_cutoff(ms, age));
                let options = TrimOptions {
                    exact: true,
                    timeout,
                };
                let mut should_continue = |_| shared.interrupt.bits() & STOP == 0;
                trim(c, key.as_bytes(), strategy, options, &mut should_continue)
            });
            match result {
                Ok(0) => {}
                Ok(n) => {
                    let stats = &config.dead_letters;
                    stats.count(&topic, &consumer, |counts| counts.trimmed += n);
                    log::info!(
                        "deleted expired dead letters (event=dead_letters_expired topic={topic} \
                         consumer={consumer} count={n} key={key})"
                    );
                }
                Err(e) if e.is_connection_reusable() => {
                    self.log_failure(&e.with_key(key));
                }
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Returns the topics stored on the given server.
    fn topics_on(&mut self, server: &Target) -> impl Iterator<Item = &mut TopicState> {
        self.topics
            .iter_mut()
            .filter(|t| t.topic.server.same_node(server))
    }

    fn log_failure(&mut self, e: &Error) {
        // Other threads already report an unreachable server.
        if e.is_outage_or_shutdown() {
            log::debug!("cannot trim topics by age: {e}");
        } else {
            log::warn_throttled!(
                self.log_throttle,
                "cannot trim topics by age, retrying: {e} (event=retention_failed){suppressed}"
            );
        }
    }
}

impl TopicState {
    fn new(topic: Arc<ActiveTopic>) -> Self {
        Self {
            holds_lock: false,
            due: clock::now() + topic.settings.background_trim_interval,
            snapshot: None,
            unregistered: BTreeSet::new(),
            report_log: ReportLog::default(),
            failure_throttle: LogThrottle::default(),
            topic,
        }
    }
}

/// Returns the trim interval for dead letters with this maximum age.
fn trim_interval(age: Duration) -> Duration {
    (age / 10).clamp(Duration::from_secs(1), Duration::from_mins(1))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn dead_letter_trim_interval_scales_with_max_age() {
        let seconds = Duration::from_secs;
        for (age, want) in [(1, 1), (10, 1), (50, 5), (600, 60), (86_400, 60)] {
            assert_eq!(trim_interval(seconds(age)), seconds(want), "{age}");
        }
    }
}
