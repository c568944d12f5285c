//! Group checkpoints, and recreating a destroyed group from them.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{admin::reset::ResetTo, config::Delivery, testing::PrivateServer, *};

use crate::support::{queue::*, *};

#[test]
fn position_and_group_checkpoint_round_trip() {
    let server = server();
    let streams = open(&server.url(), "round-trip", 1);
    let ids = publish_to(&streams, "round-trip", 0, &["0", "1", "2"]);
    let consumer = streams
        .consumer("round-trip")
        .name("c")
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    wait_until("the last message", || {
        consumer.position(0).is_some_and(|p| p.id == ids[2])
    });

    let _ = consumer.stop();
    assert_eq!(stored_position(&server, "round-trip", "c", 0), Some(ids[2]));
    let preview = streams
        .admin()
        .reset("round-trip", "c", ResetTo::Start)
        .preview()
        .unwrap();
    assert_eq!(preview.partitions[0].current, Some(ids[2]));

    // A destroyed group is recreated from its checkpoint.
    let work = || {
        let seen = Seen::default();
        let builder = streams
            .consumer("round-trip")
            .name("g")
            .delivery(Delivery::WorkQueue);
        (recording(builder, &seen).start().unwrap(), seen)
    };
    let (consumer, seen) = work();
    seen.wait_for(3);
    let mark = || run_command(&server, &["HGET", "re:p:{round-trip}:g:meta", "0:group"]).text();
    wait_until("the checkpoint", || mark() == format!(" {}", ids[2]));

    let _ = consumer.stop();
    run_command(
        &server,
        &["XGROUP", "DESTROY", &stream_key("round-trip", 0), "g"],
    );

    let (consumer, seen) = work();
    publish_to(&streams, "round-trip", 0, &["3"]);
    assert_eq!(seen.wait_for(1), ["3"]);
    let _ = consumer.stop();
}

/// Returns the group checkpoint's ID and raw value.
fn checkpoint(server: &PrivateServer, topic: &str) -> Option<(StreamId, String)> {
    let meta = format!("re:p:{{{topic}}}:c:meta");
    let text = run_command(server, &["HGET", &meta, "0:group"]).text();
    let (first, delivered) = text.split_once(' ')?;
    let id = match first {
        "" => delivered.parse().ok()?,
        first => first.parse().ok()?,
    };
    Some((id, text))
}

#[test]
fn group_checkpoint_never_moves_backwards() {
    let server = server();
    let seen = Seen::default();
    let pods = ["a", "b", "c", "d"].map(|pod| open_as_pod(&server, "monotonic", 1, pod));
    let consumers = pods.each_ref().map(|streams| {
        let uneven = recording_handler(&seen, |m| {
            thread::sleep(ms(m.id().seq().wrapping_mul(7) % 5));
            false
        });
        let builder = worker(streams, "monotonic")
            .batch_size(7)
            .commit_interval(TICK);
        builder.handler(uneven).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);

    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop_guard = StopOnDrop(&stop_flag);
        let watching = s.spawn(|| {
            let mut last = StreamId::MIN;
            let mut moves = BTreeSet::new();
            while !stop_flag.load(SeqCst) {
                if let Some((id, text)) = checkpoint(&server, "monotonic") {
                    assert!(id >= last, "{text} after {last}");
                    last = id;
                    moves.insert(text);
                }
                thread::sleep(ms(5));
            }

            moves.len()
        });

        for wave in 0..4 {
            publish(&pods[0], "monotonic", wave * 200..wave * 200 + 200);
            thread::sleep(ms(500));
        }

        seen.wait_for(800);
        let newest = run_command(
            &server,
            &[
                "XREVRANGE",
                &stream_key("monotonic", 0),
                "+",
                "-",
                "COUNT",
                "1",
            ],
        );
        let newest = newest.items()[0].items()[0].text();
        wait_until("the checkpoint to reach the last entry", || {
            checkpoint(&server, "monotonic").is_some_and(|(_, text)| text == format!(" {newest}"))
        });

        stop_flag.store(true, SeqCst);
        assert!(
            watching.join().unwrap() > 1,
            "the checkpoint should advance"
        );
    });
    assert_eq!(seen.len(), 800);
}

/// If another member processed messages, the member that recreates the group has not seen that progress.
#[test]
fn destroyed_group_is_recreated_at_checkpoint() {
    for has_other_member in [false, true] {
        let server = server();
        let topic = &format!("lost-group-{has_other_member}");
        let seen = Seen::default();
        let gate = HandlerGate::default();
        let [streams, other] = ["a", "b"].map(|pod| open_as_pod(&server, topic, 1, pod));

        let start = |streams| {
            let seen = seen.clone();
            let gate = gate.clone();
            let builder = worker(streams, topic).handler(move |m| {
                seen.push(body_text(m));
                gate.enter(m)
            });
            builder.start().unwrap()
        };

        let wait_for_checkpoint = |index: usize| {
            let (last, _) = entries(&server, topic, 0).remove(index);
            wait_until("a checkpoint with no pending entries", || {
                checkpoint(&server, topic).is_some_and(|(_, text)| text == format!(" {last}"))
            });
        };

        let consumer = start(&streams);
        publish(&streams, topic, 0..1);
        gate.wait_for(0);

        let other = if has_other_member {
            consumer.pause(); // During a call, so that no read is in progress.
            gate.open();
            wait_for_checkpoint(0);
            thread::sleep(2 * SECOND); // A member stores two checkpoints after each change.
            Some(start(&other))
        } else {
            None
        };

        gate.open();
        publish(&streams, topic, 1..20);
        seen.wait_for(20);
        wait_for_checkpoint(19);

        if let Some(other) = other {
            let _ = other.stop();
        }

        run_command(&server, &["XGROUP", "DESTROY", &stream_key(topic, 0), "c"]);
        consumer.resume();
        publish(&streams, topic, 20..25);
        seen.wait_for(25);

        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), numbers(0..25), "{topic}");
        let errors = warned(&format!("topic={topic} partition=0 consumer=c"));
        let lost = errors.iter().filter(|l| l.contains("event=group_lost"));
        assert_eq!(lost.count(), 1, "{errors:?}");
    }
}

/// The group is destroyed after 8 of 20 messages, and 5 more follow.
#[test]
fn destroyed_group_resumes_from_checkpoint() {
    for stopped in [false, true] {
        let server = server();
        let topic = &format!("checkpoints-destroyed-{stopped}");
        let key = stream_key(topic, 0);
        let seen = Seen::<String>::default();
        let streams = open(&server.url(), topic, 1);
        let ids = publish_to(
            &streams,
            topic,
            0,
            &numbers(1..21)
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>(),
        );
        let held = Arc::new(AtomicBool::new(true));
        let all = seen.clone();
        let hold = Arc::clone(&held);

        let start = || {
            let hold = Arc::clone(&hold);
            let all = all.clone();
            let consumer = member(&streams, topic).handler(move |m: &Message<'_>| {
                if body_text(m) == "9" {
                    while hold.load(SeqCst) && m.check_cancelled().is_ok() {
                        thread::sleep(ms(2));
                    }
                    if hold.load(SeqCst) {
                        Err("not now").or_block()?;
                    }
                }
                all.push(body_text(m));

                // Slow enough for acknowledgements to be flushed between messages.
                thread::sleep(ms(60));
                Ok(())
            });
            consumer.start().unwrap()
        };

        let consumer = start();
        seen.wait_for(8);
        let mark = ["HGET", &format!("re:p:{{{topic}}}:c:meta"), "0:group"];
        let first = format!("{} ", ids[8]);
        wait_until("the group checkpoint", || {
            server.command(&mark).unwrap().text().starts_with(&first)
        });

        if stopped {
            let _ = consumer.stop();
            assert_eq!(pending_entries(&server, &key)[0].id, ids[8].to_string());
        }

        server.command(&["XGROUP", "DESTROY", &key, "c"]).unwrap();
        publish(&streams, topic, 21..26);
        held.store(false, SeqCst);
        let _again = if stopped { Some(start()) } else { None };
        assert_eq!(seen.wait_for(25), numbers(1..26), "stopped: {stopped}");
        assert_drained(&server, topic, 1);
        assert_eq!(seen.len(), 25, "no duplicates");

        let lines = warned(&key);
        let lost: Vec<_> = lines
            .iter()
            .filter(|l| l.contains("event=group_lost"))
            .collect();
        assert_eq!(lost.len(), 1, "{lines:#?}");

        for expected in [&*ids[8].to_string(), "last checkpoint"] {
            assert!(lost[0].contains(expected), "{expected}: {}", lost[0]);
        }
    }
}
