//! When and how entries are acknowledged.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use streamlane::{
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{queue::*, replication::Replicated, *};

#[test]
fn entry_stays_pending_until_retry_is_stored() {
    let server = server();
    let streams = open(&server.url(), "retry-first", 1);
    set_wrong_type(&server, "re:r:{retry-first}:c");
    let seen = Seen::default();
    let builder = retrying(&streams, "retry-first");
    let handle = recording_handler(&seen, |m| m.attempt() == 1);
    let _consumer = builder.handler(handle).start().unwrap();
    publish(&streams, "retry-first", 0..1);
    seen.wait_for(1);

    // The script writes this key before it fails.
    wait_until("an attempt", || exists(&server, "re:ri:{retry-first}:c"));
    assert_eq!(
        (
            seen.len(),
            pending_count(&server, &stream_key("retry-first", 0))
        ),
        (1, 1)
    );

    run_command(&server, &["DEL", "re:r:{retry-first}:c"]);
    let calls = seen.wait_for(2);
    assert_eq!((calls[0].attempt, calls[1].attempt), (1, 2));
    wait_until_drained(&server, "retry-first", 1);
    assert_eq!(seen.len(), 2);
}

#[test]
fn rejected_xack_is_logged_and_retried() {
    let server = server();
    let streams = open(&server.url(), "xack-denied", 1);
    let seen = Seen::default();
    let _consumer = recording(worker(&streams, "xack-denied"), &seen)
        .start()
        .unwrap();
    publish_to(&streams, "xack-denied", 0, &["0"]);
    seen.wait_for(1);
    wait_until_drained(&server, "xack-denied", 1);

    run_command(&server, &["ACL", "SETUSER", "default", "-xack"]);
    publish_to(&streams, "xack-denied", 0, &["1"]);
    seen.wait_for(2);
    wait_until("the error to be logged", || {
        warned("topic=xack-denied partition=0 consumer=c")
            .iter()
            .any(|line| line.contains("xack"))
    });
    assert_eq!(pending_count(&server, &stream_key("xack-denied", 0)), 1);

    run_command(&server, &["ACL", "SETUSER", "default", "+xack"]);
    wait_until_drained(&server, "xack-denied", 1);
    publish_to(&streams, "xack-denied", 0, &["2"]);
    assert_eq!(
        seen.wait_for(3),
        ["0", "1", "2"],
        "each message is processed once"
    );
}

#[test]
fn processed_entries_are_acknowledged_before_pausing() {
    let server = server();
    let topic = "acked-paused";
    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..1);

    let begun = Seen::default();
    let seen = Seen::default();
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let begun = begun.clone();
        let seen = seen.clone();
        let go = Arc::clone(&go);
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            wait_until("the test to release the handler", || go.load(SeqCst));
            seen.push(body_text(m));
            Ok(())
        }
    };

    let consumer = worker(&streams, topic).handler(handle).start().unwrap();
    begun.wait_for(1);
    consumer.pause();
    go.store(true, SeqCst);
    seen.wait_for(1);
    wait_until("the processed entry to be acknowledged", || {
        pending_count(&server, &stream_key(topic, 0)) == 0
    });

    consumer.resume();
    assert_eq!(seen.len(), 1);
}

#[test]
fn large_batches_are_acknowledged_in_chunks() {
    let server = server();
    let topic = "large-batch";
    let many = 30_000;
    let streams = open(&server.url(), topic, 1);
    streams.publisher(topic).unwrap();

    let script = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    let key = stream_key(topic, 0);
    let all = many.to_string();
    for command in [
        &["EVAL", script, "1", &*key, &all][..],
        &["CONFIG", "SET", "slowlog-max-len", "100000"],
        &["CONFIG", "SET", "slowlog-log-slower-than", "0"],
    ] {
        server.command(command).unwrap();
    }

    let idle = Duration::from_millis(600);
    let seen = Seen::default();
    let handle = {
        let seen = seen.clone();
        move |batch: &Batch<'_>| -> HandlerResult {
            if batch.len() > 8000 {
                thread::sleep(3 * idle);
            }
            seen.push(batch.len());
            batch.done_all();
            Ok(())
        }
    };

    let worker = worker(&streams, topic).claim_idle(idle);
    let consumer = worker
        .batch_size(many)
        .batch_bytes(16 << 20)
        .batch_handler(handle)
        .start()
        .unwrap();
    wait_until("all to be handled", || {
        seen.all().iter().sum::<usize>() == many as usize
    });
    wait_until("all to be acknowledged", || {
        pending_count(&server, &key) == 0
    });

    let _ = consumer.stop();
    assert!(*seen.all().iter().max().unwrap() > 8000, "{:?}", seen.all());
    let log = server.command(&["SLOWLOG", "GET", "-1"]).unwrap();
    let of_scripts = log.items().iter().filter_map(|entry| {
        let words = entry.items()[3].items();
        words[0]
            .text()
            .eq_ignore_ascii_case("EVALSHA")
            .then(|| words.last().unwrap().text())
    });
    let counts = of_scripts.filter_map(|last| {
        let more = last
            .strip_prefix("... (")?
            .strip_suffix(" more arguments)")?;
        more.parse::<u32>().ok()
    });
    let counts: Vec<_> = counts.collect();
    assert!(
        counts.len() >= 8,
        "expected chunks for three idle resets and one acknowledgement: {counts:?}"
    );
    assert!(counts.iter().all(|n| *n <= 5000), "{counts:?}");
}

/// An error that panics on drop, which happens after its message is processed.
struct PanicOnDrop;

impl std::fmt::Display for PanicOnDrop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("no such account")
    }
}

impl std::fmt::Debug for PanicOnDrop {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Spoilt")
    }
}

impl std::error::Error for PanicOnDrop {}

impl Drop for PanicOnDrop {
    fn drop(&mut self) {
        assert!(thread::panicking(), "dropped");
    }
}

/// The restarted lane rereads its pending entries, including processed but unacknowledged ones.
#[test]
fn lane_restart_does_not_redeliver_processed_entries() {
    let server = server();
    let streams = open(&server.url(), "lane-restart", 1);
    let seen = Seen::default();
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(body_text(m));
            if body_text(m) == "1" {
                Err(PanicOnDrop)?;
            }
            Ok(())
        }
    };

    let consumer = worker(&streams, "lane-restart")
        .on_error(config::OnError::Discard)
        .handler(handle)
        .start()
        .unwrap();

    // After this, acknowledgements are deferred until the next read.
    publish_to(&streams, "lane-restart", 0, &["first"]);
    seen.wait_for(1);
    wait_until("the first message to be acknowledged", || {
        pending_count(&server, &stream_key("lane-restart", 0)) == 0
    });

    let both = "for n = 0, 1 do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    server
        .command(&["EVAL", both, "1", &stream_key("lane-restart", 0)])
        .unwrap();
    wait_until("the lane to panic", || {
        !warned("dropped (event=panicked topic=lane-restart partition=0 consumer=c").is_empty()
    });

    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["first", "0", "1"]);
    assert_eq!(pending_count(&server, &stream_key("lane-restart", 0)), 0);
}

#[test]
fn late_acknowledgement_is_rejected_counted_and_logged() {
    let server = server();
    let topic = "late-ack";
    let streams = open(&server.url(), topic, 1);
    let begun = Seen::default();
    let seen = Seen::default();
    let go = Arc::new(AtomicBool::new(false));
    let handle = {
        let begun = begun.clone();
        let seen = seen.clone();
        let go = Arc::clone(&go);
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            wait_until("the test to release the handler", || go.load(SeqCst));
            seen.push(body_text(m));
            Ok(())
        }
    };

    let worker = worker(&streams, topic).commit_interval(SHORT);
    let consumer = worker.handler(handle).start().unwrap();
    let id = publish_to(&streams, topic, 0, &["held"])[0].to_string();
    begun.wait_for(1);
    let key = stream_key(topic, 0);

    // An external consumer claims the entry, and keeps it until the idle timeout.
    let claim = ["XCLAIM", &key, "c", "tool", "0", &id];
    assert_eq!(server.command(&claim).unwrap().items().len(), 1);

    go.store(true, SeqCst);
    let late = || consumer.partitions()[0].late;
    wait_until("the late counter", || late() == 1);

    let entries = || {
        pending_entries(&server, &key)
            .into_iter()
            .map(|entry| (entry.id, entry.owner))
            .collect::<Vec<_>>()
    };

    let of_the_other = [(id.clone(), "tool".to_owned())];
    assert_eq!(entries(), of_the_other);

    // Later messages are acknowledged normally.
    publish_to(&streams, topic, 0, &["own"]);
    assert_eq!(seen.wait_for(2), ["held", "own"]);
    wait_until("the second message to be acknowledged", || {
        entries() == of_the_other
    });

    let _ = consumer.stop();
    assert_eq!((entries().len(), late(), seen.len()), (1, 1, 2));
    let warnings = warned("event=ack_too_late");
    let warnings: Vec<_> = warnings.iter().filter(|l| l.contains(topic)).collect();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    let named = warnings[0].starts_with("WARN") && warnings[0].contains("count=1 ");
    assert!(named && warnings[0].contains(&id), "{warnings:?}");
}

#[test]
fn large_batch_acknowledges_only_its_own_entries() {
    // The positions in the batch that another member claims, and the position outside it that this
    // member gains.
    let cases: [(&[isize], Option<isize>); 7] = [
        (&[], None),
        (&[0], None),
        (&[7, 39], None),
        (&[], Some(-1)),
        (&[], Some(40)),
        (&[7], Some(-1)),
        (&[7], Some(40)),
    ];
    for case @ (lost, gained) in cases {
        let server = server();
        let streams = open(&server.url(), "large-batch", 1);
        let key = stream_key("large-batch", 0);
        let ids: Vec<_> = (1..=200).map(|ms| StreamId::new(ms, 0)).collect();
        for id in &ids {
            run_command(
                &server,
                &["XADD", &key, &id.to_string(), "b", "job", "t", "T"],
            );
        }

        let builder = worker(&streams, "large-batch").batch_size(40);
        let mut consumer = builder.start_polling().unwrap();
        let batch = loop {
            let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
            if batch.len() == 40 {
                break batch;
            }
            batch.commit();
        };

        let first = batch.messages().next().unwrap().id();
        let start = ids.iter().position(|id| *id == first).unwrap();
        let id_at = |at| ids[start.strict_add_signed(at)];
        let member = member_names(&server, &key).remove(0);

        // Leave no new entries, so that only the acknowledgement changes the pending list.
        run_command(&server, &["XGROUP", "SETID", &key, "c", "$"]);
        let lost_to_tool = lost.iter().map(|at| (*at, "tool"));
        for (at, owner) in lost_to_tool.chain(gained.map(|at| (at, &*member))) {
            let id = id_at(at).to_string();
            run_command(&server, &["XCLAIM", &key, "c", owner, "0", &id, "FORCE"]);
        }

        let mut expected = pending_entries(&server, &key);
        let is_in_batch = |id: &str| batch.messages().any(|m| m.id().to_string() == id);
        expected.retain(|entry| entry.owner != member || !is_in_batch(&entry.id));
        assert_eq!(expected.len(), lost.len() + gained.iter().len());

        batch.commit();
        wait_until(&format!("the acknowledgement of {case:?}"), || {
            pending_entries(&server, &key) == expected
                && consumer.consumer().partitions()[0].late == lost.len() as u64
        });
        assert_eq!(call_count(&server, "xgroup|delconsumer"), 0, "{case:?}");

        if let Some(&at) = lost.first() {
            let field = format!("first={})", id_at(at));
            wait_until("the first late ID to be logged", || {
                warned(&field)
                    .iter()
                    .any(|l| l.contains("topic=large-batch "))
            });
        }
    }
}

/// Adds the entries `1-0` to `48-0`. A new member reads 16 of them, and then 32.
fn add_two_batches(server: &PrivateServer, key: &str) {
    let script = "for n = 1, 48 do redis.call('XADD', KEYS[1], n, 'b', n, 't', 'T') end";
    run_command(server, &["EVAL", script, "1", key]);
}

#[test]
fn batch_does_not_acknowledge_entries_of_recreated_stream() {
    let server = server();
    let topic = "batch-recreated";
    let streams = open(&server.url(), topic, 1);
    let key = stream_key(topic, 0);
    add_two_batches(&server, &key);

    let mut consumer = worker(&streams, topic).start_polling().unwrap();
    consumer.poll(WAIT_TIMEOUT).unwrap().unwrap().commit();
    let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
    assert_eq!(batch.len(), 32);

    // The member claims a new entry whose ID is between those of its batch.
    let recreate = "redis.call('DEL', KEYS[1])
        redis.call('XADD', KEYS[1], '20-1', 'b', 'new', 't', 'T')
        redis.call('XGROUP', 'CREATE', KEYS[1], 'c', '$')
        redis.call('XCLAIM', KEYS[1], 'c', ARGV[1], 0, '20-1', 'FORCE')";
    let member = member_names(&server, &key).remove(0);
    run_command(&server, &["EVAL", recreate, "1", &key, &member]);

    batch.commit();
    wait_until("the acknowledgement", || {
        consumer.consumer().partitions()[0].late > 0
    });
    assert_eq!(pending_count(&server, &key), 1);
}

#[test]
fn acknowledgement_survives_lost_reply_and_failover() {
    let pair = Replicated::start();
    let topic = "batch-failover";
    let primary = &pair.primary;
    let replica = &pair.replica;
    let relay = Relay::to(primary).unwrap();
    let streams = open(&relay.url(), topic, 1);
    let key = stream_key(topic, 0);
    add_two_batches(primary, &key);

    let mut consumer = worker(&streams, topic).start_polling().unwrap();
    consumer.poll(WAIT_TIMEOUT).unwrap().unwrap().commit();
    let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
    let members = member_names(primary, &key);

    relay.fault(Direction::Replies, Fault::Swallow);
    batch.commit();
    wait_until("the acknowledgement", || pending_count(primary, &key) == 0);

    pair.catch_up();
    assert_eq!(pending_count(replica, &key), 0);
    assert_eq!(member_names(replica, &key), members);

    // The repeated acknowledgement must not remove the entries of a read whose reply was also lost.
    pair.promote();
    add_pending_for(replica, &key, &members[0], 100..132);
    relay.redirect_to(replica).unwrap();
    relay.close();
    relay.heal();

    let mut bodies = Vec::new();
    while bodies.len() < 32 {
        let batch = consumer.poll(WAIT_TIMEOUT).unwrap().unwrap();
        bodies.extend(batch.messages().map(|m| body_text(&m)));
        batch.commit();
    }

    assert_eq!(
        bodies,
        (100..132).map(|n| n.to_string()).collect::<Vec<_>>()
    );
    wait_until_drained(replica, topic, 1);
    assert_eq!(consumer.consumer().partitions()[0].late, 0);
}

#[test]
fn processed_entries_are_acknowledged_when_heartbeat_expires() {
    let topic = "expired-member";
    let (server, streams, ids) = topic_with_messages(topic, 5);
    let seen = Seen::default();
    let expired = Switch::default();
    let is_expired = expired.clone();
    let handler = recording_handler(&seen, move |m| {
        testing::eventually(WAIT_TIMEOUT, || m.body() != b"2" || is_expired.is_on());
        false
    });
    let builder = member(&streams, topic).commit_interval(HOUR);
    let consumer = builder.handler(handler).start().unwrap();
    seen.wait_for(3);

    // Renewals need HGETALL, but acknowledgements do not.
    run_command(&server, &["ACL", "SETUSER", "default", "-hgetall"]);
    thread::sleep(TTL);
    expired.turn_on();
    wait_for_state(&consumer, 0, consumer::LaneState::LeaseExpired);
    assert_ne!(streams.health().status, health::Status::Healthy);
    wait_until("the acknowledgements", || {
        let pending = pending_entries(&server, &stream_key(topic, 0));
        pending
            .first()
            .is_none_or(|entry| entry.id == ids[3].to_string())
    });
    assert_eq!(seen.len(), 3);
}
