//! Races and edge cases of consumer groups that do not involve a crash.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use streamlane::{
    admin::{PendingPolicy, ResetTo},
    config::{AckDelete, Persist, StartFrom},
    consumer::ConsumerBuilder,
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use super::basics::{SHORT, as_pod, leased_worker, pending, stream, worker};
use crate::support::*;

fn text(m: &Message<'_>) -> String {
    String::from_utf8_lossy(m.body()).into_owned()
}

/// Atomically adds entries and delivers them to `member`.
fn add_pending_for(server: &PrivateServer, key: &str, member: &str, bodies: std::ops::Range<u32>) {
    let script =
        "for n = ARGV[2], ARGV[3] - 1 do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end
        redis.call('XREADGROUP', 'GROUP', 'c', ARGV[1], 'STREAMS', KEYS[1], '>')";
    let (from, to) = (bodies.start.to_string(), bodies.end.to_string());
    let add_pending_for = ["EVAL", script, "1", key, member, &from, &to];
    server.command(&add_pending_for).unwrap();
}

/// Adds an entry to the retry stream.
fn add_retry(server: &PrivateServer, topic: &str, id: &str, partition: &str, body: &str) {
    let key = format!("re:rt:{{{topic}}}:c");
    let own = ["!", "6", "!partition", partition, "!first", "4-0", "!since"];
    let more = [
        "0",
        "!attempts",
        "0",
        "!deliveries",
        "0",
        "b",
        body,
        "t",
        "T",
    ];
    let add = [&["XADD", &*key, id][..], &own, &more].concat();
    server.command(&add).unwrap();
}

#[test]
fn retries_with_same_id_from_different_streams_are_both_kept() {
    let server = server();
    let topic = "one-id";
    let streams = open(&server.url(), topic, 1);
    streams.publisher(topic).unwrap();
    server
        .command(&["XADD", &stream(topic, 0), "5-0", "b", "new", "t", "T"])
        .unwrap();
    add_retry(&server, topic, "5-0", "0", "replayed");
    let seen = Seen::default();
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            if m.attempt() == 1 {
                Err("not yet")?;
            }
            seen.push(text(m));
            Ok(())
        }
    };
    let consumer = worker(&streams, topic)
        .retry(3)
        .retry_delays(Duration::from_secs(1), Duration::from_secs(1));
    let _consumer = consumer.shared(handle).start().unwrap();
    let mut all = seen.wait_for(2);
    all.sort();
    assert_eq!(all, ["new", "replayed"]);
}

#[test]
fn processed_entries_are_acknowledged_before_pausing() {
    let server = server();
    let topic = "acked-paused";
    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..1);
    let (begun, seen, go) = (
        Seen::default(),
        Seen::default(),
        Arc::new(AtomicBool::new(false)),
    );
    let handle = {
        let (begun, seen, go) = (begun.clone(), seen.clone(), Arc::clone(&go));
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            wait_until("the test to release the handler", || go.load(SeqCst));
            seen.push(text(m));
            Ok(())
        }
    };
    let consumer = worker(&streams, topic).shared(handle).start().unwrap();
    begun.wait_for(1);
    consumer.pause();
    go.store(true, SeqCst);
    seen.wait_for(1);
    wait_until("the processed entry to be acknowledged", || {
        pending(&server, &stream(topic, 0)) == 0
    });
    consumer.resume();
    assert_eq!(seen.len(), 1);
}

#[test]
fn factory_panic_fails_only_retries_of_its_partition() {
    let server = server();
    let topic = "no-handler";
    let streams = open(&server.url(), topic, 2);
    streams.publisher(topic).unwrap();
    for (partition, body) in [("0", "a"), ("1", "b"), ("0", "c")] {
        add_retry(&server, topic, "*", partition, body);
    }
    let seen = Seen::default();
    let factory = {
        let seen = seen.clone();
        move |p| {
            let thread = thread::current();
            let retries = thread.name().is_some_and(|name| name.contains("retries"));
            assert!(p == 0 || !retries, "no handler for partition {p}");
            let seen = seen.clone();
            move |m: &Message<'_>| -> HandlerResult {
                seen.push(text(m));
                Ok(())
            }
        }
    };
    let consumer = worker(&streams, topic).retry(0).messages(factory);
    let consumer = consumer.start().unwrap();
    wait_until("a dead letter", || {
        streams.admin().dead_letters(topic, "c").count().unwrap() == 1
    });
    seen.wait_for(2);
    consumer.stop();
    assert_eq!(seen.all(), ["a", "c"]);
    assert_eq!(pending(&server, &format!("re:rt:{{{topic}}}:c")), 0);
}

#[test]
fn entries_read_by_former_owner_are_reclaimed() {
    let server = server();
    let topic = "late-read";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let consumer = recording(leased_worker(&streams, topic).claim_interval(SHORT), &seen);
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);
    publish(&streams, topic, 0..1);
    seen.wait_for(1);
    // Simulate a former owner's XREADGROUP that completes after the takeover.
    add_pending_for(&server, &stream(topic, 0), "former#0a1b2c3d", 1..3);
    let all = seen.wait_for(3);
    assert_eq!(all, ["0", "1", "2"]);
    wait_until("all to be acknowledged", || {
        pending(&server, &stream(topic, 0)) == 0
    });
}

#[test]
fn partition_added_while_stopped_is_read_from_start() {
    let server = server();
    let topic = "added-meanwhile";
    let seen = Seen::default();
    let start = |streams: &Streams| {
        let worker = worker(streams, topic).start_from_when_missing(StartFrom::Now);
        recording(worker, &seen).start().unwrap()
    };
    let streams = open(&server.url(), topic, 1);
    let consumer = start(&streams);
    wait_until_running(&consumer);
    publish(&streams, topic, 0..1);
    seen.wait_for(1);
    consumer.stop();
    drop(streams);
    let streams = open(&server.url(), topic, 2);
    let publisher = streams.publisher(topic).unwrap();
    for n in 1..20 {
        publisher
            .publish(n.to_string(), "T", n.to_string())
            .unwrap();
    }
    let added = server.command(&["XLEN", &stream(topic, 1)]).unwrap();
    assert!(
        added.int().unwrap() > 0,
        "the new partition should have messages"
    );
    let _consumer = start(&streams);
    seen.wait_for(20);
}

#[test]
fn paused_member_does_not_reclaim() {
    let server = server();
    let topic = "paused-heir";
    let pods = ["paused", "works"].map(|pod| as_pod(&server, topic, 1, pod));
    let seen = Seen::default();
    let consumers = pods.each_ref().map(|streams| {
        let worker = worker(streams, topic).claim_interval(SHORT);
        recording(worker, &seen).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);
    consumers[0].pause();
    add_pending_for(&server, &stream(topic, 0), "gone#0a1b2c3d", 0..900);
    seen.wait_for(900);
    wait_until("all to be acknowledged", || {
        pending(&server, &stream(topic, 0)) == 0
    });
}

#[test]
fn new_member_is_not_treated_as_dead() {
    let server = server();
    let (topic, partitions) = ("just-come", 32);
    // Slow down this member's reclaim pass, so that its member list becomes stale.
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), topic, partitions).pod_name("looks");
    let reclaiming = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let worker = |streams: &Streams| worker(streams, topic).claim_interval(SHORT);
    let first = recording(worker(&reclaiming), &seen).start().unwrap();
    wait_until_running(&first);
    for way in [Direction::Requests, Direction::Replies] {
        relay.fault(way, Fault::Delay(Duration::from_millis(20)));
    }
    let joining = as_pod(&server, topic, partitions, "comes");
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(text(m));
            thread::sleep(Duration::from_secs(2));
            Ok(())
        }
    };
    thread::sleep(Duration::from_secs(1)); // Join in the middle of a pass.
    let second = worker(&joining).shared(handle).start().unwrap();
    let publisher = joining.publisher(topic).unwrap();
    for n in 0..100 {
        let n = n.to_string();
        publisher.publish(n.clone(), "T", n).unwrap();
    }
    seen.wait_for(100);
    relay.heal();
    let key = |p| stream(topic, p);
    wait_until("all to be acknowledged", || {
        (0..partitions).all(|p| pending(&server, &key(p)) == 0)
    });
    second.stop();
    first.stop();
    let mut all = seen.all();
    all.sort();
    all.dedup();
    assert_eq!((all.len(), seen.len()), (100, 100), "each is handled once");
}
#[test]
fn large_batches_are_acknowledged_in_chunks() {
    let server = server();
    let (topic, many) = ("large-batch", 30_000);
    let streams = open(&server.url(), topic, 1);
    streams.publisher(topic).unwrap();
    let script = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    let (key, all) = (stream(topic, 0), many.to_string());
    for command in [
        &["EVAL", script, "1", &*key, &all][..],
        &["CONFIG", "SET", "slowlog-max-len", "100000"],
        &["CONFIG", "SET", "slowlog-log-slower-than", "0"],
    ] {
        server.command(command).unwrap();
    }
    let (idle, seen) = (Duration::from_millis(600), Seen::default());
    let handle = {
        let seen = seen.clone();
        move |batch: &Batch<'_>| -> HandlerResult {
            if batch.len() > 8000 {
                thread::sleep(3 * idle);
            }
            seen.push(batch.len());
            Ok(())
        }
    };
    let worker = worker(&streams, topic).claim_idle(idle);
    let consumer = worker
        .batch_size(many)
        .batch_bytes(16 << 20)
        .shared_batches(handle);
    let consumer = consumer.start().unwrap();
    wait_until("all to be handled", || {
        seen.all().iter().sum::<usize>() == many as usize
    });
    wait_until("all to be acknowledged", || pending(&server, &key) == 0);
    consumer.stop();
    assert!(*seen.all().iter().max().unwrap() > 8000, "{:?}", seen.all());
    let log = server.command(&["SLOWLOG", "GET", "-1"]).unwrap();
    let of_scripts = log.items().iter().filter_map(|entry| {
        let words = entry.items()[3].items();
        (words[0].text().eq_ignore_ascii_case("EVALSHA")).then(|| words.last().unwrap().text())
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
#[test]
fn reset_does_not_drop_entries_delivered_after_it() {
    let server = server();
    let topic = "reset-drops";
    let streams = open(&server.url(), topic, 1);
    let (seen, go) = (Seen::default(), Arc::new(AtomicBool::new(true)));
    let handle = {
        let (seen, go) = (seen.clone(), Arc::clone(&go));
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(text(m));
            wait_until("the test to release the handler", || go.load(SeqCst));
            Ok(())
        }
    };
    let _consumer = worker(&streams, topic).shared(handle).start().unwrap();
    publish(&streams, topic, 0..10);
    seen.wait_for(10);
    let key = stream(topic, 0);
    wait_until("all to be acknowledged", || pending(&server, &key) == 0);
    go.store(false, SeqCst);
    // Delay the replies so that members read between the reset's commands.
    let relay = Relay::to(&server).unwrap();
    let proxied = open(&relay.url(), topic, 1);
    relay.fault(Direction::Replies, Fault::Delay(5 * SHORT));
    let reset = proxied.admin().reset(topic, "c", ResetTo::Start);
    reset.pending(PendingPolicy::Drop).force().apply().unwrap();
    seen.wait_for(11);
    assert!(
        pending(&server, &key) > 0,
        "the in-flight entry stays pending"
    );
    go.store(true, SeqCst);
    seen.wait_for(20);
    wait_until("all to be acknowledged", || pending(&server, &key) == 0);
}
#[test]
fn without_client_list_only_same_pod_entries_wait_for_reclaim() {
    let server = server();
    let topic = "no-list";
    let rules = ["ACL", "SETUSER", "default", "-client|list"];
    server.command(&rules).unwrap();
    let (streams, seen) = (as_pod(&server, topic, 1, "m"), Seen::default());
    let worker = worker(&streams, topic).claim_interval(SHORT);
    let worker = worker.lease_ttl(Duration::from_secs(4)).lease_renew(SHORT);
    let consumer = recording(worker, &seen).start().unwrap();
    wait_until_running(&consumer);
    // The first member has the same pod name and could still be running, so its entry is reclaimed
    // later.
    add_pending_for(&server, &stream(topic, 0), "m#0a1b2c3d", 0..1);
    add_pending_for(&server, &stream(topic, 0), "z#0a1b2c3d", 1..2);
    assert_eq!(seen.wait_for(2), ["1", "0"]);
}

/// A retry would silently drop fields, whereas a dead letter records how many were omitted.
#[test]
fn message_with_too_many_fields_is_dead_lettered_without_retry() {
    let server = server();
    let streams = open(&server.url(), "many-fields", 1);
    let calls = Seen::default();
    let handle = {
        let calls = calls.clone();
        move |_: &Message<'_>| -> HandlerResult {
            calls.push(());
            Err("no such account".into())
        }
    };
    let consumer = worker(&streams, "many-fields")
        .retry(3)
        .shared(handle)
        .start()
        .unwrap();
    let mut add = vec!["XADD".to_owned(), stream("many-fields", 0), "*".into()];
    add.extend(["b", "x", "t", "T"].map(str::to_owned));
    add.extend((0..3500).flat_map(|n| [format!("f{n}"), n.to_string()]));
    server.command(&add).unwrap();
    let letters = || {
        streams
            .admin()
            .dead_letters("many-fields", "c")
            .page(None, 10)
            .unwrap()
            .letters
    };
    wait_until("the dead letter", || letters().len() == 1);
    assert_eq!(
        (letters()[0].fields.len(), letters()[0].omitted),
        (3000, 502)
    );
    assert_eq!(calls.len(), 1);
    consumer.stop();
}

/// Deletion must not depend on new messages arriving.
#[test]
fn ack_delete_runs_after_slowest_consumer_catches_up() {
    let server = server();
    let streams = open(&server.url(), "quiet-end", 1);
    let (fast, slow) = (Seen::default(), Seen::default());
    let deleting = worker(&streams, "quiet-end").ack_delete(AckDelete::AllGroups);
    let _deleting = recording(deleting, &fast).start().unwrap();
    let reader = streams
        .consumer("quiet-end")
        .name("slow")
        .persist_interval(SHORT);
    let reader = recording(reader, &slow).start().unwrap();
    reader.pause();
    publish(&streams, "quiet-end", 0..20);
    fast.wait_for(20);
    thread::sleep(Duration::from_secs(4)); // Let the deletion pass go idle.
    let length = || {
        server
            .command(&["XLEN", &stream("quiet-end", 0)])
            .unwrap()
            .int()
    };
    assert!(length() >= Some(20 - i64::try_from(slow.len()).unwrap()));
    reader.resume();
    slow.wait_for(20);
    wait_until("all to be deleted", || length() == Some(0));
}

#[test]
fn consumer_blocking_ack_delete_is_logged() {
    let server = server();
    let streams = open(&server.url(), "in-the-way", 1);
    let seen = Seen::default();
    let forgetful = streams
        .consumer("in-the-way")
        .name("forgetful")
        .persist(Persist::None);
    let forgetful = forgetful.start_from(StartFrom::Now);
    let _forgetful = recording(forgetful, &Seen::default()).start().unwrap();
    let deleting = worker(&streams, "in-the-way").ack_delete(AckDelete::AllGroups);
    let _deleting = recording(deleting, &seen).start().unwrap();
    publish(&streams, "in-the-way", 0..1);
    seen.wait_for(1);
    wait_until("the warning", || {
        let warnings = warned("topic=in-the-way consumer=c");
        warnings
            .iter()
            .any(|l| l.contains("forgetful") && l.contains("AllGroups"))
    });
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
    let streams = open(&server.url(), "lane-anew", 1);
    let seen = Seen::default();
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(text(m));
            if text(m) == "1" {
                Err(PanicOnDrop)?;
            }
            Ok(())
        }
    };
    let consumer = worker(&streams, "lane-anew")
        .shared(handle)
        .start()
        .unwrap();
    // After this, acknowledgements are deferred until the next read.
    publish_to(&streams, "lane-anew", 0, &["first"]);
    seen.wait_for(1);
    wait_until("the first message to be acknowledged", || {
        pending(&server, &stream("lane-anew", 0)) == 0
    });
    let both = "for n = 0, 1 do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end";
    server
        .command(&["EVAL", both, "1", &stream("lane-anew", 0)])
        .unwrap();
    wait_until("the lane to panic", || {
        !warned("dropped (event=lane_panicked topic=lane-anew partition=0 consumer=c").is_empty()
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.all(), ["first", "0", "1"]);
    assert_eq!(pending(&server, &stream("lane-anew", 0)), 0);
}

type BuilderFn = fn(&Streams, &str) -> ConsumerBuilder;

#[test]
fn scripts_are_reloaded_after_script_flush() {
    capture_logs();
    let server = server();
    for (topic, kind) in [
        ("no-scripts-a", worker as BuilderFn),
        ("no-scripts-b", leased_worker),
        ("no-scripts-c", |streams, topic| {
            let builder = streams.consumer(topic).name("c");
            builder.persist(Persist::SyncBatch)
        }),
    ] {
        let streams = open(&server.url(), topic, 1);
        let seen = Seen::default();
        let handled = seen.clone();
        let handle = move |m: &Message<'_>| -> HandlerResult {
            thread::sleep(Duration::from_millis(12)); // Slow enough to trigger a gap check.
            handled.push(text(m));
            Ok(())
        };
        let consumer = kind(&streams, topic).batch_size(5).shared(handle);
        let consumer = consumer.start().unwrap();
        wait_until_running(&consumer);
        for round in 0..2 {
            thread::sleep(Duration::from_millis(1100)); // Let the connection count as stable.
            publish(&streams, topic, 0..20);
            seen.wait_for(round * 20 + 10);
            server.command(&["SCRIPT", "FLUSH"]).unwrap();
            seen.wait_for(round * 20 + 20);
        }
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 40, "{topic}");
        assert_eq!(warned(topic), [""; 0]);
    }
}
