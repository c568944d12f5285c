//! Pending entries: deleted entries, claiming idle ones, and slow handlers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{consumer::ConsumerBuilder, testing::Reply, *};

use crate::support::{
    harness::StubResponse,
    proxy::{forward, intercepting_proxy, is_command},
    queue::*,
    *,
};

#[derive(Clone, Debug)]
struct FinishedCall {
    body: String,
    attempt: u32,
    #[expect(dead_code, reason = "shown when an assertion fails")]
    period: std::ops::Range<Instant>,
}

/// Records each handler call when it ends.
#[derive(Clone, Default)]
struct Calls(Seen<FinishedCall>);

impl Calls {
    fn handler(&self, work: Duration) -> impl Fn(&Message<'_>) -> HandlerResult + use<> {
        let all = self.0.clone();
        move |m| {
            let begun = Instant::now();
            thread::sleep(work);
            all.push(FinishedCall {
                body: body_text(m),
                attempt: m.attempt(),
                period: begun..Instant::now(),
            });
            Ok(())
        }
    }

    fn bodies(&self) -> Vec<String> {
        self.0.all().into_iter().map(|call| call.body).collect()
    }
}

/// Redis 6.2 replies to `XAUTOCLAIM` with two elements and uses nil for deleted entries.
#[test]
fn xautoclaim_reply_with_nil_entries_is_parsed() {
    let server = server();
    let topic = "pending-nils";
    let key = stream_key(topic, 0);
    publish(&open(&server.url(), topic, 1), topic, 0..3);
    let ids = orphan(&server, &key, 3);

    // The proxy forwards only one `XAUTOCLAIM`, during the first scan.
    make_idle(&server, &key, &ids);
    let cursors = Seen::<String>::default();
    let seen_cursors = cursors.clone();
    let stream = key.clone();
    let gone = ids[1..].to_vec();
    let front = intercepting_proxy(&server, move |args, client| {
        // Only the script that runs `XAUTOCLAIM` has one key and six arguments, of which the third is the idle time.
        if !is_command(args, "EVALSHA")
            || args.len() != 10
            || args[3] != stream.as_bytes()
            || args[6] != b"100"
        {
            return None;
        }

        seen_cursors.push(String::from_utf8_lossy(&args[7]).into_owned());
        let nil = || Reply::Nil;
        let (next, entries) = match seen_cursors.len() {
            1 => ("7-0", vec![nil(), nil()]),
            2 => {
                let claim = [
                    &[b"XAUTOCLAIM".to_vec()],
                    &args[3..8],
                    &[b"JUSTID".to_vec()],
                ]
                .concat();
                let claimed = forward(client, &claim).items()[1].items().to_vec();
                let mut delete = vec![b"XDEL".to_vec(), stream.clone().into_bytes()];
                delete.extend(gone.iter().map(|id| id.clone().into_bytes()));
                forward(client, &delete);

                (
                    "0-0",
                    claimed.into_iter().take(1).chain([nil(), nil()]).collect(),
                )
            }
            _ => ("0-0", vec![]),
        };

        let answer = vec![Reply::bulk(next), Reply::Array(entries)];
        Some(StubResponse::Reply(Reply::Array(answer)))
    });

    let seen = Seen::default();
    let streams = open(&front.url(), topic, 1);
    let builder = member(&streams, topic)
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let consumer = recording(builder, &seen).start().unwrap();
    assert_eq!(seen.wait_for(1), numbers(0..1));
    wait_until("the deleted entries to be counted as lost", || {
        consumer.partitions()[0].lost == 2
    });
    assert_drained(&server, topic, 1);

    // The scan follows the cursor past the nil entries.
    wait_until("more claims", || cursors.len() > 2);
    let all = cursors.all();
    assert_eq!((&*all[0], &*all[1], &*all[2]), ("0-0", "7-0", "0-0"));
    assert_eq!(seen.len(), 1);
    let lines = warned(topic);
    assert!(
        lines
            .iter()
            .any(|l| l.contains("event=pending_deleted") && l.contains(&ids[1])),
        "{lines:#?}"
    );
    assert!(
        lines.iter().all(|l| l.contains("event=pending_deleted")),
        "{lines:#?}"
    );
}

/// Covers both claiming idle entries and taking over from a dead member.
#[test]
fn deleted_pending_entries_are_reported_as_lost() {
    for (name, topic) in [
        ("tool", "pending-claimed"),
        ("svc#0a1b2c3d", "pending-taken-over"),
    ] {
        let server = server();
        let key = stream_key(topic, 0);
        let streams = open(&server.url(), topic, 1);
        publish(&streams, topic, 0..3);
        let ids = read_as(&server, name, &key, 3);
        server.command(&["XDEL", &key, &ids[0], &ids[2]]).unwrap();

        let seen = Seen::default();
        let builder = member(&streams, topic).claim_interval(ms(50));
        let builder = match name {
            "tool" => builder.claim_idle(ms(100)),
            _ => builder,
        };
        let consumer = recording(builder, &seen).start().unwrap();
        assert_eq!(seen.wait_for(1), numbers(1..2), "{topic}");
        wait_until("the deleted entries to be counted as lost", || {
            consumer.partitions()[0].lost == 2
        });
        assert_drained(&server, topic, 1);
        assert_eq!(seen.len(), 1, "{topic}");

        let log_lines = logged(&["ERROR", topic, "event=pending_deleted"]);
        assert_eq!(log_lines.len(), 1, "{log_lines:?}");
        assert!(
            log_lines[0].contains("count=2 "),
            "the log should include the count: {log_lines:?}"
        );
        let named = |id: &String| log_lines[0].contains(id.as_str());
        let all: Vec<_> = ids.iter().map(named).collect();
        assert_eq!(all, [true, false, true], "{log_lines:?}");
        assert_eq!(consumer.partitions()[0].failures, 0);
    }
}

/// 250 entries whose idle time keeps being reset precede 100 idle ones.
#[test]
fn idle_entries_are_claimed_behind_active_ones() {
    let server = server();
    let topic = "pending-behind";
    let key = stream_key(topic, 0);
    publish(&open(&server.url(), topic, 1), topic, 0..350);
    let ids = orphan(&server, &key, 350);
    let calls = Calls::default();
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        s.spawn(|| {
            let mut keep = vec!["XCLAIM", &key, "c", "tool", "0"];
            keep.extend(ids[..250].iter().map(String::as_str));
            keep.push("JUSTID");
            while !stop_flag.load(SeqCst) {
                server.command(&keep).unwrap();
                thread::sleep(ms(50));
            }
        });

        let _stop_guard = StopOnDrop(&stop_flag);
        let members = ["a", "b"].map(|pod| {
            let streams = open_as_pod(&server, topic, 1, pod);
            let builder = member(&streams, topic)
                .claim_idle(ms(1000))
                .claim_interval(ms(250));
            builder.handler(calls.handler(ms(1))).start().unwrap()
        });
        calls.0.wait_for(100);

        thread::sleep(ms(600));
        assert_eq!(
            sort_numeric(calls.bodies()),
            numbers(250..350),
            "active entries must not be claimed"
        );

        stop_flag.store(true, SeqCst);
        calls.0.wait_for(350);
        assert_drained(&server, topic, 1);
        drop(members);
    });

    assert_eq!(
        sort_numeric(calls.bodies()),
        numbers(0..350),
        "each message is processed once"
    );
}

/// The handler takes 3.5 times the claim idle time.
#[test]
fn entry_in_slow_handler_is_not_claimed() {
    thread::scope(|s| {
        s.spawn(|| check_slow_handler(1));
        check_slow_handler(2);
    });
}

fn check_slow_handler(members: usize) {
    const IDLE: i64 = 1200;

    let server = server();
    let topic = &format!("pending-slow-{members}");
    let calls = Calls::default();
    let all: Vec<_> = ["a", "b"][..members]
        .iter()
        .map(|pod| {
            let streams = open_as_pod(&server, topic, 1, pod);
            let builder = member(&streams, topic)
                .claim_idle(ms(IDLE.cast_unsigned()))
                .claim_interval(ms(100));
            builder.handler(calls.handler(ms(4200))).start().unwrap()
        })
        .collect();
    all.iter().for_each(wait_until_running);
    publish(&open(&server.url(), topic, 1), topic, 0..1);

    let key = stream_key(topic, 0);
    wait_until("the entry to become pending", || {
        pending_count(&server, &key) == 1
    });

    let mut oldest = 0;
    let begun = Instant::now();
    while begun.elapsed() < ms(3900) {
        let xpending = ["XPENDING", &key, "c", "-", "+", "10"];
        let xpending = server.command(&xpending).unwrap();
        let entry = xpending.items()[0].items();
        let times = &entry[3];
        assert_eq!(
            *times,
            Reply::Int(1),
            "resetting the idle time must not count as a delivery"
        );

        oldest = oldest.max(entry[2].int().unwrap());
        thread::sleep(ms(20));
    }

    assert!((200..IDLE).contains(&oldest), "idle for {oldest} ms");
    assert_drained(&server, topic, 1);
    let calls = calls.0.all();
    assert_eq!(calls.len(), 1, "{calls:?}");
    assert_eq!(calls[0].attempt, 1);
}

/// The batch takes eight times the claim idle time.
#[test]
fn entries_waiting_in_slow_batch_are_not_claimed() {
    const ONE_READ: u32 = 16;

    let server = server();
    let topic = "pending-waiting";
    let calls = Calls::default();
    publish(&open(&server.url(), topic, 1), topic, 0..ONE_READ);

    let start = |pod| {
        let streams = open_as_pod(&server, topic, 1, pod);
        let builder = member(&streams, topic)
            .claim_idle(ms(1200))
            .claim_interval(ms(60));
        builder
            .batch_handler(batched(calls.handler(ms(600))))
            .start()
            .unwrap()
    };
    let busy = start("busy");
    wait_until("the whole batch to become pending", || {
        pending_count(&server, &stream_key(topic, 0)) == i64::from(ONE_READ)
    });

    // Offset the two members' reclaim timers.
    thread::sleep(ms(500));
    let idle = start("idle");
    calls.0.wait_for(ONE_READ as usize);
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(calls.bodies()),
        numbers(0..ONE_READ),
        "each message is processed once"
    );
    let handled = |c: &Consumer| c.partitions()[0].handled;
    assert_eq!((handled(&busy), handled(&idle)), (ONE_READ.into(), 0));
}

#[test]
fn concurrent_members_claim_each_entry_once() {
    let server = server();
    let topic = "pending-at-once";
    let key = stream_key(topic, 0);
    publish(&open(&server.url(), topic, 1), topic, 0..500);
    let ids = orphan(&server, &key, 500);
    let calls = Calls::default();

    // The default idle time and heartbeat TTL rule out a second, legitimate claim from a stalled member.
    let start = |n| {
        let streams = open_as_pod(&server, topic, 1, &format!("pod-{n}"));
        let builder = worker(&streams, topic).claim_interval(ms(50));
        builder.handler(calls.handler(ms(2))).start().unwrap()
    };
    let members: Vec<_> = (0..8).map(start).collect();
    members.iter().for_each(wait_until_running);
    make_idle(&server, &key, &ids);
    calls.0.wait_for(500);
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(calls.bodies()),
        numbers(0..500),
        "each message is processed once"
    );

    let shares = members.iter().filter(|m| m.partitions()[0].handled > 0);
    assert!(
        shares.count() > 1,
        "several members should share the entries"
    );
}

#[test]
fn zero_claim_idle_or_interval_is_rejected() {
    let server = server();
    let streams = open(&server.url(), "pending-zero", 1);
    let refused = |b: ConsumerBuilder| {
        let e = b.handler(|_: &Message<'_>| Ok(())).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{e}");
        e.to_string()
    };

    let builder = || worker(&streams, "pending-zero");
    let e = refused(builder().claim_idle(Duration::ZERO));
    assert!(e.contains("claim_idle") && e.contains("100"), "{e}");
    let e = refused(builder().claim_interval(Duration::ZERO));
    assert!(e.contains("claim_interval") && e.contains("50"), "{e}");
}

#[test]
fn abandoned_entries_are_claimed_but_in_flight_ones_are_not() {
    let server = server();
    let pods = ["slow", "other"].map(|pod| open_as_pod(&server, "kept-alive", 1, pod));
    let idle = ms(1200);
    let begun = Seen::default();
    let go = Arc::new(AtomicU32::new(0));
    let seen = Seen::default();
    let handle = {
        let begun = begun.clone();
        let go = go.clone();
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            begun.push(());
            wait_until("the test to release the handler", || go.load(SeqCst) > 0);
            seen.push(String::from_utf8_lossy(m.body()).into_owned());
            Ok(())
        }
    };

    let claims = |b: ConsumerBuilder| b.claim_idle(idle).claim_interval(SHORT / 2);
    publish(&pods[0], "kept-alive", 0..3); // Publish first so that one read returns all three.
    let slow = claims(worker(&pods[0], "kept-alive"))
        .batch_handler(batched(handle))
        .start()
        .unwrap();
    begun.wait_for(1);

    // Leave one entry pending for a dead external consumer.
    let key = stream_key("kept-alive", 0);
    publish(&pods[0], "kept-alive", 3..4);
    let read = [
        "XREADGROUP",
        "GROUP",
        "c",
        "ghost",
        "COUNT",
        "10",
        "STREAMS",
        &key,
        ">",
    ];
    let ghost = server.command(&read).unwrap();
    assert_eq!(
        ghost.items()[0].items()[1].items().len(),
        1,
        "the slow member has the other entries"
    );

    let other = recording(claims(worker(&pods[1], "kept-alive")), &seen)
        .start()
        .unwrap();
    seen.wait_for(1);

    thread::sleep(3 * idle);
    assert_eq!(
        seen.all(),
        ["3"],
        "the slow member's entries must not be claimed"
    );
    let counts = server
        .command(&["XPENDING", &key, "c", "-", "+", "10"])
        .unwrap();
    assert!(
        counts.items().iter().all(|e| e.items()[3] == Reply::Int(1)),
        "{counts:?}"
    );

    go.store(1, SeqCst);
    seen.wait_for(4);
    let _ = slow.stop();
    let _ = other.stop();
    assert_eq!(pending_count(&server, &key), 0);
    assert_eq!(seen.len(), 4);
}

#[test]
fn in_flight_entry_is_protected_without_claim_scan() {
    let server = server();
    let streams = open(&server.url(), "no-claim-scan", 1);
    for idle in [0, 1, 99] {
        let builder = worker(&streams, "no-claim-scan").claim_idle(ms(idle));
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config);
        assert!(e.to_string().contains("claim_idle"), "{e}");
    }

    let seen = Seen::default();
    let join = |pod: &str, scan_interval: Duration| {
        let streams = open_as_pod(&server, "no-claim-scan", 1, pod);
        let slow = recording_handler(&seen, |_| {
            thread::sleep(ms(2100));
            false
        });
        let builder = worker(&streams, "no-claim-scan")
            .claim_idle(ms(700))
            .claim_interval(scan_interval)
            .handler(slow);
        (builder.start().unwrap(), streams)
    };

    // Disable the owner's claim scan, which would also reset the idle time.
    let first = join("a", Duration::from_hours(1));
    publish(&streams, "no-claim-scan", 0..1);
    seen.wait_for(1);

    let second = join("b", ms(50));
    wait_until_drained(&server, "no-claim-scan", 1);
    second.0.drain(WAIT_TIMEOUT).unwrap();
    drop(first);
    drop(second);
    assert_eq!(
        seen.len(),
        1,
        "no redelivery after three times the idle limit"
    );
}

#[test]
fn idle_entries_are_claimed_behind_1500_active_ones() {
    const BUSY: u16 = 1500;

    let server = server();
    let streams = open(&server.url(), "long-pel", 1);
    let key = stream_key("long-pel", 0);
    let fill = "for n = 1, tonumber(ARGV[1]) do redis.call('XADD', KEYS[1], '*', 'b', ARGV[2], 't', 'T') end";
    run_command(
        &server,
        &["EVAL", fill, "1", &key, &BUSY.to_string(), "busy"],
    );
    leave_pending(&server, "long-pel", "busy");
    run_command(&server, &["EVAL", fill, "1", &key, "2", "abandoned"]);
    leave_pending(&server, "long-pel", "ghost");

    let range = run_command(
        &server,
        &["XRANGE", &key, "-", "+", "COUNT", &BUSY.to_string()],
    );
    let ids: Vec<String> = range.items().iter().map(|e| e.items()[0].text()).collect();
    let seen = Seen::default();
    let builder = worker(&streams, "long-pel")
        .claim_idle(ms(2000))
        .claim_interval(ms(50));
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop_guard = StopOnDrop(&stop_flag);
        s.spawn(|| {
            let mut busy: Vec<&str> = vec!["XCLAIM", &key, "c", "busy", "0"];
            busy.extend(ids.iter().map(String::as_str));
            busy.push("JUSTID");
            while !stop_flag.load(SeqCst) {
                run_command(&server, &busy);
                thread::sleep(ms(50));
            }
        });
        let consumer = recording(builder, &seen).start().unwrap();
        assert_eq!(seen.wait_for(2), ["abandoned", "abandoned"]);

        let _ = consumer.stop();
        stop_flag.store(true, SeqCst);
    });

    assert_eq!(
        pending_count(&server, &key),
        i64::from(BUSY),
        "the active entries stay pending"
    );
    assert_eq!(seen.len(), 2);
}

#[test]
fn entry_claimed_during_reread_keeps_its_delivery_count() {
    let topic = "claim-race";
    let (server, _streams, _) = topic_with_messages(topic, 1);
    let key = stream_key(topic, 0);
    let mut ids = orphan(&server, &key, 1);

    // Claim the entry just after the lane has listed its own pending entries.
    let proxy = intercepting_proxy(&server, move |args, client| {
        if !is_command(args, "XPENDING") || args[1] != key.as_bytes() {
            return None;
        }
        let member = String::from_utf8_lossy(args.get(6)?);
        let id = ids.pop()?;
        let reply = forward(client, args);
        client
            .command(&["XCLAIM", &key, "c", &member, "0", &id, "JUSTID"])
            .unwrap();
        Some(StubResponse::Reply(reply))
    });
    let streams = open(&proxy.url(), topic, 1);
    let seen = Seen::default();
    let builder = worker(&streams, topic)
        .claim_idle(SECOND)
        .claim_interval(SHORT);
    let _consumer = builder
        .handler(recording_handler(&seen, |_| false))
        .start()
        .unwrap();
    assert_eq!(seen.wait_for(1)[0].attempt, 2);
}
