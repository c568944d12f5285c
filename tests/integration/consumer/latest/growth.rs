//! A table stays exact while its topic grows, and frees the keys that have moved.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
};

use streamlane::{publisher::DeliveryTime, testing::PrivateServer};

use super::*;
use crate::support::{harness::PrivateCluster, proxy::intercepting_proxy};

/// Opens a client that learns of a growth only from a refusal.
fn open_unaware(url: &str, topic: TopicSettings) -> Streams {
    Streams::open(
        Settings::default()
            .url(url)
            .topic_refresh(HOUR)
            .with_topic("t", topic),
    )
    .unwrap()
}

fn partition_of(key: &str, count: u32) -> u32 {
    (xxhash_rust::xxh3::xxh3_64(key.as_bytes()) % u64::from(count)) as u32
}

/// Returns a key that the growth to `count` partitions moves to the new one.
fn moving_key(count: u32) -> String {
    let mut keys = numbers(0..1000).into_iter();
    keys.find(|key| partition_of(key, count) == count - 1)
        .unwrap()
}

#[track_caller]
fn assert_latest(streams: &Streams, key: &str, body: &str, partition: u32) {
    let found = streams
        .latest_reader("t")
        .unwrap()
        .get(key)
        .unwrap()
        .unwrap();
    assert_eq!(
        (&*found.body, found.partition),
        (body.as_bytes(), partition)
    );
}

fn stored_keys(server: &PrivateServer, partitions: u32) -> i64 {
    let keys = |p| (command_int(server, &["HLEN", &index_key(p)]) - 1).max(0);
    (0..partitions).map(keys).sum()
}

struct ByLastByte;

impl streamlane::publisher::Partitioner for ByLastByte {
    fn name(&self) -> &'static str {
        "last-byte"
    }

    fn partition(&self, key: &[u8], count: u32) -> u32 {
        u32::from(key[key.len() - 1]) % count
    }
}

/// Rewrites a head as a search of release 0.5 does.
fn write_old_head(server: &PrivateServer, partition: u32) {
    let script = "local head = {cmsgpack.unpack(redis.call('HGET', KEYS[1], ''))} \
                  head[6] = 0 redis.call('HSET', KEYS[1], '', cmsgpack.pack(unpack(head, 1, 7)))";
    run_command(server, &["EVAL", script, "1", &index_key(partition)]);
}

#[test]
fn every_way_to_publish_follows_a_growth_at_once_and_refuses_a_named_partition() {
    for is_co_located in [true, false] {
        let server = server();
        let topic = short_topic(1, 100).co_locate_partitions(is_co_located);
        let streams = open_unaware(&server.url(), topic);

        for (count, (name, publish)) in (2..).zip(publish_apis(&streams, "t")) {
            let key = &moving_key(count);
            let message = |body, partition| TestMessage {
                key,
                body,
                partition,
            };
            publish(message("first", None)).unwrap();
            publish(message("before", None)).unwrap();
            grow_topic(&server, "t", count);
            publish(message(name, None)).unwrap();
            assert_latest(&streams, key, name, count - 1);

            let e = publish(message("named", Some(0))).unwrap_err();
            assert!(
                e.to_string().contains("cannot name its partition"),
                "{name}: {e}"
            );
        }

        let named = Record::new("T", "").key("k").partition(0);
        let publisher = streams.publisher("t").unwrap();
        publisher
            .schedule(&named, DeliveryTime::After(SOON))
            .unwrap_err();
    }
}

#[test]
fn writers_that_take_turns_during_growths_leave_the_last_value_of_each_key() {
    let server = server();
    let clients = [(); 2].map(|()| open_unaware(&server.url(), short_topic(2, 1000)));
    let publishers = clients.each_ref().map(|c| c.publisher("t").unwrap());
    let watching = open_latest(&server.url(), short_topic(2, 1000));
    let running = Mirror::start(&watching);
    running.loaded();

    let mut expected = Values::new();
    thread::scope(|scope| {
        let growing = scope.spawn(|| [3, 8].map(|count| grow_topic(&server, "t", count)));
        let mut last_round = u32::MAX;
        for round in 0.. {
            if round > last_round {
                break;
            } else if growing.is_finished() {
                last_round = last_round.min(round);
            }

            let keys = numbers(round * 20..round * 20 + 60);
            for (turn, publisher) in publishers.iter().enumerate() {
                let body = format!("{round}.{turn}");
                let is_deleted = |key: &str| turn == 1 && key.ends_with('7');
                let mut records = Vec::new();
                for key in &keys {
                    records.push(if is_deleted(key) {
                        expected.remove(key);
                        Record::deletion(key)
                    } else {
                        expected.insert(key.clone(), body.clone());
                        Record::new("T", &body).key(key)
                    });
                }
                publisher
                    .send_batch_into(&records, &mut Vec::new())
                    .unwrap();
            }
        }
    });

    running.wait_for(&expected);
    assert_eq!(Mirror::start(&clients[0]).loaded(), expected);
}

#[test]
fn moved_key_is_replaced_although_its_old_stream_is_ahead_of_the_clock() {
    let server = server();
    let streams = open_unaware(&server.url(), short_topic(1, 100));
    let key = &moving_key(2);
    set(&streams, &[("other", "1")]);
    let ahead = format!(
        "{}-5",
        StreamId::starting_at(std::time::SystemTime::now() + HOUR).ms()
    );
    run_command(&server, &["XSETID", &stream_key("t", 0), &ahead]);
    set(&streams, &[(key, "old")]);

    grow_topic(&server, "t", 2);
    set(&streams, &[(key, "new")]);
    assert_latest(&streams, key, "new", 1);
}

#[test]
fn refused_publisher_completes_an_interrupted_growth() {
    let server = server();
    let streams = open_unaware(&server.url(), short_topic(1, 100));
    let key = &moving_key(2);
    set(&streams, &[(key, "old")]);
    grow_topic(&server, "t", 2);
    run_command(&server, &["HSET", "re:m:{t}", "partitions", "1"]);

    set(&streams, &[(key, "new")]);
    assert_eq!(
        command_text(&server, &["HGET", "re:m:{t}", "partitions"]),
        "2"
    );
    assert_latest(&streams, key, "new", 1);
}

#[test]
fn transaction_is_routed_again_if_the_topic_grows_before_its_exec() {
    for is_handler in [false, true] {
        let server = server();
        let direct = open_unaware(&server.url(), short_topic(1, 100));
        let key = moving_key(2);
        set(&direct, &[(&key, "old")]);

        let (admin, has_grown) = (connect_admin(&server), AtomicBool::new(false));
        let proxy = intercepting_proxy(&server, move |args, _| {
            let is_append = args
                .last()
                .unwrap()
                .windows(6)
                .any(|part| part == b"output");
            if is_append && !has_grown.swap(true, Relaxed) {
                admin.grow("t", 2).force().apply().unwrap();
            }
            None
        });
        let streams = open_unaware(&proxy.url(), short_topic(1, 100));
        let output = Record::new("T", "output").key(key.clone());
        if is_handler {
            direct
                .publisher("source")
                .unwrap()
                .publish("k", "T", "")
                .unwrap();
            let consumer = streams.consumer("source").name("c");
            let consumer = consumer.transactional_handler(move |_, tx| Ok(tx.send("t", &output)?));
            consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        } else {
            let commit = streams
                .outbox("t")
                .unwrap()
                .transaction()
                .send(&output)
                .commit();
            assert!(commit.unwrap().committed().is_some());
        }

        assert_latest(&direct, &key, "output", 1);
        assert_eq!([0, 1].map(|p| stream_len(&server, "t", p)), [1, 1]);
    }
}

#[test]
fn buffered_message_of_a_moved_key_does_not_overtake_one_that_waits() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100));
    let mut buffered = streams.buffered("t").unwrap();
    let key = &moving_key(2);
    let stream = &stream_key("t", 0);
    run_command(&server, &["RENAME", stream, "saved"]);
    run_command(&server, &["SET", stream, ""]);
    buffered.enqueue(&Record::new("T", "1").key(key)).unwrap();
    wait_until("a failure", || buffered.flush(SOON).error.is_some());

    run_command(&server, &["RENAME", "saved", stream]);
    grow_topic(&server, "t", 2);
    set(&streams, &[(key, "0")]);
    buffered.enqueue(&Record::new("T", "2").key(key)).unwrap();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_latest(&streams, key, "2", 1);
}

#[test]
fn buffered_message_of_a_moved_key_does_not_overtake_one_in_doubt() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    for node in cluster.nodes() {
        run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }
    let topic = short_topic(4, 100).co_locate_partitions(false);
    let settings = Settings::default().url(cluster.url()).topic_refresh(HOUR);
    let streams = Streams::open(settings.publish_timeout(SECOND).with_topic("t", topic)).unwrap();
    let mut buffered = streams.buffered("t").unwrap();
    let publisher = streams.publisher("t").unwrap().with_timeout(WAIT_TIMEOUT);

    let owner = |key: &str| cluster.owner(key).unwrap();
    let node = |key: &str, count| owner(&format!("re:s:t:{}", partition_of(key, count)));
    let is_home = |key: &str, count| node(key, count).port() == owner("t").port();
    let keys = numbers(0..100);
    let find = |was_home| {
        keys.iter()
            .find(|k| is_home(k, 4) == was_home && is_home(k, 7))
            .unwrap()
    };
    let (key, other) = (find(false), find(true));
    let frozen = node(key, 4);
    buffered.enqueue(&Record::new("T", "0").key(key)).unwrap();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();

    Streams::connect(cluster.url())
        .unwrap()
        .admin()
        .grow("t", 7)
        .force()
        .apply()
        .unwrap();
    frozen.pause().unwrap();
    buffered.enqueue(&Record::new("T", "1").key(key)).unwrap();
    wait_until("a failure", || buffered.flush(SOON).error.is_some());
    publisher.publish(other, "T", "finds the growth").unwrap();
    buffered.enqueue(&Record::new("T", "2").key(key)).unwrap();
    buffered.flush(4 * SECOND).into_result().unwrap_err();

    frozen.resume().unwrap();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_latest(&streams, key, "2", partition_of(key, 7));
}

#[test]
fn deleted_keys_leave_nothing_in_their_earlier_partitions() {
    let custom = || short_topic(2, 10).partitioner(ByLastByte);
    for (topic, has_old_heads) in [
        (short_topic(2, 10), false),
        (short_topic(2, 10), true),
        (custom(), false),
    ] {
        let server = server();
        let streams = open_latest(&server.url(), topic);
        let _publisher = streams.publisher("t").unwrap();
        let keys = numbers(0..300);
        let pairs: Vec<_> = keys.iter().map(|key| (&**key, "v")).collect();
        set(&streams, &pairs);
        streams.admin().grow("t", 3).force().apply().unwrap();
        set(&streams, &pairs[..200]);
        if has_old_heads {
            (0..3).for_each(|p| write_old_head(&server, p));
        }
        streams.admin().grow("t", 7).force().apply().unwrap();

        for key in &keys[1..] {
            delete(&streams, key);
        }
        wait_until("only the values of one key", || {
            stored_keys(&server, 7) <= 2
        });
        let mirror = Mirror::start(&streams);
        assert_eq!(mirror.loaded(), values([("0", "v")]));
        assert!(mirror.calls.all().iter().all(|(key, _)| key == "0"));
    }
}

#[test]
fn deletions_that_an_earlier_release_has_kept_are_freed() {
    for count in [100, 2500] {
        let server = server();
        let writer = open_unaware(&server.url(), short_topic(1, 10));
        let publisher = writer.publisher("t").unwrap();
        let keys = numbers(0..count);
        let records: Vec<_> = keys.iter().map(Record::deletion).collect();
        publisher
            .send_batch_into(&records, &mut Vec::new())
            .unwrap();
        write_old_head(&server, 0);

        let streams = open_latest(&server.url(), short_topic(1, 10));
        let _publisher = streams.publisher("t").unwrap();
        if count > 1000 {
            streams
                .admin()
                .alter("t")
                .keep_latest(true)
                .apply()
                .unwrap();
        }
        wait_until("the upkeep", || stored_keys(&server, 1) == 0);
    }
}

#[test]
fn scripts_that_free_deletions_grow_with_the_job() {
    let scripts = |partitions: u32, deletions: u32| {
        let server = server();
        let writer = open_unaware(&server.url(), short_topic(partitions, 10));
        let keys = numbers(0..deletions);
        let records: Vec<_> = keys.iter().map(Record::deletion).collect();
        let publisher = writer.publisher("t").unwrap();
        publisher
            .send_batch_into(&records, &mut Vec::new())
            .unwrap();

        // Every script that searches or removes values runs one of these.
        let count = || call_count(&server, "hscan") + call_count(&server, "hmget");
        let before = count();
        let streams = open_latest(&server.url(), short_topic(partitions, 10));
        let _publisher = streams.publisher("t").unwrap();
        wait_until("the upkeep", || stored_keys(&server, partitions) == 0);
        count() - before
    };

    let (small, large) = (scripts(4, 400), scripts(40, 4000));
    assert!(large <= 20 * small, "{small} and {large}");
}

#[test]
fn batch_keeps_its_order_and_ids_with_dedupe_ids_and_repeated_keys() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 1000));
    let bodies = numbers(0..600);
    let records: Vec<_> = (0..)
        .zip(&bodies)
        .map(|(i, body)| {
            let record = Record::new("T", body).key(["a", "b", "c"][i % 3]);
            if i % 250 == 7 {
                record.dedupe(body, DAY)
            } else {
                record
            }
        })
        .collect();
    let acks = streams.publisher("t").unwrap().send_batch(&records);

    let ids: Vec<_> = acks
        .into_iter()
        .map(|ack| ack.unwrap().id.to_string())
        .collect();
    let stored = entries(&server, "t", 0).into_iter().map(|(id, _)| id);
    assert_eq!(ids, stored.collect::<Vec<_>>());
    assert_eq!(stored_bodies(&server, "t", 0), bodies);
    assert_eq!(
        Mirror::start(&streams).loaded(),
        values([("a", "597"), ("b", "598"), ("c", "599")])
    );
}
