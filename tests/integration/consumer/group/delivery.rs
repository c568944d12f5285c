//! Delivery guarantees of queues: ordering, message identity, lost replies and resource bounds.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::Duration,
};

use streamlane::{
    admin::ReplayTo,
    config::{AckDelete, Delivery, TopicSettings, Trim},
    testing::{Direction, Fault, Relay},
    *,
};

use super::{
    basics::{SHORT, as_pod},
    scenarios::*,
};
use crate::producer::publishing::{length, open_with_timeout};

#[test]
fn ack_delete_waits_for_registered_group_that_is_missing() {
    let server = server();
    let late = Seen::default();
    let other = |streams: &Streams| {
        let builder = streams.consumer("o21").name("d");
        let builder = builder.delivery(Delivery::WorkQueue);
        recording(builder, &late).start().unwrap()
    };
    let before = open(&server.url(), "o21", 1);
    publish(&before, "o21", 0..3);
    other(&before).drain(WAIT_TIMEOUT).unwrap();
    // Destroy the stopped group and add a partition.
    run_command(&server, &["XGROUP", "DESTROY", &stream("o21", 0), "d"]);
    let streams = open(&server.url(), "o21", 2);
    publish_to(&streams, "o21", 0, &["3", "4"]);
    publish_to(&streams, "o21", 1, &["5"]);
    let builder = worker(&streams, "o21").ack_delete(AckDelete::AllGroups);
    let seen = Seen::default();
    let deleting = recording(builder, &seen).start().unwrap();
    seen.wait_for(6);
    wait_until_drained(&server, "o21", 2);
    thread::sleep(ms(2500)); // Allow two deletion passes.
    let lengths = || [0, 1].map(|p| length(&server, "o21", p));
    assert_eq!(lengths(), [5, 1]);
    other(&streams).drain(WAIT_TIMEOUT).unwrap();
    let missed = ["3", "4", "5"].map(str::to_owned);
    assert!(missed.iter().all(|m| late.all().contains(m)), "{late:?}");
    for p in 0..2 {
        publish_to(&streams, "o21", p, &["6"]);
    }
    seen.wait_for(8);
    other(&streams).drain(WAIT_TIMEOUT).unwrap();
    wait_until("all to be deleted", || lengths() == [0, 0]);
    deleting.stop();
}

#[test]
fn publish_uses_one_command_per_message() {
    const N: u32 = 1000;
    let server = server();
    let streams = open(&server.url(), "o22", 4);
    publish(&streams, "o22", 0..1);
    let all = || -> u64 {
        let stats = run_command(&server, &["INFO", "commandstats"]).text();
        let calls = stats.split(":calls=").skip(1);
        calls
            .map(|rest| rest.split(',').next().unwrap().parse::<u64>().unwrap())
            .sum()
    };
    let before = (all(), call_count(&server, "xadd"));
    publish(&streams, "o22", 0..N);
    let after = (all(), call_count(&server, "xadd"));
    assert_eq!(after.1 - before.1, u64::from(N));
    let others = after.0 - before.0 - u64::from(N);
    assert!(others < u64::from(N) / 4, "{others} in the background");
}

#[test]
fn topic_and_consumer_names_never_collide_in_keys() {
    let topics = [
        "t", "lock:t", "item:t", "t:0", "r:t", "t:c", "c", "t:meta", "state:t", "once:t",
    ];
    let server = server();
    let mut settings = settings(&server.url(), "t", 1);
    for topic in topics {
        settings = settings.with_topic(topic, TopicSettings::default().partitions(1));
    }
    let streams = Streams::open(settings).unwrap();
    for (topic, consumer) in [
        ("a{b", "c"),
        ("a}", "c"),
        ("{t}", "c"),
        ("t", "c:meta"),
        ("t", "{t}"),
    ] {
        let builder = streams
            .consumer(topic)
            .name(consumer)
            .delivery(Delivery::WorkQueue);
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{topic} {consumer}: {e}");
    }
    // Create retry, dead letter and delay keys for every topic.
    let names = ["c", "c:c", "t"];
    let all: Vec<(&str, &str)> = topics
        .iter()
        .flat_map(|topic| names.map(|name| (*topic, name)))
        .collect();
    let mut consumers = Vec::new();
    for (topic, name) in &all {
        let (seen, own_topic) = (Seen::default(), (*topic).to_owned());
        let handle = recording_handler(&seen, move |m| {
            assert_eq!(m.body(), own_topic.as_bytes());
            true
        });
        let builder = streams
            .consumer(*topic)
            .name(*name)
            .delivery(Delivery::WorkQueue);
        let builder = builder.retry(1).retry_delays(TICK, TICK).block(ms(500));
        consumers.push((builder.shared(handle).start().unwrap(), seen));
    }
    for topic in topics {
        let publisher = streams.publisher(topic).unwrap();
        publisher.publish("k", "T", topic).unwrap();
        let later = publisher.message("T", topic).key("k");
        later
            .deliver_after(Duration::from_hours(1))
            .publish()
            .unwrap();
    }
    for ((topic, name), (consumer, seen)) in all.iter().zip(consumers) {
        let of = streams.admin().dead_letters(*topic, *name);
        wait_until("the dead letter", || of.count().unwrap() == 1);
        let letter = of.page(None, 2).unwrap().letters.remove(0);
        assert_eq!(letter.body(), Some(topic.as_bytes()), "{topic} {name}");
        assert!(letter.error.contains("no such account"), "{letter}");
        consumer.stop();
        assert_eq!(bodies(&seen.all()), [*topic, *topic], "{name}");
    }
    // Every key except the topic registry has a topic's hash tag.
    let keys = run_command(&server, &["KEYS", "*"]);
    let mut of: BTreeMap<&str, u32> = BTreeMap::new();
    let all = keys.items().iter().map(streamlane::testing::Reply::text);
    for key in all.filter(|key| key != "re:topics") {
        let topic = topics
            .iter()
            .find(|topic| key.contains(&format!(":{{{topic}}}")));
        *of.entry(topic.unwrap_or_else(|| panic!("{key}")))
            .or_default() += 1;
    }
    assert_eq!(of.len(), topics.len(), "{of:?} {keys:?}");
    assert!(of.values().all(|keys| *keys > 8), "{of:?}");
}

#[test]
fn retry_and_replay_keep_id_and_timestamp() {
    let server = server();
    let streams = open(&server.url(), "o24", 1);
    let times = Seen::default();
    let noted = times.clone();
    let builder = retrying(&streams, "o24");
    let _consumer = builder
        .shared(move |m| {
            noted.push((m.id(), m.timestamp()));
            Err("never")?
        })
        .start()
        .unwrap();
    let id = publish_to(&streams, "o24", 0, &["body"])[0];
    let letter = wait_for_dead_letters(&streams, "o24", 1).remove(0);
    assert_eq!(
        (letter.first_id, letter.last_failure > letter.first_failure),
        (id, true)
    );
    let all = dead_letter_admin(&streams, "o24");
    all.replay(letter.id, ReplayTo::ThisConsumer).unwrap();
    assert_eq!(wait_for_dead_letters(&streams, "o24", 2)[1].first_id, id);
    assert_eq!(times.all(), vec![(id, id.timestamp()); 6]);
}

#[test]
fn restarts_of_one_pod_get_distinct_member_names() {
    let server = server();
    let key = stream("o25", 0);
    let mut known = BTreeSet::new();
    for round in 1..=3 {
        let streams = as_pod(&server, "o25", 1, "pod");
        let seen = Seen::default();
        let work = recording(worker(&streams, "o25"), &seen).start().unwrap();
        let ordered = recording(streams.consumer("o25").name("e"), &seen);
        let ordered = ordered.start().unwrap();
        publish_to(&streams, "o25", 0, &["body"]);
        seen.wait_for(2);
        let members = run_command(&server, &["XINFO", "CONSUMERS", &key, "c"]);
        known.extend(members.items().iter().map(|m| m.items()[1].text()));
        let claim = run_command(&server, &["HGET", "re:o:{o25}:e", "0"]).text();
        known.insert(claim.split('|').nth(1).unwrap().to_owned());
        // Each name is the pod name plus a new epoch.
        assert!(
            known.iter().all(|name| name.starts_with("pod#")),
            "{known:?}"
        );
        assert!(known.len() >= round, "{known:?}");
        work.stop();
        ordered.stop();
    }
}

#[test]
fn disconnected_member_is_cancelled_and_fenced() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let join = |url: &str, pod: &str, seen: &Seen<String>| {
        let streams = Streams::open(settings(url, "o26", 1).pod_name(pod)).unwrap();
        let calls = seen.clone();
        let builder = worker(&streams, "o26")
            .lease_ttl(ms(1000))
            .lease_renew(ms(200));
        let consumer = builder.claim_interval(ms(100)).shared(move |m| {
            let body = String::from_utf8_lossy(m.body()).into_owned();
            calls.push(body.clone());
            if body == "slow" && calls.len() == 1 {
                let cancelled = testing::eventually(WAIT_TIMEOUT, || m.is_cancelled());
                calls.push(format!("cancelled: {cancelled}"));
            }
            Ok(())
        });
        (consumer.start().unwrap(), streams)
    };
    let (first, second) = (Seen::default(), Seen::default());
    let (a, _streams) = join(&relay.url(), "a", &first);
    wait_until_running(&a);
    let publisher = open(&server.url(), "o26", 1);
    publish_to(&publisher, "o26", 0, &["slow"]);
    first.wait_for(1);
    relay.fault(Direction::Requests, Fault::BlackHole);
    relay.fault(Direction::Replies, Fault::BlackHole);
    second.push("not the first".into());
    let (b, _others) = join(&server.url(), "b", &second);
    assert_eq!(first.wait_for(2), ["slow", "cancelled: true"]);
    publish_to(&publisher, "o26", 0, &["1", "2", "3"]);
    let mut received = second.wait_for(5);
    received.sort();
    assert_eq!(received, ["1", "2", "3", "not the first", "slow"]);
    relay.heal();
    wait_until_running(&a);
    wait_until_drained(&server, "o26", 1);
    b.stop();
    publish_to(&publisher, "o26", 0, &["4"]);
    assert_eq!(first.wait_for(3), ["slow", "cancelled: true", "4"]);
    wait_until_drained(&server, "o26", 1);
}

#[test]
fn publish_with_unknown_outcome_is_not_resent() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let streams = open_with_timeout(&relay.url(), "o27", ms(500));
    let publisher = streams.publisher("o27").unwrap();
    publisher.publish("k", "T", "0").unwrap();
    relay.fault(Direction::Replies, Fault::Swallow);
    let e = publisher.publish("k", "T", "1").unwrap_err();
    assert_eq!(e.outcome(), Outcome::Unknown, "{e}");
    relay.heal();
    publisher.publish("k", "T", "2").unwrap();
    assert_eq!(length(&server, "o27", 0), 3);
    // Resending is safe with a dedupe ID.
    let again = || {
        publisher
            .message("T", "3")
            .key("k")
            .dedupe("id", Duration::from_mins(1))
            .publish()
    };
    assert!(!again().unwrap().repeated);
    relay.fault(Direction::Replies, Fault::Swallow);
    assert_eq!(again().unwrap_err().outcome(), Outcome::Unknown);
    relay.heal();
    assert!(again().unwrap().repeated);
    assert_eq!(length(&server, "o27", 0), 4);
}

#[test]
fn low_max_in_flight_starves_no_partition() {
    let server = server();
    let streams = open(&server.url(), "o28", 24);
    for delivery in [Delivery::WorkQueue, Delivery::LeasedQueue] {
        let name = format!("c-{delivery:?}");
        let seen = Seen::default();
        let (now, concurrency) = (Seen::default(), Seen::default());
        let (running, highest) = (now.clone(), concurrency.clone());
        let handle = recording_handler(&seen, move |_| {
            running.push(1);
            highest.push(running.all().iter().sum::<i32>());
            thread::sleep(ms(5));
            running.push(-1);
            false
        });
        let builder = streams
            .consumer("o28")
            .name(name)
            .delivery(delivery)
            .block(SHORT);
        let consumer = builder.max_in_flight(2).shared(handle).start().unwrap();
        assert_eq!(
            consumer
                .partitions()
                .iter()
                .filter(|p| p.partition < 24)
                .count(),
            24
        );
        let before = usize::try_from(length(&server, "o28", 0)).unwrap();
        for p in 0..24 {
            publish_to(&streams, "o28", p, &["body"]);
        }
        let all = seen.wait_for(24 * (before + 1));
        let partitions: BTreeSet<u32> = all.iter().map(|call| call.partition).collect();
        assert_eq!(partitions, (0..24).collect());
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert!(
            concurrency.all().iter().all(|n| *n <= 2),
            "{:?}",
            concurrency.all()
        );
        assert_eq!(now.all().iter().sum::<i32>(), 0);
    }
}

#[test]
fn reading_dead_letters_does_not_modify_them() {
    let server = server();
    let streams = open(&server.url(), "o29", 1);
    publish(&streams, "o29", 0..3);
    let consumer = worker(&streams, "o29").retry(0).shared(|_| Err("never")?);
    let consumer = consumer.start().unwrap();
    let first = wait_for_dead_letters(&streams, "o29", 3);
    consumer.stop();
    let stored = || run_command(&server, &["XINFO", "STREAM", "re:d:{o29}:c", "FULL"]);
    let (before, all) = (stored(), dead_letter_admin(&streams, "o29"));
    for _ in 0..3 {
        assert_eq!(all.page(None, 100).unwrap().letters, first);
        assert_eq!(all.page(Some(first[1].id), 1).unwrap().letters, first[1..2]);
        assert_eq!(all.show(first[2].id).unwrap().as_ref(), Some(&first[2]));
    }
    // This also holds if one of them is corrupt.
    run_command(&server, &["XADD", "re:d:{o29}:c", "*", "no", "letter"]);
    let before_junk = stored();
    all.page(None, 100).unwrap_err();
    assert_eq!(all.page(None, 3).unwrap_err().kind(), ErrorKind::Protocol);
    assert_eq!(stored(), before_junk);
    assert_ne!(before, before_junk);
}

#[test]
fn entries_of_lost_reply_precede_new_ones() {
    let server = server();
    for delivery in [Delivery::WorkQueue, Delivery::LeasedQueue] {
        let topic = format!("o30-{delivery:?}");
        let relay = Relay::to(&server).unwrap();
        let streams = open(&relay.url(), &topic, 1);
        let seen = Seen::default();
        let builder = worker(&streams, &topic).delivery(delivery);
        let builder = builder.read_slack(ms(300));
        let consumer = recording(builder, &seen).start().unwrap();
        wait_until_running(&consumer);
        let publisher = open(&server.url(), &topic, 1);
        relay.fault_existing(Direction::Replies, Fault::Swallow);
        publish_to(&publisher, &topic, 0, &["0", "1", "2"]);
        wait_until("an entry to become pending", || {
            pending(&server, &stream(&topic, 0)) > 0
        });
        publish_to(&publisher, &topic, 0, &["3", "4", "5", "6", "7", "8", "9"]);
        // The wait is far shorter than the claim idle time.
        let all: Vec<String> = (0..10).map(|n| n.to_string()).collect();
        assert_eq!(seen.wait_for(10), all, "{topic}");
        wait_until_drained(&server, &topic, 1);
        assert_eq!(seen.len(), 10);
    }
}

#[test]
fn new_group_receives_backlog_in_order() {
    let server = server();
    let streams = open(&server.url(), "o31", 1);
    publish(&streams, "o31", 0..12);
    let all: Vec<String> = (0..12).map(|n| n.to_string()).collect();
    for round in 0..40 {
        let delivery = [Delivery::WorkQueue, Delivery::LeasedQueue][round % 2];
        let seen = Seen::default();
        let builder = streams.consumer("o31").name(format!("c-{round}"));
        let builder = builder
            .delivery(delivery)
            .block(SHORT)
            .batch_size(1 + round as u32 % 13);
        let consumer = recording(builder, &seen).start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), all, "round {round}");
    }
}

#[test]
fn retry_adds_bounded_size_overhead() {
    let server = server();
    let streams = open(&server.url(), "o32", 1);
    let body = "x".repeat(200_000);
    let seen = Seen::default();
    let gate = Switch::default();
    let held = gate.clone();
    let builder = retrying(&streams, "o32");
    let handle = recording_handler(&seen, move |m| {
        if m.attempt() == 2 {
            testing::eventually(WAIT_TIMEOUT, || held.is_on());
        }
        m.attempt() < 3
    });
    let _consumer = builder.shared(handle).start().unwrap();
    publish_to(&streams, "o32", 0, &[&body]);
    seen.wait_for(2);
    let size = |key: &str| -> usize {
        let entries = run_command(&server, &["XRANGE", key, "-", "+"]);
        let fields = entries.items()[0].items()[1].items();
        fields.iter().map(|f| f.text().len()).sum()
    };
    let (published, again) = (size(&stream("o32", 0)), size("re:rt:{o32}:c"));
    gate.turn_on();
    let calls = seen.wait_for(3);
    assert!(calls.iter().all(|call| call.body == body), "byte for byte");
    assert!(again <= published + 200, "{published}, then {again}");
    wait_until_drained(&server, "o32", 1);
}

#[test]
fn empty_and_absent_key_stay_distinct() {
    let server = server();
    let streams = open(&server.url(), "o33", 1);
    let (seen, fixed) = (Seen::default(), Switch::default());
    let broken = fixed.clone();
    let builder = worker(&streams, "o33").retry(1).retry_delays(TICK, TICK);
    let handle = recording_handler(&seen, move |_| !broken.is_on());
    let _consumer = builder.shared(handle).start().unwrap();
    let publisher = streams.publisher("o33").unwrap();
    // This library always writes the key field; other publishers may omit it.
    publisher.message("T", "empty").publish().unwrap();
    let later = publisher.message("T", "empty").key("");
    later.deliver_after(TICK).publish().unwrap();
    for _ in 0..2 {
        run_command(
            &server,
            &["XADD", &stream("o33", 0), "*", "b", "none", "t", "T"],
        );
    }
    let dead = wait_for_dead_letters(&streams, "o33", 4);
    fixed.turn_on();
    for letter in &dead {
        let key = (letter.body() == Some(b"empty")).then_some(&b""[..]);
        assert_eq!(letter.key(), key, "{letter}");
        dead_letter_admin(&streams, "o33")
            .replay(letter.id, ReplayTo::ThisConsumer)
            .unwrap();
    }
    let calls = seen.wait_for(12);
    for call in &calls {
        let key = call.fields.iter().find(|(name, _)| name == b"k");
        let wanted = (call.body == "empty").then(|| (b"k".to_vec(), Vec::new()));
        assert_eq!(key.cloned(), wanted, "{call:?}");
    }
    assert_eq!(calls.iter().filter(|call| call.body == "empty").count(), 6);
}

#[test]
fn retries_and_delays_respect_max_len() {
    let server = server();
    let layout = TopicSettings::default()
        .partitions(1)
        .max_len(10)
        .trim(Trim::Exact);
    let settings = settings(&server.url(), "o34", 1).with_topic("o34", layout);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("o34").unwrap();
    publish(&streams, "o34", 0..10);
    let seen = Seen::default();
    let builder = retrying(&streams, "o34");
    let _consumer = builder
        .shared(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    wait_for_dead_letters(&streams, "o34", 10);
    wait_until_drained(&server, "o34", 1);
    assert_eq!((seen.len(), length(&server, "o34", 0)), (30, 10));
    for n in 0..10 {
        let body = format!("late-{n}");
        publisher
            .message("T", &body)
            .deliver_after(TICK)
            .publish()
            .unwrap();
    }
    let all = dead_letter_admin(&streams, "o34");
    wait_until("the delayed messages to be dead-lettered", || {
        all.count().unwrap() == 20
    });
    all.replay_all(ReplayTo::ThisConsumer, 1000).unwrap();
    wait_until("the replayed messages to be dead-lettered", || {
        all.count().unwrap() == 40
    });
    wait_until_drained(&server, "o34", 1);
    assert_eq!(length(&server, "o34", 0), 10);
}

#[test]
fn retry_due_time_uses_server_clock() {
    let server = server();
    let streams = open(&server.url(), "o35", 1);
    let clock = || {
        let time = run_command(&server, &["TIME"]);
        let part = |i: usize| time.items()[i].text().parse::<i64>().unwrap();
        part(0) * 1000 + part(1) / 1000
    };
    let hour = Duration::from_hours(1);
    let seen = Seen::default();
    let builder = worker(&streams, "o35")
        .retry(3)
        .retry_delays(hour, hour)
        .retry_jitter(0);
    let handle = recording_handler(&seen, |m| m.attempt() == 1);
    let _consumer = builder.shared(handle).start().unwrap();
    let before = clock();
    publish(&streams, "o35", 0..1);
    let due = || {
        run_command(
            &server,
            &["ZRANGE", "re:r:{o35}:c", "0", "-1", "WITHSCORES"],
        )
    };
    wait_until("the retry to be scheduled", || due().items().len() == 2);
    let after = clock();
    let (item, at) = (due().items()[0].text(), due().items()[1].text());
    let at: i64 = at.parse().unwrap();
    assert!(
        (before + 3_600_000..=after + 3_600_000).contains(&at),
        "{before} {at} {after}"
    );
    // The stored score alone determines when the retry is due.
    thread::sleep(ms(300));
    assert_eq!(seen.len(), 1);
    let soon = (clock() + 200).to_string();
    run_command(&server, &["ZADD", "re:r:{o35}:c", &soon, &item]);
    let handled = seen.wait_for(2);
    assert!(clock() >= soon.parse().unwrap(), "{handled:?}");
    wait_until_drained(&server, "o35", 1);
}

#[test]
fn lost_reply_creates_one_retry_or_dead_letter() {
    let server = server();
    for (topic, attempts, expected) in [("o36-once", 0, 1), ("o36-again", 1, 2)] {
        let relay = Arc::new(Relay::to(&server).unwrap());
        let direct = open(&server.url(), topic, 1);
        let streams = open(&relay.url(), topic, 1);
        let seen = Seen::default();
        let fault = Arc::clone(&relay);
        let builder = worker(&streams, topic).read_slack(ms(300)).retry(attempts);
        let handle = recording_handler(&seen, move |m| {
            if m.body() == b"1" && m.attempt() == 1 {
                // Message 0 has already cached the script.
                fault.fault_existing(Direction::Replies, Fault::Swallow);
            }
            true
        });
        let builder = builder.retry_delays(TICK, TICK);
        let consumer = builder.shared(handle).start().unwrap();
        publish_to(&direct, topic, 0, &["0", "1", "2"]);
        let dead = wait_for_dead_letters(&direct, topic, 3);
        wait_until_drained(&server, topic, 1);
        let connects = consumer.partitions().iter().map(|p| p.connects).max();
        assert!(
            connects > Some(1),
            "{topic}: the lost reply should force a reconnect"
        );
        for body in ["0", "1", "2"] {
            let of = dead
                .iter()
                .filter(|letter| letter.body() == Some(body.as_bytes()));
            assert_eq!(of.count(), 1, "{topic} {body}");
        }
        consumer.stop();
        assert_eq!(wait_for_dead_letters(&direct, topic, 3), dead);
        assert_eq!(seen.len(), 3 * expected, "{topic}");
    }
}
