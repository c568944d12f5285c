//! Validates combinations of settings. Each key's codec checks its own range.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    consumer::{ConsumerSettings, Delivery, Instances, OnError, Persist, ReadMode, StartFrom},
    problem::{Problems, not_allowed, printable},
    producer::ProducerSettings,
    root::Settings,
    section::Section,
    topic::{TopicSettings, Trim},
};
use crate::{
    error::Result,
    wire::{Keys, XXH3, hash_tag},
};

/// Settings that apply only where partitions are leased.
const LEASE_KEYS: [&str; 4] = [
    "Instances:MaxPartitions",
    "Instances:PartitionModulo",
    "Instances:PartitionRemainder",
    "HandOverWhenStalled",
];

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

    /// Validates these settings with `consumer` in place of the configured consumers.
    pub(crate) fn check_with_consumer(&self, consumer: &ConsumerSettings) -> Result<()> {
        let (mut others, mut problems) = (self.clone(), Problems::default());
        others.consumers.clear();
        validate(&others, true, &mut problems);
        let path = format!("consumer {}/{}", consumer.topic, self.name_of(consumer));
        check_consumer(self, path, consumer, &mut problems);
        check_filter(self, consumer, &mut problems);
        problems.into_result()
    }
}

/// Adds all validation errors to `problems`, skipping environment-dependent checks until the
/// environment is known.
pub(super) fn validate(s: &Settings, environment_known: bool, problems: &mut Problems) {
    let text = "is blank; set a prefix, or remove it to use the default";
    Validator::new(s, "Streams".into(), problems).require("KeyPrefix", &s.key_prefix, text);
    for (name, topic) in &s.topics {
        check_topic(s, name, topic, environment_known, problems);
    }
    for (i, consumer) in s.consumers.iter().enumerate() {
        check_consumer(s, format!("Streams:Consumers[{i}]"), consumer, problems);
        check_filter(s, consumer, problems);
    }
    for (i, producer) in s.producers.iter().enumerate() {
        check_producer(format!("Streams:Producers[{i}]"), producer, problems);
    }
    check_duplicates(s, problems);
}

/// Reports the problems of one section.
struct Validator<'a, S> {
    section: &'a S,
    path: String,
    problems: &'a mut Problems,
}

impl<'a, S: Section> Validator<'a, S> {
    /// Starts by checking the range of values set in code, which bypass the codecs.
    fn new(section: &'a S, path: String, problems: &'a mut Problems) -> Self {
        let mut scratch = S::default();
        for key in S::KEYS {
            for (i, value) in (key.get)(section).iter().enumerate() {
                if !(key.put)(&mut scratch, key.is_list.then_some(i), value) {
                    problems.reject(format!("{path}:{}", key.name), &not_allowed(key, value));
                }
            }
        }
        Self {
            section,
            path,
            problems,
        }
    }

    fn conflict(&mut self, keys: &[&str], text: &str) {
        self.problems.conflict(&self.path, keys, text);
    }

    /// Rejects each of `keys` that is set, because the value of `cause` disables it.
    fn no_effect(&mut self, keys: &[&str], cause: &str, text: &str) {
        for key in keys.iter().filter(|key| self.section.is_set(key)) {
            self.conflict(&[key, cause], &format!("has no effect {text}"));
        }
    }

    fn require(&mut self, key: &str, value: &str, text: &str) {
        if value.trim().is_empty() {
            self.conflict(&[key], text);
        }
    }
}

fn check_topic(
    s: &Settings,
    name: &str,
    topic: &TopicSettings,
    environment_known: bool,
    problems: &mut Problems,
) {
    let path = format!("Streams:Topics:{}", printable(name));
    let mut v = Validator::new(topic, path, problems);
    if name.trim().is_empty() {
        return v
            .problems
            .reject(v.path, "has a blank name; name the topic");
    }
    let text = "is blank; name a partitioner, or remove it to use xxh3";
    v.require("Partitioner", &topic.partitioner, text);
    if let Some(custom) = &topic.custom_partitioner {
        if custom.name() == XXH3 {
            let text = "is xxh3, which is reserved; rename the custom partitioner";
            v.conflict(&["Partitioner"], text);
        } else if custom.name() != topic.partitioner {
            let text =
                format!("differs from the custom partitioner {custom:?}; remove one of them");
            v.conflict(&["Partitioner"], &text);
        }
    }
    if !topic.claim_check {
        let keys = ["PayloadInlineMax", "PayloadTtlSeconds"];
        let text = "while ClaimCheck is false; remove it or set ClaimCheck to true";
        v.no_effect(&keys, "ClaimCheck", text);
    }
    if topic.has_existing_streams() {
        return check_existing_streams(s, topic, &mut v);
    }
    let text = "without StreamKeys; remove it or list the streams to read";
    v.no_effect(&["BodyField", "KeyField", "TypeField"], "StreamKeys", text);
    check_retention(topic, &mut v);
    if topic.trim != Trim::None {
        return;
    }
    let environment = s.environment.as_deref().unwrap_or("Production");
    let allowed = s.allow_untrimmed || environment.eq_ignore_ascii_case("Development");
    if environment_known && !allowed {
        v.conflict(
            &["Trim"],
            &format!(
                "None lets the topic grow until the server is full, and the environment is \
                 {environment}, not Development; use Approx or Exact, or set \
                 Streams:AllowUntrimmed to true",
                environment = printable(environment)
            ),
        );
    }
    let text = "while Trim is None; remove one of the two";
    v.no_effect(&["MaxLen"], "Trim", text);
}

fn check_existing_streams(
    s: &Settings,
    topic: &TopicSettings,
    v: &mut Validator<'_, TopicSettings>,
) {
    let keys = [
        "Partitions",
        "CoLocatePartitions",
        "Partitioner",
        "StateMetadata",
        "ClaimCheck",
    ];
    v.no_effect(&keys, "StreamKeys", "with StreamKeys; remove it");
    let keys = [
        "MaxLen",
        "Trim",
        "RetentionSeconds",
        "ClampReleaseThreshold",
    ];
    let backlog_keys = ["WhenFull", "MaxBacklog", "MaxBacklogBytes"];
    v.no_effect(&backlog_keys, "StreamKeys", "with StreamKeys; remove it");
    let text = "with StreamKeys; remove it, and set limits with `streamlane topics alter`";
    v.no_effect(&keys, "StreamKeys", text);
    let own = Keys::with_prefix(&s.key_prefix).unwrap_or_default();
    let mut seen = BTreeSet::new();
    for key in &topic.stream_keys {
        let problem = if key.is_empty() || !seen.insert(key) {
            "is empty or repeated; list each stream once"
        } else if hash_tag(key.as_bytes()).contains(&b'}') {
            "has a closing brace but no hash tag, so no other key can share its tag; rename the stream"
        } else if own.read(key.as_bytes()).is_some() {
            "belongs to streamlane, which may trim or delete it; consume its topic instead"
        } else {
            continue;
        };
        v.conflict(&["StreamKeys"], &format!("{key:?} {problem}"));
    }
}

/// Rejects a filter on existing streams that have no message types.
fn check_filter(s: &Settings, consumer: &ConsumerSettings, problems: &mut Problems) {
    let topic = s.topic(&consumer.topic);
    if topic.has_existing_streams() && topic.type_field.is_none() && !consumer.filter.is_empty() {
        let path = format!("Streams:Topics:{}", printable(&consumer.topic));
        let text = "is not set, so a consumer's Filter would skip every message; set TypeField or remove Filter";
        Validator::new(&topic, path, problems).conflict(&["TypeField"], text);
    }
}

fn check_retention(topic: &TopicSettings, v: &mut Validator<'_, TopicSettings>) {
    let Some(age) = topic.retention else {
        return;
    };
    if topic.trim == Trim::None {
        v.conflict(
            &["RetentionSeconds", "Trim"],
            "has no effect while Trim is None; remove one of the two",
        );
    } else if !topic.is_set("MaxLen") {
        v.conflict(
            &["RetentionSeconds", "MaxLen"],
            "needs MaxLen, which is not configured; its default of 10000 could trim messages \
             early, so set MaxLen to the number of messages expected in the retention period",
        );
    }
    if topic.claim_check && topic.payload_ttl < age {
        v.conflict(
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
        (false, None) if !topic.has_existing_streams() => {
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

fn check_consumer(s: &Settings, path: String, c: &ConsumerSettings, problems: &mut Problems) {
    let v = &mut Validator::new(c, path, problems);
    let c = &mut c.clone();
    c.clear_ignored();
    v.section = c;
    v.require("Topic", &c.topic, "is missing or blank; name the topic");
    check_start(c, v);
    check_persist(c, v);
    check_instances(c, v);
    let policy = c.effective_on_error(s.defaults);
    check_dead_lettering(c, policy, v);
    check_delivery(c, policy, v);
    for (key, mode) in [
        ("MaxIdleDelayMs", ReadMode::Poll),
        ("BlockMs", ReadMode::Block),
        ("SpinMicros", ReadMode::Block),
    ] {
        if c.read_mode != mode {
            let text = format!("unless ReadMode is {mode:?}; remove it or change ReadMode");
            v.no_effect(&[key], "ReadMode", &text);
        }
    }
}

fn check_producer(path: String, p: &ProducerSettings, problems: &mut Problems) {
    let mut v = Validator::new(p, path, problems);
    v.require("Topic", &p.topic, "is missing or blank; name the topic");
    // If unset, the application may still create a buffered publisher.
    if p.buffered == Some(false) {
        let text = "while Buffered is false; remove it or set Buffered to true";
        v.no_effect(&ProducerSettings::BUFFER_KEYS, "Buffered", text);
    }
}

fn check_start(c: &ConsumerSettings, v: &mut Validator<'_, ConsumerSettings>) {
    let by_date = |start| start == StartFrom::Date;
    for (key, start) in [
        ("StartFrom", c.start_from),
        ("StartFromWhenMissing", c.start_from_when_missing),
    ] {
        if by_date(start) && c.start_from_date.is_none() {
            v.conflict(
                &[key, "StartFromDate"],
                "is Date but StartFromDate is not set; set it, such as 2026-01-31T08:00:00Z",
            );
        }
    }
    if c.start_from_date.is_some() && !by_date(c.start_from) && !by_date(c.start_from_when_missing)
    {
        v.conflict(
            &["StartFromDate", "StartFrom", "StartFromWhenMissing"],
            "has no effect while neither StartFrom nor StartFromWhenMissing is Date; \
             set one of them to Date or remove it",
        );
    }
    if c.start_from_when_missing == StartFrom::Stored {
        v.conflict(
            &["StartFromWhenMissing"],
            "cannot be Stored, because it applies only when no position is stored; use \
             Beginning, Now or Date",
        );
    }
    if c.persist == Persist::None && c.start_from == StartFrom::Stored {
        v.conflict(
            &["Persist", "StartFrom"],
            "None stores no position, but StartFrom Stored needs one; set StartFrom to \
             Beginning, Now or Date, or Persist to AsyncBatch",
        );
    }
}

fn check_instances(c: &ConsumerSettings, v: &mut Validator<'_, ConsumerSettings>) {
    const STATIC: [&str; 4] = [
        "Instances:Count",
        "Instances:Index",
        "ContestedGraceSeconds",
        "ContestedRecheckSeconds",
    ];
    let (others, needs) = match c.instances {
        Instances::Lease => (STATIC, Instances::Static),
        Instances::Static => (LEASE_KEYS, Instances::Lease),
    };
    let text = format!("unless Instances:Mode is {needs:?}; remove it or change the mode");
    v.no_effect(&others, "Instances:Mode", &text);
    for (ms, seconds) in [
        ("Instances:LeaseTtlMs", "Instances:LeaseTtlSeconds"),
        ("Instances:LeaseRenewMs", "Instances:LeaseRenewSeconds"),
    ] {
        if c.is_set(ms) && c.is_set(seconds) && c.origins().of(ms) == c.origins().of(seconds) {
            v.conflict(
                &[ms, seconds],
                "is set in both milliseconds and seconds; remove one",
            );
        }
    }
    if c.effective_lease_renew() >= c.effective_lease_ttl() {
        v.conflict(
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
        v.conflict(
            &["Instances:PartitionRemainder", "Instances:PartitionModulo"],
            "matches no partition; it must be less than Instances:PartitionModulo",
        );
    }
    if let (Some(index), Some(count)) = (c.instances_index, c.instances_count)
        && index >= count
    {
        v.conflict(
            &["Instances:Index", "Instances:Count"],
            &format!("{index} is out of range for {count} instances, which are numbered from 0"),
        );
    }
    if c.hand_over_when_stalled && c.stalled.is_zero() {
        v.conflict(
            &["HandOverWhenStalled", "StalledSeconds"],
            "has no effect while StalledSeconds is 0; set it, or remove this",
        );
    }
}

fn check_dead_lettering(
    c: &ConsumerSettings,
    policy: OnError,
    v: &mut Validator<'_, ConsumerSettings>,
) {
    const DEAD_LETTER_KEYS: [&str; 4] = [
        "Park:Attempts",
        "Park:BackoffBaseMs",
        "Park:BackoffMaxMs",
        "Park:JitterPercent",
    ];
    if policy != OnError::DeadLetter {
        let text = "unless OnError is DeadLetter; remove it or set OnError to DeadLetter";
        v.no_effect(&DEAD_LETTER_KEYS, "OnError", text);
    } else if c.dead_letter_backoff_max < c.dead_letter_backoff_base {
        v.conflict(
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
fn check_delivery(c: &ConsumerSettings, policy: OnError, v: &mut Validator<'_, ConsumerSettings>) {
    const ORDERED: [&str; 3] = ["Persist", "Backpressure:Enabled", "Backpressure:Capacity"];
    const RETRY: [&str; 4] = [
        "Retry:Attempts",
        "Retry:BackoffBaseMs",
        "Retry:BackoffMaxMs",
        "Retry:JitterPercent",
    ];
    const QUEUES: [&str; 6] = [
        "Retry:MaxWaiting",
        "Claim:IdleMs",
        "Claim:IntervalMs",
        "AckDelete",
        "DegradedPendingSeconds",
        "DegradedDeliveries",
    ];
    if c.delivery.is_queue() {
        let text = "unless Delivery is Ordered; remove it or change Delivery";
        v.no_effect(&ORDERED, "Delivery", text);
        if c.instances != Instances::Lease {
            v.no_effect(&["Instances:Mode"], "Delivery", text);
        }
    } else {
        let text = "unless Delivery is WorkQueue or LeasedQueue; remove it or change Delivery";
        v.no_effect(&QUEUES, "Delivery", text);
    }
    if c.delivery == Delivery::WorkQueue {
        let text = "under Delivery WorkQueue, where every instance reads every partition; \
                    remove it, or use LeasedQueue";
        v.no_effect(&LEASE_KEYS, "Delivery", text);
    } else {
        let text = "unless Delivery is WorkQueue; remove it and add partitions, or change Delivery";
        v.no_effect(&["Concurrency"], "Delivery", text);
    }
    if c.concurrency.is_some() {
        let text = "with Concurrency, which already limits handler calls; remove one of them";
        v.no_effect(&["MaxInFlight"], "Concurrency", text);
    }
    if c.on_error == OnError::Retry && !c.delivery.is_queue() {
        v.conflict(
            &["OnError", "Delivery"],
            "is Retry, which reorders messages and conflicts with Delivery Ordered; use \
             DeadLetter, or Delivery WorkQueue",
        );
    }
    if policy != OnError::Retry {
        let text = "unless OnError is Retry; remove it or change OnError";
        v.no_effect(&RETRY, "OnError", text);
    }
    if c.retry_backoff_max < c.retry_backoff_base {
        v.conflict(
            &["Retry:BackoffMaxMs", "Retry:BackoffBaseMs"],
            "is less than the initial backoff; raise it or lower Retry:BackoffBaseMs",
        );
    }
}

fn check_persist(c: &ConsumerSettings, v: &mut Validator<'_, ConsumerSettings>) {
    if c.persist == Persist::None {
        let text = "while Persist is None, which stores no position; remove it or change Persist";
        v.no_effect(&["PositionAhead"], "Persist", text);
        if c.max_deliveries > 0 {
            let text = "while Persist is None, which keeps no delivery counts across restarts; \
                        remove it or change Persist";
            v.no_effect(&["MaxDeliveries"], "Persist", text);
        }
        let text = "while Persist is None; remove it or set Persist to AsyncBatch";
        v.no_effect(&["PersistIntervalMs"], "Persist", text);
    }
    if c.persist.is_sync()
        && c.backpressure_enabled
        && c.backpressure_capacity >= 2
        && c.is_set("Backpressure:Capacity")
    {
        v.conflict(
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
