//! Data integrity across retries, replays, lease releases and admin operations.

use std::{collections::BTreeSet, thread, time::Duration};

use streamlane::{
    admin::{DeadLetterReason, ReplayResult, ReplayTo, ResetTo},
    config::{AckDelete, Delivery, TopicSettings, Trim},
    error::ServerErrorKind,
    testing::Reply,
    *,
};

use super::{
    basics::{SHORT, as_pod},
    scenarios::*,
};
use crate::producer::publishing::length;

#[test]
fn failed_replay_keeps_dead_letter() {
    let server = server();
    let streams = open(&server.url(), "mq01", 1);
    let (seen, fixed) = (Seen::default(), Switch::default());
    let broken = fixed.clone();
    let _consumer = worker(&streams, "mq01")
        .retry(0)
        .shared(recording_handler(&seen, move |_| !broken.is_on()))
        .start()
        .unwrap();
    publish(&streams, "mq01", 0..1);
    let first = wait_for_dead_letters(&streams, "mq01", 1)[0].id;
    let all = dead_letter_admin(&streams, "mq01");
    run_command(&server, &["CONFIG", "SET", "maxmemory", "1"]);
    let e = all.replay(first, ReplayTo::ThisConsumer).unwrap_err();
    assert_eq!(
        e.server_error_kind(),
        Some(ServerErrorKind::OutOfMemory),
        "{e}"
    );
    run_command(&server, &["CONFIG", "SET", "maxmemory", "0"]);
    assert_eq!(wait_for_dead_letters(&streams, "mq01", 1)[0].replayed, None);
    // The replayed message fails again and creates a second dead letter.
    let replayed = all.replay(first, ReplayTo::ThisConsumer).unwrap();
    assert!(
        matches!(replayed, ReplayResult::Replayed(_)),
        "{replayed:?}"
    );
    let both = wait_for_dead_letters(&streams, "mq01", 2);
    assert!(both[0].replayed.is_some() && both[1].replayed.is_none());
    assert_eq!(both[0].first_id, both[1].first_id);
    fixed.turn_on();
    all.replay(both[1].id, ReplayTo::ThisConsumer).unwrap();
    seen.wait_for(3);
    wait_until_drained(&server, "mq01", 1);
    assert_eq!(
        (seen.len(), wait_for_dead_letters(&streams, "mq01", 2).len()),
        (3, 2)
    );
}

#[test]
fn retry_or_replay_creates_one_copy() {
    let server = server();
    let streams = open(&server.url(), "mq02", 1);
    let seen = Seen::default();
    let fails = |m: &Message<'_>| m.attempt() == 1 || m.body() == b"1" && m.attempt() < 4;
    let consumer = retrying(&streams, "mq02");
    let _consumer = consumer
        .shared(recording_handler(&seen, fails))
        .start()
        .unwrap();
    publish(&streams, "mq02", 0..2);
    let letter = &wait_for_dead_letters(&streams, "mq02", 1)[0];
    wait_until_drained(&server, "mq02", 1);
    let calls = seen.all();
    let of = |body: &str| calls.iter().filter(|call| call.body == body).count();
    assert_eq!((of("0"), of("1")), (2, 3));
    let info = run_command(&server, &["XINFO", "STREAM", "re:rt:{mq02}:c"]);
    let at = info
        .items()
        .iter()
        .position(|i| i.text() == "entries-added");
    assert_eq!(
        info.items()[at.unwrap() + 1].int(),
        Some(3),
        "one entry per retry"
    );
    assert_eq!(length(&server, "mq02", 0), 2);
    let all = dead_letter_admin(&streams, "mq02");
    let to_all = ReplayTo::EveryConsumerOfTheTopic;
    assert!(matches!(
        all.replay(letter.id, to_all),
        Ok(ReplayResult::Replayed(_))
    ));
    assert!(matches!(
        all.replay(letter.id, to_all),
        Ok(ReplayResult::AlreadyReplayed(_))
    ));
    assert_eq!(length(&server, "mq02", 0), 3);
}

/// Returns the fields of an ownership hash that have no expiry.
const FIELDS_WITHOUT_EXPIRY: &str = "
local endless = {}
for _, f in ipairs(redis.call('HKEYS', KEYS[1])) do
  if not redis.call('ZSCORE', KEYS[2], f) then
    local left = redis.pcall('HPTTL', KEYS[1], 'FIELDS', 1, f)
    if left.err or left[1] < 0 then endless[#endless + 1] = f end
  end
end
return endless";

#[test]
fn leases_always_expire_and_release_removes_only_own() {
    let server = server();
    let streams = open(&server.url(), "mq03", 4);
    let (hash, set) = ("re:o:{mq03}:c", "re:e:{mq03}:c");
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop_guard = StopOnDrop(&stop_flag);
        let watching = s.spawn(|| {
            let (mut polls, mut held) = (0, 0);
            while !stop_flag.load(SeqCst) {
                let persistent =
                    run_command(&server, &["EVAL", FIELDS_WITHOUT_EXPIRY, "2", hash, set]);
                assert_eq!(persistent.items(), [], "every lease must have an expiry");
                held += int(&server, &["HLEN", hash]);
                polls += 1;
            }
            (polls, held)
        });
        for _ in 0..5 {
            let seen = Seen::default();
            let consumer = recording(streams.consumer("mq03").name("c").block(SHORT), &seen);
            let consumer = consumer.start().unwrap();
            wait_until_running(&consumer);
            consumer.stop();
        }
        stop_flag.store(true, SeqCst);
        let (polls, held) = watching.join().unwrap();
        assert!(polls > 0 && held > 0, "{polls} {held}");
    });
    let seen = Seen::default();
    let consumer = recording(streams.consumer("mq03").name("c").block(SHORT), &seen);
    let consumer = consumer.start().unwrap();
    wait_until_running(&consumer);
    let successor = "0f0f0f0f-0000-4000-8000-000000000000|other#0badcafe";
    run_command(&server, &["HSET", hash, "1", successor]);
    consumer.stop();
    assert_eq!(run_command(&server, &["HGET", hash, "1"]).text(), successor);
    // The wait is shorter than the lease TTL, so expiry cannot satisfy it.
    wait_until("the consumer's own leases to be released", || {
        ["0", "2", "3"].map(|p| int(&server, &["HEXISTS", hash, p])) == [0; 3]
    });
}

#[test]
fn ack_delete_waits_for_stopped_group() {
    let server = server();
    let streams = open(&server.url(), "mq04", 1);
    let (seen, late) = (Seen::default(), Seen::default());
    let other = || {
        let builder = streams.consumer("mq04").name("d");
        recording(builder.delivery(Delivery::WorkQueue), &late)
            .start()
            .unwrap()
    };
    other().stop();
    let builder = worker(&streams, "mq04").ack_delete(AckDelete::AllGroups);
    let _consumer = recording(builder, &seen).start().unwrap();
    publish(&streams, "mq04", 0..5);
    seen.wait_for(5);
    wait_until_drained(&server, "mq04", 1);
    thread::sleep(ms(2500)); // Allow two deletion passes.
    assert_eq!(length(&server, "mq04", 0), 5);
    let other = other();
    assert_eq!(late.wait_for(5), seen.all());
    publish(&streams, "mq04", 5..6);
    late.wait_for(6);
    wait_until("all to be deleted", || length(&server, "mq04", 0) == 0);
    other.stop();
}

#[test]
fn all_keys_use_configured_prefix() {
    let server = server();
    let settings = settings(&server.url(), "mq05", 1).key_prefix("own:");
    let streams = Streams::open(settings).unwrap();
    let (seen, fixed) = (Seen::default(), Switch::default());
    let broken = fixed.clone();
    let consumer = worker(&streams, "mq05").retry(1).retry_delays(TICK, TICK);
    let consumer = consumer.shared(recording_handler(&seen, move |_| !broken.is_on()));
    let consumer = consumer.start().unwrap();
    publish(&streams, "mq05", 0..2);
    let dead = wait_for_dead_letters(&streams, "mq05", 2);
    fixed.turn_on();
    let all = dead_letter_admin(&streams, "mq05");
    all.replay(dead[0].id, ReplayTo::ThisConsumer).unwrap();
    all.replay(dead[1].id, ReplayTo::EveryConsumerOfTheTopic)
        .unwrap();
    assert_eq!(seen.wait_for(6).len(), 6);
    assert_eq!(int(&server, &["XLEN", "own:s:{mq05}:0"]), 3);
    consumer.stop();
    let keys = run_command(&server, &["KEYS", "*"]);
    let foreign = keys
        .items()
        .iter()
        .filter(|key| !key.text().starts_with("own:"));
    assert_eq!(foreign.count(), 0, "{keys:?}");
    assert!(keys.items().len() > 3, "{keys:?}");
}

#[test]
fn claimed_malformed_entry_is_dead_lettered_once() {
    let server = server();
    let streams = open(&server.url(), "mq06", 1);
    publish(&streams, "mq06", 0..1);
    let junk = ["XADD", &stream("mq06", 0), "*", "timestamp", "not-a-number"];
    let junk = run_command(&server, &junk).text();
    leave_pending(&server, "mq06", "ghost");
    let seen = Seen::default();
    let consumer = retrying(&streams, "mq06")
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let _consumer = consumer
        .shared(recording_handler(&seen, |_| false))
        .start()
        .unwrap();
    let letter = wait_for_dead_letters(&streams, "mq06", 1).remove(0);
    assert_eq!(letter.reason, Some(DeadLetterReason::Malformed));
    assert_eq!(letter.last_id.to_string(), junk);
    wait_until_drained(&server, "mq06", 1);
    thread::sleep(ms(400)); // Allow several claim scans.
    assert_eq!(wait_for_dead_letters(&streams, "mq06", 1).len(), 1);
    assert_eq!(bodies(&seen.all()), ["0"]);
}

#[test]
fn in_flight_entry_is_protected_without_claim_scan() {
    let server = server();
    let streams = open(&server.url(), "mq09", 1);
    for idle in [0, 1, 99] {
        let builder = worker(&streams, "mq09").claim_idle(ms(idle));
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config);
        assert!(e.to_string().contains("Claim:IdleMs"), "{e}");
    }
    let seen = Seen::default();
    let join = |pod: &str, scan_interval: Duration| {
        let streams = as_pod(&server, "mq09", 1, pod);
        let slow = recording_handler(&seen, |_| {
            thread::sleep(ms(2100));
            false
        });
        let builder = worker(&streams, "mq09").claim_idle(ms(700));
        let builder = builder.claim_interval(scan_interval).shared(slow);
        (builder.start().unwrap(), streams)
    };
    // Disable the owner's claim scan, which would also reset the idle time.
    let first = join("a", Duration::from_hours(1));
    publish(&streams, "mq09", 0..1);
    seen.wait_for(1);
    let second = join("b", ms(50));
    wait_until_drained(&server, "mq09", 1);
    second.0.drain(WAIT_TIMEOUT).unwrap();
    drop((first, second));
    assert_eq!(
        seen.len(),
        1,
        "no redelivery after three times the idle limit"
    );
}

/// Characters that would break naive escaping.
const CONTROL: &str = "\n\t\r\0\x01\x1f\"'\\{}[]:,\u{7f}\u{2028}";

#[test]
fn headers_survive_retry_dead_letter_and_replay() {
    let server = server();
    let streams = open(&server.url(), "mq10", 1);
    let (seen, fixed) = (Seen::default(), Switch::default());
    let broken = fixed.clone();
    let consumer = worker(&streams, "mq10").retry(1).retry_delays(TICK, TICK);
    let _consumer = consumer
        .shared(recording_handler(&seen, move |m| {
            assert_eq!(m.headers().get(CONTROL).unwrap(), Some(CONTROL.as_bytes()));
            !broken.is_on()
        }))
        .start()
        .unwrap();
    let publisher = streams.publisher("mq10").unwrap();
    let draft = publisher.message("T", "body").key(CONTROL);
    draft.header(CONTROL, CONTROL).publish().unwrap();
    let letter = wait_for_dead_letters(&streams, "mq10", 1).remove(0);
    fixed.turn_on();
    let all = dead_letter_admin(&streams, "mq10");
    all.replay(letter.id, ReplayTo::ThisConsumer).unwrap();
    let calls = seen.wait_for(3);
    assert_eq!(letter.fields, calls[0].fields);
    assert!(
        letter.error.contains("no such account"),
        "the handler should not have panicked: {letter}"
    );
    assert_eq!(calls[0].fields, calls[1].fields);
    assert_eq!(letter.key(), Some(CONTROL.as_bytes()));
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
    let pods = ["a", "b", "c", "d"].map(|pod| as_pod(&server, "mq11", 1, pod));
    let consumers = pods.each_ref().map(|streams| {
        let uneven = recording_handler(&seen, |m| {
            thread::sleep(ms(m.id().seq().wrapping_mul(7) % 5));
            false
        });
        let builder = worker(streams, "mq11").batch_size(7).persist_interval(TICK);
        builder.shared(uneven).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        let _stop_guard = StopOnDrop(&stop_flag);
        let watching = s.spawn(|| {
            let (mut last, mut moves) = (StreamId::MIN, BTreeSet::new());
            while !stop_flag.load(SeqCst) {
                if let Some((id, text)) = checkpoint(&server, "mq11") {
                    assert!(id >= last, "{text} after {last}");
                    last = id;
                    moves.insert(text);
                }
                thread::sleep(ms(5));
            }
            moves.len()
        });
        for wave in 0..4 {
            publish(&pods[0], "mq11", wave * 200..wave * 200 + 200);
            thread::sleep(ms(500));
        }
        seen.wait_for(800);
        let newest = run_command(
            &server,
            &["XREVRANGE", &stream("mq11", 0), "+", "-", "COUNT", "1"],
        );
        let newest = newest.items()[0].items()[0].text();
        wait_until("the checkpoint to reach the last entry", || {
            checkpoint(&server, "mq11").is_some_and(|(_, text)| text == format!(" {newest}"))
        });
        stop_flag.store(true, SeqCst);
        assert!(
            watching.join().unwrap() > 1,
            "the checkpoint should advance"
        );
    });
    assert_eq!(seen.len(), 800);
}

#[test]
fn admin_operations_do_not_scan_keyspace() {
    let server = server();
    let streams = open(&server.url(), "mq12", 2);
    for n in 0..50 {
        run_command(
            &server,
            &[
                "XADD",
                &format!("re:d:{{decoy-{n}}}:c"),
                "*",
                "no",
                "letter",
            ],
        );
        run_command(&server, &["SET", &format!("re:s:{{mq12}}:{n}x"), "decoy"]);
    }
    publish(&streams, "mq12", 0..3);
    let consumer = worker(&streams, "mq12").retry(0);
    let consumer = consumer.shared(|_| Err("never")?).start().unwrap();
    let dead = wait_for_dead_letters(&streams, "mq12", 3);
    consumer.stop();
    run_command(&server, &["CONFIG", "RESETSTAT"]);
    let (admin, all) = (streams.admin(), dead_letter_admin(&streams, "mq12"));
    all.replay(dead[0].id, ReplayTo::ThisConsumer).unwrap();
    let replayed = all
        .replay_all(ReplayTo::EveryConsumerOfTheTopic, 1000)
        .unwrap();
    assert_eq!((replayed.replayed, replayed.already_replayed), (2, 1));
    assert_eq!(all.delete_all().unwrap(), 3);
    admin.ownership("mq12", "c").unwrap();
    admin
        .reset("mq12", "d", ResetTo::Start)
        .create()
        .preview()
        .unwrap();
    for command in ["keys", "scan"] {
        assert_eq!(call_count(&server, command), 0, "{command}");
    }
    assert!(
        call_count(&server, "xrange") > 0,
        "command statistics should be recorded"
    );
}

#[test]
fn trim_and_delete_use_bounded_reads() {
    let server = server();
    let layout = TopicSettings::default()
        .partitions(1)
        .max_len(5)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "mq13", 1).with_topic("mq13", layout);
    let streams = Streams::open(settings).unwrap();
    publish(&streams, "mq13", 0..100);
    assert_eq!(length(&server, "mq13", 0), 5);
    for command in ["xrange", "xrevrange", "xread"] {
        assert_eq!(call_count(&server, command), 0, "{command}");
    }
    let consumer = worker(&streams, "mq13").retry(0);
    let consumer = consumer.shared(|_| Err("never")?).start().unwrap();
    wait_for_dead_letters(&streams, "mq13", 5);
    consumer.stop();
    let copy = "
        local letter = redis.call('XRANGE', KEYS[1], '-', '+', 'COUNT', 1)[1][2]
        for _ = 1, 1200 do redis.call('XADD', KEYS[1], '*', unpack(letter)) end";
    run_command(&server, &["EVAL", copy, "1", "re:d:{mq13}:c"]);
    run_command(&server, &["CONFIG", "SET", "slowlog-max-len", "100000"]);
    run_command(&server, &["CONFIG", "SET", "slowlog-log-slower-than", "0"]);
    assert_eq!(
        dead_letter_admin(&streams, "mq13")
            .message_type("T")
            .count()
            .unwrap(),
        1205
    );
    assert_eq!(
        dead_letter_admin(&streams, "mq13").delete_all().unwrap(),
        1205
    );
    let log = run_command(&server, &["SLOWLOG", "GET", "-1"]);
    let ranges = log.items().iter().filter_map(|entry| {
        let args: Vec<String> = entry.items()[3].items().iter().map(Reply::text).collect();
        let at = args.iter().position(|a| a == "COUNT");
        args[0]
            .contains("RANGE")
            .then(|| args[at.unwrap() + 1].parse::<u32>().unwrap())
    });
    let ranges: Vec<u32> = ranges.collect();
    assert!(ranges.len() > 4, "{ranges:?}");
    assert!(ranges.iter().all(|count| *count <= 500), "{ranges:?}");
}

#[test]
fn empty_and_absent_body_stay_distinct() {
    let server = server();
    let streams = open(&server.url(), "mq14", 1);
    let seen = Seen::default();
    let builder = retrying(&streams, "mq14");
    let _consumer = builder
        .shared(recording_handler(&seen, |m| m.attempt() < 3))
        .start()
        .unwrap();
    let publisher = streams.publisher("mq14").unwrap();
    publisher.message("T", "").publish().unwrap();
    publisher
        .message("T", "")
        .deliver_after(ms(10))
        .publish()
        .unwrap();
    let calls = seen.wait_for(6);
    wait_until_drained(&server, "mq14", 1);
    for call in &calls {
        let body: Vec<_> = call
            .fields
            .iter()
            .filter(|(name, _)| name == b"b")
            .collect();
        assert_eq!(body, [&(b"b".to_vec(), Vec::new())], "{call:?}");
        assert!(call.body.is_empty());
    }
    // A missing body is malformed and must not turn into an empty one.
    run_command(&server, &["XADD", &stream("mq14", 0), "*", "t", "T"]);
    let letter = wait_for_dead_letters(&streams, "mq14", 1).remove(0);
    assert_eq!(
        (letter.body(), letter.message_type()),
        (None, Some(&b"T"[..]))
    );
    assert_eq!(seen.len(), 6);
}

#[test]
fn late_shutdown_does_not_release_new_owners_lease() {
    let server = server();
    let start = |pod: &str, seen: &Seen<Call>, slow: &Switch| {
        let streams = as_pod(&server, "mq15", 1, pod);
        let builder = streams.consumer("mq15").name("c");
        let builder = builder.lease_ttl(ms(1000)).lease_renew(ms(100));
        let slow = slow.clone();
        let handle = recording_handler(seen, move |m| {
            if m.body() == b"slow" {
                testing::eventually(WAIT_TIMEOUT, || slow.is_on());
            }
            false
        });
        let builder = builder
            .shutdown_timeout(Duration::from_secs(1))
            .block(ms(100));
        (builder.shared(handle).start().unwrap(), streams)
    };
    let claim = || run_command(&server, &["HGET", "re:o:{mq15}:c", "0"]);
    let (slow, first, second) = (Switch::default(), Seen::default(), Seen::default());
    let publisher = open(&server.url(), "mq15", 1);
    let (retired, streams) = start("a", &first, &slow);
    publish_to(&publisher, "mq15", 0, &["slow"]);
    first.wait_for(1);
    retired.stop();
    let released = Switch::default();
    released.turn_on();
    let (successor, _streams) = start("b", &second, &released);
    second.wait_for(1);
    let new_lease = claim();
    slow.turn_on();
    drop((retired, streams));
    thread::sleep(ms(300)); // three renewals
    assert_eq!((claim(), successor.owned()), (new_lease, vec![0]));
    publish_to(&publisher, "mq15", 0, &["next"]);
    assert_eq!(bodies(&second.wait_for(2)), ["slow", "next"]);
    assert_eq!(first.len(), 1);
    successor.stop();
    wait_until("the lease to be released", || claim() == Reply::Nil);
}
