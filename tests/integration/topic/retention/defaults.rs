//! A default limit gives way to a setting that keeps more, and never counts as chosen.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use streamlane::{
    admin::topics::{AlterTopic, RetentionLimits},
    config::{TopicSettings, Trim, WhenFull},
    testing::{PrivateServer, Reply},
    *,
};

use crate::support::{harness::StubResponse, proxy::*, retention::*, *};

fn unset() -> TopicSettings {
    TopicSettings::default().partitions(1)
}

fn for_a_day() -> TopicSettings {
    unset().retention(DAY).trim(Trim::None)
}

fn service(url: &str, topic: &str, of_topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(url).topic_refresh(SHORT);
    Streams::open(settings.with_topic(topic, of_topic)).unwrap()
}

/// Creates a topic that has one message.
fn used_topic(server: &PrivateServer, of_topic: TopicSettings) -> String {
    let topic = unique_topic();
    publish(&service(&server.url(), &topic, of_topic), &topic, 0..1);
    topic
}

fn recorded(server: &PrivateServer, topic: &str) -> RetentionLimits {
    connect_admin(server).alter(topic).preview().unwrap().before
}

fn ignored_settings(topic: &str) -> Vec<String> {
    warned(&format!("event=retention_setting_ignored topic={topic} "))
}

#[test]
fn day_of_messages_is_kept_in_a_topic_that_already_has_messages() {
    let server = server();
    // A small backlog limit shortens the resend window, which delays trimming.
    let created = || unset().max_backlog(40_000);

    // The second topic keeps the default, and is filled later, so the first would be trimmed before it.
    let running = [for_a_day(), unset()].map(|of_topic| {
        let topic = used_topic(&server, created());
        let streams = service(&server.url(), &topic, of_topic);
        let seen = Seen::default();
        let builder = streams.consumer(&topic).name("c").commit_interval(SOON);
        let consumer = recording(builder, &seen).start().unwrap();
        for start in (1..30_000).step_by(1000) {
            publish_batch(&streams, &topic, start..(start + 1000).min(30_000));
        }
        seen.wait_for(30_000);
        (topic, streams, consumer)
    });

    let [(kept, ..), (trimmed, ..)] = &running;
    wait_for_trim("the default", || stream_len(&server, trimmed, 0) < 30_000);
    assert_eq!(stream_len(&server, kept, 0), 30_000);
    assert_eq!(recorded(&server, kept).retention, Some(DAY));
    assert_eq!(ignored_settings(kept), [""; 0]);
}

#[test]
fn setting_raises_a_default_as_if_it_had_created_the_topic() {
    let server = server();
    let dropping = || dropping().partitions(1);

    // Columns: the settings of the topic's creator, and those of a later service.
    for (created, later) in [
        (unset(), for_a_day()),
        (unset().trim(Trim::Approx), for_a_day()),
        (unset(), unset().trim(Trim::None)),
        (unset(), unset().max_len(50_000)),
        (unset(), unset().max_len(10_000)), // This removes the size limit.
        (unset(), unset().max_len(50_000).retention(DAY)),
        (unset(), unset().max_backlog(5_000_000)),
        (unset(), unset().max_backlog_bytes(1 << 30)),
        (dropping(), dropping().max_len(50_000)),
    ] {
        let expected = recorded(&server, &used_topic(&server, later.clone()));
        let topic = &used_topic(&server, created);
        publish(&service(&server.url(), topic, later), topic, 0..1);
        assert_eq!(recorded(&server, topic), expected);
        assert_eq!(ignored_settings(topic), [""; 0]);
    }
}

#[test]
fn setting_neither_lowers_a_default_nor_replaces_a_choice() {
    let server = server();
    for (created, later) in [
        (unset(), unset().max_len(9999).retention(DAY)),
        (unset(), unset().max_backlog_bytes(1 << 20)),
        (unset().max_len(10_000), for_a_day()),
        (unset().max_len(10_000), unset().max_len(50_000)),
        (unset().max_len(10_000).trim(Trim::Approx), for_a_day()),
        (unset().trim(Trim::None), for_a_day()),
        (unset().trim(Trim::None), unset().max_len(50_000)),
        (unset().max_backlog(50), unset().max_backlog(5_000_000)),
        // Nothing would limit this topic.
        (dropping().partitions(1), unset().trim(Trim::None)),
    ] {
        let topic = &used_topic(&server, created);
        let expected = recorded(&server, topic);
        publish(&service(&server.url(), topic, later), topic, 0..1);
        assert_eq!(recorded(&server, topic), expected);
        assert_eq!(ignored_settings(topic).len(), 1, "{expected}");
    }
}

#[test]
fn age_limit_that_can_delete_retained_messages_is_left_to_an_operator() {
    let server = server();
    let admin = connect_admin(&server);
    admin.create("expired", unset()).unwrap();
    add_old_entries(&server, "expired", 0..3);
    let unread = &*used_topic(&server, dropping().partitions(1));

    for (topic, later, length) in [
        ("expired", for_a_day(), (Trim::None, 10_000)),
        (
            unread,
            unset().max_len(50_000).retention(DAY),
            (Trim::Approx, 50_000),
        ),
    ] {
        publish(&service(&server.url(), topic, later), topic, 0..1);
        let limits = recorded(&server, topic);
        assert_eq!((limits.trim, limits.max_len), length);
        assert_eq!(limits.retention, None);
        let command = format!("topics alter {topic} --retention 86400s --dry-run");
        assert_eq!(warned(&command).len(), 1, "{topic}");
    }
}

#[test]
fn services_that_start_at_once_both_raise_their_defaults() {
    let server = server();
    let topic = &used_topic(&server, unset());

    // The other service records its limit just before this one does.
    let (url, name) = (server.url(), topic.clone());
    let mut other = Some(unset().max_backlog(5_000_000));
    let proxy = intercepting_proxy(&server, move |args, _| {
        if let Some(other) = other.take_if(|_| has_arg(args, "86400")) {
            service(&url, &name, other).publisher(&name).unwrap();
        }
        None
    });

    let streams = service(&proxy.url(), topic, for_a_day());
    streams.publisher(topic).unwrap();
    let limits = recorded(&server, topic);
    assert_eq!((limits.trim, limits.max_backlog), (Trim::None, 5_000_000));
}

#[test]
fn raise_is_retried_after_a_transient_error() {
    let server = server();

    // Columns: the error, and whether a publisher starts while it lasts.
    for (error, starts) in [
        ("NOREPLICAS Not enough good replicas to write.", true),
        ("MISCONF Errors writing to the AOF file", true),
        ("READONLY You can't write against a replica.", false),
    ] {
        let topic = &used_topic(&server, unset());
        let is_failing = Arc::new(AtomicBool::new(true));
        let fails = Arc::clone(&is_failing);
        let proxy = intercepting_proxy(&server, move |args, _| {
            (has_arg(args, "86400") && fails.load(Relaxed))
                .then(|| StubResponse::Reply(Reply::Error(error.into())))
        });

        let streams = service(&proxy.url(), topic, for_a_day());
        let early = starts.then(|| streams.publisher(topic).unwrap());
        if !starts {
            drop(streams.publisher(topic));
        }
        assert_eq!(recorded(&server, topic).trim, Trim::Approx);

        is_failing.store(false, Relaxed);
        let _publisher = early.unwrap_or_else(|| streams.publisher(topic).unwrap());
        wait_until(error, || recorded(&server, topic).trim == Trim::None);
        assert_eq!(recorded(&server, topic).retention, Some(DAY));
        assert_eq!(ignored_settings(topic), [""; 0]);
    }
}

#[test]
fn setting_never_records_an_age_limit_with_the_default_length() {
    let server = server();

    // Columns: the metadata of an unused topic, and the resulting trim mode and age limit.
    let open = "partitions 1 v 1 trim Approx";
    let created = "partitions 1 v 1 trim Approx maxLen 10000 maxHistoryBytes 67108864";
    for (fields, when_full, expected) in [
        (created, "Reject", (Trim::None, Some(DAY))),
        (open, "Reject", (Trim::None, Some(DAY))),
        (created, "DropOldest", (Trim::Approx, None)),
        (open, "DropOldest", (Trim::Approx, None)),
    ] {
        let topic = &unique_topic();
        write_metadata(&server, topic, &format!("{fields} whenFull {when_full}"));
        publish(&service(&server.url(), topic, for_a_day()), topic, 0..1);
        let limits = recorded(&server, topic);
        let actual = (limits.trim, limits.retention);
        assert_eq!(actual, expected, "{fields} {when_full}");
    }
}

#[test]
fn length_of_another_clients_topic_is_chosen_only_if_that_client_recorded_it() {
    let server = server();
    for (fields, is_chosen) in [("partitions 1", false), ("partitions 1 maxLen 10000", true)] {
        let topic = &unique_topic();
        write_metadata(&server, topic, fields);
        publish(&service(&server.url(), topic, unset()), topic, 0..1);
        assert_length_is_chosen(&server, topic, is_chosen);
    }
}

fn write_metadata(server: &PrivateServer, topic: &str, fields: &str) {
    let command = format!("HSET re:m:{{{topic}}} {fields}");
    run_command(server, &Vec::from_iter(command.split(' ')));
}

#[test]
fn default_length_is_not_chosen_by_a_change_and_its_reversal() {
    type Change = fn(AlterTopic) -> AlterTopic;
    let rows: [[Change; 2]; 3] = [
        [|a| a.trim(Trim::None), |a| a.trim(Trim::Approx)],
        [
            |a| a.when_full(WhenFull::DropOldest),
            |a| a.when_full(WhenFull::Reject),
        ],
        [
            |a| a.trim(Trim::None).retention(Some(DAY)),
            |a| a.trim(Trim::Exact).retention(None),
        ],
    ];
    let server = server();
    let admin = connect_admin(&server);
    for changes in rows {
        for (created, is_chosen) in [(unset(), false), (unset().max_len(10_000), true)] {
            let topic = &used_topic(&server, created);
            for change in changes {
                change(admin.alter(topic)).apply().unwrap();
            }
            assert_eq!(recorded(&server, topic).max_history_bytes, None);
            assert_length_is_chosen(&server, topic, is_chosen);
        }
    }
}

#[test]
fn default_length_is_not_chosen_by_rebuilding_lost_metadata() {
    let server = server();
    let topic = &used_topic(&server, unset());
    run_command(&server, &["DEL", &format!("re:m:{{{topic}}}")]);
    publish(&service(&server.url(), topic, unset()), topic, 0..1);
    assert_length_is_chosen(&server, topic, false);
}

/// Only a chosen length allows an age limit, and overrides a larger setting.
#[track_caller]
fn assert_length_is_chosen(server: &PrivateServer, topic: &str, is_chosen: bool) {
    let alter = connect_admin(server).alter(topic).retention(Some(DAY));
    match alter.preview() {
        Ok(preview) => assert!(is_chosen, "{preview}"),
        Err(e) => assert!(!is_chosen && e.to_string().contains("--max-len"), "{e}"),
    }

    let longer = service(&server.url(), topic, unset().max_len(50_000));
    publish(&longer, topic, 0..1);
    assert_eq!(recorded(server, topic).max_len == 10_000, is_chosen);
    alter.apply().unwrap();
}
