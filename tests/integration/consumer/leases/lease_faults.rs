//! Leases under rejected writes, deleted keys, slow handlers and delayed requests.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Commit, StartFrom},
    consumer::{ConsumerBuilder, LeaseState},
    testing::{Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::{leases::*, *};

/// Covers `NOREPLICAS`, `BUSY` and `CLIENT PAUSE WRITE`.
#[test]
fn consumer_recovers_from_rejected_writes_without_loss() {
    let server = server();
    server
        .command(&["CONFIG", "SET", "busy-reply-threshold", "100"])
        .unwrap();
    fill_backlog(&server, "refused", 100);
    let a = slow_member(&server.url(), "refused", ms(100));
    wait_until_running(&a.consumer);

    // With the default timeout, a call would wait for replicas until after the leases expire.
    let publisher = a
        .streams
        .publisher("refused")
        .unwrap()
        .with_timeout(ms(200));
    let set = |n: &str| {
        let set = ["CONFIG", "SET", "min-replicas-to-write", n];
        server.command(&set).unwrap();
    };

    let refused = |description: &str| {
        let e = publisher.publish("k", "T", "x").unwrap_err();
        assert!(e.is_retryable(), "{description}: {e}");
    };

    // An outage shorter than the lease TTL only delays commits.
    let before = a.calls.len();
    set("1");
    refused("no replicas");
    thread::sleep(ms(1000));
    set("0");
    wait_until("more handler calls", || a.calls.len() > before);
    assert_eq!(a.consumer.ownership().lease_state, LeaseState::Held);

    // An outage longer than the lease TTL stops the lanes.
    let begun = Instant::now();
    let url = server.url();
    thread::scope(|s| {
        // Returns an error once the script is killed.
        s.spawn(|| server.command(&["EVAL", "while true do end", "0"]));
        thread::sleep(ms(500));
        refused("busy");
        thread::sleep(ms(3000));
        server.command(&["SCRIPT", "KILL"]).unwrap();
    });
    let late = a.calls_between(begun + TTL + SCHEDULING_SLACK, begun + ms(3400));
    assert_eq!(late, 0, "handler calls started after the leases expired");

    let took = a.wait_for_call();
    println!("resumed after {took:?} from a busy script");
    assert!(took < RECOVERY_LIMIT, "{took:?}");

    // Reads still work during the pause.
    wait_until_running(&a.consumer);
    let begun = Instant::now();
    server
        .command(&["CLIENT", "PAUSE", "3500", "WRITE"])
        .unwrap();
    thread::sleep(ms(3500));
    let late = a.calls_between(begun + TTL + SCHEDULING_SLACK, begun + ms(3400));
    assert_eq!(late, 0, "handler calls started after the leases expired");

    let took = a.wait_for_call();
    println!("resumed after {took:?} from a pause");
    assert!(took < RECOVERY_LIMIT, "{took:?}");

    drop(a);
    let rest = join(&url, "rest", "refused");
    let tail = |p| {
        let stream = format!("re:s:{{refused}}:{p}");
        let last = ["XREVRANGE", &stream, "+", "-", "COUNT", "1"];
        let last = server.command(&last).unwrap();
        last.items()[0].items()[0].text().parse::<StreamId>().ok()
    };
    wait_until("everything to be handled", || {
        (0..8).all(|p| stored_position(&server, "refused", "c", p) == tail(p))
    });

    drop(rest);
    let mut warnings = warned("refused");

    // Exclude unrelated lines that contain the word "refused".
    warnings.retain(|line| {
        line.contains("topic=refused consumer=c") || line.contains("topic=refused partition=")
    });
    assert!(
        warnings.len() < 60,
        "{} lines: {warnings:#?}",
        warnings.len()
    );
}

#[test]
fn deleted_positions_and_leases_are_restored_by_running_owners() {
    let server = server();
    let url = server.url();
    fill(&server, "deleted37", &["0", "1"]);
    let a = join(&url, "a", "deleted37");
    let b = join(&url, "b", "deleted37");
    wait_until_balanced(&[&a, &b]);

    // Lanes must be running to have a position in memory.
    wait_until_running(&a.consumer);
    wait_until_running(&b.consumer);
    wait_until("everything to be handled", || {
        a.seen.len() + b.seen.len() >= 16
    });

    let at = || {
        let all = (0..8).map(|p| stored_position(&server, "deleted37", "c", p));
        all.collect::<Vec<_>>()
    };
    wait_until("the positions to be committed", || {
        at() == last_ids(&server, "deleted37")
    });

    let before = at();
    let lanes = (a.lanes(), b.lanes());
    let handled_a = a.seen.len();
    let handled_b = b.seen.len();
    let keys = ["p:{deleted37}:c", "p:{deleted37}:c:meta", "o:{deleted37}:c"];
    let more = ["e:{deleted37}:c", "m:{deleted37}"];
    let all = keys.iter().chain(&more).map(|key| format!("re:{key}"));
    let del: Vec<_> = std::iter::once("DEL".to_owned()).chain(all).collect();
    server.command(&del).unwrap();
    wait_until("the positions and leases to be restored", || {
        at() == before && lease_fields(&server, "deleted37").len() >= 10
    });

    thread::sleep(TTL);
    assert_eq!((a.lanes(), b.lanes()), lanes, "no second owner");
    for p in a.lanes() {
        assert_eq!(a.connects(p), Some(1), "lanes must not restart");
    }

    fill(&server, "deleted37", &["2"]);
    wait_until("more to be handled", || a.seen.len() + b.seen.len() >= 24);
    assert_eq!((a.seen.len(), b.seen.len()), (handled_a + 4, handled_b + 4));
    assert!(
        !warned("deleted37").is_empty(),
        "the deletion should be logged"
    );
}

/// Eviction can remove streams, leases and positions. Ownership must stay exclusive and surviving
/// messages must be processed once.
#[test]
fn key_eviction_is_warned_about_and_losses_are_reported() {
    const TOPIC: &str = "evicted37";

    struct Owner {
        consumer: Consumer,
        seen: Seen<(u32, StreamId)>,
        streams: Streams,
    }

    capture_logs();
    let server = PrivateServer::builder().config("maxmemory 20mb");
    let server = server
        .config("maxmemory-policy allkeys-lru")
        .start()
        .unwrap();

    // A topic that rejects would keep the server below its limit.
    let topic = crate::support::retention::dropping().partitions(8);
    connect_admin(&server)
        .create(TOPIC, topic.max_len(1_000_000))
        .unwrap();

    let start = |pod| {
        let (streams, builder) = member_builder(&server.url(), pod, TOPIC);
        let seen = Seen::default();
        let all = seen.clone();
        let consumer = builder.handler(move |m: &Message<'_>| {
            all.push((m.partition(), m.id()));
            thread::sleep(ms(3));
            Ok(())
        });
        Owner {
            consumer: consumer.start().unwrap(),
            seen,
            streams,
        }
    };

    let a = start("a");
    let b = start("b");
    wait_until("the rebalance", || {
        a.consumer.owned().len() == 4 && b.consumer.owned().len() == 4
    });
    wait_until_running(&a.consumer);
    wait_until_running(&b.consumer);

    let endpoint = server.socket_path().display().to_string();
    let warning = ["WARN", &endpoint, "eviction of any key"];
    assert!(!logged(&warning).is_empty());
    let owned = [a.consumer.owned(), b.consumer.owned()];

    let publisher = a.streams.publisher(TOPIC).unwrap();
    let body = "x".repeat(50_000);
    let mut published = Vec::new();
    for n in 0..2000 {
        let publish = || {
            publisher
                .send(&Record::new("T", &*body).partition(n % 8))
                .map(StreamId::from)
        };

        // Some servers return OOM intermittently while evicting.
        wait_until("the publish to succeed", || match publish() {
            Ok(id) => {
                published.push((n % 8, id));
                true
            }
            Err(e) => {
                assert_eq!(
                    e.server_error_kind(),
                    Some(ServerErrorKind::OutOfMemory),
                    "{e}"
                );
                false
            }
        });
    }

    let stats = server.command(&["INFO", "stats"]).unwrap().text();
    assert!(!stats.contains("evicted_keys:0\r"), "{stats}");

    // Stop evicting.
    server
        .command(&["CONFIG", "SET", "maxmemory", "0"])
        .unwrap();
    for p in 0..8 {
        published.push((p, publish_to(&a.streams, TOPIC, p, &["last"])[0]));
    }

    let handled = || [a.seen.all(), b.seen.all()].concat();
    let with_gaps = || -> BTreeSet<u32> {
        let all = [&a.consumer, &b.consumer]
            .into_iter()
            .flat_map(Consumer::partitions);
        all.filter(|p| p.gaps > 0)
            .filter_map(|p| p.partition.partition())
            .collect()
    };
    let unreported = || {
        let handled = handled();
        let gap_partitions = with_gaps();
        let missing = published.iter().filter(|m| !handled.contains(m));
        missing.filter(|(p, _)| !gap_partitions.contains(p)).count()
    };
    wait_until("each message to be processed or reported as a gap", || {
        unreported() == 0
    });

    let last = &published[2000..];
    wait_until("the last message of each partition", || {
        last.iter().all(|m| handled().contains(m))
    });
    wait_until("the positions to be committed", || {
        (0..8).all(|p| {
            last.contains(&(
                p,
                stored_position(&server, TOPIC, "c", p).unwrap_or_default(),
            ))
        })
    });

    let mut once = handled();
    println!(
        "{} of {} handled, gaps in {:?}",
        once.len(),
        published.len(),
        with_gaps()
    );

    once.sort_unstable();
    let n = once.len();
    once.dedup();
    assert_eq!(n, once.len(), "no duplicates");
    wait_until("the leases to be restored", || {
        lease_fields(&server, TOPIC).len() >= 10
    });
    assert_eq!(
        [a.consumer.owned(), b.consumer.owned()],
        owned,
        "no second owner"
    );

    for Owner { consumer, seen, .. } in [&a, &b] {
        let handled = seen.all();
        let of_others = handled
            .iter()
            .filter(|(p, _)| !consumer.owned().contains(p));
        assert_eq!(of_others.count(), 0);
    }
    assert_eq!(logged(&[TOPIC, "event=partition_lost"]), [""; 0]);
}

#[test]
fn positions_deleted_while_stopped_are_logged_at_start() {
    let server = server();
    let url = server.url();
    fill(&server, "missed37", &["0", "1"]);
    let first = join(&url, "a", "missed37");
    first.seen.wait_for(16);

    drop(first);
    let keys = ["DEL", "re:p:{missed37}:c"];
    server.command(&keys).unwrap();
    fill(&server, "missed37", &["2"]);
    let second = join(&url, "a", "missed37");

    // By default, a missing position means the start of the stream.
    let mut all = second.seen.wait_for(24);
    all.sort();
    assert_eq!(all.len(), 24);
    let log_lines = warned("missed37");
    let log_lines = log_lines.iter().filter(|l| l.contains("position"));
    assert!(log_lines.count() > 0, "{:#?}", logged(&["missed37"]));
}

/// `interval` keeps processing in the meantime, while `message` waits for the commit.
#[test]
fn failed_commits_are_retried() {
    let server = server();
    let run_case = |topic: &str, commit: Commit| {
        let a = join_as(&server.url(), "a", topic, |b| b.commit(commit));
        fill(&server, topic, &["0"]);
        a.seen.wait_for(8);
        let memory = |p| a.consumer.position(p).map(|s| s.id);
        let all_stored = || (0..8).all(|p| stored_position(&server, topic, "c", p) == memory(p));
        wait_until("the positions to be committed", all_stored);

        let key = format!("re:p:{{{topic}}}:c");
        server.command(&["DEL", &key]).unwrap();
        server.command(&["SET", &key, "no hash"]).unwrap();
        fill(&server, topic, &["1", "2"]);
        thread::sleep(2 * TTL);
        let expected = if commit == Commit::Message { 16 } else { 24 };
        assert_eq!(a.seen.len(), expected, "{commit:?}");
        assert_eq!(a.consumer.ownership().lease_state, LeaseState::Held);

        server.command(&["DEL", &key]).unwrap();
        let healed = Instant::now();
        wait_until("the remaining messages", || a.seen.len() == 24);
        wait_until("the positions to be committed", all_stored);

        let took = healed.elapsed();
        println!("{commit:?}: all stored after {took:?}");
        assert!(took < RECOVERY_LIMIT, "{took:?}");
        assert_eq!(a.lanes().len(), 8);
    };

    thread::scope(|s| {
        s.spawn(|| run_case("lazy109", Commit::Interval));
        run_case("careful109", Commit::Message);
    });
}

#[test]
fn handler_slower_than_lease_ttl_keeps_partition() {
    let server = server();
    let (_streams, builder) = member_builder(&server.url(), "a", "slow110");
    let ttl = ms(1200);
    let renew = ms(200);
    let short = |b: ConsumerBuilder| b.lease_ttl(ttl).lease_renew(renew);

    let calls = Seen::default();
    let all = calls.clone();
    let a = short(builder)
        .handler(move |m: &Message<'_>| {
            let begun = Instant::now();
            if m.body() == b"spin" {
                while begun.elapsed() < 5 * ttl {
                    std::hint::spin_loop();
                }
            } else {
                thread::sleep(5 * ttl);
            }
            all.push(m.check_cancelled().is_err());
            Ok(())
        })
        .start()
        .unwrap();

    let b = join_as(&server.url(), "b", "slow110", short);
    wait_until("the rebalance", || {
        a.owned().len() == 4 && b.owned_count() == 4
    });

    let owned = a.owned();
    let streams = open(&server.url(), "slow110", 8);
    publish_to(&streams, "slow110", owned[0], &["sleep"]);
    publish_to(&streams, "slow110", owned[1], &["spin"]);
    assert_eq!(
        calls.wait_for(2),
        [false, false],
        "the calls must not be cancelled"
    );
    assert_eq!((a.owned(), b.seen.len()), (owned, 0), "no takeover");

    thread::sleep(2 * renew);
    assert_eq!(calls.len(), 2, "no redelivery");
}

#[test]
fn retry_backoff_longer_than_lease_ttl_keeps_partition() {
    let server = server();
    let (_streams, builder) = member_builder(&server.url(), "a", "later110");
    let ttl = ms(1200);
    let renew = ms(200);
    let short = |b: ConsumerBuilder| b.lease_ttl(ttl).lease_renew(renew);

    let calls = Seen::default();
    let all = calls.clone();
    let begun = Instant::now();
    let a = short(builder)
        .handler(move |m: &Message<'_>| {
            let body = String::from_utf8_lossy(m.body()).into_owned();
            all.push((body, m.attempt(), m.check_cancelled().is_err()));
            let result = |is_ready| if is_ready { Ok(()) } else { Err("not yet") };
            if m.body() == b"retried" {
                result(m.attempt() > 1).or_retry_after(3 * ttl)
            } else {
                // Retried after 1, 2 and 4 s.
                result(begun.elapsed() > 4 * ttl).or_block()
            }
        })
        .start()
        .unwrap();

    let b = join_as(&server.url(), "b", "later110", short);
    wait_until("the rebalance", || {
        a.owned().len() == 4 && b.owned_count() == 4
    });

    let owned = a.owned();
    let streams = open(&server.url(), "later110", 8);
    let ids = [(owned[0], "retried"), (owned[1], "blocked")]
        .map(|(p, body)| (p, publish_to(&streams, "later110", p, &[body])[0]));
    let is_stored =
        |(p, id): &(u32, StreamId)| stored_position(&server, "later110", "c", *p) == Some(*id);
    wait_until("both messages to be committed", || {
        ids.iter().all(is_stored)
    });
    assert!(begun.elapsed() > 3 * ttl);

    let all = calls.all();
    let of = |body: &str| all.iter().filter(|(b, ..)| b == body).count();
    assert!(of("retried") == 2 && of("blocked") >= 3, "{all:?}");
    assert!(all.iter().all(|(.., cancelled)| !cancelled), "{all:?}");
    assert_eq!((a.owned(), b.seen.len()), (owned, 0), "no takeover");
}

#[test]
fn late_release_or_renewal_does_not_affect_new_owner() {
    for stops in [true, false] {
        let topic = format!("late-{}", if stops { "release" } else { "renewal" });
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let a = join(&relay.url(), "a", &topic);
        assert_eq!(a.owned_count(), 8);

        relay.fault(Direction::Requests, Fault::BlackHole);
        if stops {
            let _ = a.consumer.stop();
        }

        let b = join(&server.url(), "b", &topic);
        wait_until("the successor to own all", || b.lanes().len() == 8);
        fill(&server, &topic, &["0"]);
        b.seen.wait_for(8);

        // Deliver the delayed requests.
        relay.heal();
        if stops {
            thread::sleep(TTL + RENEW);
            wait_until_balanced(&[&b]);
        } else {
            wait_until_balanced(&[&a, &b]);
        }

        fill(&server, &topic, &["1"]);
        wait_until("everything to be handled", || {
            a.seen.len() + b.seen.len() >= 16
        });
        assert_eq!(logged(&[&topic, "event=partition_lost"]), [""; 0]);
    }
}

/// The expired lane has a position that it cannot commit. That must not delay other lanes.
#[test]
fn handler_outliving_lease_does_not_block_reset_of_other_partition() {
    static FIRST: AtomicBool = AtomicBool::new(false);
    static SECOND: AtomicBool = AtomicBool::new(false);

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let publisher = open(&server.url(), "neighbour", 8);
    publish_to(&publisher, "neighbour", 3, &["first", "second"]);
    let (_streams, builder) = member_builder(&relay.url(), "a", "neighbour");

    let calls = Seen::default();
    let all = calls.clone();
    let a = builder
        .handler(move |m: &Message<'_>| {
            let body = String::from_utf8_lossy(m.body()).into_owned();
            all.push(body.clone());
            let gate = match &*body {
                "first" => &FIRST,
                "second" => &SECOND,
                _ => return Ok(()),
            };
            testing::eventually(3 * WAIT_TIMEOUT, || gate.load(SeqCst));
            Ok(())
        })
        .start()
        .unwrap();
    calls.wait_for(1);

    publish_to(&publisher, "neighbour", 1, &["other"]);
    calls.wait_for(2);
    relay.fault(Direction::Requests, Fault::BlackHole);
    FIRST.store(true, SeqCst);
    calls.wait_for(3);
    wait_until("the leases to expire", || a.owned().is_empty());

    thread::sleep(TTL / 5); // Let them expire on the server too.
    relay.heal();
    wait_until("the other partitions to be reacquired", || {
        a.owned().len() == 7
    });
    wait_until_running(&a);

    let mark = ["HSET", "re:p:{neighbour}:c", "__reset:1", "0-0"];
    server.command(&mark).unwrap();
    assert_eq!(calls.wait_for(4), ["first", "other", "second", "other"]);

    let before = call_count(&server, "evalsha");
    thread::sleep(ms(2000));
    let script_calls = call_count(&server, "evalsha") - before;
    assert!(
        script_calls < 12,
        "{script_calls} calls, of which 5 are renewals"
    );

    SECOND.store(true, SeqCst);
    wait_until("the partition to be reacquired", || a.owned().len() == 8);

    // The uncommitted messages are redelivered.
    calls.wait_for(6);
}

/// The release must work even over a new, slow connection.
#[test]
fn lane_outliving_shutdown_still_releases_lease() {
    static GATE: AtomicBool = AtomicBool::new(false);

    let server = server();
    let relay = Relay::to(&server).unwrap();
    let (_streams, builder) = member_builder(&relay.url(), "a", "lingers");
    let builder = builder.lease_ttl(Duration::from_mins(5));

    let calls = Seen::default();
    let all = calls.clone();
    let a = builder
        .shutdown_timeout(ms(300))
        .handler(move |_: &Message<'_>| {
            all.push(());
            testing::eventually(3 * WAIT_TIMEOUT, || GATE.load(SeqCst));
            Ok(())
        })
        .start()
        .unwrap();
    publish_to(&open(&server.url(), "lingers", 8), "lingers", 3, &["x"]);
    calls.wait_for(1);

    relay.fault(Direction::Replies, Fault::Delay(ms(30)));
    assert_eq!(a.stop().still_running, [3]);
    wait_until("the other leases to be released", || {
        let fields = lease_fields(&server, "lingers");
        fields.iter().filter(|name| !name.contains(':')).eq(["3"])
    });

    relay.reset();
    GATE.store(true, SeqCst);
    wait_until("the last lease to be released", || {
        lease_fields(&server, "lingers").is_empty()
    });
}

#[test]
fn commit_never_resumes_from_memory_after_lease_expiry() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open(&relay.url(), "memory", 8);
    let builder = streams
        .consumer("memory")
        .name("c")
        .lease_ttl(TTL)
        .lease_renew(RENEW)
        .commit(Commit::Never);
    let seen = Seen::default();
    let a = recording(builder.start_from(StartFrom::Beginning), &seen);
    let a = a.start().unwrap();
    fill(&server, "memory", &["0", "1"]);
    seen.wait_for(16);

    relay.fault(Direction::Replies, Fault::BlackHole);
    wait_until("the leases to expire", || a.partitions().is_empty());
    relay.heal();
    wait_until("all partitions to be reacquired", || {
        a.partitions().len() == 8
    });

    fill(&server, "memory", &["2"]);
    wait_until("the last message of each partition", || {
        let all = seen.all();
        all.iter().filter(|body| *body == "2").count() >= 8
    });
    wait_until_running(&a);
    assert_eq!(seen.len(), 24, "no duplicates");
}
