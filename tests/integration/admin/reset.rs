//! Position resets and raw sessions through the admin API.

use std::{
    cmp::Ordering,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use streamlane::{
    admin::reset::{PartitionPreview, ResetPreview, ResetTo},
    config::{Commit, StartFrom},
    state::Command,
    testing::PrivateServer,
    *,
};

use crate::support::*;

const MINUTE: u64 = 60_000;
const ADMIN: &str = "6f72616e-6765-4164-6d69-6e5265736574";

fn id(n: u64) -> StreamId {
    StreamId::new(PAST_MS + n * MINUTE, 0)
}

fn timestamp(n: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(PAST_MS + n * MINUTE)
}

fn add(server: &PrivateServer, key: &str, range: std::ops::Range<u64>) {
    for n in range {
        let id = id(n).to_string();
        let body = n.to_string();
        server
            .command(&["XADD", key, &id, "b", &body, "t", "T", "k", ""])
            .unwrap();
    }
}

/// Creates a single-partition topic with `n` entries.
fn filled(server: &PrivateServer, topic: &str, n: u64) -> Streams {
    let streams = open(&server.url(), topic, 1);
    streams
        .publisher(topic)
        .unwrap()
        .publish("k", "T", "")
        .unwrap();
    let key = format!("re:s:{{{topic}}}:0");
    server.command(&["DEL", &key]).unwrap();
    add(server, &key, 0..n);
    streams
}

fn set_position(server: &PrivateServer, topic: &str, position: StreamId) {
    server
        .command(&["HSET", &positions_key(topic), "0", &position.to_string()])
        .unwrap();
}

fn fields(server: &PrivateServer, key: &str) -> Vec<String> {
    let all = server.command(&["HGETALL", key]).unwrap();
    let mut pairs: Vec<_> = all
        .items()
        .chunks(2)
        .map(|pair| format!("{} {}", pair[0].text(), pair[1].text()))
        .collect();
    pairs.sort();
    pairs
}

#[track_caller]
fn single_partition(preview: &ResetPreview) -> &PartitionPreview {
    assert_eq!(preview.partitions.len(), 1);
    &preview.partitions[0]
}

/// Drains the topic and returns the processed bodies.
#[track_caller]
fn run(streams: &Streams, topic: &str) -> Vec<String> {
    let seen = Seen::default();
    recording(streams.consumer(topic).name("c"), &seen)
        .start()
        .unwrap()
        .drain(WAIT_TIMEOUT)
        .unwrap();
    seen.all()
}

#[test]
fn reset_to_date_previews_and_replays_entries() {
    let server = server();
    let streams = filled(&server, "dated", 60);
    assert_eq!(run(&streams, "dated"), numbers(0..60));

    let reset = streams
        .admin()
        .reset("dated", "c", ResetTo::Date(timestamp(30)));
    let before = fields(&server, &positions_key("dated"));
    let preview = reset.preview().unwrap();
    let p = single_partition(&preview);
    assert_eq!(p.target.cmp(&p.from), Ordering::Less);
    assert_eq!((p.current, p.from), (Some(id(59)), id(59)));
    assert_eq!(p.target, id(30).before());
    assert_eq!((p.entries, p.exact, p.length), (30, true, 60));
    assert_eq!((p.oldest, p.newest), (Some(id(0)), Some(id(59))));
    assert!(!preview.any_target_trimmed() && p.owner.is_none());
    assert_eq!(preview.total_to_reprocess(), 30);
    assert_eq!(preview.total_to_skip(), 0);

    let text = preview.to_string();
    assert!(
        text.starts_with("reset dated / c  from 2023-11-14T22:43:20.000Z\n"),
        "{text}"
    );
    assert_eq!(
        fields(&server, &positions_key("dated")),
        before,
        "a preview must not write"
    );

    assert_eq!(
        reset.repeat().apply().unwrap().targets,
        [(0, id(30).before())]
    );
    assert_eq!(
        warned("consumer reset requested (event=admin_change topic=dated consumer=c ").len(),
        1
    );
    assert_eq!(
        run(&streams, "dated"),
        numbers(30..60),
        "replayed at the next start"
    );
    assert_eq!(run(&streams, "dated"), numbers(0..0), "replayed only once");
}

#[test]
fn reset_writes_redis_events_format() {
    let server = server();
    let streams = open(&server.url(), "written", 3);
    let ids: Vec<_> = (0..3)
        .map(|p| publish_to(&streams, "written", p, &["a", "b"]))
        .collect();
    set_position(&server, "written", ids[0][0]);

    let admin = streams.admin();
    let one = admin
        .reset("written", "c", ResetTo::End)
        .discard()
        .partition(1);
    assert_eq!(one.apply().unwrap().targets, [(1, ids[1][1])]);

    let now = fields(&server, &positions_key("written"));
    assert_eq!(
        now[0],
        format!("0 {}", ids[0][0]),
        "partition 0 is unchanged"
    );
    assert_eq!(now[1], format!("1 {}|{ADMIN}", ids[1][1]));

    let marker = now[2]
        .strip_prefix(&format!("__reset:1 {}|", ids[1][1]))
        .unwrap();
    assert!(marker.len() == 33 && marker.ends_with("+00:00"), "{marker}");
    assert_eq!(now.len(), 3);
    let meta = fields(&server, "re:p:{written}:c:meta");
    assert_eq!(
        meta,
        [
            format!("1:forward {}|{marker}", ids[1][1]),
            format!("1:instanceId {ADMIN}"),
            format!("1:ordinal {} 2", ids[1][1]),
            format!("1:updatedUtc {marker}")
        ]
    );

    let all = admin
        .reset("written", "c", ResetTo::Start)
        .repeat()
        .apply()
        .unwrap()
        .targets;
    assert_eq!(all, [0, 1, 2].map(|p| (p, StreamId::MIN)));
    let now = fields(&server, &positions_key("written"));
    assert_eq!(now.len(), 6, "{now:?}");

    let markers: Vec<_> = now.iter().filter_map(|f| f.split_once(" 0-0|")).collect();
    let times: Vec<_> = markers
        .iter()
        .filter(|(f, _)| f.starts_with("__"))
        .collect();
    assert!(
        times.len() == 3 && times.iter().all(|(_, t)| *t == times[0].1),
        "all markers share one timestamp"
    );

    let seen = Seen::default();
    let consumer = recording(streams.consumer("written").name("c"), &seen)
        .start()
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), 6);
}

#[test]
fn preview_counts_entries_up_to_limit() {
    let server = server();
    let streams = filled(&server, "counted", 3000);
    set_position(&server, "counted", id(2500));
    let gone: Vec<String> = (100..1100).step_by(2).map(|n| id(n).to_string()).collect();
    let mut cmd = vec!["XDEL", "re:s:{counted}:0"];
    cmd.extend(gone.iter().map(String::as_str));
    server.command(&cmd).unwrap();
    let admin = streams.admin();

    let count = |to, cap| {
        let reset = admin.reset("counted", "c", to).count_limit(cap);
        let preview = reset.preview().unwrap();
        let p = single_partition(&preview);
        (p.target.cmp(&p.from), p.entries, p.exact)
    };
    let none = Ordering::Equal;
    let rewind = Ordering::Less;
    let skip = Ordering::Greater;

    // Every second entry in 100..1100 is deleted; 275 of those follow entry 549.
    assert_eq!(count(ResetTo::Id(id(549)), 0), (rewind, 1951 - 275, true));
    assert_eq!(count(ResetTo::Start, 0), (rewind, 2501 - 500, true));
    assert_eq!(count(ResetTo::End, 0), (skip, 499, true));
    assert_eq!(count(ResetTo::Id(id(2500)), 0), (none, 0, true));
    assert_eq!(count(ResetTo::Id(id(549)), 1200), (rewind, 1200, false));
    assert_eq!(
        count(ResetTo::End, 499),
        (skip, 499, true),
        "exact when the count equals the limit"
    );
    assert_eq!(count(ResetTo::End, 498), (skip, 498, false));
    let limited = admin.reset("counted", "c", ResetTo::End).count_limit(498);
    let text = limited.preview().unwrap().to_string();
    assert!(text.contains("skip at least 498 of 2500"), "{text}");

    // A target past the end is clamped to the last entry.
    for to in [ResetTo::Id(id(5000)), ResetTo::Date(timestamp(1_000_000))] {
        let preview = admin.reset("counted", "c", to).preview().unwrap();
        assert_eq!(single_partition(&preview).target, id(2999), "{to:?}");
    }
}

#[test]
fn preview_reports_trimmed_entries() {
    let server = server();
    let streams = filled(&server, "trimmed", 40);
    set_position(&server, "trimmed", id(39));
    let admin = streams.admin();
    let preview = |to| admin.reset("trimmed", "c", to).preview().unwrap();
    assert!(
        !preview(ResetTo::Start).any_target_trimmed(),
        "nothing is trimmed yet"
    );

    server
        .command(&["XTRIM", "re:s:{trimmed}:0", "MAXLEN", "10"])
        .unwrap();
    let older = preview(ResetTo::Date(timestamp(5)));
    let p = single_partition(&older);
    assert!(p.target_trimmed && p.oldest == Some(id(30)) && p.entries == 10);
    assert!(older.to_string().contains("were trimmed"), "{older}");
    assert!(preview(ResetTo::Start).any_target_trimmed());

    for inside in [
        ResetTo::Date(timestamp(30)),
        ResetTo::Id(id(35)),
        ResetTo::End,
    ] {
        assert!(!preview(inside).any_target_trimmed(), "{inside:?}");
    }
}

#[test]
fn preview_reports_assumed_position_when_none_is_stored() {
    let server = server();
    let streams = filled(&server, "unstored", 4);
    let reset = streams
        .admin()
        .reset("unstored", "c", ResetTo::Id(id(0)))
        .create();
    let preview = reset.preview().unwrap();
    let p = single_partition(&preview);
    assert_eq!((p.target.cmp(&p.from), p.entries), (Ordering::Greater, 1));
    assert!(
        preview.to_string().contains("current (none, assuming 0-0)"),
        "{preview}"
    );

    let preview = reset
        .clone()
        .when_missing(StartFrom::Now)
        .preview()
        .unwrap();
    let p = single_partition(&preview);
    assert_eq!((p.target.cmp(&p.from), p.entries), (Ordering::Less, 3));
    assert_eq!((p.current, p.from), (None, id(3)));
    let other = StartFrom::Timestamp(std::time::UNIX_EPOCH);
    let e = reset.when_missing(other).preview().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
}

#[test]
fn a_reset_that_the_consumer_would_ignore_is_refused() {
    let server = server();
    let streams = filled(&server, "stateless", 1);
    let builder = streams
        .consumer("stateless")
        .name("c")
        .commit(Commit::Never)
        .start_from(StartFrom::Now);
    drop(recording(builder, &Seen::default()).start().unwrap());

    let reset = streams.admin().reset("stateless", "c", ResetTo::Start);
    assert_eq!(
        reset.force().apply().unwrap_err().kind(),
        ErrorKind::Argument
    );
}

#[test]
fn reset_discovers_topic_layout_from_server() {
    let server = server();
    // This client has no settings for the topics.
    let streams = Streams::connect(server.url()).unwrap();
    let admin = streams.admin();
    let end = |topic: &str| admin.reset(topic, "c", ResetTo::End).create();
    let e = end("nowhere").apply().unwrap_err();
    assert!(
        e.kind() == ErrorKind::NotFound && e.to_string().contains("does not exist"),
        "{e}"
    );

    server
        .command(&["HSET", "re:m:{spread}", "partitions", "2"])
        .unwrap();
    for p in 0..2 {
        add(&server, &format!("re:s:spread:{p}"), 0..3 + p);
    }
    assert_eq!(
        end("spread").apply().unwrap().targets,
        [(0, id(2)), (1, id(3))]
    );

    server
        .command(&["HSET", "re:m:{tagged}", "partitions", "2"])
        .unwrap();
    add(&server, "re:s:{tagged}:0", 0..3);
    let e = end("tagged").apply().unwrap_err();
    assert!(
        e.kind() == ErrorKind::Config && e.to_string().contains("re:s:{tagged}:1"),
        "{e}"
    );
    assert_eq!(
        fields(&server, &positions_key("tagged")),
        [""; 0],
        "nothing is written"
    );
    assert_eq!(
        end("tagged").partition(0).apply().unwrap().targets,
        [(0, id(2))]
    );
    let e = end("tagged").partition(9).apply().unwrap_err();
    assert!(e.to_string().contains("partition 9 does not exist"), "{e}");

    for (topic, consumer) in [
        ("", "c"),
        ("a{b", "c"),
        ("tagged", ""),
        ("tagged", "c:meta"),
    ] {
        let e = admin
            .reset(topic, consumer, ResetTo::Start)
            .apply()
            .unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Argument, "{e}");
    }

    // The end of an emptied stream is its last generated ID.
    server
        .command(&["XTRIM", "re:s:{tagged}:0", "MAXLEN", "0"])
        .unwrap();
    assert_eq!(
        end("tagged").partition(0).apply().unwrap().targets,
        [(0, id(2))]
    );
}

#[test]
fn reset_of_owned_partition_requires_force() {
    let server = server();
    let streams = open(&server.url(), "owned", 2);
    for p in 0..2 {
        publish_to(&streams, "owned", p, &["a"]);
    }

    let owner = "11c7db43-78ec-ec85-be43-a32aea5fd96e|svc-1";
    server
        .command(&["HSET", "re:o:{owned}:c", "1", owner])
        .unwrap();
    let reset = streams.admin().reset("owned", "c", ResetTo::Start);
    let e = reset.apply().unwrap_err();
    assert_eq!(
        (e.kind(), e.outcome()),
        (ErrorKind::Argument, Outcome::NotApplied)
    );

    for text in ["topic=owned", "--force", owner] {
        assert!(e.to_string().contains(text), "{e}");
    }
    assert_eq!(
        fields(&server, &positions_key("owned")),
        [""; 0],
        "nothing is written"
    );

    let preview = reset.preview().unwrap();
    assert_eq!(preview.partitions[0].owner, None);
    assert_eq!(preview.partitions[1].owner.as_deref(), Some(owner));
    assert!(preview.to_string().contains("Warning:"), "{preview}");
    assert_eq!(
        reset.clone().partition(0).apply().unwrap().targets,
        [(0, StreamId::MIN)]
    );
    assert_eq!(reset.force().apply().unwrap().targets.len(), 2);
    assert_eq!(
        stored_position(&server, "owned", "c", 1),
        Some(StreamId::MIN)
    );
}

/// Each reset must take effect exactly once, although it races with frequent commits.
#[test]
fn forced_reset_is_not_overwritten_by_concurrent_commits() {
    let server = server();
    for (topic, commit) in [
        ("hurried", Commit::Interval),
        ("hurried-sync", Commit::Message),
    ] {
        let streams = open(&server.url(), topic, 1);
        let bodies: Vec<String> = (0..50).map(|n| n.to_string()).collect();
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        publish_to(&streams, topic, 0, &bodies);
        let seen = Seen::default();
        let record = seen.clone();
        let builder = streams.consumer(topic).name("c");
        let builder = builder
            .commit(commit)
            .commit_interval(Duration::from_millis(2));
        let consumer = builder
            .handler_factory(move |_| {
                let record = record.clone();
                move |m: &Message<'_>| -> HandlerResult {
                    record.push(String::from_utf8_lossy(m.body()).into_owned());
                    std::thread::sleep(Duration::from_millis(1));
                    Ok(())
                }
            })
            .start()
            .unwrap();

        let reset = streams
            .admin()
            .reset(topic, "c", ResetTo::Start)
            .repeat()
            .force();
        for round in 0..10 {
            // Some resets arrive mid-stream and some at the end.
            seen.wait_for((round + 1) * 20);
            let handled = seen.len();
            reset.apply().unwrap();
            wait_until("the reset to take effect", || {
                seen.all()[handled..].contains(&"0".into())
            });
        }

        let last = seen.len();
        wait_until("the last replay to end", || {
            seen.all()[last - 1..].contains(&"49".into())
        });
        consumer.drain(WAIT_TIMEOUT).unwrap();
        let stopped = consumer.stop();
        assert_eq!(
            stored_position(&server, topic, "c", 0),
            Some(stopped.positions[0])
        );

        let all = seen.all();
        let replays = all.iter().filter(|b| *b == "0").count();
        assert_eq!(replays, 11, "the initial pass plus one per reset");
        assert!(
            all.ends_with(&numbers(0..50)),
            "the last replay is complete"
        );
        assert_eq!(
            fields(&server, &positions_key(topic)).len(),
            1,
            "no marker is left"
        );
    }
}

#[test]
fn session_runs_commands_and_recovers_from_errors() {
    let server = server();
    let mut session = open(&server.url(), "asked", 1).admin().session().unwrap();
    let set = Command::new("SET").key("some key").arg("a value");
    let get = Command::new("GET").key("some key");
    assert_eq!(
        session.call(&set, WAIT_TIMEOUT).unwrap().text(),
        Some(&b"OK"[..])
    );

    let refused = session
        .call(&Command::new("XLEN").key("some key"), WAIT_TIMEOUT)
        .unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Server);
    assert!(refused.to_string().contains("WRONGTYPE"), "{refused}");
    let all = [
        get.clone(),
        Command::new("XLEN").key("some key"),
        Command::new("DBSIZE"),
    ];
    let replies = session.call_all(&all, WAIT_TIMEOUT).unwrap();
    assert_eq!(replies[0].as_ref().unwrap().text(), Some(&b"a value"[..]));
    assert!(replies[1].is_err());
    assert_eq!(replies[2].as_ref().unwrap().int(), Some(1));

    for name in ["monitor", "SUBSCRIBE", "client", "SELECT", ""] {
        let refused = session.call(&Command::new(name), WAIT_TIMEOUT).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Argument, "{name}: {refused}");
    }

    let wait = Command::new("BLPOP").key("nothing").arg(30);
    let late = session.call(&wait, Duration::from_millis(50)).unwrap_err();
    assert!(late.is_retryable(), "{late}");

    // A late reply must not be matched to the next command.
    let answer = session.call(&get, WAIT_TIMEOUT).unwrap();
    assert_eq!(answer.text(), Some(&b"a value"[..]));
}

#[test]
fn created_consumer_reads_partitions_added_before_its_first_start() {
    // A partition that existed, but was not reset, still follows `start_from`.
    for (to, only, start_from, expected) in [
        (ResetTo::End, None, StartFrom::Now, &["0", "1", "2"][..]),
        (
            ResetTo::Start,
            None,
            StartFrom::Timestamp(timestamp(9)),
            &["0", "1", "2"],
        ),
        (ResetTo::End, Some(0), StartFrom::Now, &["0", "2"]),
    ] {
        let server = server();
        let mut reset = admin_with_topic(&server, "t", 2).reset("t", "c", to);
        if let Some(partition) = only {
            reset = reset.partition(partition);
        }
        reset.create().apply().unwrap();

        grow_topic(&server, "t", 3);
        for (partition, n) in (0..3).zip(0..) {
            add(&server, &stream_key("t", partition), n..n + 1);
        }

        let seen = Seen::default();
        let streams = Streams::connect(server.url()).unwrap();
        let builder = streams.consumer("t").name("c").start_from(start_from);
        let consumer = recording(builder, &seen).start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(sorted(seen.all()), expected, "{to:?} {only:?}");
    }
}

#[test]
fn reset_succeeds_at_maxmemory() {
    let server = server();
    let admin = admin_with_topic(&server, "t", 3);
    run_command(&server, &["HSET", "re:c:{t}", "queue", "group"]);
    for partition in 0..3 {
        add(&server, &stream_key("t", partition), 0..3);
    }
    // Partition 2 has lost its group.
    for key in [0, 1].map(|p| stream_key("t", p)) {
        run_command(&server, &["XGROUP", "CREATE", &key, "queue", "0"]);
        run_command(
            &server,
            &[
                "XREADGROUP",
                "GROUP",
                "queue",
                "m",
                "COUNT",
                "1",
                "STREAMS",
                &key,
                ">",
            ],
        );
    }
    run_command(&server, &["CONFIG", "SET", "maxmemory", "1"]);

    for (reset, target) in [
        (
            admin.reset("t", "queue", ResetTo::Id(id(1))).keep_pending(),
            id(1),
        ),
        (
            admin.reset("t", "queue", ResetTo::End).drop_pending(),
            id(2),
        ),
        (admin.reset("t", "new", ResetTo::End).create(), id(2)),
    ] {
        let reset = reset.discard().force();
        reset.apply().unwrap();

        let partitions = reset.preview().unwrap().partitions;
        let positions: Vec<_> = partitions.iter().map(|p| p.current).collect();
        assert_eq!(positions, [Some(target); 3]);
    }
}

#[test]
fn copy_of_a_reset_consumer_succeeds_at_maxmemory() {
    let server = server();
    let admin = admin_with_topic(&server, "t", 2);
    run_command(&server, &["HSET", "re:c:{t}", "queue", "group"]);
    run_command(&server, &["HSET", "re:c:{t}", "ordered", "positions"]);
    for key in [0, 1].map(|p| stream_key("t", p)) {
        add(&server, &key, 0..3);
        run_command(&server, &["XGROUP", "CREATE", &key, "queue", "0"]);
    }
    run_command(&server, &["CONFIG", "SET", "maxmemory", "1"]);

    for (from, to) in [("ordered", "a"), ("queue", "b")] {
        let reset = admin.reset("t", from, ResetTo::Id(id(1)));
        reset.discard().apply().unwrap();
        admin.copy_consumer("t", from, to).apply().unwrap();

        let copied = admin.copy_consumer("t", to, "unused").preview().unwrap();
        assert_eq!(copied.positions, [Some(id(1)); 2], "{from}");
    }
}
