//! Timers are committed with the state.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use streamlane::{
    config::EntryFormat,
    publisher::DeliveryTime,
    testing::{Direction, Fault, PrivateServer, Relay},
};

use super::*;
use crate::support::{
    cluster::single_node_cluster, replication::Replicated, round_trips::RoundTrips, timers::*,
};

/// Books the message, and sets a timer with its body.
fn book_with_timer(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    book(m, tx)?;
    Ok(tx.schedule("payments", &Record::new("Due", m.body()), IN_AN_HOUR)?)
}

#[test]
fn timers_take_effect_once_whatever_fails() {
    // The cuts are in the second round trip of a full batch.
    for (direction, bytes) in [(Direction::Requests, 2000), (Direction::Replies, 200)] {
        let server = Arc::new(server());
        let relay = Arc::new(Relay::to(&server).unwrap());
        let direct = Bank::open(&server.url());
        let payments = direct.streams.publisher("payments").unwrap();
        for name in ["10", "20"] {
            let timer = Record::new("Due", "named");
            payments.schedule_named(name, &timer, IN_AN_HOUR).unwrap();
        }
        direct.order(&numbers(0..60));

        let bank = Bank::open(&relay.url());
        let calls = Seen::default();
        let builder = bank.builder().retries(3).retry_backoff(SOON);
        let (redis, link) = (Arc::clone(&server), Arc::clone(&relay));
        let builder = builder.transactional_handler(move |m, tx| {
            let body = body_text(m);
            let is_first = !calls.all().contains(&body);
            calls.push(body.clone());
            tx.read(&Command::new("GET").key("shared"))?;
            book_with_timer(m, tx)?;
            tx.cancel_named("payments", &body)?;

            match &*body {
                "3" if is_first => return Err("once".into()),
                "5" if is_first => panic!("once"),
                "7" if is_first => drop(run_command(&redis, &["SET", "shared", "changed"])),
                "10" => return Err("always").or_dead_letter(),
                "15" => drop(run_command(&redis, &["SCRIPT", "FLUSH"])),
                "59" if is_first => link.fault_existing(direction, Fault::CutAfter(bytes)),
                _ => {}
            }
            Ok(())
        });
        let _consumer = builder.start().unwrap();

        let booked = [numbers(0..10), numbers(11..60)].concat();
        direct.assert_booked(&booked);
        let mut found = timers(&direct.streams, "payments");
        let named: Vec<_> = found.extract_if(.., |t| t.contains('=')).collect();
        assert_eq!((named, found), (vec!["10=named".to_owned()], booked));
    }
}

#[test]
fn batch_sends_the_last_change_of_each_name_in_its_two_round_trips() {
    let pair = Replicated::start();
    let relay = RoundTrips::to(&pair.primary);
    let durable = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Bank::settings(relay.url()).with_topic("payments", durable);
    let bank = Bank::with(settings.publish_timeout(WAIT_TIMEOUT));
    bank.order(&numbers(0..30));

    let consumer = bank.start(|m, tx| {
        let timer = Record::new("Due", m.body());
        tx.cancel_named("payments", "sliding")?;
        tx.schedule_named("payments", "sliding", &timer, IN_AN_HOUR)?;
        tx.schedule_named("payments", "cancelled", &timer, IN_AN_HOUR)?;
        tx.cancel_named("payments", "cancelled")?;
        Ok(tx.schedule_named("orders", "sliding", &timer, IN_AN_HOUR)?)
    });
    consumer.drain(WAIT_TIMEOUT).unwrap();
    for topic in ["orders", "payments"] {
        assert_eq!(timers(&bank.streams, topic), ["sliding=29"]);
    }
    assert!(exists(&pair.replica, "re:dl:{payments}"));

    let trips = relay.of("streams-txn");
    let has_timers = |trip: &String| trip.contains("re:dl:{payments}:mover");
    let commits = trips
        .windows(3)
        .filter(|t| has_timers(&t[0]) && has_timers(&t[1]));
    let commits: Vec<_> = commits.collect();
    assert_eq!(
        2 * commits.len(),
        trips.iter().filter(|t| has_timers(t)).count()
    );
    assert!((1..30).contains(&commits.len()));
    for commit in &commits {
        assert!(commit[0].ends_with("MULTI\r\n") && commit[1].ends_with("EXEC\r\n"));
        assert!(commit[2].contains("\nWAIT\r"), "{commit:?}");
        assert_eq!(commit[1].matches("\nsliding\r").count(), 2);
        assert_eq!(commit[1].matches("\ncancelled\r").count(), 1);
    }

    let stats = bank.streams.publish_stats();
    let payments = stats.iter().find(|s| s.topic == "payments").unwrap();
    assert_eq!(payments.scheduled, commits.len() as u64);
}

/// Calls `schedule` until a timer arrives well before the scheduler's next poll, which needs a wake-up.
fn assert_wakes_scheduler(server: &PrivateServer, schedule: impl Fn()) {
    let mut count = 0;
    wait_until("a timer that arrives before the next poll", || {
        let started = Instant::now();
        schedule();
        count += 1;
        wait_until("the timer", || stream_len(server, "payments", 0) == count);
        count > 1 && started.elapsed() < SCHEDULING_SLACK
    });
}

#[test]
fn transactions_wake_the_scheduler_of_a_topic_that_only_they_use() {
    let now = DeliveryTime::After(Duration::ZERO);
    let server = server();
    let bank = Bank::open(&server.url());
    let _consumer =
        bank.start(move |_, tx| Ok(tx.schedule("payments", &Record::new("Due", ""), now)?));
    assert_wakes_scheduler(&server, || drop(bank.order(&["x"])));

    let server = crate::support::server();
    let outbox = Bank::open(&server.url())
        .streams
        .outbox("payments")
        .unwrap();
    assert_wakes_scheduler(&server, || {
        let transaction = outbox.transaction().schedule(&Record::new("Due", ""), now);
        transaction.commit().unwrap().committed().unwrap();
    });
}

#[test]
fn invalid_timer_follows_the_error_policy() {
    let server = server();
    let bank = Bank::open(&server.url());
    let causes = ["blank", "1024", "10 years", "1970", "dedupe"];
    bank.order(&[&causes[..], &["valid"]].concat());

    let builder = bank.builder().retries(0);
    let builder = builder.transactional_handler(|m, tx| {
        book_with_timer(m, tx)?;
        let timer = Record::new("Due", "invalid");
        let at = DeliveryTime::At;
        match &*body_text(m) {
            "blank" => tx.cancel_named("payments", " ")?,
            "1024" => tx.schedule_named("payments", &"x".repeat(1025), &timer, IN_AN_HOUR)?,
            "10 years" => tx.schedule("payments", &timer, at(SystemTime::now() + 4000 * DAY))?,
            "1970" => tx.schedule("payments", &timer, at(SystemTime::UNIX_EPOCH - SECOND))?,
            "dedupe" => tx.schedule("payments", &timer.dedupe("id", DAY), IN_AN_HOUR)?,
            _ => {}
        }
        Ok(())
    });
    let _consumer = builder.start().unwrap();

    bank.assert_booked(&["valid"]);
    assert_eq!(timers(&bank.streams, "payments"), ["valid"]);
    let letters = wait_for_dead_letters(&bank.streams, "orders", causes.len());
    for (letter, cause) in letters.iter().zip(causes) {
        assert!(letter.error.contains(cause), "{letter:?}");
    }
}

#[test]
fn topic_that_cannot_have_the_timer_blocks_the_partition() {
    let plain = TopicSettings::default().partitions(2);
    for (topic, cause) in [
        (plain.clone().format(EntryFormat::Packed), "packed"),
        (plain.co_locate_partitions(false), "co_locate_partitions"),
        (
            TopicSettings::default().stream_keys(["events"]),
            "another application",
        ),
    ] {
        let server = server();
        let bank = Bank::with(Bank::settings(&server.url()).with_topic("other", topic));
        bank.order(&["a", "b"]);
        let _consumer = bank.start(|m, tx| {
            book_with_timer(m, tx)?;
            if m.body() == b"b" {
                // Ignoring the error does not lose the timer.
                let _ = tx.schedule_named("other", "name", &Record::new("Due", ""), IN_AN_HOUR);
            }
            Ok(())
        });

        let reason = bank.wait_for_state(LaneState::Blocked);
        assert!(reason.contains(cause), "{reason}");
        bank.assert_booked(&["a"]);
        assert_eq!(timers(&bank.streams, "payments"), ["a"]);
    }
}

#[test]
fn delay_queue_that_redis_would_refuse_blocks_before_anything_is_applied() {
    let allow = "ACL SETUSER default +@all";
    for (fault, cause, repair) in [
        (
            "SET re:dl:{payments} x",
            "sorted set",
            "DEL re:dl:{payments}",
        ),
        (
            "SET re:di:{payments} x",
            "sorted set",
            "DEL re:di:{payments}",
        ),
        (
            "ACL SETUSER default -zrevrangebyscore",
            "+zrevrangebyscore",
            allow,
        ),
    ] {
        let server = server();
        let redis = |line: &str| run_command(&server, &line.split(' ').collect::<Vec<_>>());
        let bank = Bank::open(&server.url());
        let _consumer = bank.start(|m, tx| match m.body() {
            b"first" => book(m, tx),
            _ => book_with_timer(m, tx),
        });
        bank.order(&["first"]);
        bank.assert_booked(&["first"]);

        redis(fault);
        bank.order(&["a", "b"]);
        let reason = bank.wait_for_state(LaneState::Blocked);
        assert!(reason.contains(cause), "{reason}");
        bank.assert_booked(&["first"]);

        redis(repair);
        bank.assert_booked(&["first", "a", "b"]);
        assert_eq!(timers(&bank.streams, "payments"), ["a", "b"]);
    }
}

#[test]
fn unnamed_timers_reach_the_queue_of_each_partition() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(3)
        .co_locate_partitions(false);
    let bank = Bank::with(Bank::settings(&server.url()).with_topic("other", topic));
    bank.order(&numbers(0..3));
    let _consumer = bank.start(|m, tx| {
        let timer = Record::new("Due", m.body()).partition(m.json()?);
        Ok(tx.schedule("other", &timer, DeliveryTime::After(SOON))?)
    });

    wait_until("one timer in each partition", || {
        (0..3).all(|p| command_int(&server, &["XLEN", &format!("re:s:other:{p}")]) == 1)
    });
}

#[test]
fn timers_on_a_cluster_need_the_slot_of_the_source() {
    let server = single_node_cluster();
    let bank = Bank::with(Bank::settings(&server.tcp_url()).key_prefix("{bank}:"));
    bank.order(&["a"]);
    bank.start(book_with_timer).drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(timers(&bank.streams, "payments"), ["a"]);

    let bank = Bank::open(&server.tcp_url());
    bank.order(&["a"]);
    let _consumer = bank.start(|_, tx| Ok(tx.cancel_named("payments", "name")?));
    let reason = bank.wait_for_state(LaneState::Blocked);
    assert!(reason.contains("another cluster slot"), "{reason}");
}
