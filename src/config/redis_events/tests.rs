//! Tests for the RedisEvents importer.

use std::fs;

use proptest::prelude::*;

use super::*;
use crate::{
    base::clock::parse_timestamp,
    config::{Assignment, Commit, Delivery, OnError, StartFrom, Trim, WhenFull},
};

/// The prefix is set unless `variables` overrides it.
fn import(json: &str, variables: &[(&str, &str)]) -> Result<Settings> {
    let variables = [("STREAMS_KEY_PREFIX", "re:")]
        .iter()
        .chain(variables)
        .map(|&(name, value)| (name.into(), value.into()));
    Settings::import_redis_events_with(json, variables)
}

#[test]
fn every_row_names_a_setting() {
    fn check<S: Section>(rows: &[Row]) {
        for (_, setting, _) in rows.iter().filter(|row| !row.1.is_empty()) {
            assert!(S::all_keys().any(|key| key.name == *setting), "{setting}");
        }
    }
    check::<Settings>(names::ROOT);
    check::<TopicSettings>(names::TOPICS);
    check::<ConsumerSettings>(names::CONSUMERS);
    check::<BufferedPublisherSettings>(names::PRODUCERS);
}

#[test]
fn file_is_converted() {
    let file = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let json = r#"{ "Logging": { "Level": "// Debug" }, /* , } */ "streams": { // A comment.
        "connectionstring": "h:1", "Consumer": null,
        "Topics": { "t": { "Partitions": "8", "MaxLen": 9, "Trim": "EXACT", "RetentionSeconds": 60,
            "BackgroundTrimIntervalSeconds": 5, "CoLocatePartitions": "False", "StateMetadata": true,
            "ClampReleaseThreshold": 0.5 } },
        "Consumers": [{ "Topic": "t", "Consumer": "c", "BatchSize": 5, "Filter": ["A", "B",],
            "StartFrom": "stored", "StartFromDate": "2026-01-31T08:00:00Z", "StartFromWhenMissing": "date",
            "Persist": "SyncBatch", "PersistIntervalMs": 6, "Backpressure": { "Enabled": true, "capacity": 1 },
            "ReadMode": "POLL", "MaxIdleDelayMs": 10, "OnError": "Fail", "UnhealthyBlockSeconds": 12,
            "UnhealthyBehindSeconds": 16, "UnhealthyLagMs": 17,
            "DegradedSilenceSeconds": 18, "UnhealthyStalledSeconds": 19, "ShutdownTimeoutSeconds": 14,
            "ResetOnStart": false,
            "Instances": { "Mode": "Static", "Count": 3, "Index": 1, "LeaseTtlSeconds": 6, "LeaseRenewSeconds": 1 } }],
        "Producers": [{ "Topic": "p", "Buffered": false, "MaxWaitMs": 1, "MaxBatch": 2, "MaxQueue": 3,
            "DropOldest": true }], } }"#;
    fs::write(&file, format!("\u{feff}{json}")).unwrap();
    let s = Settings::import_redis_events(&file).unwrap();
    let s = s.key_prefix("re:");
    assert_eq!(s.check().unwrap(), [""; 0]);
    assert_eq!((s.url, s.consumer_name), (Some("h:1".into()), None));

    let ms = Duration::from_millis;
    let seconds = Duration::from_secs;
    let topic = TopicSettings::default()
        .partitions(8)
        .max_len(9)
        .trim(Trim::Exact)
        .retention(seconds(60))
        .background_trim_interval(seconds(5))
        .co_locate_partitions(false)
        .state_metadata(true);
    assert_eq!(s.topics["t"], topic.clamp_release_threshold(0.5));

    let consumer = ConsumerSettings::new("t")
        .name("c")
        .batch_size(5)
        .filter(["A", "B"])
        .start_from(StartFrom::Timestamp(
            parse_timestamp("2026-01-31T08:00:00Z").unwrap(),
        ))
        .commit(Commit::Batch)
        .commit_interval(ms(6))
        .read_ahead(false)
        .poll_interval(ms(10))
        .on_error(OnError::Fail)
        .unhealthy_blocked(seconds(12))
        .unhealthy_behind(seconds(16))
        .degraded_lag(ms(17))
        .degraded_silence(seconds(18))
        .degraded_stalled(seconds(19))
        .shutdown_timeout(seconds(14))
        .assignment(Assignment::Static { index: 1, count: 3 })
        .lease_ttl(seconds(6))
        .lease_renew(seconds(1));
    assert_eq!(s.consumers, [consumer]);
    let publisher = BufferedPublisherSettings::default()
        .linger(ms(1))
        .batch_size(2);
    assert_eq!(
        Vec::from_iter(s.buffered_publishers),
        [("p".into(), publisher.buffer_size(3).drop_oldest(true))]
    );
}

#[test]
fn defaults_are_those_of_redis_events() {
    let s = import(
        r#"{"Topics": {"t": {"RetentionSeconds": 5, "MaxLen": 5}}}"#,
        &[],
    )
    .unwrap();
    let without_section = import(r#"{"Logging": {"Level": "Debug"}}"#, &[]).unwrap();
    assert_eq!(
        without_section.topic("unlisted").when_full,
        Some(WhenFull::DropOldest)
    );
    assert_eq!(s.topic("t").trim_interval(Duration::MAX), None);
    assert!(s.check().unwrap()[0].contains("only to manual trims"));

    let consumer = ConsumerSettings::new("t").resolved(s.has_redis_events_defaults);
    assert_eq!(
        (consumer.on_error, consumer.max_deliveries),
        (OnError::Discard, 0)
    );

    let json = r#"{"Producers": [{"Topic": "listed"}, {"Topic": "immediate", "MaxWaitMs": 0}]}"#;
    let s = import(json, &[]).unwrap();
    for (topic, ms) in [("listed", 20), ("unlisted", 20), ("immediate", 0)] {
        assert_eq!(
            s.buffered_publisher_for(topic).linger.unwrap().as_millis(),
            ms,
            "{topic}"
        );
    }
}

#[test]
fn guessed_prefix_is_a_warning_that_names_the_other_candidate() {
    for (variables, candidate) in [
        ("", Some("production:re:")),
        ("STREAMS_KEY_PREFIX= ", Some("production:re:")),
        ("DOTNET_ENVIRONMENT=Staging", Some("staging:re:")),
        (
            "ASPNETCORE_ENVIRONMENT=QA,DOTNET_ENVIRONMENT=Staging",
            Some("qa:re:"),
        ),
        ("DOTNET_ENVIRONMENT=a\nb", Some(r"a\nb:re:")),
        ("STREAMS_KEY_PREFIX=re:", None),
    ] {
        let pairs = variables.split(',').filter_map(|v| v.split_once('='));
        let pairs = pairs.map(|(name, value)| (name.into(), value.into()));
        let s = Settings::import_redis_events_with("{}", pairs).unwrap();
        assert_eq!(s.key_prefix, "re:");

        let warnings = s.check().unwrap();
        let is_expected = match (&warnings[..], candidate) {
            ([], None) => true,
            ([text], Some(other)) => text.contains(&format!("\"{other}\"; set STREAMS_KEY_PREFIX")),
            _ => false,
        };
        assert!(is_expected, "{variables}: {warnings:?}");
    }
}

#[test]
fn setting_the_prefix_removes_only_its_warning() {
    let json = r#"{"Producers": [{"Topic": "t", "Buffered": true}]}"#;
    let imported = || Settings::import_redis_events_with(json, []).unwrap();
    let mut assigned = imported();
    assigned.key_prefix = "qa:re:".into();

    let all = [
        imported().url("h"),
        imported().key_prefix("qa:re:"),
        imported().key_prefix("re:"),
        assigned,
    ];
    assert_eq!(all.map(|s| s.check().unwrap().len()), [2, 1, 1, 1]);
}

#[test]
fn health_thresholds_of_zero_keep_their_meaning() {
    let json = r#"{"Consumers": [{"Topic": "t", "UnhealthyBlockSeconds": 0, "UnhealthyLagMs": 0,
        "UnhealthyBehindSeconds": 0, "UnhealthyStalledSeconds": 0, "DegradedSilenceSeconds": 0}]}"#;
    let variables = [
        ("Streams__Consumers__0__UnhealthyBlockSeconds", "00"),
        ("Streams__Consumers__0__UnhealthyLagMs", "0.0"),
    ];

    for variables in [&[][..], &variables] {
        let settings = import(json, variables).unwrap();
        let c = &settings.consumers[0];
        let immediate = [c.unhealthy_blocked, c.degraded_lag];
        let disabled = [c.unhealthy_behind, c.degraded_stalled, c.degraded_silence];
        assert_eq!(immediate.map(|limit| limit.as_millis()), [1; 2]);
        assert_eq!(disabled.map(|limit| limit.as_millis()), [0; 3]);
    }
}

#[test]
fn keys_without_effect_are_warnings() {
    let json = r#"{"Consumers": [{"Topic": "t", "UseConsumerGroup": true, "Persist": "SyncBatch", "ReaderThreads": 4,
        "Backpressure": {"Enabled": false}, "UnhealthyBehindSeconds": 5, "Instances": {"Mode": "Static"},
        "ReadMode": "Poll", "BlockMs": 5, "ContestedGraceSeconds": 19}]}"#;
    let s = import(json, &[]).unwrap();
    assert_eq!(s.consumers[0].delivery, Delivery::WorkQueue);
    let warnings = s.check().unwrap();
    assert_eq!(warnings.len(), 8, "{warnings:#?}");
    assert_eq!(
        warnings[1],
        "Streams:Consumers:0:Persist has no effect: this is a work queue"
    );
}

#[test]
fn obsolete_and_contradictory_keys_are_never_ignored() {
    // Columns: the section and its keys; the warning, or the error.
    #[rustfmt::skip]
    let rows = [
        ("Producers", r#""Buffered": true"#, Ok(Some("Buffered has no effect: call `Streams::buffered`"))),
        ("Producers", r#""Buffered": "False""#, Ok(None)),
        ("Producers", r#""Buffered": "yes""#, Err("Buffered: must be true or false")),
        ("Consumers", r#""UseConsumerGroup": true"#, Ok(Some("UseConsumerGroup is obsolete"))),
        ("Consumers", r#""UseConsumerGroup": false"#, Ok(Some("UseConsumerGroup is obsolete"))),
        ("Consumers", r#""StartFrom": "Stored", "Persist": "None""#, Err("StartFrom: is Stored")),
        ("Consumers", r#""Persist": "None""#, Err("StartFrom: is Stored")),
        ("Consumers", r#""StartFrom": "Stored""#, Ok(None)),
        ("Consumers", r#""StartFrom": "Beginning", "Persist": "None""#, Ok(None)),
    ];
    for (section, keys, expected) in rows {
        let json = format!(r#"{{"{section}": [{{"Topic": "t", {keys}}}]}}"#);
        let starts = |text: &str, start| text.starts_with(&format!("Streams:{section}:0:{start}"));
        let found = import(&json, &[]).map(|s| s.check().unwrap());
        let is_expected = match (found.as_deref(), expected) {
            (Ok([]), Ok(None)) => true,
            (Ok([warning]), Ok(Some(start))) => starts(warning, start),
            (Err(e), Err(start)) => starts(e.message(), start),
            _ => false,
        };
        assert!(is_expected, "{keys}: {found:?}");
    }
}

#[test]
fn start_from_warns_if_its_meaning_changes() {
    use StartFrom::{Beginning, Now};

    for (keys, from, warnings) in [
        (r#""StartFromWhenMissing": "Now""#, Now, 0),
        (r#""StartFrom": "Now""#, Now, 1),
        (
            r#""StartFrom": "Beginning", "StartFromWhenMissing": "Now""#,
            Beginning,
            1,
        ),
        (r#""StartFrom": "Now", "Persist": "None""#, Now, 0),
        (r#""StartFrom": "Now", "Delivery": "WorkQueue""#, Now, 0),
    ] {
        let s = import(
            &format!(r#"{{"Consumers": [{{"Topic": "t", {keys}}}]}}"#),
            &[],
        )
        .unwrap();
        let found = (s.consumers[0].start_from.unwrap(), s.check().unwrap().len());
        assert_eq!(found, (from, warnings), "{keys}");
    }
}

#[test]
fn environment_overrides_the_file() {
    let json = r#"{"Topics": {"eu-ticks": {"MaxLen": 5}}, "Consumers": [
        {"Topic": "orders", "Filter": ["x", "y"], "BatchSize": 1, "Instances": {"Mode": "Static"}}]}"#;
    let variables = [
        ("STREAMS__TOPICS__ORDERS__MAXLEN", "5000000"),
        ("STREAMS__TOPICS__EU_TICKS__PARTITIONS", "3"),
        ("STREAMS__TOPICS__REFUNDS__TRIM", "None"),
        ("STREAMS__TOPICS__UNLISTED__MAXLEN", "7"),
        ("STREAMS__CONSUMERS__1__TOPIC", "refunds"),
        ("streams__consumers__0__batchsize", "7"),
        ("Streams:Consumers:0:Filter:0", "z"),
        ("STREAMS_KEY_PREFIX", "p "),
        ("DOTNET_ENVIRONMENT", "development"),
        ("STREAMS_INSTANCE_COUNT", "3"),
        ("STREAMS_PORT", "x"),
        ("STREAMS_INSTANCE_INDEX", "2"),
    ];

    let s = import(json, &variables).unwrap();
    assert_eq!(s.topic("orders").max_len, Some(5_000_000));
    assert_eq!(
        s.topics["eu-ticks"],
        TopicSettings::default()
            .partitions(3)
            .max_len(5)
            .background_trim_interval(Duration::ZERO)
    );
    assert_eq!(s.topic("refunds").trim, Some(Trim::None));

    // The code names a topic that the file does not.
    let e = s.check_topic("unlisted").unwrap_err();
    assert!(
        e.message().starts_with("topics.UNLISTED: does not apply"),
        "{e}"
    );
    assert_eq!((s.consumers[0].batch_size, &*s.key_prefix), (7, "p "));
    assert_eq!(s.consumers[0].filter, ["z", "y"]);
    assert_eq!(
        s.consumers[0].assignment,
        Assignment::Static { index: 2, count: 3 }
    );
    assert_eq!(s.consumers[1], ConsumerSettings::new("refunds"));
    assert_eq!(s.instance_name, Some(format!("{}#2", host_name())));

    let s = import(json, &variables[..variables.len() - 1]).unwrap();
    assert_eq!(
        s.consumers[0].assignment,
        Assignment::StatefulSet { count: 3 }
    );
}

#[test]
fn all_errors_are_reported_with_the_names_of_redis_events() {
    let json = r#"{"Consumr": "x", "ConnectionString": ["h,password=hunter2"], "Topics": {"t": {"Trim": "None"}, "T": {"MaxLen": 0}},
        "Consumers": [{"Topc": "a", "StartFrom": "Date", "Persist": "Sync", "BlockMs": 0, "Delivery": "Ordered",
            "UseConsumerGroup": true, "Instances": {"Count": 2}, "ResetOnStart": true}], "Producers": [{"MaxBatch": 1}]}"#;
    let variables = [
        ("ASPNETCORE_ENVIRONMENT", "Staging"),
        ("DOTNET_ENVIRONMENT", "Development"),
    ];
    let e = import(json, &variables).unwrap_err();
    let expected = [
        "Consumr: unknown key; did you mean Consumer?",
        "ConnectionString:0: unknown key",
        "Consumers:0:Topc: unknown key; did you mean Topic?",
        "Topics:T:MaxLen: \"0\" is not allowed",
        "Topics:t:Trim: None lets the topic grow",
        "Consumers:0:StartFrom: is Date, but",
        "Consumers:0:Persist: must be one of AsyncBatch,",
        "Consumers:0:BlockMs: \"0ms\" is not allowed",
        "Consumers:0:UseConsumerGroup: must be true or false, and agree",
        "Consumers:0:Instances:Count: requires",
        "Consumers:0:ResetOnStart: is refused",
        "Producers:0:Topic: is missing",
    ];
    assert_eq!(e.message().lines().count(), expected.len(), "{e}");

    for (line, start) in e.message().lines().zip(expected) {
        assert!(
            line.starts_with(&format!("Streams:{start}")) && !line.contains("hunter2"),
            "{line}"
        );
    }

    let two_spellings = r#"{"Producers": [{"Topic": "ab"}, {"Topic": "Ab"}]}"#;
    let e = import(two_spellings, &[("STREAMS__TOPICS__AB__MAXLEN", "1")]).unwrap_err();
    assert!(e.message().contains("could mean any of"), "{e}");
}

#[test]
fn numbers_cannot_have_a_unit() {
    for keys in [
        r#""ShutdownTimeoutSeconds": "15m""#,
        r#""PersistIntervalMs": "1s5""#,
        r#""BlockMs": "1s5""#,
        r#""ReadMode": "Poll", "MaxIdleDelayMs": "1s5""#,
    ] {
        let json = format!(r#"{{"Consumers": [{{"Topic": "t", {keys}}}]}}"#);
        let e = import(&json, &[]).unwrap_err();
        assert!(e.message().contains("without a unit"), "{keys}: {e}");
    }
}

#[test]
fn keys_without_hash_tags_are_refused() {
    for (value, is_refused) in [
        ("false", true),
        (" OFF", true),
        ("0", true),
        ("no", true),
        ("true", false),
        ("", false),
    ] {
        let e = import("{}", &[("STREAMS_HASH_TAG", value)]).err();
        assert_eq!(
            e.is_some_and(|e| e.message().starts_with("STREAMS_HASH_TAG")),
            is_refused,
            "{value}"
        );
    }
}

#[test]
fn integers_are_names_but_decimal_numbers_need_quotes() {
    let json =
        r#"{"Consumers": [{"Topic": 2024, "Consumer": 7, "Filter": [1], "BlockMs": 250.0}]}"#;
    let consumer = import(json, &[]).unwrap().consumers.remove(0);
    assert_eq!(
        (&*consumer.topic, consumer.name.as_deref()),
        ("2024", Some("7"))
    );
    assert_eq!(consumer.filter, ["1"]);
    assert_eq!(consumer.block_timeout, Duration::from_millis(250));

    for integer in ["2024", "7", "1"] {
        let e = import(&json.replace(integer, "1.10"), &[]).unwrap_err();
        assert!(e.message().contains("quote the value"), "{e}");
    }

    let settings = import("{}", &[("Streams__Consumer", "007")]).unwrap();
    assert_eq!(settings.consumer_name.as_deref(), Some("007"));
}

#[test]
fn endless_file_is_refused() {
    let e = Settings::import_redis_events("/dev/zero").unwrap_err();
    assert!(e.to_string().contains("size limit of 16MiB"), "{e}");
}

#[test]
fn invalid_json_error_has_line_column_and_path() {
    let e = import("{ // comment\n  \"A\": 1,\n  \"B\" 2 }", &[]).unwrap_err();
    assert!(e.message().contains("line 3 column 7"), "{e}");
    for bad in [
        "{,}",
        "[1,,]",
        "{\"A\": [,]}",
        "{ /* }",
        "\"x\"",
        "[]",
        "",
        "{} {}",
        &"[".repeat(100_000),
    ] {
        assert!(import(bad, &[]).is_err(), "{bad:.20}");
    }

    let e = Settings::import_redis_events("/no-such-file.json")
        .unwrap_err()
        .to_string();
    assert!(
        e.contains("no-such-file.json") && e.contains("cannot be read"),
        "{e}"
    );
}

proptest! {
    #[test]
    fn arbitrary_input_never_panics(text in "\\PC*", name in "(Consumers|Topics|Filter|__|0|[A-Z_a-z:]){0,6}") {
        let _ = import(&text, &[]);
        let json = serde_json::json!({ &name: [{ &name: &text }] }).to_string();
        let _ = import(&json, &[]).map(|s| s.check());
        let _ = import("{}", &[(&format!("Streams__{name}"), &text)]).map(|s| s.check());
    }
}
