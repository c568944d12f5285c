//! Detection of queue messages that were trimmed before delivery.

use std::{
    ops::Range,
    sync::{Arc, Mutex, mpsc},
    time::Duration,
};

use streamlane::{
    admin::reset::{Reset, ResetTo},
    consumer::{ConsumerBuilder, Gap, GapCause},
    health::{Cause, PartitionStatus},
    testing::{Aof, Direction, Fault, PrivateServer, Relay, eventually},
    *,
};

use crate::support::{harness::StubResponse, *};

/// Stream length after `flood`.
const KEPT: u32 = 100;

/// Publishes messages and trims the stream to `KEPT`.
fn flood(server: &PrivateServer, topic: &str, bodies: Range<u32>) {
    publish_batch(&open(&server.url(), topic, 1), topic, bodies);
    trim_to(server, topic, KEPT);
}

fn trim_to(server: &PrivateServer, topic: &str, to: u32) {
    let trim = [
        "XTRIM",
        &stream_key(topic, 0),
        "MAXLEN",
        "=",
        &to.to_string(),
    ];
    server.command(&trim).unwrap();
}

fn lost(consumers: &[&Consumer]) -> u64 {
    let all = consumers.iter().flat_map(|c| c.partitions());
    all.map(|p| p.lost).sum()
}

/// A member that records gaps and runs a callback when it receives the message `0`.
struct Member {
    consumer: Consumer,
    seen: Seen<String>,
    gaps: Seen<Gap>,
}

impl Member {
    fn start(builder: ConsumerBuilder, on_first: impl Fn() + Send + Sync + 'static) -> Self {
        let seen = Seen::default();
        let gaps = Seen::<Gap>::default();
        let gap_sink = gaps.clone();
        let handled = seen.clone();
        let on_first = Arc::new(on_first);
        let builder = builder.on_gap(move |gap| gap_sink.push(gap.clone()));
        let consumer = builder.handler_factory(move |_| {
            let on_first = on_first.clone();
            let handled = handled.clone();
            move |m: &Message<'_>| -> HandlerResult {
                let body = String::from_utf8_lossy(m.body()).into_owned();
                if body == "0" {
                    on_first();
                }
                handled.push(body);
                Ok(())
            }
        });

        Self {
            consumer: consumer.start().unwrap(),
            seen,
            gaps,
        }
    }

    fn reported_lost(&self) -> u64 {
        self.gaps.all().iter().filter_map(|gap| gap.lost).sum()
    }
}

/// Returns a sender and a closure that blocks until the sender is dropped.
fn gate() -> (mpsc::Sender<()>, impl Fn() + Send + Sync) {
    let (go, wait) = mpsc::channel();
    let wait = Mutex::new(wait);
    (go, move || {
        let _ = wait.lock().unwrap().recv();
    })
}

#[test]
fn trim_under_blocked_members_is_counted_once() {
    capture_logs();
    let server = server();

    // In a leased queue only the owner blocks; the other member is idle.
    for (topic, kind, blocked) in [
        ("stands-a", worker as fn(&_, &_) -> _, 2),
        ("stands-b", leased_worker, 1),
    ] {
        let pods = ["a", "b"].map(|pod| open_as_pod(&server, topic, 1, pod));
        let (go, held) = gate();
        let held = Arc::new(held);
        let members = pods.each_ref().map(|streams| {
            let held = Arc::clone(&held);
            Member::start(kind(streams, topic), move || held())
        });
        let [a, b] = members.each_ref().map(|m| &m.consumer);

        for n in 1..=blocked {
            publish(&pods[0], topic, 0..1);
            wait_until("a handler to block", || {
                pending_count(&server, &stream_key(topic, 0)) == i64::from(n)
            });
        }

        for (bodies, gone) in [(1..501, 400), (501..601, 500)] {
            flood(&server, topic, bodies);
            wait_until("the loss to be counted", || lost(&[a, b]) == gone);
        }

        let health = pods.each_ref().map(Streams::health);
        let mut reasons = health.iter().flat_map(|h| &h.problems);
        assert!(reasons.any(|r| r.cause == Cause::Lost), "{health:?}");
        assert!(!logged(&[topic, "event=gap_detected", " 400 messages"]).is_empty());

        drop(go);
        let sum = |of: fn(&Member) -> u64| members.iter().map(of).sum::<u64>();
        wait_until("the rest to be handled", || {
            sum(|m| m.seen.len() as u64) == u64::from(blocked + KEPT)
        });
        wait_until("the hooks to be called", || {
            sum(Member::reported_lost) == 500
        });

        // The in-flight messages were also trimmed, but do not count as lost.
        let parts = [a, b].map(|c| c.partitions()[0].clone());
        let sum = |of: fn(&PartitionStatus) -> u64| parts.iter().map(of).sum::<u64>();
        assert_eq!((sum(|p| p.lost), sum(|p| p.late)), (500, 0));

        for member in members {
            member.consumer.drain(WAIT_TIMEOUT).unwrap();
        }
    }
}

#[test]
fn trim_during_one_handler_call_is_counted() {
    let server = server();
    let url = server.url();
    let server = Arc::new(server);
    let streams = open(&url, "burst", 1);
    let flooded = Arc::clone(&server);
    let member = Member::start(worker(&streams, "burst"), move || {
        flood(&flooded, "burst", 1..2001);
        std::thread::sleep(SOON); // Gap checks are at least 10 ms apart.
    });
    wait_until_running(&member.consumer);

    publish(&streams, "burst", 0..1);
    member.seen.wait_for(KEPT as usize + 1);
    assert_eq!(lost(&[&member.consumer]), 1900);
    let gaps = member.gaps.all();
    assert_eq!(gaps.len(), 1, "{gaps:?}");
    assert_eq!(
        (gaps[0].lost, gaps[0].cause),
        (Some(1900), GapCause::Removed)
    );
    member.consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn trim_while_stopped_is_counted_at_start() {
    let server = server();
    for (topic, kind) in [
        ("away-a", worker as fn(&_, &_) -> _),
        ("away-b", leased_worker),
    ] {
        let pods = ["a", "b"].map(|pod| open_as_pod(&server, topic, 1, pod));
        let start = |streams: &Streams| Member::start(kind(streams, topic), || ());
        let streams = &pods[0];
        let member = start(streams);
        wait_until_running(&member.consumer);

        publish(streams, topic, 0..10);
        member.seen.wait_for(10);
        member.consumer.drain(WAIT_TIMEOUT).unwrap();
        drop(member);

        for (round, bodies) in [(0, 10..510), (1, 510..1010)] {
            flood(&server, topic, bodies);
            let progress = streams.admin().progress(topic, "c").unwrap();
            assert!(progress.partitions[0].causes.contains(&Cause::Lost));
            let members = pods.each_ref().map(start);
            let all = || members.iter().map(|m| m.seen.len()).sum::<usize>();
            wait_until("the remaining messages to be processed", || {
                all() == KEPT as usize
            });
            let lost = lost(&members.each_ref().map(|m| &m.consumer));
            assert_eq!(lost, 400, "{topic}, round {round}");

            for member in members {
                member.consumer.drain(WAIT_TIMEOUT).unwrap();
            }
        }
    }
}

#[test]
fn loss_is_counted_from_reset_position() {
    let server = server();
    let streams = open(&server.url(), "moved-back", 1);
    let ids = publish_to(&streams, "moved-back", 0, &["x"; 60]);
    let start = || Member::start(worker(&streams, "moved-back"), || ());
    let member = start();
    wait_until_running(&member.consumer);

    member.consumer.drain(WAIT_TIMEOUT).unwrap();
    for pending in [Reset::keep_pending, Reset::drop_pending] {
        let to = ResetTo::Id(ids[39]);
        let reset = streams.admin().reset("moved-back", "c", to).repeat();
        pending(reset).apply().unwrap();
        trim_to(&server, "moved-back", 20);
        assert_eq!(lost_after_drain(&start(), 20), 0);
    }

    let to = ResetTo::Id(ids[49]);
    let reset = streams
        .admin()
        .reset("moved-back", "c", to)
        .discard()
        .repeat();
    reset.apply().unwrap();
    trim_to(&server, "moved-back", 4);
    assert_eq!(lost_after_drain(&start(), 4), 6);
}

/// Waits for `handled` messages, drains the member and returns its loss count.
fn lost_after_drain(member: &Member, handled: usize) -> u64 {
    member.seen.wait_for(handled);
    member.consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(member.seen.len(), handled);
    lost(&[&member.consumer])
}

/// This must hold even if the server's `entries-read` counter is wrong.
#[test]
fn trimming_processed_entries_is_not_a_loss() {
    let server = server();
    let key = stream_key("no-loss", 0);
    let streams = open(&server.url(), "no-loss", 1);
    let member = Member::start(worker(&streams, "no-loss"), || ());
    wait_until_running(&member.consumer);

    publish(&streams, "no-loss", 0..50);
    member.seen.wait_for(50);
    trim_to(&server, "no-loss", 0);
    publish(&streams, "no-loss", 50..60);
    member.seen.wait_for(60);

    let group = |read: &str| {
        let groups = server.command(&["XINFO", "GROUPS", &key]).unwrap();
        let facts = groups.items()[0].items();
        let at = facts.iter().position(|f| f.text() == read).unwrap();
        facts[at + 1].text()
    };
    member.consumer.drain(WAIT_TIMEOUT).unwrap();

    // An external client reads from the same group.
    publish(&streams, "no-loss", 60..100);
    let read = [
        "XREADGROUP",
        "GROUP",
        "c",
        "x",
        "COUNT",
        "20",
        "NOACK",
        "STREAMS",
        &key,
        ">",
    ];
    server.command(&read).unwrap();

    // Simulate the stale counter of a Redis 7.0 replica.
    let last = group("last-delivered-id");
    for known in ["-1", "3"] {
        let set = ["XGROUP", "SETID", &key, "c", &last, "ENTRIESREAD", known];
        server.command(&set).unwrap();
        trim_to(&server, "no-loss", 20);
        let member = Member::start(worker(&streams, "no-loss").batch_size(4), || ());
        wait_until("the rest to be handled", || group("lag") == "0");
        std::thread::sleep(Duration::from_millis(1500)); // Allow one more gap check.
        assert_eq!(lost(&[&member.consumer]), 0);
        member.consumer.drain(WAIT_TIMEOUT).unwrap();
    }
}

/// Reads and acknowledges entries as an external group member.
fn handle_elsewhere(server: &PrivateServer, key: &str, many: u32) {
    let many = many.to_string();
    let read = [
        "XREADGROUP",
        "GROUP",
        "c",
        "x",
        "COUNT",
        &many,
        "STREAMS",
        key,
        ">",
    ];
    let read = server.command(&read).unwrap();
    for entry in read.items()[0].items()[1].items() {
        let id = entry.items()[0].text();
        server.command(&["XACK", key, "c", &id]).unwrap();
    }
}

/// Redis 7.0 does not write `entries-read` to the AOF.
#[test]
fn aof_restart_causes_no_false_loss() {
    capture_logs();
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let crash_and_restart = || {
        server.kill();
        server.restart().unwrap();
    };

    // Restart with no member running.
    let topic = "came-back-a";
    let key = stream_key("came-back-a", 0);
    let streams = open(&server.url(), topic, 1);
    let start = || Member::start(worker(&streams, topic), || ());
    let member = start();
    wait_until_running(&member.consumer);

    member.consumer.drain(WAIT_TIMEOUT).unwrap();
    drop(member);
    publish(&streams, topic, 1..21);
    handle_elsewhere(&server, &key, 10);
    crash_and_restart();
    trim_to(&server, topic, 10);
    let progress = streams.admin().progress(topic, "c").unwrap();
    assert!(!progress.partitions[0].causes.contains(&Cause::Lost));
    assert_eq!(lost_after_drain(&start(), 10), 0);

    // Restart while a member is blocked mid-stream.
    let topic = "came-back-b";
    let key = stream_key("came-back-b", 0);
    let streams = open(&server.url(), topic, 1);
    let (go, held) = gate();
    for bodies in [1..21, 0..1, 21..61] {
        publish(&streams, topic, bodies);
    }

    let member = Member::start(worker(&streams, topic).batch_size(7), held);
    member.seen.wait_for(20);
    let two_checks = Duration::from_millis(2500); // Long enough for two gap checks.
    std::thread::sleep(two_checks);
    crash_and_restart();
    std::thread::sleep(two_checks);
    handle_elsewhere(&server, &key, 25);
    trim_to(&server, topic, 15);
    std::thread::sleep(two_checks);
    drop(go);

    // The restart may have lost the writes of the blocked job, and the trim prevents its redelivery.
    assert_eq!(lost_after_drain(&member, 36), 1);
}

#[test]
fn loss_is_reported_even_if_check_reply_is_lost() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let topic = "unheard";
    let key = stream_key("unheard", 0);
    let (go, held) = gate();
    let proxied = open(&relay.url(), topic, 1);
    let member = Member::start(worker(&proxied, topic), held);
    wait_until_running(&member.consumer);

    let direct = open(&server.url(), topic, 1);
    publish(&direct, topic, 0..1);
    let counts = |many: &str| {
        let count = ["HGET", "re:p:{unheard}:c:meta", "0:ordinal"];
        server.command(&count).unwrap().text().ends_with(many)
    };
    wait_until("the handler to block and the ordinal to be stored", || {
        pending_count(&server, &key) == 1 && counts(" 1")
    });

    publish(&direct, topic, 1..501);
    relay.fault(Direction::Replies, Fault::BlackHole);
    trim_to(&server, topic, KEPT);

    // Times out if another request was in flight; the gap is then found later.
    eventually(Duration::from_secs(3), || counts(" 401"));
    relay.reset();
    relay.heal();
    drop(go);
    assert_eq!(lost_after_drain(&member, 101), 400);
    assert_eq!(member.reported_lost(), 400);
}

#[test]
fn trim_during_delayed_read_reply_is_counted() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let topic = "on-its-way";
    let proxied = open(&relay.url(), topic, 1);
    let member = Member::start(worker(&proxied, topic).block_timeout(WAIT_TIMEOUT), || ());
    wait_until_running(&member.consumer);
    wait_until_lanes_block(&server, topic, 2);

    for way in [Direction::Requests, Direction::Replies] {
        relay.fault(way, Fault::BlackHole);
    }

    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..1);
    wait_until("the entry to become pending", || {
        pending_count(&server, &stream_key(topic, 0)) == 1
    });

    flood(&server, topic, 1..501);
    std::thread::sleep(SOON); // Gap checks are at least 10 ms apart.
    relay.heal();
    assert_eq!(lost_after_drain(&member, 101), 400);
}

#[test]
fn trim_of_partition_added_while_stopped_is_counted() {
    let server = server();
    let topic = "added-away";
    let one = open(&server.url(), topic, 1);
    let member = Member::start(worker(&one, topic), || ());
    wait_until_running(&member.consumer);

    member.consumer.drain(WAIT_TIMEOUT).unwrap();
    drop(member);
    drop(one);
    grow_topic(&server, topic, 2);
    let two = open(&server.url(), topic, 2);
    publish_to(&two, topic, 1, &["x"; 500]);
    let trim = ["XTRIM", &stream_key(topic, 1), "MAXLEN", "=", "100"];
    server.command(&trim).unwrap();
    let member = Member::start(worker(&two, topic), || ());
    assert_eq!(lost_after_drain(&member, 100), 400);
}

#[test]
fn on_gap_runs_before_stop_completes() {
    let server = server();
    let topic = "lost-check";
    let streams = open(&server.url(), topic, 1);
    let (go, held) = gate();
    let member = Member::start(worker(&streams, topic), held);
    wait_until_running(&member.consumer);

    publish(&streams, topic, 0..1);
    wait_until("the handler to block", || member.consumer.in_flight() == 1);
    flood(&server, topic, 1..501);
    wait_until("the loss to be counted", || lost(&[&member.consumer]) > 0);

    std::thread::scope(|scope| {
        scope.spawn(|| member.consumer.stop());
        std::thread::sleep(Duration::from_millis(200)); // Let the stop begin.
        drop(go);
    });
    assert_eq!(member.reported_lost(), lost(&[&member.consumer]));
}

/// Claiming also removes the trimmed in-flight entry from the pending list. That must not postpone
/// it.
#[test]
fn idle_entries_are_claimed_while_trimmed_entry_is_in_flight() {
    let server = server();
    let topic = "left-behind";
    let key = stream_key("left-behind", 0);
    let pods = ["a", "b"].map(|pod| open_as_pod(&server, topic, 1, pod));
    let (go, held) = gate();
    let scanning = |streams| worker(streams, topic).claim_interval(SHORT);
    let owner = Member::start(scanning(&pods[0]), held);
    publish(&pods[0], topic, 0..1);
    wait_until("the handler to block", || owner.consumer.in_flight() == 1);

    // A paused member claims nothing, and lets the other one search even if it is elected first.
    owner.consumer.pause();
    let all = [&owner, &Member::start(scanning(&pods[1]), || {})];
    queue::add_pending_for(&server, &key, "tool", 1..11);
    let ids: Vec<_> = queue::pending_entries(&server, &key)
        .into_iter()
        .map(|entry| entry.id)
        .collect();
    assert_eq!(ids.len(), 11);

    trim_to(&server, topic, 10);
    queue::make_idle(&server, &key, &ids[1..]);
    let handled = || all.iter().map(|m| m.seen.len()).sum::<usize>();
    wait_until("the remaining messages to be processed", || handled() == 10);

    owner.consumer.resume();
    drop(go);
    wait_until("the rest to be handled", || handled() == 11);
    for member in all {
        member.consumer.drain(WAIT_TIMEOUT).unwrap();
        let parts = member.consumer.partitions();
        assert_eq!((parts[0].lost, parts[0].late), (0, 0));
    }
}

/// A member joins and receives an entry, which is trimmed while another member scans for idle entries.
#[test]
fn trim_during_idle_scan_keeps_in_flight_entry_pending() {
    // The scan is interrupted after it has listed the members, or up to 2,000 trimmed entries.
    for (topic, command) in [
        ("scan-a", "XINFO CONSUMERS re:rt:{scan-a}:c"),
        ("scan-b", "XPENDING re:s:{scan-b}:0 2000"),
    ] {
        let server = server();
        let key = stream_key(topic, 0);
        let scans = Seen::<()>::default();
        let (resume_scan, hold_scan) = gate();
        let started = Switch::default();
        let proxy = proxy::intercepting_proxy(&server, {
            let started = started.clone();
            let scans = scans.clone();
            move |args, client| {
                let has_arg = |arg| proxy::has_arg(args, arg);
                if !started.is_on() || !command.split(' ').all(has_arg) {
                    return None;
                }
                let reply = proxy::forward(client, args);
                scans.push(());
                hold_scan(); // Blocks all connections of the proxy.
                Some(StubResponse::Reply(reply))
            }
        });
        let streams = open(&proxy.url(), topic, 1);
        let scanner = Member::start(worker(&streams, topic).claim_interval(SHORT), || {});
        started.turn_on();
        scans.wait_for(1);

        // Without a usable lock, the scanner continues after another member has joined.
        run_command(
            &server,
            &["HSET", &format!("re:ql:{{{topic}}}:c"), "a", "b"],
        );
        let streams = open_as_pod(&server, topic, 1, "b");
        let handler = HandlerGate::default();
        let owner = handler.on(worker(&streams, topic)).start().unwrap();
        publish(&streams, topic, 0..1);
        handler.wait_for(0);

        trim_to(&server, topic, 0);
        drop(resume_scan);
        scans.wait_for(2);
        assert_eq!(pending_count(&server, &key), 1, "{topic}");

        handler.open();
        owner.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(lost(&[&scanner.consumer, &owner]), 0, "{topic}");
    }
}

/// The guarantees name this limit.
#[test]
fn unread_message_that_is_deleted_after_a_retained_one_is_not_reported() {
    let server = server();
    let topic = "deleted-between";
    let streams = open(&server.url(), topic, 1);
    let first = Member::start(worker(&streams, topic), || {});
    publish_batch(&streams, topic, 0..1);
    first.consumer.drain(WAIT_TIMEOUT).unwrap();

    publish_batch(&streams, topic, 1..4);
    let (id, _) = &entries(&server, topic, 0)[2];
    run_command(&server, &["XDEL", &stream_key(topic, 0), id]);

    let second = Member::start(worker(&streams, topic), || {});
    second.consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(second.seen.all(), ["1", "3"]);
    assert_eq!(second.gaps.len(), 0);
}
