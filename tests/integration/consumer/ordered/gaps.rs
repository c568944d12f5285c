//! Detection of messages removed before they were read, and of positions past the end of the
//! stream.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use streamlane::{
    config::{Commit, StartFrom},
    consumer::{ConsumerBuilder, Gap, GapCause, LaneState},
    health::{Cause, PartitionStatus, Status},
    testing::{PrivateServer, eventually},
    *,
};

use crate::support::*;

/// An ID far in the future.
const FUTURE_ID: &str = "9999999999999-0";

fn positions(topic: &str) -> String {
    format!("re:p:{{{topic}}}:c")
}

/// A single-partition consumer that records messages and gap reports.
struct GapRecorder {
    consumer: Consumer,
    seen: Seen<String>,
    gaps: Seen<Gap>,
}

impl GapRecorder {
    fn start(builder: ConsumerBuilder) -> Self {
        let seen = Seen::default();
        let gaps = Seen::<Gap>::default();
        let gap_sink = gaps.clone();
        let builder = builder
            .name("c")
            .block_timeout(SOON)
            .on_gap(move |gap| gap_sink.push(gap.clone()));
        let consumer = recording(builder, &seen).start().unwrap();

        Self {
            consumer,
            seen,
            gaps,
        }
    }

    #[track_caller]
    fn expect_gap(&self) -> Gap {
        let all = self.gaps.wait_for(1);
        assert_eq!(all.len(), 1, "{all:?}");
        all[0].clone()
    }

    fn status(&self) -> PartitionStatus {
        self.consumer.partitions()[0].clone()
    }
}

/// Publishes and consumes `bodies`, asserting that no gap is reported.
#[track_caller]
fn handle(streams: &Streams, topic: &str, bodies: &[&str]) -> Vec<StreamId> {
    let ids = publish_to(streams, topic, 0, bodies);
    let recorder = GapRecorder::start(streams.consumer(topic));
    recorder.seen.wait_for(bodies.len());
    let _ = recorder.consumer.stop();
    assert_eq!(recorder.gaps.len(), 0);
    assert_eq!(recorder.status().since_gap, None);
    ids
}

fn ten() -> Vec<String> {
    numbers(0..10)
}

fn refs(all: &[String]) -> Vec<&str> {
    all.iter().map(String::as_str).collect()
}

type Remove = fn(&PrivateServer, &str, &[StreamId]);

/// Methods of removing entries. Each receives the IDs of the unread entries.
const REMOVALS: [(&str, Remove); 6] = [
    ("maxlen", |s, key, _| {
        s.command(&["XTRIM", key, "MAXLEN", "5"]).unwrap();
    }),
    ("approx", |s, key, _| {
        s.command(&["XTRIM", key, "MAXLEN", "~", "5"]).unwrap();
    }),
    ("minid", |s, key, ids| {
        let min = ids[80].to_string();
        s.command(&["XTRIM", key, "MINID", &min]).unwrap();
    }),
    ("xdel", |s, key, ids| {
        for id in &ids[..7] {
            s.command(&["XDEL", key, &id.to_string()]).unwrap();
        }
        s.command(&["XTRIM", key, "MINID", &ids[3].to_string()])
            .unwrap();
    }),
    ("emptied", |s, key, _| {
        s.command(&["XTRIM", key, "MAXLEN", "0"]).unwrap();
    }),
    ("middle", |s, key, ids| {
        for id in &ids[20..23] {
            s.command(&["XDEL", key, &id.to_string()]).unwrap();
        }
    }),
];

#[test]
fn entries_removed_while_stopped_are_counted_exactly() {
    let server = server();
    let many = numbers(10..100);
    server
        .command(&["CONFIG", "SET", "stream-node-max-entries", "7"])
        .unwrap();

    for (topic, remove) in REMOVALS {
        let streams = open(&server.url(), topic, 1);
        let ids = handle(&streams, topic, &refs(&ten()));
        let unread = publish_to(&streams, topic, 0, &refs(&many));
        remove(&server, &stream_key(topic, 0), &unread);
        let left = server
            .command(&["XLEN", &stream_key(topic, 0)])
            .unwrap()
            .int();
        let first = server
            .command(&[
                "XRANGE",
                &stream_key(topic, 0),
                &format!("({}", ids[9]),
                "+",
            ])
            .unwrap();
        let kept = first.items().len();
        let lost = 90 - kept as u64;
        assert!(lost > 0, "{topic}: {left:?} left");

        let recorder = GapRecorder::start(streams.consumer(topic));
        let gap = recorder.expect_gap();
        assert_eq!(
            (gap.cause, gap.lost),
            (GapCause::Removed, Some(lost)),
            "{gap}"
        );
        assert_eq!(
            (&*gap.topic, &*gap.consumer, gap.partition),
            (topic, "c", 0.into())
        );

        if topic != "middle" {
            assert_eq!(gap.position, ids[9], "{topic}");
            let first = first.items().first().map(|e| e.items()[0].text());
            assert_eq!(gap.first.map(|id| id.to_string()), first, "{topic}");
        }
        recorder.seen.wait_for(kept);
        wait_until("the gap in the partition status", || {
            let s = recorder.status();
            (s.gaps, s.lost) == (1, lost) && s.since_gap.is_some()
        });
        assert_eq!(instance::metric(&streams, "streams.gaps.unknown"), 0);
        wait_until("the gap in the health report", || {
            streams.health().cause == Cause::Lost
        });
        assert_eq!(streams.health().status, Status::Degraded);

        let lines = logged(&[
            "ERROR",
            &format!("event=gap_detected topic={topic} partition=0 consumer=c"),
            &lost.to_string(),
        ]);
        assert_eq!(lines.len(), 1, "{lines:?}");

        // The gap is not reported again, even after a restart.
        publish_to(&streams, topic, 0, &["later"]);
        recorder.seen.wait_for(kept + 1);

        let _ = recorder.consumer.stop();
        assert_eq!(recorder.gaps.len(), 1);
        drop(recorder);
        handle(&streams, topic, &["after"]);
    }
}

#[test]
fn trimming_processed_entries_is_not_a_gap() {
    let server = server();
    let streams = open(&server.url(), "fine", 1);
    handle(&streams, "fine", &refs(&ten()));
    for maxlen in ["4", "0"] {
        server
            .command(&["XTRIM", &stream_key("fine", 0), "MAXLEN", maxlen])
            .unwrap();
        handle(&streams, "fine", &["more"]);
    }

    // Neither is trimming before the first start, nor deleting a processed entry.
    let ids = publish_to(&streams, "fine", 0, &["a", "b", "c"]);
    server
        .command(&["XTRIM", &stream_key("fine", 0), "MAXLEN", "2"])
        .unwrap();

    let gaps = Seen::<Gap>::default();
    let gap_sink = gaps.clone();
    let seen = Seen::default();
    let builder = streams
        .consumer("fine")
        .name("new")
        .start_from(StartFrom::Beginning)
        .on_gap(move |gap| gap_sink.push(gap.clone()));
    let consumer = recording(builder, &seen).start().unwrap();
    assert_eq!(seen.wait_for(2), ["b", "c"]);

    server
        .command(&["XDEL", &stream_key("fine", 0), &ids[1].to_string()])
        .unwrap();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert!(gaps.all().is_empty(), "{:?}", gaps.all());

    let mut warnings = warned("topic=fine partition=0 ");
    warnings.retain(|line| !line.contains("event=trimmed_before_start"));
    assert_eq!(warnings, [""; 0]);
}

#[test]
fn trim_under_slow_consumer_reports_gap() {
    let server = server();
    for (topic, ahead) in [("slow", false), ("slow-ahead", true)] {
        let streams = open(&server.url(), topic, 1);
        let gaps = Seen::<Gap>::default();
        let seen = Seen::<String>::default();
        let gap_sink = gaps.clone();
        let record = seen.clone();
        let hold = Arc::new(AtomicBool::new(true));
        let held = Arc::clone(&hold);
        let bodies = numbers(0..60);
        publish_to(&streams, topic, 0, &refs(&bodies));
        server.command(&["CONFIG", "RESETSTAT"]).unwrap();

        let times = Seen::default();
        let started = times.clone();
        let called = times.clone();
        let consumer = streams
            .consumer(topic)
            .name("c")
            .batch_size(4)
            .read_ahead(ahead)
            .block_timeout(SOON)
            .on_gap(move |gap| gap_sink.push(gap.clone()))
            .on_assigned(move |_| started.push(Instant::now()))
            .handler(move |m| {
                called.push(Instant::now());
                record.push(String::from_utf8_lossy(m.body()).into_owned());
                eventually(6 * WAIT_TIMEOUT, || !held.load(SeqCst));
                Ok(())
            })
            .start()
            .unwrap();

        seen.wait_for(1);
        wait_until("the server to execute the read-ahead", || {
            let stats = server.command(&["INFO", "commandstats"]).unwrap().text();
            !ahead || !stats.contains("cmdstat_xread:calls=1,")
        });

        server
            .command(&["XTRIM", &stream_key(topic, 0), "MAXLEN", "10"])
            .unwrap();

        // Outlast the gap check interval: 2 s, or 100 times the duration of the first check.
        let times = times.all();
        let first_check = times[1] - times[0] + Duration::from_millis(10);
        eventually(Duration::from_millis(2100).max(100 * first_check), || false);

        hold.store(false, SeqCst);
        let expected_lost = 60 - 10 - 4 * (1 + u64::from(ahead));
        let reports = gaps.wait_for(1);
        assert_eq!(reports[0].lost, Some(expected_lost), "{reports:?}");
        assert!(
            reports[0].first.is_some(),
            "the gap should be reported before the lane passes it: {reports:?}"
        );
        let lost = expected_lost;
        seen.wait_for((60 - lost) as usize);
        assert_eq!(seen.all()[(50 - lost) as usize..], bodies[50..]);

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(gaps.len(), 1);
    }
}

#[test]
fn stream_recreated_while_running_is_read_from_start() {
    let server = server();
    for (topic, flush) in [("deleted", false), ("flushed", true)] {
        let streams = open(&server.url(), topic, 1);
        let recorder = GapRecorder::start(streams.consumer(topic));
        publish_to(&streams, topic, 0, &refs(&ten()));
        recorder.seen.wait_for(10);

        let remove: &[&str] = if flush {
            &["FLUSHALL"]
        } else {
            &["DEL", &stream_key(topic, 0)]
        };
        server.command(remove).unwrap();

        // These IDs are below the current position.
        for id in ["1-1", "1-2", "1-3"] {
            server
                .command(&[
                    "XADD",
                    &stream_key(topic, 0),
                    id,
                    "b",
                    id,
                    "t",
                    "T",
                    "k",
                    "",
                ])
                .unwrap();
        }

        let all = recorder.seen.wait_for(13);
        assert_eq!(all[10..], ["1-1", "1-2", "1-3"], "{topic}");
        let gap = recorder.expect_gap();
        assert_eq!((gap.cause, gap.lost), (GapCause::Recreated, None));
        wait_until("the position to be committed", || {
            stored_position(&server, topic, "c", 0) == Some(StreamId::new(1, 3))
        });
        assert_eq!(instance::metric(&streams, "streams.gaps.unknown"), 1);
        let _ = recorder.consumer.stop();
    }
}

#[test]
fn stream_recreated_while_stopped_is_read_from_start() {
    let server = server();
    for (topic, id) in [("recreated-later", "*"), ("recreated-earlier", "5-*")] {
        let streams = open(&server.url(), topic, 1);
        handle(&streams, topic, &refs(&ten()));
        server.command(&["DEL", &stream_key(topic, 0)]).unwrap();
        for n in 0..3 {
            let n = n.to_string();
            server
                .command(&[
                    "XADD",
                    &stream_key(topic, 0),
                    id,
                    "b",
                    &n,
                    "t",
                    "T",
                    "k",
                    "",
                ])
                .unwrap();
        }

        let recorder = GapRecorder::start(streams.consumer(topic));
        assert_eq!(recorder.seen.wait_for(3), ["0", "1", "2"], "{topic}");
        let gap = recorder.expect_gap();
        assert_eq!(
            (gap.cause, gap.lost),
            (GapCause::Recreated, None),
            "{topic}: {gap}"
        );

        recorder.consumer.drain(WAIT_TIMEOUT).unwrap();
        handle(&streams, topic, &["after"]);
    }
}

#[test]
fn gap_is_detected_before_first_processed_message() {
    let server = server();
    let streams = open(&server.url(), "never", 1);
    publish_to(&streams, "never", 0, &["of old"]);
    server
        .command(&["XTRIM", &stream_key("never", 0), "MAXLEN", "0"])
        .unwrap();

    let builder = streams.consumer("never").name("c");
    let consumer = recording(builder.start_from(StartFrom::Beginning), &Seen::default());
    let _ = consumer.start().unwrap().stop();
    publish_to(&streams, "never", 0, &["lost", "lost", "kept"]);
    server
        .command(&["XTRIM", &stream_key("never", 0), "MAXLEN", "1"])
        .unwrap();

    let recorder = GapRecorder::start(streams.consumer("never"));
    assert_eq!(recorder.seen.wait_for(1), ["kept"]);
    let gap = recorder.expect_gap();
    assert_eq!((gap.position, gap.lost), (StreamId::MIN, Some(2)), "{gap}");
}

#[test]
fn xinfo_precedes_first_read_on_each_connection() {
    let server = server();
    let streams = open(&server.url(), "before", 1);
    let recorder = GapRecorder::start(streams.consumer("before"));
    wait_until_running(&recorder.consumer);

    for connects in 2..6 {
        let monitor = Monitor::of(&server);
        for id in connections(&server, "streams-rd") {
            let kill = ["CLIENT", "KILL", "ID", &id.to_string()];
            server.command(&kill).unwrap();
        }
        wait_until("another connection", || {
            recorder.status().connects == connects
        });

        // Ensure that a read follows the reconnect.
        publish_to(&streams, "before", 0, &["x"]);
        recorder.seen.wait_for(connects as usize - 1);
        let commands = monitor.commands(&server, &[]);

        // Background threads also connect, so find the lane's handshake by its client name.
        let mut commands = commands.iter();
        let connected = commands.any(|c| c.iter().any(|w| w.starts_with("streams-rd")));
        let mut words = commands.map(|c| c[0].to_uppercase());
        let first = words.find(|w| w == "XINFO" || w == "XREAD");
        assert_eq!((connected, first.as_deref()), (true, Some("XINFO")));
    }
}

/// A `DUMP` of the stream, including its counters.
struct Backup(Vec<u8>);

impl Backup {
    fn of(server: &PrivateServer, topic: &str) -> Self {
        match server.command(&["DUMP", &stream_key(topic, 0)]).unwrap() {
            streamlane::testing::Reply::Bulk(bytes) => Self(bytes),
            other => panic!("{other:?}"),
        }
    }

    fn restore(&self, server: &PrivateServer, topic: &str) {
        let key = stream_key(topic, 0);
        let args: [&[u8]; 5] = [b"RESTORE", key.as_bytes(), b"0", &self.0, b"REPLACE"];
        assert_eq!(server.command(&args).unwrap().text(), "OK");
    }
}

#[test]
fn lost_stream_tail_causes_no_duplicates() {
    let server = server();
    for (topic, running) in [("tail-running", true), ("tail-stopped", false)] {
        let streams = open(&server.url(), topic, 1);
        let recorder = GapRecorder::start(streams.consumer(topic));
        let kept = publish_to(&streams, topic, 0, &refs(&ten()));
        recorder.seen.wait_for(10);

        let backup = Backup::of(&server, topic);
        let gone = publish_to(&streams, topic, 0, &["x", "y", "z"]);
        recorder.seen.wait_for(13);
        wait_until("the position to be stored", || {
            stored_position(&server, topic, "c", 0) == Some(gone[2])
        });

        let recorder = if running {
            backup.restore(&server, topic);
            recorder
        } else {
            drop(recorder);
            backup.restore(&server, topic);
            GapRecorder::start(streams.consumer(topic))
        };

        let before = recorder.seen.len();
        let gap = recorder.expect_gap();
        wait_until("the resume position to be committed", || {
            stored_position(&server, topic, "c", 0) == Some(gap.resumes_after)
        });
        assert_eq!(
            (gap.cause, gap.position, gap.resumes_after),
            (GapCause::TailLost, gone[2], kept[9]),
            "{gap}"
        );
        let lane = format!("topic={topic} partition=0 consumer=c");
        let lines = |event| logged(&[event, &lane]).len();
        assert_eq!(lines("event=tail_lost"), 1);
        assert_eq!(lines("event=gap_detected"), 0);

        // An ID between the restored tail and the old position, as clock skew can cause after a
        // failover.
        let next = StreamId::new(kept[9].ms(), kept[9].seq() + 1).to_string();
        server
            .command(&[
                "XADD",
                &stream_key(topic, 0),
                &next,
                "b",
                "new",
                "t",
                "T",
                "k",
                "",
            ])
            .unwrap();
        let all = recorder.seen.wait_for(before + 1);
        assert_eq!(all[before..], ["new"]);

        recorder.consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(recorder.seen.len(), before + 1);
    }
}

#[test]
fn restart_from_older_snapshot_causes_no_duplicates() {
    let server = PrivateServer::builder()
        .tcp()
        .config("save \"\"")
        .start()
        .unwrap();
    let streams = open(&server.url(), "older", 1);
    let recorder = GapRecorder::start(streams.consumer("older"));
    let kept = publish_to(&streams, "older", 0, &refs(&ten()));
    wait_until("the position to be stored", || {
        stored_position(&server, "older", "c", 0) == Some(kept[9])
    });

    server.command(&["SAVE"]).unwrap();
    publish_to(&streams, "older", 0, &["x", "y", "z"]);
    recorder.seen.wait_for(13);

    server.kill();
    server.restart().unwrap();
    let gap = recorder.expect_gap();
    assert_eq!(gap.cause, GapCause::Failover, "{gap}");

    publish_to(&streams, "older", 0, &["new"]);
    assert_eq!(recorder.seen.wait_for(14)[13], "new");
    recorder.consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(recorder.seen.len(), 14);
    handle(&streams, "older", &["after"]);
}

#[test]
fn position_past_stream_end_waits_for_reset() {
    let server = server();
    let streams = open(&server.url(), "far", 1);
    handle(&streams, "far", &refs(&ten()));
    server
        .command(&["HSET", &positions("far"), "0", FUTURE_ID])
        .unwrap();

    let recorder = GapRecorder::start(streams.consumer("far"));
    wait_until("the Ahead state", || {
        recorder.status().state == LaneState::Ahead
    });

    let status = recorder.status();
    assert!(
        status.reason.contains("streamlane status"),
        "{}",
        status.reason
    );
    let health = streams.health();
    assert_eq!(
        (health.status, health.cause),
        (Status::Unhealthy, Cause::Stopped)
    );
    publish_to(&streams, "far", 0, &["new"]);

    // Allow several checks, which should reuse the connection.
    eventually(Duration::from_millis(2500), || false);
    assert_eq!((recorder.seen.len(), recorder.gaps.len()), (0, 0));
    assert_eq!(recorder.status().connects, 1);
    assert_eq!(
        logged(&["ERROR", "topic=far partition=0 consumer=c"]).len(),
        1
    );
    assert_eq!(
        stored_position(&server, "far", "c", 0),
        Some(FUTURE_ID.parse().unwrap()),
        "the position is left for the operator"
    );

    // A reset resolves it.
    server
        .command(&["HSET", &positions("far"), "__reset:0", "0-0"])
        .unwrap();
    assert_eq!(recorder.seen.wait_for(11)[10], "new");
    wait_until_running(&recorder.consumer);
    assert_eq!(recorder.gaps.len(), 0);
    assert_eq!(streams.health().status, Status::Healthy);
}

#[test]
fn gap_without_ordinal_is_a_warning_but_does_not_affect_health() {
    let server = server();
    let streams = open(&server.url(), "peer", 1);
    let ids = handle(&streams, "peer", &refs(&ten()));

    // Another implementation commits a position without an ordinal.
    server
        .command(&["HSET", &positions("peer"), "0", &ids[5].to_string()])
        .unwrap();
    server
        .command(&["XTRIM", &stream_key("peer", 0), "MAXLEN", "2"])
        .unwrap();
    let recorder = GapRecorder::start(streams.consumer("peer"));
    assert_eq!(recorder.seen.wait_for(2), ["8", "9"]);

    let gap = recorder.expect_gap();
    assert_eq!((gap.cause, gap.lost), (GapCause::Uncounted, None));
    let status = recorder.status();
    assert_eq!((status.gaps, status.lost), (0, 0));
    assert_eq!(instance::metric(&streams, "streams.gaps.unknown"), 1);
    assert_eq!(streams.health().status, Status::Healthy);
    assert_eq!(
        logged(&[
            "WARN",
            "event=gap_possible topic=peer partition=0 consumer=c",
            "may or may not"
        ])
        .len(),
        1
    );
    assert_eq!(warned("topic=peer partition=0 consumer=c").len(), 1);

    // Later gaps are counted again.
    let _ = recorder.consumer.stop();
    publish_to(&streams, "peer", 0, &["lost", "kept"]);
    server
        .command(&["XTRIM", &stream_key("peer", 0), "MAXLEN", "1"])
        .unwrap();
    let recorder = GapRecorder::start(streams.consumer("peer"));
    assert_eq!(recorder.expect_gap().lost, Some(1));
}

#[test]
fn deleted_positions_are_restored_from_memory() {
    let server = server();
    for (topic, commit) in [("pos-async", Commit::Interval), ("pos-sync", Commit::Batch)] {
        let streams = open(&server.url(), topic, 1);
        let recorder = GapRecorder::start(streams.consumer(topic).commit(commit));
        let ids = publish_to(&streams, topic, 0, &refs(&ten()));
        wait_until("the position to be committed", || {
            stored_position(&server, topic, "c", 0) == Some(ids[9])
        });

        let meta = positions(topic) + ":meta";
        server.command(&["DEL", &positions(topic), &meta]).unwrap();
        wait_until("the position to be restored", || {
            stored_position(&server, topic, "c", 0) == Some(ids[9])
        });
        wait_until("the ordinal to be restored", || {
            let ordinal = server.command(&["HGET", &meta, "0:ordinal"]).unwrap();
            ordinal.text() == format!("{} 10", ids[9])
        });

        let lines = logged(&[
            "ERROR",
            &format!("topic={topic} partition=0 consumer=c"),
            "event=position_deleted",
        ]);
        assert_eq!(lines.len(), 1, "{lines:?}");

        let _ = recorder.consumer.stop();
        assert_eq!(recorder.gaps.len(), 0);
    }
}

#[test]
fn missing_position_hash_at_start_logs_error() {
    let server = server();
    let streams = open(&server.url(), "pos-gone", 1);
    handle(&streams, "pos-gone", &refs(&ten()));
    server.command(&["DEL", &positions("pos-gone")]).unwrap();
    let recorder = GapRecorder::start(streams.consumer("pos-gone"));
    assert_eq!(recorder.seen.wait_for(10), ten());
    let lines = logged(&[
        "ERROR",
        "re:p:{pos-gone}:c",
        "event=position_lost",
        "start_from=beginning",
    ]);
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert_eq!(recorder.gaps.len(), 0);
    drop(recorder);

    // A new consumer has no positions to lose.
    recording(streams.consumer("pos-gone").name("other"), &Seen::default())
        .start()
        .unwrap()
        .drain(WAIT_TIMEOUT)
        .unwrap();
    assert!(warned("re:p:{pos-gone}:other").is_empty());
}

#[test]
fn stream_ttl_logs_warning_and_expiry_reports_gap() {
    let server = server();
    let streams = open(&server.url(), "mortal", 1);
    let ids = publish_to(&streams, "mortal", 0, &["0"]);
    server
        .command(&["PEXPIRE", &stream_key("mortal", 0), "3000"])
        .unwrap();

    let recorder = GapRecorder::start(streams.consumer("mortal"));
    recorder.seen.wait_for(1);
    wait_until("a warning", || {
        !logged(&[
            "WARN",
            "topic=mortal partition=0 consumer=c",
            "event=stream_has_ttl",
            "PERSIST",
        ])
        .is_empty()
    });
    let gap = recorder.expect_gap();
    assert_eq!((gap.cause, gap.position), (GapCause::Recreated, ids[0]));

    publish_to(&streams, "mortal", 0, &["1"]);
    assert_eq!(recorder.seen.wait_for(2), ["0", "1"]);
    assert_eq!(
        logged(&[
            "WARN",
            "topic=mortal partition=0 consumer=c",
            "event=stream_has_ttl"
        ])
        .len(),
        1
    );
}

/// The number of lost messages is unknown, because the counters expire with the stream.
#[test]
fn stream_expiry_under_slow_consumer_reports_gap() {
    let server = server();
    let streams = open(&server.url(), "expires38", 1);
    let builder = streams
        .consumer("expires38")
        .batch_size(1)
        .read_ahead(false);
    let seen = Seen::default();
    let gaps = Seen::<Gap>::default();
    let all = seen.clone();
    let gap_sink = gaps.clone();
    let builder = builder
        .name("c")
        .block_timeout(SOON)
        .on_gap(move |gap| gap_sink.push(gap.clone()));
    let consumer = builder.handler(move |m: &Message<'_>| {
        all.push(String::from_utf8_lossy(m.body()).into_owned());
        std::thread::sleep(Duration::from_millis(150));
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);

    // The backlog lasts longer than the wait for the warning.
    let bodies = numbers(0..150);
    let ids = publish_to(&streams, "expires38", 0, &refs(&bodies));
    seen.wait_for(2);

    let key = stream_key("expires38", 0);
    server.command(&["EXPIRE", &key, "3600"]).unwrap();
    wait_until("a warning", || {
        !logged(&[
            "WARN",
            "topic=expires38 partition=0 consumer=c",
            "event=stream_has_ttl",
            "PERSIST",
        ])
        .is_empty()
    });

    server.command(&["PEXPIRE", &key, "1"]).unwrap();
    let gap = gaps.wait_for(1)[0].clone();
    assert_eq!(gap.cause, GapCause::Recreated);
    let handled = seen.len();
    assert!(
        (2..ids.len()).contains(&handled),
        "the stream should expire mid-backlog"
    );
    let reported = (gap.position, gap.lost);
    assert_eq!(reported, (ids[handled - 1], None), "{gap:?}");

    publish_to(&streams, "expires38", 0, &["later"]);
    wait_until("the new message", || {
        seen.all().last().is_some_and(|b| b == "later")
    });
    assert_eq!(seen.len(), handled + 1);
    let left = server.command(&["PTTL", &key]).unwrap();
    assert_eq!(left.int(), Some(-1), "the new stream has no TTL");
    assert_eq!(gaps.len(), 1);
}

#[test]
fn future_ids_are_consumed_normally() {
    let server = server();
    let streams = open(&server.url(), "future", 1);
    let add = |id: &str| {
        server
            .command(&[
                "XADD",
                &stream_key("future", 0),
                id,
                "b",
                id,
                "t",
                "T",
                "k",
                "",
            ])
            .unwrap()
    };

    let recorder = GapRecorder::start(streams.consumer("future"));
    add("9999999999999-5");
    recorder.seen.wait_for(1);

    publish_to(&streams, "future", 0, &["next"]);
    assert_eq!(recorder.seen.wait_for(2)[1], "next");
    add("18446744073709551615-18446744073709551615");
    recorder.seen.wait_for(3);

    let _ = recorder.consumer.stop();
    drop(recorder);

    // After a restart the position is still valid, even if the stream is empty.
    for _ in 0..2 {
        let recorder = GapRecorder::start(streams.consumer("future"));
        wait_until_running(&recorder.consumer);
        recorder.consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!((recorder.seen.len(), recorder.gaps.len()), (0, 0));
        server
            .command(&["XTRIM", &stream_key("future", 0), "MAXLEN", "0"])
            .unwrap();
    }
}

#[test]
fn denied_xinfo_warns_once_and_reading_continues() {
    let server = server();
    let streams = open(&server.url(), "blind", 1);
    publish_to(&streams, "blind", 0, &["0"]);
    let user = [
        "ACL", "SETUSER", "blind", "on", ">pw", "~*", "+@all", "-xinfo",
    ];
    server.command(&user).unwrap();

    let url = server.url().replace("://", "://blind:pw@");
    let streams = open(&url, "blind", 1);
    let recorder = GapRecorder::start(streams.consumer("blind"));
    recorder.seen.wait_for(1);
    eventually(Duration::from_millis(2500), || false);

    publish_to(&streams, "blind", 0, &["1"]);
    assert_eq!(recorder.seen.wait_for(2), ["0", "1"]);
    let mut lines = warned("topic=blind partition=0 consumer=c");

    // The lag sampler logs its own warning.
    lines.retain(|l| !l.contains("event=lag_sample_"));
    assert_eq!(lines.len(), 1, "{lines:?}");
    assert!(lines[0].contains("event=gap_detection_unavailable") && lines[0].contains("NOPERM"));
    assert_eq!(recorder.status().connects, 1);
}

/// The old, higher position must not be flushed while `on_gap` is still running.
#[test]
fn rewound_position_is_kept_during_slow_on_gap_hook() {
    let server = server();
    let streams = open(&server.url(), "backwards", 1);
    let seen = Seen::default();
    let interval = Duration::from_secs(2);
    let hook_calls = Seen::default();
    let hook_sink = hook_calls.clone();
    let builder = streams.consumer("backwards").name("c").block_timeout(SOON);
    let builder = builder.commit_interval(interval).on_gap(move |_| {
        hook_sink.push(());
        std::thread::sleep(interval + interval / 2);
    });
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until_running(&consumer);

    let key = stream_key("backwards", 0);
    let add = |id: &str, body: &str| {
        let add = ["XADD", &key, id, "b", body, "t", "T", "k", ""];
        server.command(&add).unwrap();
    };
    add("500-0", "old");
    seen.wait_for(1);

    let another = "redis.call('DEL', KEYS[1]); \
                   redis.call('XADD', KEYS[1], '100-0', 'b', 'new', 't', 'T', 'k', '')";
    server.command(&["EVAL", another, "1", &key]).unwrap();
    for id in connections(&server, "streams-rd:backwards") {
        let kill = ["CLIENT", "KILL", "ID", &id.to_string()];
        server.command(&kill).unwrap();
    }
    hook_calls.wait_for(1);

    add("200-0", "more");
    wait_until("the remaining messages", || {
        seen.all().contains(&"more".to_owned())
    });
    let end = "200-0".parse().ok();
    wait_until("the position to be committed", || {
        stored_position(&server, "backwards", "c", 0) == end
    });

    let _ = consumer.stop();
    assert_eq!(stored_position(&server, "backwards", "c", 0), end);
}
