//! The background work for topics that reject messages when they are full: renews credit before it runs out,
//! measures backlogs for the health checks, and deletes processed messages beyond `max_len`.
//!
//! Every process that uses a topic does this. They need no lock, because trimming is one script.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use super::backlog::{renew, renew_small, trim_processed};
use crate::{
    background::{Round, RoundErrors},
    commands::run_each,
    config::{AclRole, AclRules, Trim},
    error::Result,
    metrics::{TrimCounters, TrimReason},
    net::Connection,
    runtime::{Deadline, LogThrottle, clock, log},
    topic::{ActiveTopics, ConsumerScan, RetentionLimits, ServedTopic, Topic, TopicStates},
};

/// A scan for unregistered consumers is reused for at least this long, and longer in a large keyspace.
const MIN_SCAN_LIFETIME: Duration = Duration::from_secs(2);
const SCAN_LIFETIME_FACTOR: u32 = 10;

/// Renews credit and trims processed messages, on the thread of the topic watcher.
pub(crate) struct BacklogKeeper {
    topics: TopicStates<KeptTopic>,
    counts: Arc<TrimCounters>,
}

#[derive(Default)]
struct KeptTopic {
    /// The length of each partition that needs no work until it grows.
    settled: BTreeMap<u32, u64>,
    /// The limits that `settled` applies to.
    limits: Option<RetentionLimits>,
    /// The partitions to measure, and then to trim, once the unregistered consumers are known.
    due: BTreeSet<u32>,
    scan: Option<ConsumerScan>,
    /// When the result of the last scan expires.
    scan_expiry: Option<Instant>,
    /// Whether the last scan was denied, so that any message may be unread.
    is_scan_denied: bool,
    /// The partitions that were last measured as nearly full.
    high: BTreeSet<u32>,
    high_log: LogThrottle,
    failure_log: LogThrottle,
}

impl BacklogKeeper {
    pub(crate) fn new(topics: &Arc<ActiveTopics>, counts: &Arc<TrimCounters>) -> Self {
        Self {
            topics: TopicStates::new(topics),
            counts: Arc::clone(counts),
        }
    }

    /// Returns when the next step of a consumer scan is due.
    pub(crate) fn next_step(&self) -> Option<Instant> {
        let scans = self.topics.states().flat_map(|t| &t.scan);
        scans.map(|scan| scan.next).min()
    }

    /// Serves the partitions that are low on credit, and with `checks_all` those that may have changed.
    pub(crate) fn run_round(&mut self, round: &mut Round, checks_all: bool) {
        (self.topics).sync(|t| (!t.settings.has_existing_streams()).then(KeptTopic::default));
        let (counts, timeout) = (&self.counts, round.timeout());
        let mut topics = self.topics.select(|_| true);
        topics.retain_mut(|ServedTopic { topic, state }| {
            if !topic.limits.current().rejects() {
                **state = KeptTopic::default();
                return false;
            }
            state.due.extend(topic.take_renewal_requests());
            checks_all || state.scan.is_some() || !state.due.is_empty()
        });
        let failed = round.for_each_server(&mut topics, ServedTopic::server, |c, topics, _| {
            for ServedTopic { topic, state } in topics {
                let mut errors = RoundErrors::default();
                if checks_all {
                    errors.check(state.find_due(c, topic, timeout))?;
                }
                state.serve_due(c, topic, counts, &mut errors, timeout)?;
                state.log(topic, errors);
            }
            Ok(())
        });
        for t in failed {
            t.state.scan = None; // The next refresh starts again.
        }
    }
}

impl KeptTopic {
    /// Measures the partitions that only need their size, and marks the others as due.
    fn find_due(&mut self, c: &mut Connection, topic: &Topic, timeout: Duration) -> Result<()> {
        let limits = topic.limits.current();
        if self.limits.replace(limits) != Some(limits) {
            self.settled.clear();
        }
        let partitions = (0..topic.readable()).filter(|p| is_reachable(topic, *p));
        let partitions: Vec<_> = partitions.collect();
        let requests = partitions.iter().map(|p| topic.length(*p));
        let mut short = Vec::new();
        for (&partition, length) in partitions.iter().zip(run_each(c, requests, timeout)?) {
            // Publishers and lanes report a stream that cannot be read.
            let Ok(length) = length else { continue };
            if self.settled.get(&partition) == Some(&length) {
                continue;
            }
            if limits.trim != Trim::None && length > limits.max_len {
                self.due.insert(partition);
            } else {
                self.settled.insert(partition, length);
                short.push(partition);
            }
        }
        (self.due).extend(renew_small(c, topic, &short, Deadline::after(timeout))?);
        Ok(())
    }

    fn serve_due(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        counts: &TrimCounters,
        errors: &mut RoundErrors,
        timeout: Duration,
    ) -> Result<()> {
        if self.due.is_empty() && self.scan.is_none() {
            return Ok(());
        }
        let has_scanned = self.scan_consumers(c, topic, errors, timeout)?;
        let counts = (has_scanned && !self.is_scan_denied).then_some(counts);
        for partition in self.due.clone() {
            self.settled.remove(&partition);
            if has_scanned {
                self.due.remove(&partition);
            } else if topic.credit(partition).has_enough() {
                continue;
            }
            if is_reachable(topic, partition) {
                errors.check(self.serve(c, topic, partition, counts, timeout))?;
            }
        }
        Ok(())
    }

    /// Renews the credit of a partition. If `counts` is set, also trims the partition and counts the deleted messages.
    fn serve(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        partition: u32,
        counts: Option<&TrimCounters>,
        timeout: Duration,
    ) -> Result<()> {
        // Read first, so that a concurrent append is noticed later.
        let length = topic.length(partition).run(c, timeout)?;
        let (backlog, low) = renew(c, topic, partition, Deadline::after(timeout))?;
        let (Some(low), Some(counts)) = (low, counts) else {
            return Ok(());
        };
        let limits = topic.limits.current();
        let mut deleted = 0;
        if length > limits.max_len {
            let stream = topic.stream(partition);
            deleted = trim_processed(
                c,
                (stream.as_bytes(), topic.is_packed()),
                low,
                &limits,
                timeout,
            )?;
            (counts.for_partition(&topic.name, partition)).add(TrimReason::MinId, deleted);
        }
        if backlog.messages == 0 {
            (self.settled).insert(partition, length.saturating_sub(deleted));
        }
        Ok(())
    }

    /// Continues the scan for the consumers of other RedisEvents clients, unless a recent one has completed. Returns
    /// whether any scan has ended.
    fn scan_consumers(
        &mut self,
        c: &mut Connection,
        topic: &Topic,
        errors: &mut RoundErrors,
        timeout: Duration,
    ) -> Result<bool> {
        if self.scan_expiry.is_none_or(|at| at <= clock::now()) {
            let new = || ConsumerScan::new(&topic.keys, Some(&topic.name));
            self.scan.get_or_insert_with(new);
        }
        if let Some(mut scan) = self.scan.take_if(|scan| scan.next <= clock::now()) {
            match scan.step(c, &topic.keys, timeout) {
                Ok(found) => {
                    topic.add_unregistered_consumers(&found);
                    self.is_scan_denied &= !scan.done;
                }
                Err(e) if e.is_permanent_rejection() => {
                    log::warn_throttled!(
                        self.failure_log,
                        "cannot scan for consumers, so this process does not trim the topic, which can grow without \
                         limit: {e}; grant +scan (event=backlog_check_failed topic={}){suppressed}",
                        topic.name
                    );
                    (scan.done, self.is_scan_denied) = (true, true);
                }
                Err(e) => return errors.check(Err(e)).map(|_: Option<()>| false),
            }
            if scan.done {
                let lifetime = (scan.cooldown() * SCAN_LIFETIME_FACTOR).max(MIN_SCAN_LIFETIME);
                self.scan_expiry = Some(clock::now() + lifetime);
            } else {
                self.scan = Some(scan);
            }
        }
        // Later scans only add to the result of the first.
        Ok(self.scan_expiry.is_some())
    }

    fn log(&mut self, topic: &Topic, errors: RoundErrors) {
        if let Some(e) = errors.into_error().filter(|e| !e.is_retryable()) {
            let rules = AclRules::of(AclRole::Trimming).any_topic(topic.keys.prefix());
            log::warn_throttled!(
                self.failure_log,
                "cannot measure or trim the backlog, retrying: {} (event=backlog_check_failed topic={}){suppressed}",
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

/// Returns `false` for a partition on a cluster node that is down, which must not delay the others.
fn is_reachable(topic: &Topic, partition: u32) -> bool {
    topic.settings.co_locate_partitions
        || (topic
            .target
            .for_key(topic.stream(partition).as_bytes())
            .outage())
        .is_none()
}
