//! Schedules all background deletion and the renewal of credit, on the thread of the topic watcher.
//!
//! A round has three steps on each server: find the work of each topic, continue the scan for consumers, and delete.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    backlog::{Partition, renew_small},
    discovery::Discovery,
    expiry::{Baseline, deletes_acknowledged, expire_dead_letters, update_deleting_on_ack},
    memory::Memory,
    report_log::ReportLog,
};
use crate::{
    background::{Round, RoundErrors},
    base::{Deadline, LogThrottle, clock, log},
    config::{AclRole, AclRules, Trim, expiry_interval},
    error::Result,
    metrics::DeadLetterStats,
    net::{Connection, commands::run_each},
    topic::{ActiveTopics, RetentionLimits, ServedTopic, Size, Topic, TopicStates},
};

/// How often all partitions are checked while a server is low on memory, and acknowledged messages are deleted.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);

/// The partitions whose backlog a round checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Check {
    /// Those that are low on credit.
    Requested,
    /// Also those that this process consumes or has published to, and those that have a backlog.
    InUse,
    All,
}

/// Deletes the messages and dead letters of all active topics, and renews their credit.
pub(crate) struct Janitor {
    topics: TopicStates<TopicState>,
    /// By server.
    discoveries: BTreeMap<String, Discovery>,
    dead_letters: Arc<DeadLetterStats>,
    /// When all partitions are checked again, because a server is low on memory.
    next_memory_check: Option<Instant>,
    next_step: Option<Instant>,
}

/// The state of a partition that needs no work until it changes.
#[derive(Clone, Copy, PartialEq)]
struct Settled {
    length: u64,
    debited: Size,
    is_low_on_memory: bool,
}

/// When a topic's periodic work has last run.
#[derive(Clone, Copy)]
struct LastRuns {
    age: Instant,
    acknowledged: Instant,
    dead_letters: Instant,
}

impl Default for LastRuns {
    fn default() -> Self {
        let now = clock::now();
        Self {
            age: now,
            acknowledged: now,
            dead_letters: now,
        }
    }
}

impl LastRuns {
    fn age_due(&self, topic: &Topic) -> Option<Instant> {
        // The limits are unknown until the first publish.
        let age = topic
            .limits
            .current()
            .retention
            .or(topic.settings.retention);
        let age = age.filter(|_| !topic.settings.has_existing_streams())?;
        Some(self.age + topic.settings.trim_interval(age)?)
    }

    fn acknowledged_due(&self, topic: &Topic) -> Option<Instant> {
        deletes_acknowledged(topic).then(|| self.acknowledged + SHORT_INTERVAL)
    }

    fn dead_letters_due(&self, topic: &Topic) -> Option<Instant> {
        let age = topic
            .cleanups()
            .iter()
            .filter_map(|c| c.dead_letters_max_age)
            .min()?;
        Some(self.dead_letters + expiry_interval(age))
    }
}

fn is_due(time: Option<Instant>) -> bool {
    time.is_some_and(|time| time <= clock::now())
}

#[derive(Default)]
struct TopicState {
    settled: BTreeMap<u32, Settled>,
    /// The limits that `settled` applies to.
    limits: Option<RetentionLimits>,
    /// The partitions to check in this round, and then those to trim by length or memory.
    due: Vec<u32>,
    last: LastRuns,
    /// The entries to delete after the next scan.
    baseline: Option<Baseline>,
    /// When to continue the scan.
    scan_due: Option<Instant>,
    /// The start of the last scan whose consumers are registered.
    scanned: Option<Instant>,
    errors: RoundErrors,
    /// The partitions that were last measured as nearly full.
    high: BTreeSet<u32>,
    report_log: ReportLog,
    high_log: LogThrottle,
    deferred_log: LogThrottle,
    failure_log: LogThrottle,
}

impl Janitor {
    pub(crate) fn new(topics: &Arc<ActiveTopics>, dead_letters: &Arc<DeadLetterStats>) -> Self {
        Self {
            topics: TopicStates::new(topics),
            discoveries: BTreeMap::new(),
            dead_letters: Arc::clone(dead_letters),
            next_memory_check: None,
            next_step: None,
        }
    }

    pub(crate) fn next_step(&self) -> Option<Instant> {
        self.next_step
    }

    pub(crate) fn run_round(&mut self, round: &mut Round, mut check: Check) {
        if is_due(self.next_memory_check) {
            self.next_memory_check = None;
            check = Check::All;
        }

        self.topics.sync(|_| Some(TopicState::default()));
        let mut topics = self.topics.select(|_| true);
        let timeout = round.timeout();
        topics.retain_mut(|t| {
            let has_work = t.state.select_partitions(&t.topic, check);
            has_work || is_due(t.state.next_step(&t.topic))
        });

        let mut is_any_low = false;
        let failed = round.for_each_server(&mut topics, ServedTopic::server, |c, topics, _| {
            let is_low = is_low_on_memory(c, topics, timeout)?;
            is_any_low |= is_low;
            for ServedTopic { topic, state } in &mut *topics {
                state.find_work(c, topic, is_low, timeout)?;
            }

            let discovery = self.discoveries.entry(c.endpoint().into()).or_default();
            if discovery.is_running() || topics.iter().any(|t| t.state.needs_scan()) {
                let is_urgent = topics.iter().any(|t| t.state.is_urgent(&t.topic));
                discovery.step(c, &topics[0].topic.keys, is_urgent, timeout)?;
            }

            for ServedTopic { topic, state } in topics {
                state.delete(c, topic, discovery, &self.dead_letters, timeout)?;
                state.log(topic);
            }
            Ok(())
        });
        for ServedTopic { topic, state } in failed {
            state.restart();
            stop_deleting_on_ack(topic);
        }

        if is_any_low {
            let delay = if check == Check::All {
                SHORT_INTERVAL
            } else {
                Duration::ZERO
            };
            self.next_memory_check.get_or_insert(clock::after(delay));
        }

        let topics = self.topics.select(|_| true);
        let steps = topics.iter().filter_map(|t| t.state.next_step(&t.topic));
        self.next_step = steps.chain(self.next_memory_check).min();
    }
}

/// Returns whether the server of `topics` needs processed messages to be deleted.
fn is_low_on_memory(
    c: &mut Connection,
    topics: &[ServedTopic<'_, TopicState>],
    timeout: Duration,
) -> Result<bool> {
    let Some(ServedTopic { topic, .. }) = topics.iter().find(|t| t.state.limits.is_some()) else {
        return Ok(false);
    };
    let key = topic.keys.topic_meta(&topic.name);
    let memory =
        RoundErrors::default().check(Memory::read(c, key.as_bytes(), 1, timeout.into()))?;
    Ok(memory.flatten().is_some_and(Memory::is_scarce))
}

/// Call this after a failure, because other consumers can appear unnoticed until the next scan succeeds.
fn stop_deleting_on_ack(topic: &Topic) {
    for cleanup in topic.cleanups() {
        cleanup.set_deletes_on_ack(false);
    }
}

impl TopicState {
    /// Discards the work in progress and restarts the timers, after the topic's server has failed.
    fn restart(&mut self) {
        self.last = LastRuns::default();
        self.baseline = None;
        self.scan_due = None;
        self.settled.clear();
    }

    fn next_step(&self, topic: &Topic) -> Option<Instant> {
        let last = &self.last;
        let baselines = [last.age_due(topic), last.acknowledged_due(topic)];
        let baselines = baselines.into_iter().filter(|_| self.baseline.is_none());
        baselines
            .chain([self.scan_due, last.dead_letters_due(topic)])
            .flatten()
            .min()
    }

    fn needs_scan(&self) -> bool {
        self.baseline.is_some() || !self.due.is_empty()
    }

    fn is_urgent(&self, topic: &Topic) -> bool {
        self.baseline.is_some() && deletes_acknowledged(topic)
    }

    /// Selects the partitions to check. Returns `false` if the backlogs need no work.
    fn select_partitions(&mut self, topic: &Topic, check: Check) -> bool {
        let limits = Some(topic.limits.current());
        let limits = limits.filter(|l| l.rejects() && !topic.settings.has_existing_streams());
        if self.limits != limits {
            self.settled.clear();
        }
        self.limits = limits;

        self.due = topic.take_renewal_requests();
        if limits.is_none() {
            self.due.clear();
            return false;
        }
        if check == Check::Requested {
            return !self.due.is_empty();
        }

        // The nodes of a spread topic have their own memory, so its partitions are always measured.
        if !topic.settings.co_locate_partitions && topic.target.is_in_cluster() {
            self.settled.clear();
        }

        let checks_idle = check == Check::All || topic.has_consumer();
        let is_idle = |p: &u32| {
            self.settled
                .get(p)
                .is_some_and(|s| s.debited == topic.credit(*p).debited())
        };
        self.due = topic
            .reachable_partitions()
            .filter(|p| checks_idle || !is_idle(p))
            .collect();
        true
    }

    fn find_work(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        is_low: bool,
        timeout: Duration,
    ) -> Result<()> {
        let renewed = self.renew_small(c, topic, is_low, timeout);
        self.errors.check(renewed)?;
        let by_age = is_due(self.last.age_due(topic));
        if self.baseline.is_none() && (by_age || is_due(self.last.acknowledged_due(topic))) {
            self.last.acknowledged = clock::now();
            if by_age {
                self.last.age = clock::now();
            }
            let baseline = Baseline::take(c, topic, by_age, &mut self.errors, timeout);
            self.baseline = self.errors.check(baseline)?.flatten();
        }

        Ok(())
    }

    /// Measures the due partitions that only need their size. The others stay due.
    fn renew_small(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        is_low_on_memory: bool,
        timeout: Duration,
    ) -> Result<()> {
        let partitions = mem::take(&mut self.due);
        let Some(limits) = self.limits else {
            return Ok(());
        };

        let debits: Vec<_> = partitions
            .iter()
            .map(|p| topic.credit(*p).debited())
            .collect();
        let lengths = run_each(c, partitions.iter().map(|p| topic.length(*p)), timeout)?;
        let mut short = Vec::new();
        for ((partition, debited), length) in partitions.into_iter().zip(debits).zip(lengths) {
            // Publishers and lanes report a stream that cannot be read.
            let Ok(length) = length else { continue };
            let state = Settled {
                length,
                debited,
                is_low_on_memory,
            };
            let previous = self.settled.insert(partition, state);
            if previous == Some(state) {
                continue;
            }

            if limits.trim != Trim::None && length > limits.max_len {
                self.due.push(partition);
            } else {
                short.push(partition);
            }
        }

        let rest = renew_small(c, topic, &short, timeout.into());
        if rest.is_err() {
            self.settled.clear();
        }
        self.due.extend(rest?);
        Ok(())
    }

    fn delete(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        discovery: &Discovery,
        dead_letters: &DeadLetterStats,
        timeout: Duration,
    ) -> Result<()> {
        let mut is_registered = true;
        if self.needs_scan() || self.scan_due.is_some() {
            let applied = discovery.apply(c, topic, &mut self.scanned, timeout);
            is_registered = self.errors.check(applied)?.is_some();
        }

        for partition in mem::take(&mut self.due) {
            let settled = self.settled.remove(&partition);
            let mut serve = || -> Result<_> {
                let state = Partition::renew(c, topic, partition, Deadline::after(timeout))?;
                let deleted = if is_registered {
                    state.trim(c, topic, timeout)?
                } else {
                    0
                };
                Ok(settled.filter(|_| is_registered && state.is_settled() && deleted == 0))
            };
            let settled = self.errors.check(serve())?.flatten();
            if let Some(settled) = settled {
                self.settled.insert(partition, settled);
            }
        }

        if !is_registered {
            self.baseline = None;
            stop_deleting_on_ack(topic);
        }

        if let Some(baseline) = self.baseline.take_if(|b| Some(b.taken) <= self.scanned) {
            let updated = update_deleting_on_ack(c, topic, &mut self.deferred_log, timeout);
            if updated.is_err() {
                stop_deleting_on_ack(topic);
            }
            self.errors.check(updated)?;

            let trimmed = baseline.trim(c, topic, &mut self.report_log, &mut self.errors, timeout);
            self.errors.check(trimmed)?;
        }

        let waits = self.baseline.is_some() || discovery.is_running();
        self.scan_due = discovery.next_step(self.is_urgent(topic)).filter(|_| waits);

        if is_due(self.last.dead_letters_due(topic)) {
            self.last.dead_letters = clock::now();
            for cleanup in topic.cleanups() {
                self.errors.check(expire_dead_letters(
                    c,
                    topic,
                    &cleanup,
                    dead_letters,
                    timeout,
                ))?;
            }
        }

        Ok(())
    }

    fn log(&mut self, topic: &Topic) {
        let errors = mem::take(&mut self.errors);
        if let Some(e) = errors.into_error()
            && !e.is_retryable()
        {
            let rules = AclRules::of(AclRole::Trimming).any_topic(topic.keys.prefix());
            log::warn_throttled!(
                self.failure_log,
                "cannot measure or trim the topic, retrying: {} (event=retention_failed topic={}){suppressed}",
                rules.advise(e),
                topic.name
            );
        }

        for backlog in topic.backlogs().into_iter().map(|m| m.backlog) {
            if !backlog.is_high() {
                self.high.remove(&backlog.partition);
            } else if self.high.insert(backlog.partition) {
                log::warn_throttled!(self.high_log, "{backlog} (event=backlog_high){suppressed}");
            }
        }
    }
}
