//! Validates combinations of settings. Each key's codec checks its own range.

use std::collections::{HashMap, HashSet};

use super::{
    codec::{FormattedDuration, StringList},
    consumer::{
        Assignment, Commit, ConsumerSettings, Delivery, OnError, ResolvedSettings, StartFrom,
    },
    problem::{Problems, check_spelling, entry_path, plain_spelling, printable},
    root::Settings,
    section::Section,
    topic::{TopicSettings, Trim, WhenFull},
};
use crate::{
    error::{Error, ErrorKind, Result},
    wire::{self, Keys, XXH3},
};

impl Settings {
    /// Validates the settings without contacting a server, and returns any warnings.
    ///
    /// `url` and the TLS settings are checked only when a connection is opened.
    ///
    /// # Errors
    ///
    /// Fails if a value is missing, out of range or conflicts with another. The error lists every
    /// problem on its own line, with the key's path and a remedy.
    pub fn check(&self) -> Result<Vec<String>> {
        let mut problems = Problems::default();
        validate(self, &mut problems);
        problems.into_result()?;

        let mut warnings = self.import_warnings.clone();
        // The application can assign the field without its setter.
        if self.key_prefix == wire::DEFAULT_PREFIX {
            warnings.extend(self.prefix_warning.clone());
        }
        Ok(warnings)
    }

    /// Validates a consumer that is about to start.
    pub(crate) fn check_consumer(&self, consumer: &ConsumerSettings) -> Result<()> {
        let mut problems = Problems::default();
        check_consumer(self, consumer, &mut problems);
        problems.into_result()?;

        let name = self.name_of(consumer);
        if name.is_empty() {
            return Err(Error::config(
                "the consumer has no name; set `name` or `consumer_name`",
            ));
        }

        // These names are settings, not arguments.
        self.check_topic(&consumer.topic)
            .and_then(|()| wire::check_consumer(&name))
            .map_err(|e| e.with_kind(ErrorKind::Config))
    }

    /// Validates the name of a topic that is about to be used.
    pub(crate) fn check_topic(&self, topic: &str) -> Result<()> {
        wire::check_topic(topic)?;
        if !self.topics.contains_key(topic) {
            check_spelling("topics", "topic", topic, self.topics.keys())?;
        }
        if !self.buffered_publishers.contains_key(topic) {
            let published = self.buffered_publishers.keys();
            check_spelling("buffered_publishers", "topic", topic, published)?;
        }
        Ok(())
    }
}

/// Rejects loaded entries for two spellings of a topic. They result from a file and its environment overlay.
pub(super) fn check_lookalike_topics(settings: &Settings, problems: &mut Problems) {
    let published = settings.buffered_publishers.keys().collect();
    for (section, names) in [
        ("topics", settings.topics.keys().collect::<Vec<_>>()),
        ("buffered_publishers", published),
    ] {
        let mut first_spellings = HashMap::<Vec<u8>, _>::new();
        for name in names {
            let plain = plain_spelling(name).collect();
            let other = *first_spellings.entry(plain).or_insert(name);
            if other != name {
                let text = format!(
                    "does not apply to topic {other:?}, which is spelled differently; use one \
                     spelling, or add one of the entries in code"
                );
                problems.reject(format!("{section}.{}", printable(name)), &text);
            }
        }
    }
}

/// Adds all validation errors to `problems`.
pub(super) fn validate(settings: &Settings, problems: &mut Problems) {
    // Creating a validator checks the ranges, which is all that the top level needs.
    Validator::new(settings, String::new(), problems);
    for (name, topic) in &settings.topics {
        check_topic(settings, name, topic, problems);
    }

    let mut seen = HashSet::new();
    for consumer in &settings.consumers {
        check_consumer(settings, consumer, problems);
        let is_duplicate = !seen.insert((&consumer.topic, settings.name_of(consumer)));
        if is_duplicate && !consumer.topic.trim().is_empty() {
            let text = format!(
                "another entry with this name reads topic {:?}; rename or remove one",
                consumer.topic
            );
            problems.conflict(
                &consumer_path(settings, consumer),
                &["name", "topic"],
                &text,
            );
        }
    }

    for (topic, publisher) in &settings.buffered_publishers {
        let mut validator = Validator::new(
            publisher,
            entry_path("buffered_publishers", topic),
            problems,
        );
        validator.require_name(topic);
    }
}

/// Reports the problems of one section.
struct Validator<'a, S> {
    section: &'a S,
    /// The path prefix of its keys.
    at: String,
    problems: &'a mut Problems,
}

impl<'a, S: Section> Validator<'a, S> {
    /// Starts by checking the range of values set in code, which bypass the codecs.
    fn new(section: &'a S, at: String, problems: &'a mut Problems) -> Self {
        let mut scratch = S::default();
        for key in S::all_keys() {
            let values = (key.get)(section);
            if !values.is_empty() && !(key.put)(&mut scratch, &values) {
                problems.reject_value(format!("{at}{}", key.name), key, &values.concat());
            }

            if StringList::is_unparsed(&values) && (key.allowed)() == StringList::ALLOWED {
                let text = "looks like a list that was written as text; give each item separately, without \
                            brackets, quotes or spaces around it";
                problems.conflict(&at, &[key.name], text);
            }
        }

        Self {
            section,
            at,
            problems,
        }
    }

    fn conflict(&mut self, keys: &[&str], text: &str) {
        self.problems.conflict(&self.at, keys, text);
    }

    /// Rejects each of `keys` that differs from its default, because the value of `cause` disables it.
    fn no_effect(&mut self, keys: &[&str], cause: &str, text: &str) {
        for key in keys.iter().filter(|key| !self.section.is_default(key)) {
            self.conflict(&[key, cause], &format!("has no effect {text}"));
        }
    }

    fn reject_entry(&mut self, text: &str) {
        self.problems
            .reject(self.at.trim_end_matches('.').into(), text);
    }

    fn require_name(&mut self, topic: &str) {
        if topic.trim().is_empty() {
            self.reject_entry("has a blank name; name the topic");
        }
    }
}

fn check_topic(settings: &Settings, name: &str, topic: &TopicSettings, problems: &mut Problems) {
    let mut validator = Validator::new(topic, entry_path("topics", name), problems);
    validator.require_name(name);
    if topic.partitioner_name.trim().is_empty() {
        validator.conflict(&["partitioner"], "has a blank name; name the partitioner");
    } else if topic.custom_partitioner.is_some() && topic.partitioner_name == XXH3 {
        validator.conflict(
            &["partitioner"],
            "is named xxh3, which is reserved; rename it",
        );
    }

    if topic.claim_check_above.is_none() {
        let text = "without claim_check_above; remove it or set both";
        validator.no_effect(&["claim_check_ttl"], "claim_check_above", text);
    }
    if topic.is_packed() && topic.claim_check_above.is_some() {
        let text = "is not supported by a packed format; remove one of the two";
        validator.conflict(&["claim_check_above", "format"], text);
    }
    if topic.keep_latest && topic.is_packed() {
        let text = "is not supported by a packed format; remove one of the two";
        validator.conflict(&["keep_latest", "format"], text);
    }
    if topic.keep_latest {
        let text = "with keep_latest, which stores every body inline; remove one of the two";
        validator.no_effect(&["claim_check_above"], "keep_latest", text);
    }

    let keys = Keys::with_prefix(&settings.key_prefix).unwrap_or_default();
    if topic.has_existing_streams() {
        check_existing_streams(&keys, name, topic, &mut validator);
        return;
    }
    if !topic.co_locate_partitions && keys.tag().is_some() {
        let text = "cannot be false, because the hash tag in key_prefix puts all keys into one slot; remove one of the two";
        validator.conflict(&["co_locate_partitions"], text);
    }

    let text = "without stream_keys; remove it or list the streams to read";
    validator.no_effect(
        &["body_field", "key_field", "type_field"],
        "stream_keys",
        text,
    );

    let is_untrimmed = topic.trim == Some(Trim::None);
    if is_untrimmed {
        let text = "while trim is none; remove one of the two";
        validator.no_effect(&["max_len"], "trim", text);
        if settings.topic(name).when_full == Some(WhenFull::DropOldest) {
            validator.no_effect(&["retention"], "trim", text);
        }
    }
    let Some(age) = topic.retention else {
        return;
    };

    if topic.max_len.is_none() && !is_untrimmed {
        validator.conflict(
            &["retention", "max_len"],
            "needs max_len, which is not configured; its default of 10000 could trim messages \
             early, so set max_len to the number of messages expected in the retention period, or set trim = \"none\"",
        );
    }

    if let Some(ttl) = topic.claim_check_ttl
        && topic.claim_check_above.is_some()
        && ttl < age
    {
        let text = format!(
            "external payloads expire after {} but messages are retained for {}, \
             so messages would outlive their bodies; raise claim_check_ttl",
            FormattedDuration(ttl),
            FormattedDuration(age)
        );
        validator.conflict(&["claim_check_ttl", "retention"], &text);
    }
}

fn check_existing_streams(
    own: &Keys,
    name: &str,
    topic: &TopicSettings,
    validator: &mut Validator<'_, TopicSettings>,
) {
    let keys = [
        "partitions",
        "format",
        "keep_latest",
        "co_locate_partitions",
        "partitioner_name",
        "state_metadata",
        "claim_check_above",
        "when_full",
        "max_backlog",
        "max_backlog_bytes",
    ];
    validator.no_effect(&keys, "stream_keys", "with stream_keys; remove it");
    let keys = ["max_len", "trim", "retention", "clamp_release_threshold"];
    let text = "with stream_keys; remove it, and run `streamlane trim` regularly, or set ack_delete on a queue";
    validator.no_effect(&keys, "stream_keys", text);

    for (key, problem) in wire::invalid_stream_keys(own, name, &topic.stream_keys) {
        validator.conflict(&["stream_keys"], &format!("{key:?} {problem}"));
    }
}

fn consumer_path(settings: &Settings, consumer: &ConsumerSettings) -> String {
    entry_path(
        "consumers",
        &consumer
            .table_name
            .clone()
            .unwrap_or_else(|| settings.name_of(consumer)),
    )
}

/// Refuses the options of a live reader that need state in Redis.
fn check_live(consumer: &ConsumerSettings, validator: &mut Validator<'_, ConsumerSettings>) {
    if consumer.start_after.is_some() && (!consumer.is_live || consumer.start_from.is_some()) {
        validator.conflict(
            &["start_from"],
            "start_after replaces start_from, and is only for a live reader; remove one of them, or \
             reset the consumer with `Admin::reset`",
        );
    }

    let is_latest = consumer.start_from == Some(StartFrom::LatestPerKey);
    if !consumer.is_live {
        if is_latest || consumer.delays_readiness {
            let text = "StartFrom::LatestPerKey and delay_readiness are only for a live reader; use `Streams::reader`";
            validator.conflict(&["start_from"], text);
        }
        return;
    }
    if is_latest && !consumer.filter.is_empty() {
        let text =
            "would hide deletions and the latest message of a key; check the type in the handler";
        validator.conflict(&["filter", "start_from"], text);
    }
    if is_latest && consumer.concurrency.is_some() {
        let text = "is not supported with StartFrom::LatestPerKey; remove it";
        validator.conflict(&["concurrency", "start_from"], text);
    }

    let needs_state = [
        ("delivery", consumer.delivery != Delivery::Ordered),
        ("commit", consumer.commit != Commit::Never),
        (
            "on_error",
            matches!(
                consumer.on_error,
                Some(OnError::DeadLetter | OnError::Retry)
            ),
        ),
        (
            "assignment",
            consumer.assignment != Assignment::Lease || consumer.partition_filter.is_some(),
        ),
    ];
    let unused = [
        "lease_ttl",
        "takeover_timeout",
        "max_partitions",
        "release_stalled",
        "rate_limit",
        "dead_letters_max_len",
        "dead_letters_evict",
        "dead_letters_max_age",
    ];
    let unused = unused.map(|name| (name, !consumer.is_default(name)));
    for (name, is_set) in needs_state.into_iter().chain(unused) {
        if !is_set {
            continue;
        }
        validator.conflict(
            &[name],
            "needs state in Redis, but a live reader reads all partitions and stores nothing; remove it, \
             or use `Streams::consumer`",
        );
    }
}

fn check_consumer(settings: &Settings, consumer: &ConsumerSettings, problems: &mut Problems) {
    let validator = &mut Validator::new(consumer, consumer_path(settings, consumer), problems);
    check_live(consumer, validator);
    let consumer = &consumer.resolved(settings.has_redis_events_defaults);
    if consumer.topic.trim().is_empty() {
        validator.conflict(&["topic"], "is missing or blank; name the topic");
    }

    let topic = settings.topic(&consumer.topic);
    if topic.has_existing_streams() && topic.type_field.is_none() && !consumer.filter.is_empty() {
        let text = "would skip every message, because the topic has no type_field; set that or remove filter";
        validator.conflict(&["filter"], text);
    }

    if topic.is_packed() && consumer.delivery.is_queue() {
        let text =
            "must be ordered, because the topic has a packed format; queues need the format plain";
        validator.conflict(&["delivery"], text);
    }

    if consumer.poll_interval.is_some() {
        let text = "with poll_interval, which disables blocking reads; remove one of them";
        validator.no_effect(&["block_timeout", "spin"], "poll_interval", text);
    }

    check_positions(consumer, validator);
    check_delivery(consumer, validator);
    check_leases(consumer, validator);
    check_retries(consumer, validator);
}

fn check_positions(consumer: &ResolvedSettings, validator: &mut Validator<'_, ConsumerSettings>) {
    if consumer.commit != Commit::Never {
        return;
    }
    let text = "while commit is never, which stores nothing; remove it or change commit";
    validator.no_effect(&["commit_interval"], "commit", text);
    if consumer.max_deliveries > 0 {
        validator.no_effect(&["max_deliveries"], "commit", text);
    }
}

/// Rejects settings that do not apply to the delivery mode.
fn check_delivery(consumer: &ConsumerSettings, validator: &mut Validator<'_, ConsumerSettings>) {
    if consumer.delivery.is_queue() {
        let text = "unless delivery is ordered; remove it or change delivery";
        validator.no_effect(&["commit", "read_ahead", "assignment"], "delivery", text);
    } else {
        let text = "unless delivery is work_queue or leased_queue; remove it or change delivery";
        validator.no_effect(&["claim_idle", "ack_delete"], "delivery", text);
    }

    if consumer.delivery == Delivery::WorkQueue {
        let text =
            "in a work_queue, whose partitions have no owner; remove it, or use leased_queue";
        validator.no_effect(&["unhealthy_behind", "takeover_timeout"], "delivery", text);
    } else if consumer.delivery == Delivery::LeasedQueue {
        let text = "in a leased_queue; remove it, or use ordered or work_queue";
        validator.no_effect(&["concurrency"], "delivery", text);
    } else if consumer.concurrency.is_some() && consumer.commit.is_sync() {
        let text = "cannot wait for each commit, because calls end in any order; remove it or set commit to interval";
        validator.conflict(&["concurrency", "commit"], text);
    }

    if consumer.concurrency.is_some() {
        let text = "with concurrency, which already limits handler calls; remove one of them";
        validator.no_effect(&["max_in_flight"], "concurrency", text);
    }
}

fn check_leases(consumer: &ResolvedSettings, validator: &mut Validator<'_, ConsumerSettings>) {
    if consumer.lease_renew >= consumer.lease_ttl {
        let text = format!(
            "must exceed the renewal interval of {}",
            FormattedDuration(consumer.lease_renew)
        );
        validator.conflict(&["lease_ttl", "lease_renew"], &text);
    }

    if consumer.release_stalled && consumer.degraded_stalled.is_zero() {
        let text = "while degraded_stalled is 0; set that, or remove this";
        validator.no_effect(&["release_stalled"], "degraded_stalled", text);
    }

    let (cause, text) = match (consumer.delivery, consumer.assignment) {
        (Delivery::WorkQueue, _) => (
            "delivery",
            "in a work_queue, where every instance reads every partition; remove it, or use leased_queue",
        ),
        (_, Assignment::Lease) => return,
        _ => (
            "assignment",
            "unless assignment is lease; remove it or change assignment",
        ),
    };

    validator.no_effect(&["max_partitions", "release_stalled"], cause, text);
    if consumer.partition_filter.is_some() {
        validator.conflict(
            &["partition_filter", cause],
            &format!("has no effect {text}"),
        );
    }
}

fn check_retries(consumer: &ResolvedSettings, validator: &mut Validator<'_, ConsumerSettings>) {
    match consumer.on_error {
        OnError::Retry if !consumer.delivery.is_queue() => validator.conflict(
            &["on_error", "delivery"],
            "is retry, which reorders messages and conflicts with delivery ordered; use \
             dead_letter, or delivery work_queue",
        ),
        OnError::Retry | OnError::DeadLetter => {}
        _ => {
            let text = "unless on_error is dead_letter or retry; remove it or change on_error";
            validator.no_effect(
                &["retries", "retry_backoff", "retry_backoff_max"],
                "on_error",
                text,
            );
        }
    }

    if consumer.retry_backoff_max < consumer.retry_backoff {
        let text = "is less than retry_backoff; raise it or lower retry_backoff";
        validator.conflict(&["retry_backoff_max", "retry_backoff"], text);
    }
}

#[cfg(test)]
mod tests;
