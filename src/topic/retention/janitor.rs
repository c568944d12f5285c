//! Schedules trims and scans, on the thread of the topic watcher.
//!
//! A round has three steps on each server: find the work of each topic, continue the scan for consumers, and delete.
//! It leaves gaps between its requests, unless a trim is requested or a server is low on memory. A long trim of a
//! packed topic continues in the next round, so that the watcher can refresh the topics in between.
//!
//! A process that only consumes trims the partitions that it owns, and the elected member of a work queue trims all. A
//! client that stops waits briefly for requested trims, so that short-lived processes trim too.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    discovery::Discovery,
    expiry::{AgeLimit, deletes_acknowledged, expire_dead_letters, update_deleting_on_ack},
    memory::Memory,
    partition::{Partition, grant_if_small, server_time},
    payloads::{PayloadSweeper, detect_payloads},
    plan::has_surplus,
    report_log::ReportLog,
    usage::Usage,
};
use crate::{
    background::{Round, RoundErrors},
    base::{LogThrottle, clock, log},
    config::{AckDelete, AclRole, AclRules, Trim, expiry_interval},
    error::Result,
    metrics::{Backlog, DeadLetterStats},
    net::{
        Connection,
        commands::{self, StreamInfo},
    },
    topic::{ActiveTopics, RetentionLimits, ServedTopic, Size, Topic, TopicClient, TopicStates},
};

/// How often a topic that has nothing to delete checks whether a scan is due.
/// Well below `ScanRecord::MAX_AGE` minus `ScanRecord::MAX_INTERVAL`, so that a scan starts while the last is recent.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_mins(1);
/// How often all partitions are checked while a server is low on memory, and acknowledged messages are deleted.
const SHORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a round runs before it interrupts trims. Not shorter than the wait of a client that stops, which ends with
/// the round.
const MAX_ROUND_TIME: Duration = Duration::from_secs(1);
/// How long each partition may be trimmed even after that, so that the first partitions cannot starve the others.
const MIN_TRIM_TIME: Duration = Duration::from_millis(50);

/// The partitions whose backlog a round checks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Check {
    /// Those for which a renewal of credit has requested a trim.
    Requested,
    /// Also those that this process consumes or has published to, and those that have a backlog.
    InUse,
    All,
}

/// The partitions that this process owns, for each topic that has a running consumer here. Those of a work queue belong
/// to its elected member.
pub(crate) type OwnedPartitions = BTreeMap<String, BTreeSet<u32>>;

/// Deletes the messages and dead letters of all active topics.
pub(crate) struct Janitor {
    topics: TopicStates<TopicState>,
    pub(crate) owned: OwnedPartitions,
    /// By server.
    discoveries: HashMap<String, Discovery>,
    dead_letters: Arc<DeadLetterStats>,
    /// When all partitions are checked again, because a server is low on memory.
    next_memory_check: Option<Instant>,
    next_step: Option<Instant>,
    memory_log: LogThrottle,
}

/// The state of a partition that needs no work until it changes.
#[derive(Clone, Copy, PartialEq)]
struct Settled {
    length: u64,
    debited: Size,
    memory_threshold: Option<u64>,
}

/// When a topic's periodic work has last run.
#[derive(Clone, Copy)]
struct LastRuns {
    age: Instant,
    acknowledged: Instant,
    dead_letters: Instant,
    scan_check: Instant,
}

impl Default for LastRuns {
    fn default() -> Self {
        let now = clock::now();
        Self {
            age: now,
            acknowledged: now,
            // Due at once, whatever the interval, so that a short-lived process also expires them.
            dead_letters: now
                .checked_sub(expiry_interval(Duration::MAX))
                .unwrap_or(now),
            scan_check: now,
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

/// The deletions that run on a timer, and whether they are due.
#[derive(Clone, Copy, Default)]
struct Expiry {
    by_ack: bool,
    by_age: bool,
}

/// The time for the trim of one partition.
struct TrimTime {
    until: Option<Instant>,
    /// Whether the trim was stopped, and may have left messages to delete.
    has_interrupted: bool,
}

impl TrimTime {
    /// A plain topic has no limit. Its steps are larger, and over a distant link each interruption would cost more round
    /// trips than the steps in between.
    fn new(topic: &Topic, round_end: Instant) -> Self {
        let until = round_end.max(clock::after(MIN_TRIM_TIME));
        Self {
            until: topic.is_packed().then_some(until),
            has_interrupted: false,
        }
    }

    fn should_continue(&mut self) -> bool {
        self.has_interrupted = self.until.is_some_and(|until| clock::now() >= until);
        !self.has_interrupted
    }
}

/// The deletions of one topic in one round.
#[derive(Default)]
struct Work {
    partitions: BTreeMap<u32, Expiry>,
    /// The deletions that are due before their time, because a consumer has stopped.
    requested: Expiry,
    age_limit: Option<AgeLimit>,
    /// Whether to decide again if consumers may delete as they acknowledge.
    checks_immediate: bool,
    /// The partitions that may have unused payloads.
    payloads: BTreeSet<u32>,
    /// Whether to check if another process has stored payloads.
    detects_payloads: bool,
}

#[derive(Default)]
struct TopicState {
    settled: HashMap<u32, Settled>,
    /// The streams at the last check of their age.
    streams: HashMap<u32, StreamInfo>,
    sweepers: BTreeMap<u32, PayloadSweeper>,
    /// The limits that `settled` applies to.
    limits: Option<RetentionLimits>,
    /// The partitions that this process trims, or `None` for all.
    owned: Option<BTreeSet<u32>>,
    /// The partitions to measure in this round.
    selected: Vec<u32>,
    work: Work,
    last: LastRuns,
    /// When to continue the scan that this process makes for the topic.
    scan_due: Option<Instant>,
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
            discoveries: HashMap::new(),
            dead_letters: Arc::clone(dead_letters),
            next_memory_check: None,
            next_step: None,
            owned: OwnedPartitions::new(),
            memory_log: LogThrottle::default(),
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

        // Dropping the requests at the end of the round releases the threads that wait for them.
        let requests = self.topics.active().take_trim_requests();
        self.topics.sync(|_| Some(TopicState::default()));
        let mut topics = self.topics.select(|_| true);
        let timeout = round.timeout();
        let round_end = clock::after(MAX_ROUND_TIME);
        topics.retain_mut(|ServedTopic { topic, state }| {
            let request = requests.get(&topic.name);
            let is_final = request.is_some_and(|request| request.is_final);
            state.work.requested = Expiry {
                by_ack: request.is_some_and(|request| request.by_ack),
                by_age: is_final && state.last.age_due(topic).is_some(),
            };

            // A consumer that has stopped may have had other partitions than at the last refresh.
            let owned = self.owned.get(&topic.name).filter(|_| !is_final);
            state.owned = owned.filter(|_| !topic.has_publisher()).cloned();

            let requested = request.map(|request| &request.partitions);
            let has_work = state.select_partitions(topic, check, requested);
            let payload_check = if is_final { Check::All } else { check };
            let has_payload_work = state.select_payloads(topic, payload_check, requested);
            let is_unfinished = !state.work.partitions.is_empty();
            is_final
                || has_work
                || has_payload_work
                || is_unfinished
                || is_due(state.next_step(topic))
        });

        let mut is_any_low = false;
        let failed = round.for_each_server(&mut topics, ServedTopic::server, |c, topics, _| {
            let memory_threshold = check_memory(c, topics, &mut self.memory_log, timeout)?;
            is_any_low |= memory_threshold.is_some();
            if memory_threshold >= Some(Backlog::TRIM_MEMORY_PERCENT) {
                // The publishers of any process can be waiting for memory.
                c.set_pacer(None);
            }

            for ServedTopic { topic, state } in &mut *topics {
                state.find_work(&mut topic.client(c, timeout), topic, memory_threshold)?;
            }

            let discovery = self.discoveries.entry(c.endpoint().into()).or_default();
            if topics.iter().any(|t| t.state.scan_due.is_some()) {
                discovery.step(c, &topics[0].topic.keys, timeout)?;
            }

            for ServedTopic { topic, state } in topics {
                let client = &mut topic.client(c, timeout);
                state.apply_scan(client, topic, discovery)?;
                state.delete(client, topic, &self.dead_letters, round_end)?;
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

/// Returns the highest memory threshold that the server of `topics` has reached, and warns before processed messages are deleted.
fn check_memory(
    c: &mut Connection,
    topics: &[ServedTopic<'_, TopicState>],
    throttle: &mut LogThrottle,
    timeout: Duration,
) -> Result<Option<u64>> {
    let Some(ServedTopic { topic, .. }) = topics.iter().find(|t| t.state.limits.is_some()) else {
        return Ok(None);
    };
    let key = topic.keys.topic_meta(&topic.name);
    let reply = Memory::read(&mut topic.client(c, timeout), key.as_bytes(), 1);
    let Some(memory) = RoundErrors::default().check(reply)?.flatten() else {
        return Ok(None);
    };

    if memory.server().is_high() {
        let mut limits = topics.iter().filter_map(|t| t.state.limits);
        let trims = limits.any(|limits| limits.trim != Trim::None);
        log::warn_throttled!(
            throttle,
            "{} (event=memory_high){suppressed}",
            memory.server().describe(trims)
        );
    }
    Ok(memory.threshold())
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
        self.last = LastRuns {
            dead_letters: clock::now(),
            ..LastRuns::default()
        };
        self.work = Work::default();
        self.scan_due = None;
        self.settled.clear();
    }

    fn next_step(&self, topic: &Topic) -> Option<Instant> {
        let last = &self.last;
        let steps = [
            last.age_due(topic),
            last.acknowledged_due(topic),
            last.dead_letters_due(topic),
            self.scan_due.or(Some(last.scan_check + IDLE_SCAN_INTERVAL)),
        ];
        steps.into_iter().flatten().min()
    }

    fn is_owned(&self, partition: u32) -> bool {
        self.owned
            .as_ref()
            .is_none_or(|owned| owned.contains(&partition))
    }

    fn partitions(&self, topic: &Topic) -> Vec<u32> {
        topic
            .reachable_partitions()
            .filter(|p| self.is_owned(*p))
            .collect()
    }

    /// Selects the partitions to check. Returns `false` if the backlogs need no work.
    fn select_partitions(
        &mut self,
        topic: &Topic,
        check: Check,
        requested: Option<&BTreeSet<u32>>,
    ) -> bool {
        let limits = Some(topic.limits.current());
        let limits = limits.filter(|l| l.rejects() && !topic.settings.has_existing_streams());
        if self.limits != limits {
            self.settled.clear();
        }
        self.limits = limits;

        self.selected.clear();
        if limits.is_none() {
            return false;
        }
        for partition in requested.into_iter().flatten() {
            self.work.partitions.entry(*partition).or_default();
        }
        if check == Check::Requested {
            return requested.is_some();
        }

        // The nodes of a spread topic have their own memory, so its partitions are always measured.
        if topic.is_spread_over_cluster() {
            self.settled.clear();
        }

        // The owner of a partition reports its backlog.
        for partition in 0..topic.readable() {
            if !self.is_owned(partition) {
                self.settled.remove(&partition);
                topic.credit(partition).forget_measurement();
            }
        }

        let checks_idle = check == Check::All || topic.has_consumer();
        let is_idle = |p: &u32| {
            self.settled
                .get(p)
                .is_some_and(|s| s.debited == topic.credit(*p).debited())
        };
        let mut selected = self.partitions(topic);
        selected.retain(|p| checks_idle || !is_idle(p));
        self.selected = selected;
        true
    }

    /// Selects the partitions to search for unused payloads. Returns `false` if payloads need no work.
    fn select_payloads(
        &mut self,
        topic: &Topic,
        check: Check,
        requested: Option<&BTreeSet<u32>>,
    ) -> bool {
        if topic.cleanups().iter().any(|c| c.has_read_payloads()) {
            topic.note_payloads();
        }
        if !topic.has_payloads() {
            // Only consumers check, so that the idle topics of a publisher cost no further request.
            let can_have_payloads = !topic.settings.has_existing_streams() && !topic.is_packed();
            self.work.detects_payloads =
                check == Check::All && topic.has_consumer() && can_have_payloads;
            return self.work.detects_payloads;
        }

        self.work.payloads.extend(requested.into_iter().flatten());
        if check != Check::Requested || is_due(self.last.acknowledged_due(topic)) {
            self.work.payloads.extend(self.partitions(topic));
        }
        !self.work.payloads.is_empty()
    }

    fn find_work(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        memory_threshold: Option<u64>,
    ) -> Result<()> {
        // Unused payloads are deleted first, because they would count as messages.
        let mut partitions = mem::take(&mut self.work.payloads);
        if self.work.detects_payloads {
            detect_payloads(client, topic)?;
            partitions.extend(self.partitions(topic));
        }
        self.sweep_payloads(client, topic, |p| partitions.contains(&p))?;

        let measured = self.find_large(client, topic, memory_threshold);
        if measured.is_err() {
            self.settled.clear();
        }
        self.errors.check(measured)?;

        let found = self.find_expired(client, topic);
        self.errors.check(found)?;

        let has_work = !self.work.partitions.is_empty() || self.work.checks_immediate;
        let checks_scan = has_work || self.last.scan_check.elapsed() >= IDLE_SCAN_INTERVAL;
        if checks_scan && self.scan_due.is_none() {
            self.last.scan_check = clock::now();
            // A topic that is not shared has no next scan, so this also notices when it is marked.
            let may_be_outdated = topic.scan().is_due() || !topic.knows_consumers();
            if may_be_outdated && (has_work || topic.count() > 0) {
                self.errors.check(topic.load_scan(client))?;
                let scan = topic.scan();
                self.scan_due = (scan.is_shared && scan.is_due()).then(clock::now);
            }
        }

        Ok(())
    }

    /// Measures the selected partitions that have changed. Adds a partition to the work if it is near a limit or has
    /// messages to trim.
    fn find_large(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        memory_threshold: Option<u64>,
    ) -> Result<()> {
        let partitions = mem::take(&mut self.selected);
        let Some(limits) = self.limits else {
            return Ok(());
        };

        let debits: Vec<_> = partitions
            .iter()
            .map(|p| topic.credit(*p).debited())
            .collect();
        let lengths = client.run_each(partitions.iter().map(|p| topic.length(*p)))?;
        let mut changed = Vec::new();
        for ((partition, debited), length) in partitions.into_iter().zip(debits).zip(lengths) {
            // Publishers and lanes report a stream that cannot be read.
            let Ok(length) = length else { continue };
            let state = Settled {
                length,
                debited,
                memory_threshold,
            };
            let previous = self.settled.insert(partition, state);
            if previous == Some(state) {
                continue;
            }

            if length > limits.max_len {
                self.work.partitions.entry(partition).or_default();
            } else {
                changed.push(partition);
            }
        }

        let usages = Usage::read(client, topic, &changed)?;
        for (partition, usage) in changed.into_iter().zip(usages) {
            let is_done =
                usage.is_ok_and(|u| grant_if_small(topic, &u) && !has_surplus(&u, &limits));
            if !is_done {
                self.work.partitions.entry(partition).or_default();
            }
        }
        Ok(())
    }

    /// If a deletion by acknowledgement or age is due, adds the partitions that it may affect to the work.
    fn find_expired(&mut self, client: &mut TopicClient<'_>, topic: &Topic) -> Result<()> {
        let by_ack = self.work.requested.by_ack || is_due(self.last.acknowledged_due(topic));
        if by_ack {
            self.last.acknowledged = clock::now();

            // `immediate` must notice another consumer even while the topic is empty.
            let cleanups = topic.cleanups();
            self.work.checks_immediate = cleanups
                .iter()
                .any(|c| c.ack_delete == AckDelete::Immediate);
        }

        let interrupted = self.work.age_limit.take();
        if self.work.requested.by_age || is_due(self.last.age_due(topic)) {
            self.last.age = clock::now();
            self.work.age_limit = AgeLimit::load(client, topic)?;
        } else if let Some(limit) = interrupted
            && limit.is_current(client, topic)?
        {
            self.work.age_limit = Some(limit);
        }
        if !by_ack && self.work.age_limit.is_none() {
            return Ok(());
        }

        let partitions = self.partitions(topic);
        let requests = partitions.iter().map(|p| commands::xlen(topic.stream(*p)));
        let lengths = client.run_each(requests)?;
        for (partition, length) in partitions.into_iter().zip(lengths) {
            if matches!(length, Ok(0)) {
                continue;
            }

            let mut by_age = false;
            if let Some(limit) = self.work.age_limit {
                let key = topic.stream(partition);
                let known = self.streams.get(&partition);
                let info =
                    StreamInfo::update(client.connection, key.as_bytes(), known, client.timeout());
                let info = self.errors.check(info.map_err(|e| e.with_key(key)))?;
                self.streams.insert(partition, info.unwrap_or_default());
                by_age = info
                    .and_then(|info| info.first)
                    .is_some_and(|id| id < limit.cutoff);
            }
            if by_ack || by_age {
                self.work
                    .partitions
                    .insert(partition, Expiry { by_ack, by_age });
            }
        }

        Ok(())
    }

    fn apply_scan(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        discovery: &Discovery,
    ) -> Result<()> {
        if self.scan_due.is_none() {
            return Ok(());
        }

        self.scan_due = discovery.next_step();
        let applied = self.errors.check(discovery.apply(client, topic))?;
        if applied.is_none() {
            // The low watermark would ignore the consumers that could not be registered.
            self.work = Work::default();
            self.settled.clear();
            stop_deleting_on_ack(topic);
        }
        Ok(())
    }

    /// Trims the partitions of `work`. One that may need more work, even if it does not change, is no longer settled.
    fn trim(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Arc<Topic>,
        work: &Work,
        round_end: Instant,
    ) -> Result<()> {
        let knows_consumers = topic.knows_consumers();
        let rejects = topic.limits.current().rejects();
        let mut to_measure = Vec::new();
        for (&partition, expiry) in &work.partitions {
            if let Some(limit) = work.age_limit.filter(|_| expiry.by_age && knows_consumers) {
                let mut time = TrimTime::new(topic, round_end);
                let has_time = &mut |_| time.should_continue();
                let swept = limit.sweep(client, topic, partition, &mut self.report_log, has_time);
                self.errors
                    .check(swept.map_err(|e| e.with_key(topic.stream(partition))))?;

                if time.has_interrupted {
                    // The same cutoff lets the trim end, although more messages expire meanwhile.
                    self.work.age_limit = Some(limit);
                    self.continue_later(topic, partition, *expiry);
                }
            }
            if rejects || expiry.by_ack {
                to_measure.push(partition);
            }
        }
        if to_measure.is_empty() {
            return Ok(());
        }

        let Some(now_ms) = self.errors.check(server_time(client))? else {
            self.settled.clear();
            return Ok(());
        };
        Partition::measure_each(client, topic, &to_measure, |client, partition, measured| {
            let expiry = work.partitions[&partition];
            let mut time = TrimTime::new(topic, round_end);
            let trimmed = measured.and_then(|measured| {
                let has_time = &mut |_| time.should_continue();
                measured.trim_and_grant(client, topic, expiry.by_ack, now_ms, has_time)
            });
            let trimmed = trimmed.map_err(|e| e.with_key(topic.stream(partition)));
            if self.errors.check(trimmed)? != Some(true) {
                self.settled.remove(&partition);
            }

            if time.has_interrupted {
                self.continue_later(topic, partition, expiry);
            }
            Ok(())
        })
    }

    /// Adds a partition to the work of the next round, and requests that round.
    fn continue_later(&mut self, topic: &Arc<Topic>, partition: u32, expiry: Expiry) {
        self.work.partitions.insert(partition, expiry);
        topic.request_trim(partition);
    }

    /// Deletes the unused payloads of the selected partitions. A later round repeats a deletion that has failed.
    fn sweep_payloads(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Topic,
        is_selected: impl Fn(u32) -> bool,
    ) -> Result<()> {
        if !topic.has_payloads() {
            return Ok(());
        }

        for partition in self.sweepers.len() as u32..topic.readable() {
            let sweeper = PayloadSweeper::new(topic.payload_keys(partition));
            self.sweepers.insert(partition, sweeper);
        }
        let selected = self.sweepers.iter_mut().filter(|(p, _)| is_selected(**p));
        let sweepers = selected.map(|(_, sweeper)| sweeper).collect();
        for result in PayloadSweeper::sweep_each(client, sweepers)? {
            self.errors.check(result)?;
        }
        Ok(())
    }

    fn delete(
        &mut self,
        client: &mut TopicClient<'_>,
        topic: &Arc<Topic>,
        dead_letters: &DeadLetterStats,
        round_end: Instant,
    ) -> Result<()> {
        let work = mem::take(&mut self.work);
        if work.checks_immediate {
            let mut is_decided = false;
            if topic.knows_consumers() {
                let updated = update_deleting_on_ack(client, topic, &mut self.deferred_log);
                is_decided = self.errors.check(updated)?.is_some();
            }
            if !is_decided {
                stop_deleting_on_ack(topic);
            }
        }

        self.trim(client, topic, &work, round_end)?;
        // A trim deletes only entries. The memory of their payloads is freed here.
        self.sweep_payloads(client, topic, |p| work.partitions.contains_key(&p))?;

        if is_due(self.last.dead_letters_due(topic)) {
            self.last.dead_letters = clock::now();
            for cleanup in topic.cleanups() {
                self.errors
                    .check(expire_dead_letters(client, topic, &cleanup, dead_letters))?;
            }
        }

        Ok(())
    }

    fn log(&mut self, topic: &Topic) {
        let errors = mem::take(&mut self.errors);
        if let Some(e) = errors.into_error()
            && !e.is_retryable()
        {
            let rules = AclRules::of(AclRole::Trimming)
                .with(AclRole::ClaimCheck, topic.has_payloads())
                .any_topic(topic.keys.prefix());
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
