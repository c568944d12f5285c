//! Reset markers: the partition owner applies a marker while running or at its next start, then
//! deletes it.

use std::{
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use streamlane::{
    config::{Commit, OnError, StartFrom},
    consumer::{ConsumerBuilder, LaneState},
    testing::{Aof, PrivateServer},
    *,
};

use crate::support::*;

/// Several poll intervals, for checking that something does not happen.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// Instance ID of an external tool.
const TOOL_INSTANCE: &str = "11c7db43-78ec-ec85-be43-a32aea5fd96e";

fn get(server: &PrivateServer, topic: &str, field: &str) -> String {
    server
        .command(&["HGET", &positions_key(topic), field])
        .unwrap()
        .text()
}

fn set_marker(server: &PrivateServer, topic: &str, partition: u32, value: &str) {
    let field = format!("__reset:{partition}");
    server
        .command(&["HSET", &positions_key(topic), &field, value])
        .unwrap();
}

#[track_caller]
fn wait_until_cleared(server: &PrivateServer, topic: &str) {
    wait_until("the marker to be deleted", || {
        get(server, topic, "__reset:0").is_empty()
    });
}

fn filled(server: &PrivateServer, topic: &str, n: u32) -> (Streams, Vec<StreamId>) {
    let streams = open(&server.url(), topic, 1);
    let bodies = numbers(0..n);
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    let ids = publish_to(&streams, topic, 0, &bodies);
    (streams, ids)
}

/// Returns a builder that polls for markers frequently.
fn quick(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("c");
    builder.commit_interval(SOON)
}

#[test]
fn running_consumer_applies_reset_marker() {
    let server = server();
    for (topic, commit) in [
        ("live-async", Commit::Interval),
        ("live-sync", Commit::Batch),
        ("live-message", Commit::Message),
    ] {
        let (streams, ids) = filled(&server, topic, 20);
        let seen = Seen::default();
        let builder = quick(&streams, topic).commit(commit);

        // The reset must interrupt a blocking read.
        let consumer = recording(builder.block_timeout(Duration::from_secs(15)), &seen)
            .start()
            .unwrap();
        seen.wait_for(20);
        wait_until("the position to be stored", || {
            stored_position(&server, topic, "c", 0) == Some(ids[19])
        });

        // Like other RedisEvents tools, write the marker and the position. A separate write of the
        // position could arrive after the replay and overwrite its commit.
        let marker = format!("{}|2026-11-29T20:21:00.1945215+00:00", ids[9]);
        let position = format!("{}|{TOOL_INSTANCE}", ids[9]);
        let key = positions_key(topic);
        run_command(
            &server,
            &["HSET", &key, "__reset:0", &marker, "0", &position],
        );

        assert_eq!(seen.wait_for(30)[20..], numbers(10..20));
        wait_until_cleared(&server, topic);
        wait_until("the position to be back at the tail", || {
            stored_position(&server, topic, "c", 0) == Some(ids[19])
        });

        publish(&streams, topic, 20..22);
        assert_eq!(seen.wait_for(32)[30..], numbers(20..22));
        let _ = consumer.stop();
        assert_eq!(seen.len(), 32, "no second replay");
        let name = format!(
            "event=reset_found topic={topic} consumer=c partition=0 to={}",
            ids[9]
        );
        assert_eq!(warned(&name).len(), 1);
        let moved = format!(
            "event=position_reset topic={topic} partition=0 consumer=c from={} to={}",
            ids[19], ids[9]
        );
        assert_eq!(warned(&moved).len(), 1);
        let lane = format!("committed and marker cleared (topic={topic} partition=0 consumer=c");
        assert_eq!(logged(&["INFO", &lane]).len(), 1);
    }
}

/// A builder with a handler that the test controls.
struct Gated {
    builder: ConsumerBuilder,
    /// Signals a blocked call.
    begun: mpsc::Receiver<()>,
    /// Ends the blocked call with a result.
    end: mpsc::Sender<HandlerResult>,
}

/// Adds a handler that blocks on the first delivery of each body in `hold`, last element first.
fn gated_handler(
    builder: ConsumerBuilder,
    seen: &Seen<String>,
    batches: bool,
    hold: &[&'static str],
) -> Gated {
    let (begun, has_begun) = mpsc::channel();
    let (end, ends) = mpsc::channel::<HandlerResult>();
    let seen = seen.clone();
    let hold = Arc::new(Mutex::new(hold.to_vec()));
    let ends = Arc::new(Mutex::new(ends));

    let one = move |m: &Message<'_>, begun: &mpsc::Sender<()>| -> HandlerResult {
        let body = String::from_utf8_lossy(m.body()).into_owned();
        seen.push(body.clone());
        let held = hold.lock().unwrap().pop_if(|next| *next == body);
        if held.is_none() {
            return Ok(());
        }
        begun.send(()).unwrap();
        ends.lock().unwrap().recv_timeout(WAIT_TIMEOUT).unwrap()
    };
    let builder = if batches {
        builder.batch_handler_factory(move |_| {
            let one = one.clone();
            let begun = begun.clone();
            move |batch: &Batch<'_>| mark_each(batch, |m| one(m, &begun))
        })
    } else {
        builder.handler_factory(move |_| {
            let one = one.clone();
            let begun = begun.clone();
            move |m: &Message<'_>| one(m, &begun)
        })
    };

    Gated {
        builder,
        begun: has_begun,
        end,
    }
}

/// The call in progress completes and prefetched messages are discarded. Neither is committed.
#[test]
fn messages_read_before_reset_are_not_committed() {
    let server = server();
    for commit in [Commit::Interval, Commit::Batch, Commit::Message] {
        for batches in [false, true] {
            for (kind, to, result) in [
                ("rewind", Some(1), Ok(())),
                ("skip", Some(7), Ok(())),
                ("failed", Some(7), Err("no good".into())),
                ("begin", None, Ok(())),
            ] {
                let topic = format!("slow-{kind}-{batches}-{commit:?}");
                let (streams, ids) = filled(&server, &topic, 10);
                let seen = Seen::default();
                let builder = quick(&streams, &topic)
                    .commit(commit)
                    .on_error(OnError::StopPartition);
                let Gated {
                    builder,
                    begun,
                    end,
                } = gated_handler(builder, &seen, batches, &["4"]);
                let consumer = builder.start().unwrap();
                begun.recv_timeout(WAIT_TIMEOUT).unwrap();

                let target = to.map_or(StreamId::MIN, |n: usize| ids[n]);
                set_marker(&server, &topic, 0, &target.to_string());
                let found = format!("event=reset_found topic={topic} consumer=c");
                wait_until("the marker to be found", || !warned(&found).is_empty());

                let before = get(&server, &topic, "0");
                std::thread::sleep(SETTLE_TIME / 3);
                assert!(
                    !get(&server, &topic, "__reset:0").is_empty(),
                    "the marker stays until the handler returns"
                );
                assert_eq!(
                    get(&server, &topic, "0"),
                    before,
                    "the position is unchanged"
                );
                end.send(result).unwrap();

                let replay = numbers(to.map_or(0, |n| n as u32 + 1)..10);
                // A batch handler finishes its whole batch; a message handler stops after the
                // current message.
                let whole_batch = batches && commit != Commit::Message && kind != "failed";
                let handled = [numbers(0..if whole_batch { 10 } else { 5 }), replay].concat();
                assert_eq!(seen.wait_for(handled.len()), handled, "{topic}");
                wait_until_cleared(&server, &topic);
                wait_until("the position to be at the tail", || {
                    stored_position(&server, &topic, "c", 0) == Some(ids[9])
                });
                assert_eq!(consumer.stop().positions, [ids[9]]);
                assert_eq!(seen.len(), handled.len(), "{topic}: {:?}", seen.all());
            }
        }
    }
}

#[test]
fn batch_progress_is_not_committed_over_reset() {
    let server = server();
    let (streams, ids) = filled(&server, "marks", 6);
    let seen = Seen::default();
    let Gated {
        builder,
        begun,
        end,
    } = gated_handler(quick(&streams, "marks"), &seen, true, &["4", "1"]);
    let consumer = builder.start().unwrap();
    begun.recv_timeout(WAIT_TIMEOUT).unwrap();
    wait_until("the partial progress to be committed", || {
        stored_position(&server, "marks", "c", 0) == Some(ids[0])
    });

    set_marker(&server, "marks", 0, "0-0");
    wait_until("the marker to be found", || {
        !warned("event=reset_found topic=marks consumer=c").is_empty()
    });

    end.send(Ok(())).unwrap();
    begun.recv_timeout(WAIT_TIMEOUT).unwrap();
    assert_eq!(consumer.position(0).unwrap().id, ids[3], "in memory");

    std::thread::sleep(SETTLE_TIME);
    assert_eq!(stored_position(&server, "marks", "c", 0), Some(ids[0]));
    end.send(Ok(())).unwrap();
    assert_eq!(seen.wait_for(12)[6..], numbers(0..6));
    wait_until_cleared(&server, "marks");
}

#[test]
fn reset_skips_blocking_message() {
    let server = server();
    let (streams, ids) = filled(&server, "poison", 5);
    let seen = Seen::default();
    let tries = Seen::default();
    let record = seen.clone();
    let tried = tries.clone();
    let builder = quick(&streams, "poison").handler_factory(move |_| {
        let record = record.clone();
        let tried = tried.clone();
        move |m: &Message<'_>| -> HandlerResult {
            if m.body() == b"2" {
                tried.push(());
                return Err::<(), _>("it always fails").or_block();
            }
            record.push(String::from_utf8_lossy(m.body()).into_owned());
            Ok(())
        }
    });
    let consumer = builder.start().unwrap();
    tries.wait_for(2); // The next attempts follow after 2 s and 4 s.

    set_marker(&server, "poison", 0, &ids[2].to_string());
    assert_eq!(seen.wait_for(4), ["0", "1", "3", "4"]);
    wait_until_cleared(&server, "poison");
    wait_until_running(&consumer);
    assert!(tries.len() <= 3);
}

#[test]
fn consecutive_identical_resets_are_all_applied() {
    let server = server();
    let (streams, ids) = filled(&server, "row", 6);
    let seen = Seen::default();
    let consumer = recording(quick(&streams, "row"), &seen).start().unwrap();
    seen.wait_for(6);
    let mut expected = 6;

    // Other tools may omit the timestamp.
    for to in [3, 3, 1] {
        set_marker(&server, "row", 0, &ids[to].to_string());
        expected += 5 - to;
        seen.wait_for(expected);
        wait_until_cleared(&server, "row");
    }

    // Of two markers written back to back, the last wins.
    for (to, time) in [(1, "2026-01-01T00:00:00Z"), (4, "2026-01-01T00:00:01Z")] {
        set_marker(&server, "row", 0, &format!("{}|{time}", ids[to]));
    }
    wait_until_cleared(&server, "row");
    wait_until("the position to be at the tail", || {
        consumer.position(0).unwrap().id == ids[5]
    });
    assert!(seen.len() > expected && seen.all().ends_with(&["5".into()]));

    let _ = consumer.stop();
    assert_eq!(stored_position(&server, "row", "c", 0), Some(ids[5]));
}

#[test]
fn marker_overrides_start_from() {
    let server = server();
    let streams = open(&server.url(), "cold", 3);
    for p in 0..3 {
        let bodies = numbers(10 * p..10 * p + 3);
        let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
        publish_to(&streams, "cold", p, &bodies);
    }

    let tail = |p: u32| {
        let key = format!("re:s:{{cold}}:{p}");
        let last = server.command(&["XREVRANGE", &key, "+", "-", "COUNT", "1"]);
        last.unwrap().items()[0].items()[0].text()
    };
    server
        .command(&["HSET", &positions_key("cold"), "0", &tail(0), "1", &tail(1)])
        .unwrap();
    set_marker(&server, "cold", 0, "0-0|2026-11-29T20:21:00.1945215+00:00");
    set_marker(&server, "cold", 1, "not-an-id");
    set_marker(&server, "cold", 7, "0-0"); // No such partition.
    let seen = Seen::default();

    // The long interval keeps the flusher from finding the marker.
    let builder = quick(&streams, "cold")
        .commit_interval(Duration::from_hours(1))
        .start_from(StartFrom::Now);
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until("the marker to be applied", || {
        get(&server, "cold", "__reset:0").is_empty()
    });
    assert_eq!(
        stored_position(&server, "cold", "c", 0),
        Some(StreamId::MIN)
    );

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        seen.all(),
        ["0", "1", "2"],
        "the other partitions start at the tail"
    );
    assert_eq!(get(&server, "cold", "__reset:1"), "not-an-id");
    assert_eq!(get(&server, "cold", "__reset:7"), "0-0");
    let line = "event=reset_found_at_start topic=cold partition=0 consumer=c";
    assert_eq!(logged(&["WARN", line, "after 0-0"]).len(), 1);

    // The marker is applied only once.
    let again = recording(quick(&streams, "cold"), &seen).start().unwrap();
    again.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), 3);
}

#[test]
fn commit_never_ignores_markers() {
    let server = server();
    let (streams, _) = filled(&server, "unkept", 3);
    let seen = Seen::default();
    let builder = streams.consumer("unkept").commit(Commit::Never).name("c");
    let consumer = recording(builder.start_from(StartFrom::Now), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    set_marker(&server, "unkept", 0, "0-0");
    std::thread::sleep(SETTLE_TIME);
    let _ = consumer.stop();
    assert!(seen.all().is_empty());
    assert_eq!(get(&server, "unkept", "__reset:0"), "0-0");
}

#[test]
fn paused_lane_applies_reset_without_delivering() {
    let server = server();
    let (streams, ids) = filled(&server, "paused", 5);
    let seen = Seen::default();
    let consumer = recording(quick(&streams, "paused"), &seen).start().unwrap();
    seen.wait_for(5);

    consumer.pause();
    set_marker(&server, "paused", 0, &ids[1].to_string());
    wait_until("the position to be reset", || {
        consumer.position(0).unwrap().id == ids[1]
    });

    std::thread::sleep(SETTLE_TIME);
    assert_eq!(seen.len(), 5);
    consumer.resume();
    assert_eq!(seen.wait_for(8)[5..], numbers(2..5));
    wait_until_cleared(&server, "paused");
}

/// Covers both a stopped consumer and a stopped partition.
#[test]
fn unapplied_reset_waits_for_next_start() {
    let server = server();
    let (streams, ids) = filled(&server, "later", 6);
    let seen = Seen::default();
    let builder = quick(&streams, "later").shutdown_timeout(SETTLE_TIME);
    let Gated {
        builder,
        begun,
        end,
    } = gated_handler(builder, &seen, false, &["4"]);
    let consumer = builder.start().unwrap();
    begun.recv_timeout(WAIT_TIMEOUT).unwrap();
    set_marker(&server, "later", 0, &ids[1].to_string());
    wait_until("the marker to be found", || {
        !warned("event=reset_found topic=later consumer=c").is_empty()
    });

    let before = get(&server, "later", "0");
    let stopped = consumer.stop();
    assert_eq!(
        (&stopped.uncommitted[..], &stopped.still_running[..]),
        (&[][..], &[0.into()][..])
    );

    end.send(Ok(())).unwrap();
    wait_until("the lane to end", || {
        consumer.partitions()[0].state == LaneState::Stopped
    });
    assert_eq!(
        get(&server, "later", "0"),
        before,
        "the position is unchanged"
    );

    // The lane reports `Stopped` before it exits. The consumer name is reserved until then.
    wait_until("the lane thread to exit", || lane_threads("later").0 == 0);
    drop(consumer);
    let next = recording(quick(&streams, "later"), &seen).start().unwrap();
    assert_eq!(seen.wait_for(9)[5..], numbers(2..6));
    wait_until_cleared(&server, "later");
    let _ = next.stop();

    // A partition stopped by the error policy.
    let fails = |_: u32| |_: &Message<'_>| -> HandlerResult { Err("no".into()) };
    let builder = quick(&streams, "later").on_error(OnError::StopPartition);
    publish(&streams, "later", 6..7);
    let stopped = builder.handler_factory(fails).start().unwrap();
    wait_until("the partition to stop", || {
        stopped.partitions()[0].state == LaneState::Stopped
    });

    set_marker(&server, "later", 0, &ids[4].to_string());
    std::thread::sleep(SETTLE_TIME);
    assert!(!get(&server, "later", "__reset:0").is_empty());

    let _ = stopped.stop();
    let first = seen.len();
    let _next = recording(quick(&streams, "later"), &seen).start().unwrap();
    assert_eq!(seen.wait_for(first + 2)[first..], numbers(5..7));
    wait_until_cleared(&server, "later");
}

#[test]
fn pending_reset_survives_server_restart() {
    capture_logs();
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let (streams, ids) = filled(&server, "away", 6);
    let seen = Seen::default();
    let Gated {
        builder,
        begun,
        end,
    } = gated_handler(quick(&streams, "away"), &seen, false, &["4"]);
    let consumer = builder.start().unwrap();
    begun.recv_timeout(WAIT_TIMEOUT).unwrap();
    set_marker(&server, "away", 0, &ids[1].to_string());
    wait_until("the marker to be found", || {
        !warned("event=reset_found topic=away consumer=c").is_empty()
    });

    server.kill();
    end.send(Ok(())).unwrap();
    wait_until("the in-memory position to be reset", || {
        consumer.position(0).unwrap().id == ids[1]
    });
    assert_eq!(seen.len(), 5, "no delivery before the reset is committed");

    server.restart().unwrap();
    assert_eq!(seen.wait_for(9)[5..], numbers(2..6));
    wait_until_cleared(&server, "away");

    let _ = consumer.stop();
    assert_eq!(stored_position(&server, "away", "c", 0), Some(ids[5]));
}

#[test]
fn marker_poll_recovers_from_wrongtype() {
    let server = server();
    let (streams, ids) = filled(&server, "spoilt", 3);
    let seen = Seen::default();
    let consumer = recording(quick(&streams, "spoilt"), &seen).start().unwrap();
    seen.wait_for(3);
    wait_until("the position to be stored", || {
        stored_position(&server, "spoilt", "c", 0) == Some(ids[2])
    });

    server
        .command(&["SET", &positions_key("spoilt"), "no hash"])
        .unwrap();
    let line = [
        "topic=spoilt consumer=c",
        "look for reset markers on re:p:{spoilt}:c",
        "WRONGTYPE",
    ];
    wait_until("the warning", || !logged(&line).is_empty());

    std::thread::sleep(SETTLE_TIME);
    assert_eq!(logged(&line).len(), 1, "the warning is throttled");
    server.command(&["DEL", &positions_key("spoilt")]).unwrap();
    set_marker(&server, "spoilt", 0, &ids[0].to_string());
    assert_eq!(seen.wait_for(5)[3..], numbers(1..3));
    wait_until_cleared(&server, "spoilt");
    drop(consumer);
}

/// Positions are committed in chunks, and a rejected chunk must not prevent the others.
#[test]
fn pending_reset_does_not_block_final_commit_of_other_partitions() {
    let server = server();
    let streams = open(&server.url(), "groups", 20);
    let seen = Seen::default();
    let builder = streams
        .consumer("groups")
        .name("c")
        .commit_interval(Duration::from_mins(1));
    let consumer = recording(builder, &seen).start().unwrap();
    let ids = [0, 17].map(|p| publish_to(&streams, "groups", p, &["x"])[0]);
    seen.wait_for(2);

    set_marker(&server, "groups", 0, "0-0");
    let stopped = consumer.stop();
    assert_eq!(
        stopped.uncommitted,
        [0],
        "only the reset partition is uncommitted"
    );
    assert_eq!(stored_position(&server, "groups", "c", 17), Some(ids[1]));
}
