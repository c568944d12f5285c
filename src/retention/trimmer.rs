//! The retention service: acquires trim locks, schedules sweeps and expires dead letters.
//!
//! Unregistered consumers can only be found with `SCAN`, which may miss a consumer that starts
//! meanwhile. Each sweep therefore has three steps: take a [`ScanBaseline`], scan, and trim the
//! entries that had expired at the baseline. A large keyspace makes sweeps less frequent.

use std::{
    collections::BTreeMap,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    report_log::ReportLog,
    sweep::{RetentionPolicy, TrimJob, expiry_cutoff, sweep},
};
use crate::{
    background::{BackgroundLock, Round, RoundErrors, Service, release_locks},
    commands::{self, StreamInfo, TrimOptions, TrimStrategy, run_each, trim},
    config::Section as _,
    error::{Error, Result},
    metrics::{DeadLetterStats, TrimCounters},
    net::{Connection, Target},
    runtime::{Deadline, LogThrottle, OutageLog, clock, jittered, log},
    topic::{ActiveTopics, ConsumerScan, ServedTopic, Topic, TopicStates, read_partition_count},
    wire::StreamId,
};

/// The TTL of a trim lock.
const LOCK_TTL: Duration = Duration::from_secs(6);
/// How often locks are renewed or acquired.
const RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a server has failed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Caps the delay between consumer scans of a very large keyspace.
const MAX_SCAN_COOLDOWN: Duration = Duration::from_mins(10);

/// Trims topics and dead letters by age. Wake it after adding either.
pub(crate) struct Trimmer {
    topics: TopicStates<TrimState>,
    /// Identifies this client in locks.
    token: Arc<str>,
    counts: Arc<TrimCounters>,
    dead_letters: Arc<DeadLetterStats>,
    /// When to next renew or acquire locks.
    next_renewal: Instant,
    /// Whether a server has failed in the current round.
    has_server_failed: bool,
    /// The end of the backoff after such a round.
    retry_at: Instant,
    /// The scan in progress. Servers are scanned one at a time.
    scan: Option<(Arc<Target>, ConsumerScan)>,
}

/// The trimming state of one topic.
struct TrimState {
    server: Arc<Target>,
    /// `None` if this process trims only the topic's dead letters.
    lock: Option<BackgroundLock>,
    /// When the next sweep starts.
    due: Instant,
    phase: Phase,
    /// By consumer.
    dead_letters: BTreeMap<String, DeadLetterRetention>,
    report_log: ReportLog,
    failure_throttle: LogThrottle,
}

type TrimmedTopic<'a> = ServedTopic<'a, TrimState>;

/// The progress of a topic's sweep.
#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    /// Waits for the scan in progress.
    Scanning(ScanBaseline),
    Trimming(TrimProgress),
}

/// The state of a topic before a consumer scan.
struct ScanBaseline {
    server_ms: u64,
    /// The last ID of each partition. It protects later entries that have an explicit, old ID.
    last_ids: Vec<StreamId>,
}

struct TrimProgress {
    baseline: ScanBaseline,
    is_scan_complete: bool,
    /// The next partition to trim.
    partition: u32,
}

/// A dead-letter stream with a maximum age.
struct DeadLetterRetention {
    due: Instant,
    age: Duration,
}

impl Service for Trimmer {
    const IF_NOT_STARTED: &str = "this process will not trim topics by age";
    const USES_LOCKS: bool = true;

    fn idle_time(&self) -> Duration {
        let scan_step = self.scan.as_ref().map(|(_, scan)| scan.next);
        let sweep = scan_step.or_else(|| Some(self.next_topic()?.due));
        let dead_letters = self.topics.states().flat_map(|t| t.dead_letters.values());
        let times = dead_letters.map(|d| d.due).chain(sweep);
        let next = times.fold(self.next_renewal, Instant::min);
        clock::until(next.max(self.retry_at))
    }

    fn run_round(&mut self, round: &mut Round, _: bool) {
        self.sync_topics(round);
        if clock::now() < self.retry_at {
            return;
        }
        self.renew_locks(round);
        self.start_scan(round);
        self.continue_scan(round);
        self.trim_topics(round);
        self.trim_dead_letters(round);
        if mem::take(&mut self.has_server_failed) {
            self.retry_at = clock::now() + RETRY_DELAY;
            self.next_renewal = self.retry_at;
        }
    }

    fn log_failure(&self, failures: &mut OutageLog, e: &Error) {
        log::warn_throttled!(
            failures,
            "cannot trim topics by age, retrying: {e} (event=retention_failed){suppressed}"
        );
    }

    fn locks(&mut self) -> Vec<&mut BackgroundLock> {
        (self.topics.states_mut().flat_map(|t| &mut t.lock)).collect()
    }
}

impl Trimmer {
    pub(crate) fn new(
        topics: &Arc<ActiveTopics>,
        token: &Arc<str>,
        counts: &Arc<TrimCounters>,
        dead_letters: &Arc<DeadLetterStats>,
    ) -> Self {
        Self {
            topics: TopicStates::new(topics),
            token: Arc::clone(token),
            counts: Arc::clone(counts),
            dead_letters: Arc::clone(dead_letters),
            // Start after a delay, so that short-lived processes do not trim.
            next_renewal: clock::now() + jittered(RENEW_INTERVAL / 8),
            has_server_failed: false,
            retry_at: clock::now(),
            scan: None,
        }
    }

    /// Returns whether the trimmer has any work for `topic`.
    pub(crate) fn is_needed(topic: &Topic) -> bool {
        topic.settings.is_trimmed_by_age() || !topic.dead_letter_ages().is_empty()
    }

    /// Adds new topics and dead-letter streams, and releases the locks of inactive topics.
    fn sync_topics(&mut self, round: &mut Round) {
        let new_state = |t: &Topic| Self::is_needed(t).then(|| TrimState::new(t, &self.token));
        let mut unused = self.topics.sync(new_state);
        release_locks(round, unused.iter_mut().flat_map(|t| &mut t.lock).collect());
        if self.topics.is_empty() {
            round.disconnect();
            self.scan = None;
        }
        for ServedTopic { topic, state } in self.topics.select(|_| true) {
            for (consumer, age) in topic.dead_letter_ages() {
                let due = clock::now() + trim_interval(age);
                let stream = state.dead_letters.entry(consumer);
                stream.or_insert(DeadLetterRetention { due, age }).age = age;
            }
        }
    }

    /// Returns the topic that this process sweeps next.
    fn next_topic(&self) -> Option<&TrimState> {
        let locked = self.topics.states().filter(|t| t.holds_lock());
        locked.min_by_key(|t| t.due)
    }

    /// Calls `f` with the selected topics of each server. If it fails, their locks count as lost.
    fn for_each_server(
        &mut self,
        round: &mut Round,
        filter: impl Fn(&TrimState) -> bool,
        mut f: impl FnMut(&mut Connection, &mut [TrimmedTopic<'_>], &mut RoundErrors) -> Result<()>,
    ) {
        let mut topics = self.topics.select(filter);
        for t in round.for_each_server(&mut topics, ServedTopic::server, &mut f) {
            t.state.lock.iter_mut().for_each(BackgroundLock::forget);
            t.state.phase = Phase::Idle;
            self.has_server_failed = true;
        }
    }

    /// Renews held locks and acquires free ones, if that is due.
    fn renew_locks(&mut self, round: &mut Round) {
        if clock::now() < self.next_renewal {
            return;
        }
        self.next_renewal = clock::now() + jittered(RENEW_INTERVAL);
        let (timeout, has_lock) = (round.timeout(), |t: &TrimState| t.lock.is_some());
        self.for_each_server(round, has_lock, |c, topics, errors| {
            let locks = topics.iter().flat_map(|t| &t.state.lock);
            let replies = run_each(c, locks.map(|lock| lock.acquire(LOCK_TTL)), timeout)?;
            for (ServedTopic { topic, state }, reply) in topics.iter_mut().zip(replies) {
                if let Some(lock) = &mut state.lock
                    && errors.check(lock.on_reply(reply))? == Some(true)
                {
                    log::info!(
                        "this process now trims the topic by age (event=retention_started topic={})",
                        topic.name
                    );
                }
            }
            Ok(())
        });
    }

    /// Takes the baseline of the due topics on one server and starts a consumer scan for them.
    fn start_scan(&mut self, round: &mut Round) {
        let (now, timeout) = (clock::now(), round.timeout());
        let server = match self.next_topic() {
            Some(t) if t.due <= now && self.scan.is_none() => Arc::clone(&t.server),
            _ => return,
        };
        let is_due = |t: &TrimState| t.holds_lock() && t.due <= now && t.server.same_node(&server);
        self.for_each_server(round, is_due, |c, topics, _| {
            for t in topics {
                t.state.due = now + sweep_interval(&t.topic).unwrap_or_default();
                take_baseline(c, t, timeout).or_else(|e| on_sweep_error(t, None, e))?;
            }
            Ok(())
        });
        if self.topics.states().any(TrimState::is_scanning) {
            let scan = ConsumerScan::new(self.topics.active().keys(), None);
            self.scan = Some((server, scan));
        }
    }

    /// Runs one step of the consumer scan. After the last step, the topics that waited for it are
    /// ready to trim.
    fn continue_scan(&mut self, round: &mut Round) {
        let Some((server, mut scan)) = self.scan.take_if(|(_, s)| s.next <= clock::now()) else {
            return;
        };
        let (keys, timeout) = (self.topics.active().keys(), round.timeout());
        let (mut found, mut is_denied) = (Vec::new(), false);
        let step = |c: &mut Connection, _: &mut [_], errors: &mut RoundErrors| {
            match scan.step(c, keys, timeout) {
                // Without SCAN, the sweep treats all entries as unread.
                Err(e) if e.is_permanent_rejection() => {
                    errors.add(e);
                    is_denied = true;
                }
                result => found = result?,
            }
            Ok(())
        };
        let servers = &mut [Arc::clone(&server)];
        let has_failed = !round.for_each_server(servers, |s| s, step).is_empty();
        self.has_server_failed |= has_failed;
        for t in self.topics.select(TrimState::is_scanning) {
            t.topic.add_unregistered_consumers(&found);
        }
        if !(scan.done || is_denied || has_failed) {
            self.scan = Some((server, scan));
            return;
        }
        let next_scan = clock::now() + scan.cooldown().min(MAX_SCAN_COOLDOWN);
        for state in self.topics.states_mut() {
            let phase = mem::take(&mut state.phase);
            if has_failed {
                continue;
            }
            if state.server.same_node(&server) {
                state.due = state.due.max(next_scan);
            }
            if let Phase::Scanning(baseline) = phase {
                state.phase = Phase::Trimming(TrimProgress {
                    baseline,
                    is_scan_complete: scan.done,
                    partition: 0,
                });
            }
        }
    }

    /// Trims the topics whose scan has ended. Pauses to renew the locks.
    fn trim_topics(&mut self, round: &mut Round) {
        let is_trimming = |t: &TrimState| matches!(t.phase, Phase::Trimming(_));
        let (is_stopping, timeout) = (round.stop_signal(), round.timeout());
        let counts = Arc::clone(&self.counts);
        while !self.topics.select(is_trimming).is_empty() && !is_stopping() {
            self.renew_locks(round);
            let next_renewal = self.next_renewal;
            let should_pause = || clock::now() >= next_renewal || is_stopping();
            self.for_each_server(round, is_trimming, |c, topics, _| {
                for t in topics {
                    let result = trim_partitions(c, t, &counts, timeout, &should_pause);
                    result.or_else(|e| on_sweep_error(t, None, e))?;
                    if should_pause() {
                        break;
                    }
                }
                Ok(())
            });
        }
    }

    /// Deletes expired dead letters.
    fn trim_dead_letters(&mut self, round: &mut Round) {
        let (now, timeout, is_stopping) = (clock::now(), round.timeout(), round.stop_signal());
        let has_due = |t: &TrimState| t.dead_letters.values().any(|d| d.due <= now);
        let stats = Arc::clone(&self.dead_letters);
        self.for_each_server(round, has_due, |c, topics, errors| {
            for ServedTopic { topic, state } in topics {
                for (consumer, stream) in &mut state.dead_letters {
                    if stream.due > now {
                        continue;
                    }
                    stream.due = now + trim_interval(stream.age);
                    let key = topic.keys.dead_letters(&topic.name, consumer);
                    let deleted = delete_expired(c, &key, stream.age, timeout, &is_stopping);
                    if let Some(n @ 1..) = errors.check(deleted)? {
                        stats.count(&topic.name, consumer, |counts| counts.trimmed += n);
                        log::info!(
                            "deleted expired dead letters (event=dead_letters_expired topic={} \
                             consumer={consumer} count={n} key={key})",
                            topic.name
                        );
                    }
                }
            }
            Ok(())
        });
    }
}

impl TrimState {
    fn new(topic: &Topic, token: &Arc<str>) -> Self {
        let lock = || BackgroundLock::new(topic.keys.trim_lock(&topic.name), token, &topic.target);
        Self {
            server: Arc::clone(&topic.target),
            lock: topic.settings.is_trimmed_by_age().then(lock),
            due: clock::now() + sweep_interval(topic).unwrap_or_default(),
            phase: Phase::Idle,
            dead_letters: BTreeMap::new(),
            report_log: ReportLog::default(),
            failure_throttle: LogThrottle::default(),
        }
    }

    fn is_scanning(&self) -> bool {
        matches!(self.phase, Phase::Scanning(_))
    }

    fn holds_lock(&self) -> bool {
        self.lock.as_ref().is_some_and(BackgroundLock::is_held)
    }
}

/// Returns how often this process trims `topic` by age, or `None` if it does not.
fn sweep_interval(Topic { settings, .. }: &Topic) -> Option<Duration> {
    let fixed = settings
        .is_set("background_trim_interval")
        .then_some(settings.background_trim_interval);
    fixed
        .or(settings.retention.map(trim_interval))
        .filter(|_| settings.is_trimmed_by_age())
}

/// Returns a topic's current policy and partition count, or `None` if it has no age limit.
fn load_policy(
    c: &mut Connection,
    topic: &Topic,
    timeout: Duration,
) -> Result<Option<(RetentionPolicy, u32)>> {
    let Some(stored) = read_partition_count(topic).run(c, timeout)? else {
        return Ok(None);
    };
    let limits = topic.limits.load(c, stored, Deadline::after(timeout))?;
    let policy = RetentionPolicy::from_settings(limits);
    Ok(policy.map(|policy| (policy, stored.max(topic.readable()))))
}

/// Makes the topic wait for a scan, unless it has no age limit.
fn take_baseline(c: &mut Connection, t: &mut TrimmedTopic<'_>, timeout: Duration) -> Result<()> {
    let Some((_, partitions)) = load_policy(c, &t.topic, timeout)? else {
        return Ok(());
    };
    let server_ms = commands::time().run(c, timeout)?;
    let mut last_ids = vec![StreamId::MIN; partitions as usize];
    for (partition, last_id) in (0..).zip(&mut last_ids) {
        let stream = t.topic.stream(partition);
        match StreamInfo::without_bodies(c, stream.as_bytes(), timeout) {
            Ok(info) => *last_id = info.last,
            Err(e) => on_sweep_error(t, Some(partition), e.with_key(stream))?,
        }
    }
    t.state.phase = Phase::Scanning(ScanBaseline {
        server_ms,
        last_ids,
    });
    Ok(())
}

/// Trims the remaining partitions of a topic, or until `should_pause` returns `true`.
fn trim_partitions(
    c: &mut Connection,
    t: &mut TrimmedTopic<'_>,
    counters: &TrimCounters,
    timeout: Duration,
    should_pause: &impl Fn() -> bool,
) -> Result<()> {
    let mut progress = match mem::take(&mut t.state.phase) {
        Phase::Trimming(progress) if t.state.holds_lock() => progress,
        _ => return Ok(()),
    };
    // The limits may have been raised since the baseline was taken.
    let Some((policy, _)) = load_policy(c, &t.topic, timeout)? else {
        return Ok(());
    };
    while let Some(last_id) = progress.baseline.last_ids.get(progress.partition as usize) {
        let (topic, partition) = (&t.topic, progress.partition);
        let stream = topic.stream(partition);
        let counts = counters.for_partition(&topic.name, partition);
        let mut is_interrupted = false;
        let mut job = TrimJob {
            keys: &topic.keys,
            topic: &topic.name,
            partition,
            unregistered: &topic.unregistered_consumers(),
            is_scan_complete: progress.is_scan_complete,
            connection: c,
            stream: stream.as_bytes(),
            counts: &counts,
            timeout,
            should_continue: &mut |_| {
                is_interrupted = should_pause();
                !is_interrupted
            },
        };
        let cutoff = (policy.cutoff(progress.baseline.server_ms)).min(last_id.next());
        match sweep(&mut job, &policy, cutoff) {
            Ok(report) => {
                if t.state.report_log.log(&topic.name, &report) {
                    report.held_by.iter().for_each(|c| counts.record_release(c));
                }
            }
            Err(e) => on_sweep_error(t, Some(partition), e.with_key(stream))?,
        }
        // Repeat an interrupted partition after the pause.
        progress.partition += u32::from(!is_interrupted);
        if should_pause() {
            t.state.phase = Phase::Trimming(progress);
            break;
        }
    }
    Ok(())
}

/// Logs an error that affects only one topic or partition. Returns a connection failure.
fn on_sweep_error(
    ServedTopic { topic, state }: &mut TrimmedTopic<'_>,
    partition: Option<u32>,
    e: Error,
) -> Result<()> {
    if !e.is_connection_reusable() {
        return Err(e);
    }
    let partition_label = partition.map_or(String::new(), |p| format!(" partition={p}"));
    log::error_throttled!(
        state.failure_throttle,
        "cannot trim by age, retrying: {e} (event=retention_sweep_failed \
         topic={}{partition_label}){suppressed}",
        topic.name
    );
    Ok(())
}

/// Deletes the entries of a stream that are older than `age`, and returns their number.
fn delete_expired(
    c: &mut Connection,
    key: &str,
    age: Duration,
    timeout: Duration,
    is_stopping: &impl Fn() -> bool,
) -> Result<u64> {
    let cutoff = expiry_cutoff(commands::time().run(c, timeout)?, age);
    let (strategy, exact) = (TrimStrategy::MinId(cutoff), true);
    let options = TrimOptions { exact, timeout };
    trim(c, key.as_bytes(), strategy, options, &mut |_| {
        !is_stopping()
    })
    .map_err(|e| e.with_key(key))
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
