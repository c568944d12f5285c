//! Timers follow their key when a topic grows.

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, SystemTime},
};

use streamlane::{
    config::TopicSettings,
    publisher::{DeliveryTime, Partitioner},
    *,
};

use crate::support::{timers::IN_AN_HOUR, *};

#[test]
fn a_keyed_timer_of_every_api_arrives_in_the_current_partition_of_its_key() {
    let server = server();
    // This process publishes the timers, and never refreshes its partition count.
    let streams = Streams::open(settings(&server.url(), "t", 2).topic_refresh(NEVER)).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let outbox = streams.outbox("t").unwrap();
    let keys = numbers(0..30);
    for key in &keys {
        let timer = Record::new("T", key).key(key);
        publisher.schedule(&timer, IN_AN_HOUR).unwrap();
        publisher.schedule_named(key, &timer, IN_AN_HOUR).unwrap();
        let transaction = outbox.transaction().schedule(&timer, IN_AN_HOUR);
        assert!(transaction.commit().is_ok());

        let explicit = Record::new("T", "explicit").key(key).partition(1);
        publisher.schedule(&explicit, IN_AN_HOUR).unwrap();
    }

    grow_topic(&server, "t", 7);
    let mut expected = BTreeMap::from([("explicit".to_owned(), 1)]);
    let current = open(&server.url(), "t", 7).publisher("t").unwrap();
    for key in keys {
        current.publish(&key, "T", &key).unwrap();
        let partition = (0..7).find(|p| stored_bodies(&server, "t", *p).contains(&key));
        expected.insert(key, partition.unwrap());
    }
    drop(current);

    let delayed = connect_admin(&server).delayed("t");
    let listed = delayed.page(None, 1000).unwrap().items;
    assert_eq!(delayed.run_now(&delayed.ids().unwrap()).unwrap(), 120);
    wait_until("all timers", || {
        (0..7).map(|p| stream_len(&server, "t", p)).sum::<i64>() == 150
    });

    for partition in 0..7 {
        for body in stored_bodies(&server, "t", partition) {
            assert_eq!(partition, expected[&body], "{body}");
        }
    }
    for entry in listed {
        let body = str::from_utf8(entry.message.body()).unwrap();
        assert_eq!(entry.message.partition(), expected[body], "{body}");
    }
}

/// Schedules 20 numbered timers per second for a minute, with five keys.
fn schedule_steadily(publisher: &Publisher) {
    let start = SystemTime::now();
    for n in 0..1200 {
        let timer = Record::json("T", &n).unwrap().key((n % 5).to_string());
        let due = DeliveryTime::At(start + ms(50 * n));
        publisher.schedule(&timer, due).unwrap();
    }
}

#[test]
fn growth_needs_no_force_and_keeps_the_order_while_timers_fall_due() {
    let server = server();
    let streams = Streams::open(settings(&server.url(), "t", 1).topic_refresh(SHORT)).unwrap();
    let seen = Seen::<(u32, u64)>::default();
    let record = seen.clone();
    let consumer = streams.consumer("t").name("c").handler(move |m| {
        // The old partition lags, so the new ones could overtake it.
        if m.partition() == 0 {
            thread::sleep(ms(60));
        }
        record.push((m.partition(), m.json()?));
        Ok(())
    });
    let _consumer = consumer.start().unwrap();
    schedule_steadily(&streams.publisher("t").unwrap());
    seen.wait_for(40);

    let grow = streams.admin().with_timeout(TOO_LONG).grow("t", 4);
    grow.check(&grow.preview().unwrap()).unwrap();
    grow.apply().unwrap();

    let seen = seen.wait_for(seen.len() + 40);
    assert!(seen.iter().any(|(partition, _)| *partition > 0));
    let mut next = [0, 1, 2, 3, 4];
    for (_, n) in seen {
        assert_eq!(n, next[n as usize % 5]);
        next[n as usize % 5] += 5;
    }
}

#[test]
fn timers_stay_held_until_every_process_can_know_the_new_count() {
    let server = server();
    let open = |refresh| Streams::open(settings(&server.url(), "t", 1).topic_refresh(refresh));
    // This process learns the count early, so only the hold keeps it from publishing the timer.
    let publisher = open(SHORT).unwrap().publisher("t").unwrap();
    let timer = Record::new("T", "x").key("k");
    publisher.schedule(&timer, IN_AN_HOUR).unwrap();

    let refresh = 3 * SECOND;
    let admin = open(refresh).unwrap().admin().with_timeout(TOO_LONG);
    let start = SystemTime::now();
    admin.grow("t", 2).apply().unwrap();

    let now = DeliveryTime::After(Duration::ZERO);
    publisher.schedule(&timer, now).unwrap();
    let published = || (0..2).find_map(|p| entries(&server, "t", p).pop());
    wait_until("the timer", || published().is_some());

    let id: StreamId = published().unwrap().0.parse().unwrap();
    let held_for = (id.timestamp() + ms(1)).duration_since(start).unwrap();
    assert!(held_for >= refresh, "published after {held_for:?}");
}

#[test]
fn growth_is_refused_and_timers_continue_if_a_consumer_does_not_catch_up() {
    let (server, streams, _) = topic_with_messages("t", 1);
    let consumer = recording(streams.consumer("t").name("c"), &Seen::default());
    consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let timer = Record::new("T", "x").key("k");
    publisher.send(&timer).unwrap();
    publisher.schedule(&timer, IN_AN_HOUR).unwrap();

    let grow = streams.admin().with_timeout(3 * SECOND).grow("t", 2);
    let e = grow.apply().unwrap_err();
    assert!(e.to_string().contains("the backlog of [\"c\"]"), "{e}");

    let now = DeliveryTime::After(Duration::ZERO);
    publisher.schedule(&timer, now).unwrap();
    assert_prompt("the timer", || {
        wait_until("the timer", || stream_len(&server, "t", 0) == 3);
    });
}

struct Last;

impl Partitioner for Last {
    fn name(&self) -> &'static str {
        "last"
    }

    fn partition(&self, _: &[u8], partitions: u32) -> u32 {
        partitions - 1
    }
}

#[test]
fn growth_needs_force_if_timers_cannot_follow_their_key() {
    let topic = || TopicSettings::default().partitions(2);
    for (topic, reason) in [
        (topic().partitioner(Last), "custom partitioner"),
        (topic().co_locate_partitions(false), "co_locate_partitions"),
    ] {
        let server = server();
        let streams = open_with_topic(&server.url(), "t", topic);
        let publisher = streams.publisher("t").unwrap();
        let admin = connect_admin(&server);
        admin.grow("t", 3).apply().unwrap();

        let timer = Record::new("T", "x").key("k");
        let partition = publisher.schedule(&timer, IN_AN_HOUR).unwrap().partition();
        let e = admin.grow("t", 7).apply().unwrap_err();
        assert!(e.to_string().contains(reason), "{e}");

        assert_eq!(admin.grow("t", 7).force().apply().unwrap(), 3);
        let delayed = admin.delayed("t");
        delayed.run_now(&delayed.ids().unwrap()).unwrap();
        wait_until("the timer", || {
            stored_messages(&streams, "t", partition).unwrap().len() == 1
        });
    }
}
