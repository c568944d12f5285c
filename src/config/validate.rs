//! Validates combinations of settings. Each key's codec checks its own range.

use std::collections::BTreeMap;

use super::{
    consumer::{ConsumerSettings, Delivery, Instances, OnError, Persist, ReadMode, StartFrom},
    problem::{Problems, not_allowed, printable},
    producer::ProducerSettings,
    root::Settings,
    section::{Section, SettingKey},
    topic::{TopicSettings, Trim},
};
use crate::error::Result;

impl Settings {
    /// Validates the settings without contacting a server, and returns any warnings.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing, out of range or conflicts with another. The error lists every
    /// problem on its own line, with the key's path and a remedy.
    pub fn check(&self) -> Result<Vec<String>> {
        let mut problems = Problems::default();
        validate(self, true, &mut problems);
        problems.into_result()?;
        let mut warnings = self.warnings.clone();
        warnings.extend(collect_warnings(self));
        Ok(warnings)
    }
}

/// Adds all validation errors to `problems`, skipping environment-dependent checks until the
/// environment is known.
pub(super) fn validate(s: &Settings, environment_known: bool, problems: &mut Problems) {
    check_ranges(s, "Streams", problems);
    if s.key_prefix.trim().is_empty() {
        problems.conflict(
            "Streams",
            &["KeyPrefix"],
            "is blank; set a prefix, or remove it to use the default",
        );
    }
    for (name, topic) in &s.topics {
        check_topic(s, name, topic, environment_known, problems);
    }
    for (i, consumer) in s.consumers.iter().enumerate() {
        check_consumer(&format!("Streams:Consumers[{i}]"), consumer, problems);
    }
    for (i, producer) in s.producers.iter().enumerate() {
        check_producer(&format!("Streams:Producers[{i}]"), producer, problems);
    }
    check_duplicates(s, problems);
}

/// Checks the range of values set in code, which bypass the codecs.
fn check_ranges<S: Section>(section: &S, at: &str, problems: &mut Problems) {
    let is_valid = |key: &SettingKey<S>, item, value: &str| {
        let mut scratch = S::default();
        (0..item).for_each(|i| {
            (key.put)(&mut scratch, Some(i), "");
        });
        (key.put)(&mut scratch, key.is_list.then_some(item), value)
    };
    for key in S::KEYS {
        for (i, value) in (key.get)(section).iter().enumerate() {
            if !is_valid(key, i, value) {
                problems.reject(format!("{at}:{}", key.name), &not_allowed(key, value));
            }
        }
    }
}

fn require_topic(topic: &str, at: &str, problems: &mut Problems) {
    if topic.trim().is_empty() {
        problems.conflict(at, &["Topic"], "is missing or blank; name the topic");
    }
}

fn check_topic(
    s: &Settings,
    name: &str,
    topic: &TopicSettings,
    environment_known: bool,
    problems: &mut Problems,
) {
    let at = format!("Streams:Topics:{}", printable(name));
    check_ranges(topic, &at, problems);
    if name.trim().is_empty() {
        problems.reject(at, "has a blank name; name the topic");
        return;
    }
    if topic.partitioner.trim().is_empty() {
        problems.conflict(
            &at,
            &["Partitioner"],
            "is blank; name a partitioner, or remove it to use xxh3",
        );
    }
    for key in ["PayloadInlineMax", "PayloadTtlSeconds"] {
        if topic.is_set(key) && !topic.claim_check {
            problems.conflict(
                &at,
                &[key, "ClaimCheck"],
                "has no effect while ClaimCheck is false; remove it or set ClaimCheck to true",
            );
        }
    }
    check_retention(&at, topic, problems);
    if topic.trim != Trim::None {
        return;
    }
    let environment = s.environment.as_deref().unwrap_or("Production");
    let allowed = s.allow_untrimmed || environment.eq_ignore_ascii_case("Development");
    if environment_known && !allowed {
        problems.conflict(
            &at,
            &["Trim"],
            &format!(
                "None lets the topic grow until the server is full, and the environment is \
                 {environment}, not Development; use Approx or Exact, or set \
                 Streams:AllowUntrimmed to true",
                environment = printable(environment)
            ),
        );
    }
    if topic.is_set("MaxLen") {
        problems.conflict(
            &at,
            &["MaxLen", "Trim"],
            "has no effect while Trim is None; remove one of the two",
        );
    }
}

fn check_retention(at: &str, topic: &TopicSettings, problems: &mut Problems) {
    let Some(age) = topic.retention else {
        return;
    };
    if topic.trim == Trim::None {
        problems.conflict(
            at,
            &["RetentionSeconds", "Trim"],
            "has no effect while Trim is None; remove one of the two",
        );
    } else if !topic.is_set("MaxLen") {
        problems.conflict(
            at,
            &["RetentionSeconds", "MaxLen"],
            "needs MaxLen, which is not configured; its default of 10000 could trim messages \
             early, so set MaxLen to the number of messages expected in the retention period",
        );
    }
    if topic.claim_check && topic.payload_ttl < age {
        problems.conflict(
            at,
            &["PayloadTtlSeconds", "RetentionSeconds"],
            &format!(
                "external payloads expire after {:?} but messages are retained for {age:?}, \
                 so messages would outlive their bodies; raise PayloadTtlSeconds",
                topic.payload_ttl
            ),
        );
    }
}

/// Returns a warning if a retention setting has no effect.
fn retention_warning(name: &str, topic: &TopicSettings) -> Option<String> {
    let (interval, age) = (topic.background_trim_interval, topic.retention);
    let reason = match (interval.is_zero(), age) {
        (false, _) if topic.trim == Trim::None => {
            "BackgroundTrimIntervalSeconds has no effect while Trim is None"
        }
        (false, None) => {
            "BackgroundTrimIntervalSeconds has no effect without RetentionSeconds, set here or recorded with the topic"
        }
        (true, Some(_)) => {
            "RetentionSeconds applies only to manual trims while \
             BackgroundTrimIntervalSeconds is 0"
        }
        _ => return None,
    };
    Some(format!("Streams:Topics:{}:{reason}", printable(name)))
}

fn check_consumer(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    check_ranges(c, at, problems);
    let c = &mut c.clone();
    c.clear_ignored();
    require_topic(&c.topic, at, problems);
    check_start(at, c, problems);
    check_persist(at, c, problems);
    check_instances(at, c, problems);
    check_dead_lettering(at, c, problems);
    check_delivery(at, c, problems);
    for (key, mode) in [
        ("MaxIdleDelayMs", ReadMode::Poll),
        ("BlockMs", ReadMode::Block),
        ("SpinMicros", ReadMode::Block),
    ] {
        if c.is_set(key) && c.read_mode != mode {
            problems.conflict(
                at,
                &[key, "ReadMode"],
                &format!("has no effect unless ReadMode is {mode:?}; remove it or change ReadMode"),
            );
        }
    }
}

fn check_producer(at: &str, p: &ProducerSettings, problems: &mut Problems) {
    check_ranges(p, at, problems);
    require_topic(&p.topic, at, problems);
    // If unset, the application may still create a buffered publisher.
    if p.buffered != Some(false) {
        return;
    }
    for key in ProducerSettings::BUFFER_KEYS {
        if p.is_set(key) {
            problems.conflict(
                at,
                &[key, "Buffered"],
                "has no effect while Buffered is false; remove it or set Buffered to true",
            );
        }
    }
}

fn check_start(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    let by_date = |start| start == StartFrom::Date;
    for (key, start) in [
        ("StartFrom", c.start_from),
        ("StartFromWhenMissing", c.start_from_when_missing),
    ] {
        if by_date(start) && c.start_from_date.is_none() {
            problems.conflict(
                at,
                &[key, "StartFromDate"],
                "is Date but StartFromDate is not set; set it, such as 2026-01-31T08:00:00Z",
            );
        }
    }
    if c.start_from_date.is_some() && !by_date(c.start_from) && !by_date(c.start_from_when_missing)
    {
        problems.conflict(
            at,
            &["StartFromDate", "StartFrom", "StartFromWhenMissing"],
            "has no effect while neither StartFrom nor StartFromWhenMissing is Date; \
             set one of them to Date or remove it",
        );
    }
    if c.start_from_when_missing == StartFrom::Stored {
        problems.conflict(
            at,
            &["StartFromWhenMissing"],
            "cannot be Stored, because it applies only when no position is stored; use \
             Beginning, Now or Date",
        );
    }
    if c.persist == Persist::None && c.start_from == StartFrom::Stored {
        problems.conflict(
            at,
            &["Persist", "StartFrom"],
            "None stores no position, but StartFrom Stored needs one; set StartFrom to \
             Beginning, Now or Date, or Persist to AsyncBatch",
        );
    }
}

fn check_instances(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    const STATIC: [&str; 4] = [
        "Instances:Count",
        "Instances:Index",
        "ContestedGraceSeconds",
        "ContestedRecheckSeconds",
    ];
    const LEASE: [&str; 4] = [
        "Instances:MaxPartitions",
        "Instances:PartitionModulo",
        "Instances:PartitionRemainder",
        "HandOverWhenStalled",
    ];
    let (others, needs) = match c.instances {
        Instances::Lease => (STATIC, Instances::Static),
        Instances::Static => (LEASE, Instances::Lease),
    };
    for key in others.into_iter().filter(|key| c.is_set(key)) {
        problems.conflict(
            at,
            &[key, "Instances:Mode"],
            &format!(
                "has no effect unless Instances:Mode is {needs:?}; remove it or change the mode"
            ),
        );
    }
    for (ms, seconds) in [
        ("Instances:LeaseTtlMs", "Instances:LeaseTtlSeconds"),
        ("Instances:LeaseRenewMs", "Instances:LeaseRenewSeconds"),
    ] {
        if c.is_set(ms) && c.is_set(seconds) && c.origins().of(ms) == c.origins().of(seconds) {
            problems.conflict(
                at,
                &[ms, seconds],
                "is set in both milliseconds and seconds; remove one",
            );
        }
    }
    if c.effective_lease_renew() >= c.effective_lease_ttl() {
        problems.conflict(
            at,
            &["Instances:LeaseRenewMs", "Instances:LeaseTtlMs"],
            &format!(
                "leases that last {:?} cannot be renewed every {:?}; use an interval of at \
                 most half the lease TTL",
                c.effective_lease_ttl(),
                c.effective_lease_renew()
            ),
        );
    }
    if c.partition_remainder >= c.partition_modulo {
        problems.conflict(
            at,
            &["Instances:PartitionRemainder", "Instances:PartitionModulo"],
            "matches no partition; it must be less than Instances:PartitionModulo",
        );
    }
    if let (Some(index), Some(count)) = (c.instances_index, c.instances_count)
        && index >= count
    {
        problems.conflict(
            at,
            &["Instances:Index", "Instances:Count"],
            &format!("{index} is out of range for {count} instances, which are numbered from 0"),
        );
    }
    if c.hand_over_when_stalled && c.stalled.is_zero() {
        problems.conflict(
            at,
            &["HandOverWhenStalled", "StalledSeconds"],
            "has no effect while StalledSeconds is 0; set it, or remove this",
        );
    }
}

fn check_dead_lettering(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    const DEAD_LETTER_KEYS: [&str; 4] = [
        "Park:Attempts",
        "Park:BackoffBaseMs",
        "Park:BackoffMaxMs",
        "Park:JitterPercent",
    ];
    if c.on_error != OnError::DeadLetter {
        for key in DEAD_LETTER_KEYS.into_iter().filter(|key| c.is_set(key)) {
            problems.conflict(
                at,
                &[key, "OnError"],
                "has no effect unless OnError is DeadLetter; remove it or set OnError to DeadLetter",
            );
        }
    } else if c.dead_letter_backoff_max < c.dead_letter_backoff_base {
        problems.conflict(
            at,
            &["Park:BackoffMaxMs", "Park:BackoffBaseMs"],
            &format!(
                "the maximum backoff ({:?}) is less than the initial backoff ({:?}); raise \
                 it or lower Park:BackoffBaseMs",
                c.dead_letter_backoff_max, c.dead_letter_backoff_base
            ),
        );
    }
}

/// Rejects settings that do not apply to the delivery mode.
fn check_delivery(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    const ORDERED: [&str; 5] = [
        "Persist",
        "PositionAhead",
        "Backpressure:Enabled",
        "Backpressure:Capacity",
        "Instances:Mode",
    ];
    const QUEUES: [&str; 5] = [
        "Claim:IdleMs",
        "Claim:IntervalMs",
        "AckDelete",
        "DegradedPendingSeconds",
        "DegradedDeliveries",
    ];
    const ASSIGNMENT: [&str; 4] = [
        "Instances:MaxPartitions",
        "Instances:PartitionModulo",
        "Instances:PartitionRemainder",
        "HandOverWhenStalled",
    ];
    let (others, needs): (&[&str], _) = if c.delivery.is_queue() {
        (&ORDERED, "Ordered")
    } else {
        (&QUEUES, "WorkQueue or LeasedQueue")
    };
    for key in others.iter().filter(|key| c.is_set(key)) {
        if *key == "Instances:Mode" && c.instances == Instances::Lease {
            continue;
        }
        problems.conflict(
            at,
            &[key, "Delivery"],
            &format!("has no effect unless Delivery is {needs}; remove it or change Delivery"),
        );
    }
    if c.delivery == Delivery::WorkQueue {
        for key in ASSIGNMENT.iter().filter(|key| c.is_set(key)) {
            problems.conflict(
                at,
                &[key, "Delivery"],
                "has no effect under Delivery WorkQueue, where every instance reads every partition; \
                 remove it, or use LeasedQueue",
            );
        }
    }
    if c.on_error == OnError::Retry && !c.delivery.is_queue() {
        problems.conflict(
            at,
            &["OnError", "Delivery"],
            "is Retry, which reorders messages and conflicts with Delivery Ordered; use \
             DeadLetter, or Delivery WorkQueue",
        );
    }
    for key in [
        "Retry:Attempts",
        "Retry:BackoffBaseMs",
        "Retry:BackoffMaxMs",
        "Retry:JitterPercent",
    ] {
        if c.is_set(key) && c.on_error != OnError::Retry {
            problems.conflict(
                at,
                &[key, "OnError"],
                "has no effect unless OnError is Retry; remove it or change OnError",
            );
        }
    }
    if c.retry_backoff_max < c.retry_backoff_base {
        problems.conflict(
            at,
            &["Retry:BackoffMaxMs", "Retry:BackoffBaseMs"],
            "is less than the initial backoff; raise it or lower Retry:BackoffBaseMs",
        );
    }
}

fn check_persist(at: &str, c: &ConsumerSettings, problems: &mut Problems) {
    if c.is_set("PositionAhead") && c.persist == Persist::None {
        problems.conflict(
            at,
            &["PositionAhead", "Persist"],
            "has no effect while Persist is None, which stores no position; remove it or change Persist",
        );
    }
    if c.is_set("MaxDeliveries") && c.max_deliveries > 0 && c.persist == Persist::None {
        problems.conflict(
            at,
            &["MaxDeliveries", "Persist"],
            "has no effect while Persist is None, which keeps no delivery counts across \
             restarts; remove it or change Persist",
        );
    }
    if c.is_set("PersistIntervalMs") && c.persist == Persist::None {
        problems.conflict(
            at,
            &["PersistIntervalMs", "Persist"],
            "has no effect while Persist is None; remove it or set Persist to AsyncBatch",
        );
    }
    if c.persist.is_sync()
        && c.backpressure_enabled
        && c.backpressure_capacity >= 2
        && c.is_set("Backpressure:Capacity")
    {
        problems.conflict(
            at,
            &["Backpressure:Capacity", "Persist"],
            &format!(
                "{} enables read-ahead, which Persist {:?} does not support; remove it, set \
                 it to 1, or set Persist to AsyncBatch",
                c.backpressure_capacity, c.persist
            ),
        );
    }
}

/// Rejects duplicate consumer and producer entries.
fn check_duplicates(s: &Settings, problems: &mut Problems) {
    let mut consumers = BTreeMap::new();
    for (i, c) in s.consumers.iter().enumerate() {
        let name = s.name_of(c);
        if let Some(first) = consumers.insert((&c.topic, name.clone()), i)
            && !c.topic.trim().is_empty()
        {
            let text = format!(
                "Streams:Consumers[{first}] reads topic {:?} as consumer {name:?} too; \
                 give each a distinct Consumer name, or remove one",
                c.topic
            );
            problems.conflict(
                &format!("Streams:Consumers[{i}]"),
                &["Topic", "Consumer"],
                &text,
            );
        }
    }
    let mut producers = BTreeMap::new();
    for (i, p) in s.producers.iter().enumerate() {
        if let Some(first) = producers.insert(&p.topic, i)
            && !p.topic.trim().is_empty()
        {
            let text = format!("duplicates Streams:Producers[{first}]; remove one");
            problems.conflict(&format!("Streams:Producers[{i}]"), &["Topic"], &text);
        }
    }
}

/// Returns warnings for valid settings that are probably unintended.
fn collect_warnings(s: &Settings) -> Vec<String> {
    let mut found = Vec::new();
    for (i, c) in s.consumers.iter().enumerate() {
        found.extend(c.clone().clear_ignored());
        if !c.backpressure_enabled
            && c.backpressure_capacity >= 2
            && c.is_set("Backpressure:Capacity")
        {
            found.push(format!(
                "Streams:Consumers[{i}]:Backpressure:Capacity has no effect while \
                 Backpressure:Enabled is false"
            ));
        }
    }
    for (i, c) in s.consumers.iter().enumerate() {
        let (ttl, renew) = (c.effective_lease_ttl(), c.effective_lease_renew());
        if renew * 2 > ttl {
            found.push(format!(
                "Streams:Consumers[{i}]:Instances: leases last {ttl:?} but are renewed only \
                 every {renew:?}, so they expire after one failed renewal"
            ));
        }
    }
    let topics = s.topics.iter();
    found.extend(topics.filter_map(|(name, topic)| retention_warning(name, topic)));
    let consumed = s.consumers.iter().map(|c| &c.topic);
    let published = s.producers.iter().map(|p| &p.topic);
    let used: Vec<_> = consumed.chain(published).collect();
    for name in s.topics.keys() {
        let similar = used.iter().find(|u| u.eq_ignore_ascii_case(name));
        if let Some(similar) = similar.filter(|_| !used.contains(&name)) {
            found.push(format!(
                "Streams:Topics:{} does not apply to topic {similar:?}: topic names are \
                 case-sensitive",
                printable(name)
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests;
