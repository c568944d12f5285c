//! Tests for settings validation errors and warnings.

use std::time::{Duration, SystemTime};

use super::*;
use crate::config::consumer::{AckDelete, PositionAhead};

fn error_lines(s: &Settings) -> Vec<String> {
    let text = s.check().expect_err("validation should fail").to_string();
    let text = text
        .strip_prefix("settings: ")
        .expect("should be a settings error");
    text.lines().map(Into::into).collect()
}

#[test]
fn conflicting_instance_settings_are_rejected() {
    let c = || ConsumerSettings::new("t");
    let fixed = || c().instances(Instances::Static);
    let (ms, seconds) = (Duration::from_millis, Duration::from_secs);
    for (consumer, path, expected_text) in [
        (c().instances_count(2), "Count", "Mode is Static"),
        (c().instances_index(0), "Index", "Mode is Static"),
        (fixed().max_partitions(1), "MaxPartitions", "Mode is Lease"),
        (
            fixed().instances_count(2).instances_index(2),
            "Index",
            "out of range for 2",
        ),
        (
            c().partition_modulo(2).partition_remainder(2),
            "PartitionRemainder",
            "no partition",
        ),
        (
            c().lease_ttl(ms(500)).lease_renew(ms(500)),
            "LeaseRenewMs",
            "every 500ms",
        ),
        (c().lease_ttl_seconds(seconds(5)), "LeaseRenewMs", "last 5s"),
        (
            c().lease_ttl(seconds(60)).lease_ttl_seconds(seconds(60)),
            "LeaseTtlMs",
            "remove one",
        ),
    ] {
        let lines = error_lines(&Settings::default().with_consumer(consumer));
        let at = format!("Streams:Consumers[0]:Instances:{path}");
        assert!(
            lines[0].starts_with(&at) && lines[0].contains(expected_text),
            "{lines:#?}"
        );
        assert_eq!(lines.len(), 1, "{lines:#?}");
    }
    let stuck = c().hand_over_when_stalled(true).stalled(Duration::ZERO);
    let lines = error_lines(&Settings::default().with_consumer(stuck));
    assert!(lines[0].contains("HandOverWhenStalled") && lines[0].contains("StalledSeconds"));

    // Settings shared with other clients may renew infrequently, so this is only a warning.
    let rare = c().lease_ttl(seconds(30)).lease_renew(seconds(20));
    let messages = Settings::default().with_consumer(rare).check().unwrap();
    assert!(messages[0].contains("one failed renewal"), "{messages:?}");
    let file = r#"{"Consumers": [{"Topic": "t", "Instances": {"LeaseTtlSeconds": 6, "LeaseRenewSeconds": 2}}]}"#;
    let mut from_file = Settings::from_json(file).unwrap().consumers.remove(0);
    assert_eq!(
        (
            from_file.effective_lease_ttl(),
            from_file.effective_lease_renew()
        ),
        (seconds(6), seconds(2))
    );
    from_file = from_file.lease_ttl(ms(1500));
    assert_eq!(
        from_file.effective_lease_ttl(),
        ms(1500),
        "code should override the file"
    );
}

#[test]
fn conflict_errors_name_their_keys() {
    let c = || ConsumerSettings::new("t");
    let ms = Duration::from_millis;
    for (consumer, path, expected_text) in [
        (ConsumerSettings::default(), "Topic", "missing"),
        (c().topic(" "), "Topic", "blank"),
        (
            c().start_from(StartFrom::Date),
            "StartFrom",
            "StartFromDate",
        ),
        (
            c().start_from_when_missing(StartFrom::Date),
            "StartFromWhenMissing",
            "StartFromDate",
        ),
        (
            c().start_from_date(SystemTime::UNIX_EPOCH),
            "StartFromDate",
            "Date",
        ),
        (
            c().start_from_when_missing(StartFrom::Stored),
            "StartFromWhenMissing",
            "Beginning, Now or Date",
        ),
        (c().persist(Persist::None), "Persist", "StartFrom"),
        (
            c().persist(Persist::None)
                .start_from(StartFrom::Now)
                .persist_interval(ms(5)),
            "PersistIntervalMs",
            "Persist is None",
        ),
        (
            c().persist(Persist::None)
                .start_from(StartFrom::Now)
                .position_ahead(PositionAhead::Tail),
            "PositionAhead",
            "Persist is None",
        ),
        (
            c().persist(Persist::None)
                .start_from(StartFrom::Now)
                .max_deliveries(3),
            "MaxDeliveries",
            "Persist is None",
        ),
        (
            c().persist(Persist::SyncMessage).backpressure_capacity(4),
            "Backpressure:Capacity",
            "Persist SyncMessage",
        ),
        (
            c().max_idle_delay(ms(50)),
            "MaxIdleDelayMs",
            "ReadMode is Poll",
        ),
        (
            c().read_mode(ReadMode::Poll).block(ms(1000)),
            "BlockMs",
            "ReadMode is Block",
        ),
        (
            c().read_mode(ReadMode::Poll).spin(ms(1)),
            "SpinMicros",
            "ReadMode is Block",
        ),
        (c().batch_size(0), "BatchSize", "from 1 to"),
        (
            c().backpressure_capacity(0),
            "Backpressure:Capacity",
            "from 1 to",
        ),
        (c().block(Duration::ZERO), "BlockMs", "milliseconds"),
        (
            c().shutdown_timeout(Duration::MAX),
            "ShutdownTimeoutSeconds",
            "seconds",
        ),
    ] {
        let lines = error_lines(&Settings::default().with_consumer(consumer));
        assert_eq!(lines.len(), 1, "{lines:#?}");
        assert!(
            lines[0].starts_with(&format!("Streams:Consumers[0]:{path}: ")),
            "{lines:#?}"
        );
        assert!(lines[0].contains(expected_text), "{lines:#?}");
    }
}

#[test]
fn payload_settings_require_claim_check() {
    let t = || {
        TopicSettings::default()
            .payload_inline_max(2048)
            .payload_ttl(Duration::from_mins(1))
    };
    let with = |t| Settings::default().with_topic("orders", t);
    for off in [t(), t().claim_check(false)] {
        let lines = error_lines(&with(off));
        assert_eq!(lines.len(), 2, "{lines:#?}");
        for (line, key) in lines.iter().zip(["PayloadInlineMax", "PayloadTtlSeconds"]) {
            let start = format!("Streams:Topics:orders:{key}: ");
            assert!(
                line.starts_with(&start) && line.contains("ClaimCheck"),
                "{line}"
            );
        }
    }
    for fine in [
        t().claim_check(true),
        TopicSettings::default().claim_check(true),
    ] {
        assert!(with(fine).check().is_ok());
    }
    for (out_of_range, key) in [
        (
            t().claim_check(true).payload_inline_max(1023),
            "PayloadInlineMax",
        ),
        (
            t().claim_check(true).payload_ttl(Duration::ZERO),
            "PayloadTtlSeconds",
        ),
    ] {
        let lines = error_lines(&with(out_of_range));
        assert!(lines.len() == 1 && lines[0].contains(key), "{lines:#?}");
    }
    let unset = TopicSettings::default();
    assert_eq!(
        unset.max_inline(),
        usize::MAX,
        "all bodies should be inline"
    );
    assert_eq!(unset.claim_check(true).max_inline(), 64 * 1024);
    let file = r#"{"Topics": {"t": {"ClaimCheck": true, "PayloadInlineMax": 4096, "PayloadTtlSeconds": 0}}}"#;
    let e = Settings::from_json(file).unwrap_err().to_string();
    assert!(e.contains("PayloadTtlSeconds"), "{e}");
}

#[test]
fn buffer_settings_are_rejected_when_unbuffered() {
    let p = || ProducerSettings::new("t").max_batch(5).drop_oldest(false);
    let with = |p| Settings::default().with_producer(p);
    let lines = error_lines(&with(p().buffered(false)));
    assert_eq!(lines.len(), 2, "{lines:#?}");
    for (line, key) in lines.iter().zip(["MaxBatch", "DropOldest"]) {
        let start = format!("Streams:Producers[0]:{key}: ");
        assert!(line.starts_with(&start) && line.contains("Buffered"));
    }
    for fine in [p(), p().buffered(true), p().max_wait(Duration::ZERO)] {
        assert!(with(fine).check().is_ok());
    }
    for (out_of_range, key) in [
        (p().max_batch(0), "MaxBatch"),
        (p().max_queue(0), "MaxQueue"),
        (p().max_wait(Duration::from_hours(2)), "MaxWaitMs"),
    ] {
        assert!(error_lines(&with(out_of_range))[0].contains(key));
    }
}

#[test]
fn dead_letter_settings_require_the_dead_letter_policy() {
    let c = || {
        let c = ConsumerSettings::new("t").dead_letter_attempts(3);
        let c = c.dead_letter_backoff_base(Duration::from_secs(1));
        c.dead_letter_backoff_max(Duration::from_secs(2))
            .dead_letter_jitter(0)
    };
    let with = |c| Settings::default().with_consumer(c);
    assert_accepted(c());
    let lines = error_lines(&with(c().on_error(OnError::BestEffort)));
    assert_eq!(lines.len(), 4, "{lines:#?}");
    for (line, key) in lines
        .iter()
        .zip(["Attempts", "BackoffBaseMs", "BackoffMaxMs", "Jitter"])
    {
        let start = format!("Streams:Consumers[0]:Park:{key}");
        let fix = "remove it or set OnError to DeadLetter";
        assert!(line.starts_with(&start) && line.contains(fix), "{line}");
    }
    let dead_lettering = c().on_error(OnError::DeadLetter);
    assert!(with(dead_lettering.clone()).check().is_ok());
    let lines = error_lines(&with(
        dead_lettering
            .clone()
            .dead_letter_backoff_base(Duration::from_secs(3)),
    ));
    assert!(
        lines[0].starts_with("Streams:Consumers[0]:Park:BackoffMaxMs: ")
            && lines[0].contains("(2s) is less than the initial backoff (3s)"),
        "{lines:#?}"
    );
    for (out_of_range, key) in [
        (
            dead_lettering.clone().dead_letter_attempts(2_000_000),
            "Park:Attempts",
        ),
        (
            dead_lettering.clone().dead_letter_jitter(101),
            "Park:JitterPercent",
        ),
        (
            c().dead_letters_max_len(0).on_error(OnError::DeadLetter),
            "DeadLetters:MaxLen",
        ),
        (
            dead_lettering.dead_letters_max_age(Duration::MAX),
            "DeadLetters:MaxAgeSeconds",
        ),
    ] {
        let lines = error_lines(&with(out_of_range));
        assert!(
            lines[0].contains(key) && lines[0].contains("expected an integer"),
            "{lines:#?}"
        );
    }
}

fn with_delivery(delivery: Delivery) -> ConsumerSettings {
    ConsumerSettings::new("t").delivery(delivery)
}

fn work() -> ConsumerSettings {
    with_delivery(Delivery::WorkQueue)
}

fn leased() -> ConsumerSettings {
    with_delivery(Delivery::LeasedQueue)
}

fn retrying(c: ConsumerSettings) -> ConsumerSettings {
    c.on_error(OnError::Retry)
}

/// Asserts that exactly `keys` are rejected with the message `text`.
#[track_caller]
fn assert_rejected(consumer: ConsumerSettings, keys: &[&str], text: &str) {
    let check = Settings::default().with_consumer(consumer).check();
    let messages = check.map_or_else(|e| e.to_string(), |messages| messages.join("\n"));
    let messages = messages.trim_start_matches("settings: ");
    let matching: Vec<_> = messages.lines().filter(|l| l.ends_with(text)).collect();
    let line = |key: &&str| format!("Streams:Consumers[0]:{key}: {text}");
    let expected: Vec<_> = keys.iter().map(line).collect();
    assert_eq!(matching, expected, "{messages}");
}

#[track_caller]
fn assert_accepted(consumer: ConsumerSettings) {
    let s = Settings::default().with_consumer(consumer);
    assert_eq!(s.check().unwrap(), Vec::<String>::new(), "{s:?}");
}

/// Checks the keys both together and individually.
#[test]
fn settings_of_other_delivery_modes_are_rejected() {
    let c = || with_delivery(Delivery::Ordered);
    let ms = Duration::from_millis;
    let with_position_keys = |c: ConsumerSettings| {
        let c = c.persist(Persist::SyncBatch);
        let c = c.backpressure_enabled(true).backpressure_capacity(1);
        c.instances(Instances::Static)
    };
    let with_queue_keys = |c: ConsumerSettings| {
        let c = c.claim_idle(ms(60_000)).claim_interval(ms(1000));
        let c = c.ack_delete(AckDelete::AllGroups);
        c.degraded_pending(ms(60_000)).degraded_deliveries(3)
    };
    let positions: &[_] = &[
        "Persist",
        "Backpressure:Enabled",
        "Backpressure:Capacity",
        "Instances:Mode",
    ];
    let text = "has no effect unless Delivery is Ordered; remove it or change Delivery";
    for (consumer, keys) in [
        (with_position_keys(leased()), positions),
        (leased().persist(Persist::SyncBatch), &positions[..1]),
        (leased().backpressure_enabled(false), &positions[1..2]),
        (leased().backpressure_capacity(4), &positions[2..3]),
        (leased().instances(Instances::Static), &positions[3..]),
    ] {
        assert_rejected(consumer, keys, text);
    }
    let queues: &[_] = &[
        "Claim:IdleMs",
        "Claim:IntervalMs",
        "AckDelete",
        "DegradedPendingSeconds",
        "DegradedDeliveries",
    ];
    let text =
        "has no effect unless Delivery is WorkQueue or LeasedQueue; remove it or change Delivery";
    for (consumer, keys) in [
        (with_queue_keys(c()), queues),
        (c().claim_idle(ms(1000)), &queues[..1]),
        (c().claim_interval(ms(1000)), &queues[1..2]),
        (c().ack_delete(AckDelete::None), &queues[2..3]),
        (c().degraded_pending(Duration::ZERO), &queues[3..4]),
        (c().degraded_deliveries(10), &queues[4..]),
    ] {
        assert_rejected(consumer, keys, text);
    }
    assert_accepted(with_position_keys(c()));
    assert_accepted(with_queue_keys(work()).max_in_flight(2));
    assert_accepted(with_queue_keys(leased()));
    // Queues always use leases, so setting that explicitly is allowed.
    assert_accepted(work().instances(Instances::Lease));
    assert_accepted(leased().instances(Instances::Lease));
}

#[test]
fn assignment_settings_are_rejected_for_work_queues() {
    let with_assignment_keys = |c: ConsumerSettings| {
        let c = c.max_partitions(2).partition_modulo(2);
        let c = c.partition_remainder(1).hand_over_when_stalled(true);
        let c = c.unhealthy_behind(Duration::from_mins(1));
        c.instances_count(2).instances_index(0)
    };
    let owners: &[_] = &[
        "Instances:MaxPartitions",
        "Instances:PartitionModulo",
        "Instances:PartitionRemainder",
        "HandOverWhenStalled",
    ];
    let text = "has no effect under Delivery WorkQueue, where every instance reads every partition; \
                remove it, or use LeasedQueue";
    for (consumer, keys) in [
        (with_assignment_keys(work()), owners),
        (work().max_partitions(1), &owners[..1]),
        (work().partition_modulo(2), &owners[1..2]),
        (work().partition_remainder(0), &owners[2..3]),
        (work().hand_over_when_stalled(true), &owners[3..]),
        (with_assignment_keys(leased()), &[]),
        (with_assignment_keys(with_delivery(Delivery::Ordered)), &[]),
    ] {
        assert_rejected(consumer, keys, text);
    }
    assert_accepted(leased().max_partitions(1));
    assert_accepted(leased().partition_modulo(2).partition_remainder(1));
    assert_accepted(leased().hand_over_when_stalled(true));
    assert_accepted(leased().unhealthy_behind(Duration::from_secs(1)));
}

#[test]
fn retry_settings_require_retry_policy_and_queue_delivery() {
    let ms = Duration::from_millis;
    let with_retry_keys = |c: ConsumerSettings| {
        let c = c.retry_attempts(3).retry_backoff_base(ms(10));
        c.retry_backoff_max(ms(10)).retry_jitter(0)
    };
    let retries: &[_] = &[
        "Retry:Attempts",
        "Retry:BackoffBaseMs",
        "Retry:BackoffMaxMs",
        "Retry:JitterPercent",
    ];
    let skipping = || work().on_error(OnError::BestEffort);
    let text = "has no effect unless OnError is Retry; remove it or change OnError";
    for (consumer, keys) in [
        (with_retry_keys(with_delivery(Delivery::Ordered)), retries),
        (with_retry_keys(skipping()), retries),
        (with_retry_keys(work()), &[]),
        (
            with_retry_keys(leased().on_error(OnError::DeadLetter)),
            retries,
        ),
        (skipping().retry_attempts(5), &retries[..1]),
        (skipping().retry_backoff_base(ms(5)), &retries[1..2]),
        (skipping().retry_backoff_max(ms(5000)), &retries[2..3]),
        (with_retry_keys(leased()), &[]),
        (skipping().retry_jitter(25), &retries[3..]),
        (with_retry_keys(retrying(leased())), &[]),
    ] {
        assert_rejected(consumer, keys, text);
    }
    let text = "is Retry, which reorders messages and conflicts with Delivery Ordered; use DeadLetter, or \
     Delivery WorkQueue";
    let ordered = || retrying(with_delivery(Delivery::Ordered));
    assert_rejected(ordered(), &["OnError"], text);
    assert_rejected(with_retry_keys(ordered()), &["OnError"], text);
    assert_rejected(retrying(ConsumerSettings::new("t")), &["OnError"], text);
    let text = "is less than the initial backoff; raise it or lower Retry:BackoffBaseMs";
    for c in [work(), leased()] {
        let c = retrying(c).retry_backoff_base(ms(20));
        let shorter = c.clone().retry_backoff_max(ms(19));
        assert_rejected(shorter, &["Retry:BackoffMaxMs"], text);
        assert_accepted(c.retry_backoff_max(ms(20)));
    }
    assert_accepted(with_retry_keys(retrying(work())));
    assert_accepted(with_retry_keys(retrying(leased())));
    assert_accepted(work().on_error(OnError::DeadLetter).dead_letter_attempts(1));
}

#[test]
fn compatible_settings_are_accepted() {
    let c = || ConsumerSettings::new("t");
    for consumer in [
        c(),
        c().start_from(StartFrom::Date)
            .start_from_date(SystemTime::UNIX_EPOCH),
        c().start_from_when_missing(StartFrom::Date)
            .start_from_date(SystemTime::UNIX_EPOCH),
        c().persist(Persist::None).start_from(StartFrom::Now),
        c().persist(Persist::SyncBatch),
        c().persist(Persist::SyncBatch).backpressure_capacity(1),
        c().persist(Persist::SyncBatch)
            .backpressure_enabled(false)
            .backpressure_capacity(1),
        c().read_mode(ReadMode::Poll).max_idle_delay(Duration::ZERO),
        c().block(Duration::from_hours(1))
            .spin(Duration::from_micros(50)),
        c().on_error(OnError::Fail),
        c().on_error(OnError::DeadLetter).dead_letter_attempts(0),
        c().on_error(OnError::DeadLetter)
            .dead_letter_backoff_base(Duration::ZERO)
            .dead_letter_backoff_max(Duration::ZERO)
            .dead_letter_jitter(0),
        c().dead_letters_max_len(5)
            .dead_letters_max_age(Duration::from_hours(1)),
        c().filter(["a", "b", ""]),
    ] {
        let s = Settings::default().with_consumer(consumer);
        assert_eq!(s.check().unwrap(), Vec::<String>::new(), "{s:?}");
    }
}

#[test]
fn read_ahead_depends_on_capacity_and_persist() {
    let c = ConsumerSettings::new("t");
    assert!(c.reads_ahead());
    assert!(!c.clone().persist(Persist::SyncMessage).reads_ahead());
    assert!(!c.clone().backpressure_capacity(1).reads_ahead());
    assert!(!c.backpressure_enabled(false).reads_ahead());
}

#[test]
fn untrimmed_topic_requires_opt_in() {
    let untrimmed = TopicSettings::default().trim(Trim::None);
    let s = Settings::default().with_topic("orders", untrimmed.clone());
    let lines = error_lines(&s);
    assert!(
        lines[0].starts_with("Streams:Topics:orders:Trim: "),
        "{lines:#?}"
    );
    assert!(lines[0].contains("Production") && lines[0].contains("AllowUntrimmed"));
    assert!(s.clone().allow_untrimmed(true).check().is_ok());
    assert!(s.clone().environment("development").check().is_ok());
    let env = |name, value| s.clone().overlay_env_with([(name, value)]).unwrap();
    assert!(env("DOTNET_ENVIRONMENT", "Development").check().is_ok());
    assert!(env("ASPNETCORE_ENVIRONMENT", "Staging").check().is_err());
    let limited = s
        .allow_untrimmed(true)
        .with_topic("orders", untrimmed.max_len(10_000));
    let lines = error_lines(&limited);
    assert!(
        lines[0].starts_with("Streams:Topics:orders:MaxLen: "),
        "{lines:#?}"
    );
    assert!(lines[0].contains("Trim"));
}

#[test]
fn duplicate_entry_error_names_both_indexes() {
    let s = Settings::default()
        .consumer("svc")
        .with_consumer(ConsumerSettings::new("a"))
        .with_consumer(ConsumerSettings::new("a").consumer("other"))
        .with_producer(ProducerSettings::new("a"));
    assert!(s.check().is_ok());
    let lines = error_lines(
        &s.with_consumer(ConsumerSettings::new("a").consumer("svc"))
            .with_producer(ProducerSettings::new("a")),
    );
    assert_eq!(lines.len(), 2, "{lines:#?}");
    for part in ["Consumers[2]", "Consumers[0]", "distinct Consumer name"] {
        assert!(lines[0].contains(part), "{part} in {lines:#?}");
    }
    assert!(lines[1].contains("Producers[1]") && lines[1].contains("Producers[0]"));
}

#[test]
fn all_errors_are_reported_together() {
    let s = Settings::default()
        .key_prefix("")
        .max_message_bytes(0)
        .with_topic(" ", TopicSettings::default())
        .with_topic("t", TopicSettings::default().partitions(0).max_len(0))
        .with_consumer(ConsumerSettings::default().persist(Persist::None))
        .with_producer(ProducerSettings::default());
    let lines = error_lines(&s);
    let paths: Vec<_> = lines
        .iter()
        .map(|l| l.split(": ").next().unwrap())
        .collect();
    assert_eq!(
        paths,
        [
            "Streams:MaxMessageBytes",
            "Streams:KeyPrefix",
            "Streams:Topics: ",
            "Streams:Topics:t:Partitions",
            "Streams:Topics:t:MaxLen",
            "Streams:Consumers[0]:Topic",
            "Streams:Consumers[0]:Persist",
            "Streams:Producers[0]:Topic",
        ]
        .map(|p| p.trim_end_matches([' ', ':'])),
        "{lines:#?}"
    );
}

#[test]
fn suspicious_settings_produce_warnings() {
    let s = Settings::default()
        .with_topic("Orders", TopicSettings::default())
        .with_consumer(
            ConsumerSettings::new("orders")
                .backpressure_enabled(false)
                .backpressure_capacity(4),
        );
    let warnings = s.check().unwrap();
    assert_eq!(warnings.len(), 2, "{warnings:#?}");
    assert!(warnings[0].contains("Backpressure:Capacity"));
    assert!(warnings[1].contains("Streams:Topics:Orders") && warnings[1].contains("\"orders\""));
}

#[test]
fn retention_requires_max_len_and_sufficient_payload_ttl() {
    let seconds = Duration::from_secs;
    let t = || TopicSettings::default().retention(seconds(3600));
    let all = |t: TopicSettings| t.max_len(5000).background_trim_interval(seconds(60));
    let with = |t| Settings::default().with_topic("orders", t);
    let messages = |t| with(t).check().unwrap();
    assert_eq!(messages(all(t())), [""; 0]);
    let external = all(t()).claim_check(true);
    assert_eq!(
        messages(external.clone().payload_ttl(seconds(3600))),
        [""; 0]
    );
    for (bad, key, expected_text) in [
        (t(), "RetentionSeconds", "MaxLen, which is not configured"),
        (
            t().trim(Trim::None),
            "RetentionSeconds",
            "while Trim is None",
        ),
        (
            external.payload_ttl(seconds(3599)),
            "PayloadTtlSeconds",
            "outlive",
        ),
        (
            all(t()).retention(Duration::ZERO),
            "RetentionSeconds",
            "from 1 to",
        ),
        (
            all(t()).clamp_release_threshold(1.5),
            "ClampReleaseThreshold",
            "a number from 0 to 1",
        ),
        (
            all(t()).clamp_release_threshold(f64::NAN),
            "ClampReleaseThreshold",
            "a number from 0 to 1",
        ),
    ] {
        let lines = error_lines(&with(bad).allow_untrimmed(true));
        let start = format!("Streams:Topics:orders:{key}");
        let found =
            lines.len() == 1 && lines[0].starts_with(&start) && lines[0].contains(expected_text);
        assert!(found, "{key} {expected_text}: {lines:#?}");
    }
    let idle = TopicSettings::default().background_trim_interval(seconds(60));
    for (ineffective, text) in [
        (idle.clone(), "without RetentionSeconds"),
        (idle.trim(Trim::None), "while Trim is None"),
        (
            t().max_len(5000),
            "while BackgroundTrimIntervalSeconds is 0",
        ),
    ] {
        let messages = with(ineffective).allow_untrimmed(true).check().unwrap();
        assert!(
            messages.len() == 1 && messages[0].contains(text),
            "{messages:?}"
        );
    }
    assert_eq!(messages(TopicSettings::default()), [""; 0]);
}
