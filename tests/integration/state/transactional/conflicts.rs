//! Consumers that use the same values.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
};

use super::*;

#[derive(Clone, Copy)]
enum Counter {
    Keyed(&'static str),
    Raw(&'static str),
}

impl Counter {
    fn get(self, tx: &mut HandlerTransaction<'_>) -> streamlane::Result<i64> {
        let value = match self {
            Self::Keyed(key) => tx.get(BALANCES, key)?,
            Self::Raw(key) => tx.read(&Command::new("GET").key(key))?.int(),
        };
        Ok(value.unwrap_or(0))
    }

    fn set(self, tx: &mut HandlerTransaction<'_>, value: i64) -> streamlane::Result<()> {
        match self {
            Self::Keyed(key) => tx.set(BALANCES, key, &value),
            Self::Raw(key) => tx.command(Command::new("SET").key(key).arg(value)),
        }
    }
}

/// Runs a slow handler that reads `counter`, while `writers` other consumers increment it without a pause.
fn assert_all_progress(counter: Counter, writers: usize) {
    let server = server();
    let bank = Bank::open(&server.url());
    let topics: Vec<_> = (0..writers).map(|i| format!("ticks-{i}")).collect();
    let mut consumers = Vec::new();
    for topic in &topics {
        publish_to(&bank.streams, topic, 0, &["0"]);
        let builder = bank.streams.consumer(topic).name("writer");
        let topic = topic.clone();
        let builder = builder.transactional_handler(move |_, tx| {
            let next = counter.get(tx)? + 1;
            counter.set(tx, next)?;
            Ok(tx.send(&topic, &Record::json("Tick", &next)?.partition(0))?)
        });
        consumers.push(builder.start().unwrap());
    }

    wait_until("the first write", || stream_len(&server, &topics[0], 0) > 1);
    bank.order(&numbers(0..6));
    let _reader = bank.start(move |m, tx| {
        counter.get(tx)?;
        thread::sleep(ms(50));
        book(m, tx)
    });
    bank.assert_booked(&numbers(0..6));

    for topic in &topics {
        let before = stream_len(&server, topic, 0);
        wait_until("more writes", || stream_len(&server, topic, 0) > before);
    }
    drop(consumers);

    // Each increment has seen the previous one.
    let ticks = topics
        .iter()
        .flat_map(|topic| stored_bodies(&server, topic, 0).split_off(1));
    let ticks = sorted(
        ticks
            .map(|n| n.parse::<usize>().unwrap())
            .collect::<Vec<_>>(),
    );
    assert!(ticks.iter().copied().eq(1..=ticks.len()));
}

#[test]
fn slow_reader_of_keyed_state_and_its_writer_both_progress() {
    assert_all_progress(Counter::Keyed("price"), 1);
}

#[test]
fn slow_reader_of_a_raw_key_and_its_writer_both_progress() {
    assert_all_progress(Counter::Raw("price"), 1);
}

#[test]
fn slow_reader_and_several_writers_all_progress() {
    assert_all_progress(Counter::Keyed("price"), 3);
}

#[test]
fn conflict_with_another_client_is_reported_as_the_cause() {
    let server = server();
    let bank = Bank::open(&server.url());
    let client = parking_lot::Mutex::new(server.client().unwrap());
    let is_quiet = Switch::default();
    let quiet = is_quiet.clone();
    bank.order(&["a"]);

    let consumer = bank.start(move |m, tx| {
        tx.get(BALANCES, "price")?;
        if !quiet.is_on() {
            client.lock().command(&["INCR", "re:kv:{balances}:price"])?;
        }
        book(m, tx)
    });
    let status = wait_for_state(&consumer, 0, LaneState::Blocked);
    assert_eq!(status.reported_cause.name(), "conflict");

    is_quiet.turn_on();
    bank.assert_booked(&["a"]);
}

/// The reader needs its priority for longer than the writer would. Only the lock in Redis connects the two instances.
#[test]
fn slow_partition_keeps_its_priority_over_a_fast_one_on_another_instance() {
    let server = server();
    let counter = Counter::Keyed("price");
    let orders = TopicSettings::default().partitions(2);
    let settings = Bank::settings(&server.url()).with_topic("orders", orders);
    let banks = ["a", "b"].map(|pod| Bank::with(settings.clone().instance_name(pod)));

    let handler = move |m: &Message<'_>, tx: &mut HandlerTransaction<'_>| {
        let value = counter.get(tx)?;
        if m.partition() == 0 {
            thread::sleep(ms(400));
            return book(m, tx);
        }

        counter.set(tx, value + 1)?;
        Ok(tx.send("orders", &Record::new("Tick", "").partition(1))?)
    };
    let _consumers = banks.each_ref().map(|bank| {
        let builder = bank.builder().max_partitions(1);
        builder.transactional_handler(handler).start().unwrap()
    });

    publish_to(&banks[0].streams, "orders", 1, &[""]);
    wait_until("the first write", || stream_len(&server, "orders", 1) > 1);
    banks[0].order(&["slow"]);
    banks[0].assert_booked(&["slow"]);

    let before = stream_len(&server, "orders", 1);
    wait_until("more writes", || stream_len(&server, "orders", 1) > before);
}

/// Partitions that share a key can hold the priority lock at the end of every call of a slow handler.
#[test]
fn partition_that_is_always_locked_out_takes_the_lock() {
    const MAX_CALLS: u32 = 7;

    let server = server();
    let bank = Bank::open(&server.url());
    let other_lane = parking_lot::Mutex::new(server.client().unwrap());
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    bank.order(&["slow"]);

    let builder = bank.builder().name("c");
    let builder = builder.transactional_handler(move |m, tx| {
        counted.fetch_add(1, Relaxed);
        let take_lock = ["SET", "re:hl:{orders}:c", "other", "NX", "PX", "200"];
        other_lane.lock().command(&take_lock)?;
        book(m, tx)
    });
    let _consumer = builder.start().unwrap();

    // A busy machine can delay a call until the lane's own lock has expired.
    wait_until("the commit", || {
        let calls = calls.load(Relaxed);
        assert!(calls <= 2 * MAX_CALLS, "{calls} calls");
        stream_len(&server, "payments", 0) == 1
    });
}

/// Another partition could not commit, and would keep the permit until the lock has expired.
#[test]
fn holder_of_the_priority_lock_keeps_its_turn_under_max_in_flight() {
    const ATTEMPTS: u32 = 18;

    let server = server();
    let orders = TopicSettings::default().partitions(2);
    let bank = Bank::with(Bank::settings(&server.url()).with_topic("orders", orders));
    publish_to(&bank.streams, "orders", 0, &["conflicts"]);
    publish_to(&bank.streams, "orders", 1, &["other"; 50]);

    let client = parking_lot::Mutex::new(server.client().unwrap());
    let attempts = AtomicU32::new(0);
    let overtaken = Seen::default();
    let recorded = overtaken.clone();
    let builder = bank.builder().max_in_flight(1).batch_size(1);
    let builder = builder.transactional_handler(move |m, tx| {
        thread::sleep(ms(25));
        if m.partition() == 1 {
            recorded.push(attempts.load(Relaxed));
        } else if attempts.fetch_add(1, Relaxed) < ATTEMPTS {
            tx.get(BALANCES, "price")?;
            client.lock().command(&["INCR", "re:kv:{balances}:price"])?;
        }
        book(m, tx)
    });
    builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(stream_len(&server, "payments", 0), 51);

    // The fourth attempt takes the lock. A waiting lane can still find the permit free by chance.
    let mut overtaken = overtaken.all();
    overtaken.retain(|attempt| (4..=ATTEMPTS).contains(attempt));
    assert!(overtaken.len() <= 5, "{overtaken:?}");
}

/// Drains a backlog of transfers between random accounts on 16 partitions. Returns the handler calls per transfer.
#[cfg(feature = "slow-tests")]
fn calls_per_transfer(transfers: u32, accounts: u32, work_ms: u64) -> f64 {
    let server = server();
    let orders = TopicSettings::default().partitions(16);
    let bank = Bank::with(Bank::settings(&server.url()).with_topic("orders", orders));

    let mut rng = fastrand::Rng::with_seed(1);
    for partition in 0..16 {
        let transfer = |_| format!("{} {}", rng.u32(..accounts), rng.u32(..accounts));
        let bodies: Vec<_> = (0..transfers / 16).map(transfer).collect();
        let bodies: Vec<_> = bodies.iter().map(String::as_str).collect();
        publish_to(&bank.streams, "orders", partition, &bodies);
    }

    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let builder = bank.streams.consumer("orders").name("c");
    let builder = builder.transactional_handler(move |m, tx| {
        counted.fetch_add(1, Relaxed);
        for (account, amount) in str::from_utf8(m.body())?.split(' ').zip([-1, 1]) {
            let balance = tx.get(BALANCES, account)?.unwrap_or(0);
            tx.set(BALANCES, account, &(balance + amount))?;
        }
        thread::sleep(ms(work_ms));
        Ok(())
    });
    builder.start().unwrap().drain(4 * WAIT_TIMEOUT).unwrap();

    f64::from(calls.load(Relaxed)) / f64::from(transfers)
}

/// A backlog fills each transaction, and full transactions nearly always share an account. With two accounts, all
/// transactions do, so smaller ones must not be the only remedy.
#[test]
#[cfg(feature = "slow-tests")]
fn backlog_of_transfers_is_not_repeated_by_conflicts() {
    for (accounts, work_ms) in [(1000, 5), (500, 2), (2, 0)] {
        let calls = calls_per_transfer(2400, accounts, work_ms);
        assert!(
            calls < 3.0,
            "{accounts} accounts: {calls} calls per transfer"
        );
    }
}

/// Growing by one message would take 140 commits.
#[test]
fn transactions_soon_regain_their_size_after_a_conflict() {
    let server = server();
    let bank = Bank::open(&server.url());
    let fill =
        "for i = 1, 10000 do redis.call('XADD', KEYS[1], '*', 'b', '', 't', 'T', 'k', '') end";
    bank.order(&["first"]);
    run_command(&server, &["EVAL", fill, "1", &stream_key("orders", 0)]);

    let client = parking_lot::Mutex::new(server.client().unwrap());
    let has_changed = Switch::default();
    let builder = bank.streams.consumer("orders").name("c").batch_size(1000);
    let builder = builder.transactional_handler(move |_, tx| {
        tx.get(BALANCES, "price")?;
        if !has_changed.is_on() {
            has_changed.turn_on();
            client.lock().command(&["INCR", "re:kv:{balances}:price"])?;
            thread::sleep(2 * SHORT); // The transaction ends with this message.
        }
        Ok(tx.set(BALANCES, "total", &1)?)
    });
    builder.start().unwrap().drain(TOO_LONG).unwrap();

    let commits = call_count(&server, "exec");
    assert!((20..110).contains(&commits), "{commits} commits");
}

/// Builds a command from a line whose second word is the key.
fn parse_command(line: &str) -> Command {
    let words: Vec<_> = line.split(' ').collect();
    let command = Command::new(words[0]).key(words[1]);
    words[2..].iter().fold(command, Command::arg)
}

#[test]
fn rehash_of_a_growing_collection_is_no_conflict() {
    const SET: [&str; 2] = ["SADD s #", "SISMEMBER s x"];
    const HASH: [&str; 2] = ["HSET h # #", "HGET h x"];
    const SORTED_SET: [&str; 2] = ["ZADD z 1 #", "ZSCORE z x"];
    // Redis starts a rehash above 1,024 elements, and each lookup then moves a few.
    const FILL: &str = "for i = 1, 1023 do redis.call('SADD', 's', 'm' .. i) \
        redis.call('HSET', 'h', 'm' .. i, i) redis.call('ZADD', 'z', 1, 'm' .. i) end";

    let server = server();
    let bank = Bank::open(&server.url());
    let cases = [
        (SET, "SMEMBERS s"),
        (SET, "SSCAN s 0 COUNT 5000"),
        (HASH, "hgetall h"),
        (HASH, "HKEYS h"),
        (HASH, "HVALS h"),
        (HASH, "HSCAN h 0 COUNT 5000"),
        (SORTED_SET, "ZSCAN z 0 COUNT 5000"),
    ];
    let calls = cases.map(|([add, lookup], list)| {
        run_command(&server, &["DEL", "s", "h", "z"]);
        run_command(&server, &["EVAL", FILL, "0"]);
        bank.order(&numbers(0..5));

        let calls = Seen::default();
        let seen = calls.clone();
        let builder = bank.streams.consumer("orders").name("c");
        let builder = builder.transactional_handler(move |m, tx| {
            seen.push(());
            tx.read(&parse_command(lookup))?;
            tx.read(&parse_command(list))?;
            Ok(tx.command(parse_command(&add.replace('#', &body_text(m))))?)
        });
        builder.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        (list, calls.len())
    });
    assert_eq!(calls, cases.map(|(_, list)| (list, 5)));
}

#[test]
fn change_to_a_collection_by_another_writer_is_a_conflict() {
    let server = server();
    let outbox = open(&server.url(), "t", 1).outbox("t").unwrap();
    let run = |line: &str| run_command(&server, &line.split(' ').collect::<Vec<_>>());

    for (create, read, change) in [
        ("SADD {t} a", "SMEMBERS {t}", "SADD {t} b"),
        ("SADD {t} a", "SSCAN {t} 0", "DEL {t}"),
        ("HSET {t} a 1 b 2", "HGETALL {t}", "HSET {t} a 2 b 1"),
        ("HSET {t} a 1 b 2", "HSCAN {t} 0", "HSET {t} a 2 b 1"),
        ("HSET {t} a 1 b 2", "HMGET {t} a b", "HSET {t} a 2 b 1"),
        ("HSET {t} a 1 b 1 c 2", "HVALS {t}", "HSET {t} b 2"),
        ("ZADD {t} 1 a 2 b", "ZRANGE {t} 0 -1", "ZADD {t} 3 a"),
        ("ZADD {t} 1 a 2 b", "ZSCAN {t} 0", "ZADD {t} 2 a 1 b"),
    ] {
        run("DEL {t}");
        run(create);

        let mut calls = 0;
        let result: Result<()> = outbox.update(|update| {
            calls += 1;
            update.read(&parse_command(read))?;
            run(change);
            update.send(&Record::new("T", "x"));
            Ok(())
        });
        result.unwrap();
        assert_eq!(calls, 2, "{read}");
    }
}
