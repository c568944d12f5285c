//! Compares the documented key table with the keys that all features actually create.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::Duration,
};

use streamlane::{
    __private::forward_at,
    __private::{DocumentedKey, keys_of, keys_table},
    admin::reset::ResetTo,
    config::{Delivery, OnError, TopicSettings},
    publisher::DeliveryTime,
    state::{AppendResult, Command},
    testing::PrivateServer,
    *,
};

use crate::support::*;

const PREFIX: &str = "keys:";
/// A stream of another application.
const EXISTING: &str = "cdc";

/// Maps each matched table row to an example key.
type Found = BTreeMap<String, String>;

/// Scans all keys and records matches and mismatches with the table.
fn scan_keys(server: &PrivateServer, found: &mut Found, wrong: &mut BTreeSet<String>) {
    let mut cursor = "0".to_owned();
    loop {
        let page = server.command(&["SCAN", &cursor, "COUNT", "1000"]).unwrap();
        for key in page.items()[1].items() {
            let key = key.text();
            let key_type = server.command(&["TYPE", &key]).unwrap().text();
            let left = server.command(&["PTTL", &key]).unwrap().int().unwrap();
            if key_type == "none" || left == -2 {
                continue; // Deleted since the scan.
            }
            if key == EXISTING {
                continue;
            }

            let rows = keys_of(
                if key.starts_with("re:u:") {
                    "re:"
                } else {
                    PREFIX
                },
                key.as_bytes(),
            );
            let [
                DocumentedKey {
                    pattern: row,
                    redis_type: documented_type,
                    expires,
                    ..
                },
            ] = &rows[..]
            else {
                wrong.insert(format!("{key} should match one row, found {rows:?}"));
                continue;
            };

            if *documented_type != "any" && *documented_type != key_type {
                wrong.insert(format!(
                    "{key} is a {key_type}, documented as {documented_type}"
                ));
            }

            // User-defined keys can have any TTL.
            if *documented_type != "any" && *expires != (left >= 0) {
                wrong.insert(format!(
                    "{key} has PTTL {left}, documented as expires={expires}"
                ));
            }
            found.insert(row.clone(), key);
        }

        cursor = page.items()[0].text();
        if cursor == "0" {
            return;
        }
    }
}

fn open_with(server: &PrivateServer, topic: &str, of_topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(server.url()).key_prefix(PREFIX);
    Streams::open(settings.with_topic(topic, of_topic.partitions(2))).unwrap()
}

/// Uses every publish feature that creates keys.
fn publish_with_each_api(streams: &Streams, topic: &str) {
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", vec![b'x'; 4096]).unwrap();
    let once = Record::new("T", "once").key("k");
    publisher.send(&once.dedupe("id", HOUR)).unwrap();
    let later = Record::new("T", "later").key("k");
    publisher
        .schedule(&later, DeliveryTime::After(HOUR))
        .unwrap();

    // A short delay makes the scheduler create its lease key.
    let soon = Record::new("T", "soon").key("k");
    publisher
        .schedule(&soon, DeliveryTime::After(Duration::from_millis(1500)))
        .unwrap();

    let batch = [Record::new("T", "a").key("k"), Record::new("T", "b")];
    for stored in publisher.send_batch(&batch) {
        stored.unwrap();
    }

    streams
        .publisher(topic)
        .unwrap()
        .dedicated()
        .publish("k", "T", "d")
        .unwrap();
}

fn consume_existing_stream(server: &PrivateServer) {
    add_many(server, EXISTING, 1..2);
    let settings = Settings::default().url(server.url()).key_prefix(PREFIX);
    let topic = TopicSettings::default().stream_keys([EXISTING]);
    let streams = Streams::open(settings.with_topic("existing", topic)).unwrap();
    let _consumer = worker(&streams, "existing")
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    wait_until("a checkpoint", || {
        exists(server, "keys:g:{cdc}:{existing}:c")
    });
}

/// Uses every feature that creates keys.
fn use_everything(server: &PrivateServer, mut has_scanned: impl FnMut(&str) -> bool) {
    let external = TopicSettings::default().claim_check_above(1024);
    let aging = external.clone().max_len(10_000).retention(HOUR);
    let aging = aging.background_trim_interval(Duration::from_secs(1));
    let streams = open_with(server, "used", aging);
    publish_with_each_api(&streams, "used");
    let spread = open_with(server, "used:wide", external.co_locate_partitions(false));
    publish_with_each_api(&spread, "used:wide");
    let latest = open_with(server, "latest", TopicSettings::default().keep_latest(true));
    latest
        .publisher("latest")
        .unwrap()
        .publish("k", "T", "")
        .unwrap();

    let requester = streams.requester("used").unwrap();
    wait_until("the reply stream", || has_scanned("rp:{T}:ID"));
    drop(requester);

    // Ordered consumers: positions, leases and dead letters.
    let fails = |m: &Message<'_>| -> HandlerResult {
        if m.body() == b"once" {
            Err("no").or_dead_letter()?;
        }
        Ok(())
    };
    let consumers: Vec<_> = [(&streams, "used"), (&spread, "used:wide")]
        .into_iter()
        .map(|(streams, topic)| {
            let consumer = streams.consumer(topic).name("ordered");
            consumer.handler_factory(move |_| fails).start().unwrap()
        })
        .collect();

    // Queues, with immediate and delayed retries.
    let retries = worker(&streams, "used").name("queue");
    let queue = retries
        .on_error(OnError::Retry)
        .retries(3)
        .retry_backoff(SHORT)
        .retry_backoff_max(SHORT)
        .handler_factory(|_| {
            |m: &Message<'_>| -> HandlerResult {
                match (m.body(), m.attempt()) {
                    (b"a", 1) => Err("later").or_retry_after(HOUR)?,
                    (b"b", _) => Err("no")?,
                    (b"d", _) => Err("never").or_dead_letter()?,
                    _ => {}
                }
                Ok(())
            }
        })
        .start()
        .unwrap();

    let limited = streams.consumer("used").name("limited").rate_limit(1, HOUR);
    let _limited = limited.handler(|_| Ok(())).start().unwrap();
    let leased = streams.consumer("used").name("leased");
    let leased = leased.delivery(Delivery::LeasedQueue).handler_factory(|_| {
        |m: &Message<'_>| -> HandlerResult {
            if m.body() == b"a" {
                Err("never").or_dead_letter()?;
            }
            Ok(())
        }
    });
    let leased = leased.start().unwrap();

    // A queue with several instances elects one.
    let members = ["a", "b"].map(|pod| {
        let streams = Streams::open(streams.settings().clone().instance_name(pod)).unwrap();
        let member = worker(&streams, "used").name("shared");
        member.handler(|_| Ok(())).start().unwrap()
    });
    wait_until("the queue lock", || has_scanned("ql:{T}:C"));
    drop(members);

    // State keys, high-water marks and dedupe markers.
    let outbox = streams.outbox("used").unwrap();
    let state = format!("{PREFIX}{{used}}:state:mine");
    let set = Command::new("HSET").key(&state).arg("version").arg(1);
    let view = Command::new("HSET").key(outbox.view_key("svc", "totals").unwrap());
    let transaction = outbox
        .transaction()
        .command(set)
        .command(view.arg("o1").arg("{}"));
    let done = transaction.send(&Record::new("T", "B").key("o1")).commit();
    assert!(done.unwrap().committed().is_some());

    let store = streams.event_store("used").unwrap();
    let event = [Record::new("Deposited", "1")];
    let appended = store.append("a1", 0, &event).unwrap();
    assert!(matches!(appended, AppendResult::Appended(_)));

    let forwarder = streams.forwarder("used").unwrap();
    let source = ("orders:0", "5-0".parse().unwrap());
    let passed_on = [Record::new("T", "f").partition(0)];
    let forwarded = forward_at(&forwarder, source, &passed_on).unwrap();
    assert!(forwarded.is_some());
    let bets = streams.idempotency("bets").unwrap();
    assert!(bets.try_begin("id", HOUR).unwrap());
    drop(bets.claim("other", HOUR).unwrap());

    // A transactional handler's mark, and the lock that it takes after repeated conflicts.
    let other = streams.outbox("used").unwrap();
    let is_locked = Switch::default();
    let locked = is_locked.clone();
    let conflicting = streams.consumer("used").name("transactional");
    let conflicting = conflicting.transactional_handler(move |_, tx| {
        tx.set(state::KeyedState::new("calls"), "last", &1)?;
        let key = tx.state_key("hot")?;
        tx.read(&Command::new("GET").key(&key))?;
        if !locked.is_on() {
            let _ = other
                .transaction()
                .command(Command::new("INCR").key(key))
                .commit()?;
        }
        Ok(())
    });
    let conflicting = conflicting.start().unwrap();
    wait_until("the priority lock", || has_scanned("hl:{T}:C"));

    is_locked.turn_on();
    wait_until("the keyed state", || has_scanned("kv:{STATE}:ID"));
    let _ = conflicting.stop();

    // Dead letter replay.
    for (name, n) in [("ordered", 1), ("queue", 2), ("leased", 1)] {
        let letters = streams.admin().dead_letters("used", name);
        wait_until("dead letters", || letters.count().unwrap() >= n);
    }

    let letters = streams.admin().dead_letters("used", "queue");
    let id = letters.page(None, 1).unwrap().items[0].id;
    let replayed = letters.replay(&[id]).unwrap();
    assert_eq!(replayed.replayed, 1, "{replayed:?}");
    wait_until("the delayed messages to be published", || {
        let all = [streams.publish_stats(), spread.publish_stats()].concat();
        all.iter().map(|p| p.moved).sum::<u64>() >= 2
    });

    streams
        .admin()
        .reset("used", "stopped", ResetTo::End)
        .create()
        .apply()
        .unwrap();
    streams.admin().pause("used", "stopped", None).unwrap();

    for consumer in consumers.into_iter().chain([queue, leased]) {
        let _ = consumer.stop();
    }
}

#[test]
fn documented_keys_match_created_keys() {
    let server = server();
    let mut found = Found::new();
    let mut wrong = BTreeSet::new();
    let stop_flag = AtomicBool::new(false);
    thread::scope(|s| {
        // Scan continuously, because some keys are short-lived.
        let scanner = s.spawn(|| {
            let mut found = Found::new();
            let mut wrong = BTreeSet::new();
            while !stop_flag.load(Relaxed) {
                scan_keys(&server, &mut found, &mut wrong);
                thread::sleep(Duration::from_millis(20));
            }
            (found, wrong)
        });

        let ended = StopOnDrop(&stop_flag);
        use_everything(&server, |row| {
            scan_keys(&server, &mut found, &mut wrong);
            found.contains_key(row)
        });
        consume_existing_stream(&server);
        drop(ended);
        let (also_found, also_wrong) = scanner.join().unwrap();
        found.extend(also_found);
        wrong.extend(also_wrong);
    });
    scan_keys(&server, &mut found, &mut wrong);
    assert!(wrong.is_empty(), "{wrong:#?}");

    let table = keys_table();
    let rows = table.lines().skip(2);
    let mut rows: BTreeSet<_> = rows.map(|row| row.split('`').nth(1).unwrap()).collect();
    let engine = harness::Engine::of(&server).unwrap();
    let fields_expire = match &*engine.name {
        "valkey" => engine.version >= (9, 0, 0),
        _ => engine.version >= (7, 4, 0),
    };
    if fields_expire {
        assert!(rows.remove("e:{T}:C"), "{table}");
    }

    let found_rows: BTreeSet<_> = found.keys().map(|row| &**row).collect();
    assert_eq!(found_rows, rows, "found: {found:#?}");
}
