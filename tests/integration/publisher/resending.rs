//! Publishers resend by themselves, without losing, duplicating or reordering messages.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{BufferedPublisherSettings, EntryFormat, TopicSettings},
    publisher::DeliveryTime,
    testing::{Aof, Direction, Fault, PrivateServer, Relay, Reply, eventually},
    *,
};

use crate::support::{
    cluster::single_node_cluster_with,
    harness::{Stub, StubResponse},
    proxy::intercepting_proxy,
    replication::Replicated,
    rng::Rng,
    *,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Api {
    Shared,
    Dedicated,
    Batch,
    /// A batch in which every other message has a dedupe ID.
    Deduplicated,
    Buffered,
}

const APIS: [Api; 5] = [
    Api::Shared,
    Api::Dedicated,
    Api::Batch,
    Api::Deduplicated,
    Api::Buffered,
];

type SendFn = Box<dyn FnMut(&[Record<'_>]) -> Vec<Result<StreamId>> + Send>;

impl Api {
    fn open(self, streams: &Streams, topic: &str) -> SendFn {
        self.of(streams, streams.publisher(topic).unwrap())
    }

    fn of(self, streams: &Streams, publisher: Publisher) -> SendFn {
        let id = |ack: Result<publisher::PublishAck>| {
            ack.inspect(|ack| assert!(!ack.repeated)).map(|ack| ack.id)
        };
        match self {
            Self::Shared => {
                Box::new(move |all| all.iter().map(|m| id(publisher.send(m))).collect())
            }
            Self::Dedicated => {
                let dedicated = publisher.dedicated();
                Box::new(move |all| all.iter().map(|m| id(dedicated.send(m))).collect())
            }
            Self::Batch => {
                Box::new(move |all| publisher.send_batch(all).into_iter().map(id).collect())
            }
            Self::Deduplicated => {
                let dedicated = publisher.dedicated();
                Box::new(move |all| {
                    let mut all = all.to_vec();
                    for m in all.iter_mut().step_by(2) {
                        *m = m.clone().dedupe(fastrand::u64(..).to_string(), HOUR);
                    }
                    dedicated.send_batch(&all).into_iter().map(id).collect()
                })
            }
            Self::Buffered => {
                let buffered = streams.buffered(publisher.topic()).unwrap();
                Box::new(move |all| {
                    let receipts: Vec<_> =
                        all.iter().map(|m| buffered.enqueue_tracked(m)).collect();
                    let wait = |r: Result<publisher::Receipt>| final_result(r?, 2 * WAIT_TIMEOUT);
                    receipts.into_iter().map(wait).collect()
                })
            }
        }
    }
}

/// Returns the body of each message of a topic, by partition and ID.
fn stored(streams: &Streams, topic: &str, partitions: u32) -> BTreeMap<(u32, StreamId), Vec<u8>> {
    let all = (0..partitions).flat_map(|p| stored_messages(streams, topic, p).unwrap());
    all.map(|e| ((e.partition(), e.id()), e.body().to_vec()))
        .collect()
}

fn records(bodies: &[&'static str]) -> Vec<Record<'static>> {
    bodies.iter().map(|body| Record::new("T", *body)).collect()
}

/// Causes the outage with the number `fault`, from 0 to 7.
fn inject_fault(server: &PrivateServer, relay: &Relay, rng: &mut Rng, fault: u32) {
    let kill_clients = || run_command(server, &["CLIENT", "KILL", "TYPE", "normal"]);
    match fault {
        0 => {
            server.stop().unwrap();
            server.restart().unwrap();
        }
        1 => {
            relay.fault_existing(Direction::Replies, Fault::Swallow);
            rng.wait_ms(20..60);
            server.kill();
            server.restart().unwrap();
        }
        2 => {
            kill_clients();
        }
        3 => {
            server.pause().unwrap();
            rng.wait_ms(50..300);
            relay.reset(); // The requests are still in the server's socket buffers.
            rng.wait_ms(50..300);
            server.resume().unwrap();
        }
        4 => {
            run_command(server, &["CLIENT", "PAUSE", "600", "WRITE"]);
            rng.wait_ms(50..300);
            kill_clients();
        }
        5 => relay.fault_existing(Direction::Requests, Fault::CutAfter(rng.below(600))),
        6 => relay.fault_existing(Direction::Replies, Fault::CutAfter(rng.below(100))),
        _ => {
            relay.fault_existing(Direction::Replies, Fault::Swallow);
            rng.wait_ms(50..300);
            relay.reset();
        }
    }
}

/// Runs every publisher on each topic during random outages, and compares the returned IDs with the stored messages.
fn check_outages(server: &PrivateServer, relay: &Relay, topics: &[(&str, TopicSettings)]) {
    const PARTITIONS: u32 = 3;

    let announce = || {
        let port = relay.addr().port().to_string();
        run_command(server, &["CONFIG", "SET", "cluster-announce-port", &port]);
        run_command(
            server,
            &["CONFIG", "SET", "cluster-announce-ip", "127.0.0.1"],
        );
    };
    announce();

    let mut settings = Settings::default()
        .url(relay.url())
        .publish_timeout(WAIT_TIMEOUT);
    for (name, topic) in topics {
        settings = settings.with_topic(
            *name,
            topic.clone().partitions(PARTITIONS).max_len(10_000_000),
        );
    }

    let streams = Streams::open(settings).unwrap();
    let stop = Switch::default();
    let mut publishers = Vec::new();
    for (topic, settings) in topics {
        let is_supported = |api: &Api| *api != Api::Deduplicated || settings.format.is_none();
        let publisher = streams.publisher(*topic).unwrap();
        for api in [Api::Shared, Api::Shared, Api::Batch, Api::Batch]
            .into_iter()
            .chain(APIS)
            .filter(is_supported)
        {
            let mut send = api.of(&streams, publisher.clone());
            let stop = stop.clone();
            let rounds = Seen::default();
            let progress = rounds.clone();
            let thread = thread::spawn(move || {
                let mut sent = Vec::new();
                while !stop.is_on() {
                    // All publishers send the same bodies. The last one is above the claim check threshold.
                    let bodies: Vec<_> = (0..8)
                        .map(|n| (n % 2, format!("{n}")))
                        .chain([(2, "x".repeat(2000))])
                        .collect();
                    let round = bodies
                        .iter()
                        .map(|(p, body)| Record::new("T", body).partition(*p));
                    let ids = send(&round.collect::<Vec<_>>());
                    sent.extend(bodies.into_iter().zip(ids));
                    rounds.push(());
                    thread::sleep(ms(20));
                }

                sent
            });
            publishers.push((*topic, api, progress, thread));
        }
    }

    let wait_for_all = || {
        let marks: Vec<_> = publishers
            .iter()
            .map(|(.., rounds, _)| rounds.len())
            .collect();
        for ((topic, api, rounds, _), mark) in publishers.iter().zip(marks) {
            wait_up_to(2 * WAIT_TIMEOUT, &format!("{topic} {api:?}"), || {
                rounds.len() > mark + 1
            });
        }
    };

    let mut rng = Rng::new("resending");
    let mut remaining = Vec::new();
    for _ in 0..number_from_env("STREAMLANE_FAULTS").unwrap_or(8) {
        wait_for_all();
        if remaining.is_empty() {
            remaining.extend(0..8);
        }

        let fault = remaining.swap_remove(rng.below(remaining.len() as u64) as usize);
        eprintln!("fault {fault}");
        inject_fault(server, relay, &mut rng, fault);
        announce();
    }
    wait_for_all();

    stop.turn_on();
    let mut expected = BTreeMap::<_, BTreeMap<_, _>>::new();
    for (topic, api, _, thread) in publishers {
        let mut last = [StreamId::MIN; PARTITIONS as usize];
        for ((partition, body), id) in thread.join().unwrap() {
            let id = id.unwrap_or_else(|e| panic!("{topic} {api:?}: {e:?}"));
            assert!(
                id > last[partition as usize],
                "{topic} {api:?}: {id} is out of order"
            );

            last[partition as usize] = id;
            let other = expected
                .entry(topic)
                .or_default()
                .insert((partition, id), body.into_bytes());
            assert!(other.is_none(), "{topic} {api:?}: {id} was returned twice");
        }
    }

    relay.reset();
    for (topic, expected) in expected {
        let stored = stored(&streams, topic, PARTITIONS);
        let lost = expected
            .iter()
            .find(|(id, body)| stored.get(id) != Some(body));
        let duplicate = stored.keys().find(|id| !expected.contains_key(id));
        assert_eq!((lost.map(|(id, _)| id), duplicate), (None, None), "{topic}");
    }

    for stats in streams.publish_stats() {
        assert_eq!(
            (stats.unknown, stats.refused, stats.possible_duplicates),
            (0, 0, 0),
            "{stats:?}"
        );
    }
}

fn topics() -> [(&'static str, TopicSettings); 2] {
    [
        ("plain", TopicSettings::default().claim_check_above(1024)),
        (
            "packed",
            TopicSettings::default().format(EntryFormat::Packed),
        ),
    ]
}

#[test]
fn each_message_is_stored_once_and_in_order_through_outages() {
    capture_logs();
    let server = PrivateServer::builder()
        .tcp()
        .aof(Aof::Always)
        .start()
        .unwrap();
    check_outages(&server, &Relay::to(&server).unwrap(), &topics());
}

#[test]
fn each_message_of_a_spread_topic_is_stored_once_and_in_order_through_outages() {
    let server = single_node_cluster_with(&["appendonly yes", "appendfsync always"]);
    let relay = Relay::to(&server).unwrap();
    let topics = topics().map(|(name, topic)| (name, topic.co_locate_partitions(false)));
    check_outages(&server, &relay, &topics);
}

#[test]
fn short_timeouts_report_true_outcomes_and_fail_no_other_caller() {
    let server = PrivateServer::builder()
        .tcp()
        .aof(Aof::Always)
        .start()
        .unwrap();
    let relay = Relay::to(&server).unwrap();
    let topic = TopicSettings::default().partitions(1).max_len(10_000_000);
    let streams =
        Streams::open(Settings::default().url(relay.url()).with_topic("t", topic)).unwrap();
    let publisher = streams.publisher("t").unwrap();

    let stop = AtomicBool::new(false);
    let results = Seen::default();
    let publish = |api: Api, timeout: Duration| {
        let mut send = api.of(&streams, publisher.clone().with_timeout(timeout));
        for round in (0..u32::MAX).take_while(|_| !stop.load(Relaxed)) {
            let bodies = [0, 1].map(|n| format!("{api:?} {timeout:?} {round} {n}"));
            let ids = send(&bodies.each_ref().map(|body| Record::new("T", body)));
            for (body, id) in bodies.into_iter().zip(ids) {
                assert!(id.is_ok() || timeout < SECOND, "{body}: {id:?}");
                results.push((body, id));
            }
            thread::sleep(ms(10));
        }
    };
    thread::scope(|s| {
        let _stop = StopOnDrop(&stop);
        for api in [Api::Shared, Api::Dedicated, Api::Batch] {
            for timeout in [ms(2), ms(50), 2 * WAIT_TIMEOUT] {
                s.spawn(move || publish(api, timeout));
            }
        }

        let mut rng = Rng::new("short timeouts");
        for fault in 0..8 {
            rng.wait_ms(200..400);
            inject_fault(&server, &relay, &mut rng, fault);
        }
    });

    let mut stored = BTreeMap::new();
    for (id, fields) in entries(&server, "t", 0) {
        assert_eq!(stored.insert(fields[1].clone(), id), None, "{fields:?}");
    }
    for (body, result) in results.all() {
        match result {
            Err(e) if e.outcome() == Outcome::Unknown => {}
            result => assert_eq!(
                result.ok().map(|id| id.to_string()),
                stored.remove(&body),
                "{body}"
            ),
        }
    }
}

/// A server behind a relay, and one publisher that has a connection to it.
struct Connected {
    server: PrivateServer,
    relay: Relay,
    streams: Streams,
    send: SendFn,
}

impl Connected {
    /// `rules` restrict the user.
    fn new(api: Api, rules: &str, timeout: Duration) -> Self {
        Self::with_buffer(api, rules, timeout, BufferedPublisherSettings::default())
    }

    fn with_buffer(
        api: Api,
        rules: &str,
        timeout: Duration,
        buffer: BufferedPublisherSettings,
    ) -> Self {
        capture_logs();
        let user = format!("user app on >pw ~* +@all {rules}");
        let server = PrivateServer::builder().config(user).start().unwrap();
        let relay = Relay::to(&server).unwrap();
        let settings = settings(&relay.url(), "t", 1)
            .username("app")
            .password("pw");
        let buffer = buffer.linger(HOUR).batch_size(2);
        let streams = Streams::open(
            settings
                .with_buffered_publisher("t", buffer)
                .publish_timeout(timeout),
        )
        .unwrap();
        let mut send = api.open(&streams, "t");
        assert!(send(&records(&["a", "b"])).iter().all(Result::is_ok));

        Self {
            server,
            relay,
            streams,
            send,
        }
    }

    /// Sends two messages. Calls `then` once the first is stored, and closes the connection before its reply arrives.
    fn lose_reply(&mut self, then: impl FnOnce(&PrivateServer)) -> Vec<Result<StreamId>> {
        self.relay
            .fault_existing(Direction::Replies, Fault::Swallow);
        thread::scope(|s| {
            let results = s.spawn(|| (self.send)(&records(&["c", "d"])));
            wait_until("the write", || stream_len(&self.server, "t", 0) > 2);
            then(&self.server);
            self.relay.reset();
            results.join().unwrap()
        })
    }

    #[track_caller]
    fn assert_stored_once(&self, results: Vec<Result<StreamId>>, context: &str) {
        assert_eq!(
            stored_bodies(&self.server, "t", 0),
            ["a", "b", "c", "d"],
            "{context}"
        );
        let ids = entries(&self.server, "t", 0)
            .into_iter()
            .skip(2)
            .map(|(id, _)| id);
        let returned = results.into_iter().map(|id| id.expect(context).to_string());
        assert_eq!(
            returned.collect::<Vec<_>>(),
            ids.collect::<Vec<_>>(),
            "{context}"
        );
    }
}

fn for_each_api(test: impl Fn(Api) + Sync) {
    thread::scope(|s| {
        for api in APIS {
            let test = &test;
            s.spawn(move || test(api));
        }
    });
}

#[test]
fn request_that_arrives_after_its_resend_is_not_executed() {
    for_each_api(|api| {
        let mut client = Connected::new(api, "", 8 * SECOND);
        client
            .relay
            .fault_existing(Direction::Requests, Fault::BlackHole);
        let results = (client.send)(&records(&["c", "d"]));
        assert_eq!(call_count(&client.server, "client|kill"), 1, "{api:?}");
        client.relay.heal();
        thread::sleep(ms(300));
        client.assert_stored_once(results, &format!("{api:?}"));
    });
}

#[test]
fn user_without_an_optional_permission_still_resends() {
    for rules in ["-client", "-client|kill -time", "-multi -exec", "-exec"] {
        for_each_api(|api| {
            let mut client = Connected::new(api, rules, WAIT_TIMEOUT);
            let results = client.lose_reply(|_| {});
            client.assert_stored_once(results, &format!("{api:?} {rules}"));
        });
    }
    assert!(!warned("event=transactions_denied topic=t)").is_empty());
}

#[test]
fn first_batch_that_is_cut_without_transactions_is_stored_once() {
    let mut client = Connected::new(Api::Shared, "-multi -exec", WAIT_TIMEOUT);
    client.send = Api::Batch.open(&client.streams, "t");
    (client.send)(&[Record::new("T", "x")]).remove(0).unwrap();
    client
        .relay
        .fault_existing(Direction::Requests, Fault::CutAfter(1000));
    let bodies = numbers(0..50);
    let batch: Vec<_> = bodies.iter().map(|body| Record::new("T", body)).collect();
    assert!((client.send)(&batch).iter().all(Result::is_ok));
    assert_eq!(stored_bodies(&client.server, "t", 0)[3..], bodies);
}

#[test]
fn buffered_batch_of_many_chunks_is_stored_once_if_replies_are_lost() {
    const MESSAGES: u32 = 3000;

    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let topic = TopicSettings::default().partitions(1).format(format);
        let buffer = BufferedPublisherSettings::default()
            .linger(HOUR)
            .batch_size(MESSAGES);
        let settings = settings(&relay.url(), "t", 1)
            .with_topic("t", topic.max_len(100_000))
            .with_buffered_publisher("t", buffer);
        let streams = Streams::open(settings).unwrap();
        let mut send = Api::Buffered.open(&streams, "t");

        // The first batch opens the connection, and each later one loses a reply.
        let bodies = numbers(0..3 * MESSAGES);
        for batch in bodies.chunks(MESSAGES as usize) {
            let batch: Vec<_> = batch.iter().map(|body| Record::new("T", body)).collect();
            assert!(send(&batch).iter().all(Result::is_ok), "{format:?}");
            relay.fault_existing(Direction::Replies, Fault::CutAfter(0));
        }

        relay.heal();
        let found = stored(&streams, "t", 1).into_values();
        assert!(found.eq(bodies.iter().map(String::as_bytes)), "{format:?}");
    }
}

#[test]
fn buffered_message_whose_payload_is_refused_is_not_overtaken() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(1)
        .claim_check_above(1024);
    let settings = Settings::default().url(server.url()).with_topic("t", topic);
    let streams = Streams::open(
        settings.with_buffered_publisher("t", BufferedPublisherSettings::default().linger(HOUR)),
    )
    .unwrap();
    let mut buffered = streams.buffered("t").unwrap();
    run_command(&server, &["ACL", "SETUSER", "default", "-set"]);
    for body in ["x".repeat(2000), "small".into()] {
        buffered.enqueue(&Record::new("T", body)).unwrap();
    }

    wait_until("the refusal", || {
        buffered
            .flush(SHORT)
            .error
            .is_some_and(|e| !e.is_retryable())
    });

    run_command(&server, &["ACL", "SETUSER", "default", "+set"]);
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(stored_bodies(&server, "t", 0), ["", "small"]);
}

#[test]
fn client_with_the_same_id_after_a_restart_is_not_killed() {
    let mut client = Connected::new(Api::Dedicated, "", WAIT_TIMEOUT);
    let old_id = *connections(&client.server, "streams").last().unwrap();
    client.relay.refuse_new(true).unwrap();
    client
        .relay
        .fault_existing(Direction::Replies, Fault::Swallow);
    let (results, others) = thread::scope(|s| {
        let results = s.spawn(|| (client.send)(&records(&["c"])));
        wait_until("the write", || stream_len(&client.server, "t", 0) > 2);
        client.server.kill();
        client.server.restart().unwrap();
        let others: Vec<_> = (0..=old_id)
            .map(|_| client.server.client().unwrap())
            .collect();
        client.relay.reset();
        client.relay.refuse_new(false).unwrap();
        (results.join().unwrap(), others)
    });
    assert!(results[0].is_ok(), "{results:?}");
    assert_eq!(call_count(&client.server, "client|list"), 1);

    for mut other in others {
        other.command(&["PING"]).unwrap();
    }
}

#[test]
fn miss_in_a_deleted_range_is_unknown_or_a_counted_duplicate() {
    let deletions: [fn(&PrivateServer); 2] = [
        |server| {
            run_command(server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "0"]);
        },
        |server| {
            for (id, _) in entries(server, "t", 0).split_off(2) {
                run_command(server, &["XDEL", &stream_key("t", 0), &id]);
            }
        },
    ];
    for delete in deletions {
        for_each_api(|api| {
            let mut client = Connected::new(api, "", WAIT_TIMEOUT);
            if api == Api::Deduplicated {
                client.send = Box::new({
                    let publisher = client.streams.publisher("t").unwrap();
                    let send =
                        move |m: &Record<'_>| Ok(publisher.send(&m.clone().dedupe("id", HOUR))?.id);
                    move |all| vec![send(&all[0])]
                });
            }

            let first = client.lose_reply(delete).remove(0);
            let copies = stored_bodies(&client.server, "t", 0)
                .iter()
                .filter(|body| *body == "c")
                .count();
            let counted = publish_stats(&client.streams).possible_duplicates;
            match api {
                Api::Buffered => assert_eq!((first.is_ok(), copies, counted), (true, 1, 2)),
                Api::Deduplicated => assert_eq!((first.is_ok(), copies), (true, 0)),
                _ => {
                    let e = assert_publish_fails(first, ErrorKind::Io, Outcome::Unknown);
                    assert!(
                        e.to_string().contains("already deleted") && copies == 0,
                        "{e}"
                    );
                }
            }
        });
    }
}

/// The last attempt stores nothing, but an earlier one may have.
#[test]
fn buffered_message_that_may_be_stored_stays_unknown_when_its_resend_is_refused() {
    // The search cannot decide if the message was trimmed, or if the old connection may be open.
    let test = |rules: &str, is_trimmed: bool| {
        let buffer = BufferedPublisherSettings::default().delivery_timeout(3 * SECOND);
        let mut client = Connected::with_buffer(Api::Buffered, rules, WAIT_TIMEOUT, buffer);
        let results = client.lose_reply(|server| {
            let key = stream_key("t", 0);
            if is_trimmed {
                run_command(server, &["XTRIM", &key, "MAXLEN", "0"]);
            } else {
                // Leave no trace of the write, like a request that is still on its way.
                run_command(server, &["DEL", &key]);
                run_command(server, &["XADD", &key, "1-1", "b", "old"]);
            }
            run_command(server, &["ACL", "SETUSER", "app", "-xadd"]);
        });

        for result in results {
            let e = result.unwrap_err();
            assert_eq!(e.outcome(), Outcome::Unknown, "{rules}: {e}");
        }
    };
    thread::scope(|s| {
        s.spawn(|| test("", true));
        test("-@admin", false);
    });
}

#[test]
fn quiet_publisher_decides_although_its_last_message_was_trimmed() {
    let mut client = Connected::new(Api::Dedicated, "", WAIT_TIMEOUT);
    let key = stream_key("t", 0);
    run_command(
        &client.server,
        &["XADD", &key, "MAXLEN", "1", "*", "b", "other", "t", "T"],
    );
    thread::sleep(ms(1500));
    client
        .relay
        .fault_existing(Direction::Requests, Fault::CutAfter(0));
    (client.send)(&records(&["c"])).remove(0).unwrap();
    assert_eq!(stored_bodies(&client.server, "t", 0), ["other", "c"]);
}

#[test]
fn search_passes_many_entries_of_other_publishers() {
    let mut client = Connected::new(Api::Batch, "", WAIT_TIMEOUT);
    let other = open(&client.server.url(), "t", 1).publisher("t").unwrap();
    let noise = other.send_batch(&vec![Record::new("T", "c"); 5000]);
    client
        .relay
        .fault_existing(Direction::Replies, Fault::CutAfter(0));

    let ids: Vec<_> = (client.send)(&records(&["c", "d"]))
        .into_iter()
        .map(Result::unwrap)
        .collect();
    assert!(noise[4999].as_ref().unwrap().id < ids[0] && ids[0] < ids[1]);
    assert_eq!(stream_len(&client.server, "t", 0), 5004);
}

#[test]
fn message_that_closes_the_connection_fails_alone() {
    for_each_api(|api| {
        let mut client = Connected::new(api, "", WAIT_TIMEOUT);
        run_command(
            &client.server,
            &["CONFIG", "SET", "proto-max-bulk-len", "1mb"],
        );
        let mut batch = records(&["c", "", "", "d"]);

        // The smaller one fits into the socket buffers.
        batch[1] = Record::new("T", vec![0; MB + 1]);
        batch[2] = Record::new("T", vec![0; 20 * MB]);

        let start = Instant::now();
        let mut results = (client.send)(&batch);
        for e in results.drain(1..3).map(Result::unwrap_err) {
            assert!(
                e.outcome() == Outcome::NotApplied && !e.is_retryable(),
                "{api:?}: {e:?}"
            );
        }
        assert!(start.elapsed() < WAIT_TIMEOUT, "{api:?}");
        client.assert_stored_once(results, &format!("{api:?}"));
    });
}

#[test]
fn delayed_message_is_scheduled_once() {
    let client = Connected::new(Api::Batch, "", WAIT_TIMEOUT);
    let publisher = client.streams.publisher("t").unwrap();
    let schedule = |delay| {
        publisher
            .schedule(&Record::new("T", "c"), DeliveryTime::After(delay))
            .unwrap()
    };
    assert!(publisher.cancel(&schedule(HOUR)).unwrap());

    for direction in [Direction::Requests, Direction::Replies] {
        client.relay.fault_existing(direction, Fault::CutAfter(0));
        let scheduled = schedule(HOUR);
        assert!(!scheduled.repeated() && publisher.cancel(&scheduled).unwrap());
        let queues = run_command(
            &client.server,
            &["SCAN", "0", "MATCH", "*{t}*", "TYPE", "zset", "COUNT", "99"],
        );
        assert!(queues.items()[1].items().is_empty(), "{queues:?}");
    }

    // The message is published before the resend.
    let _scheduler = open(&client.server.url(), "t", 1).publisher("t").unwrap();
    client
        .relay
        .fault_existing(Direction::Replies, Fault::Swallow);
    thread::scope(|s| {
        s.spawn(|| schedule(Duration::ZERO));
        wait_until("the delivery", || stream_len(&client.server, "t", 0) == 3);
        client.relay.reset();
    });

    schedule(ms(100));
    wait_until("the next delivery", || {
        stream_len(&client.server, "t", 0) > 3
    });
    assert!(!eventually(ms(300), || stream_len(&client.server, "t", 0) > 4));
    assert_eq!(publish_stats(&client.streams).scheduled, 5);
}

#[test]
fn unconfirmed_message_is_awaited_again_or_resent_after_a_failover() {
    for fails_over in [false, true] {
        for_each_api(|api| {
            let pair = Replicated::start();
            let relay = Relay::to(&pair.primary).unwrap();
            let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
            let settings = Settings::default().url(relay.url()).with_topic("t", topic);
            let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();
            let mut send = api.open(&streams, "t");
            send(&records(&["a"])).remove(0).unwrap();
            pair.stall();

            let results = thread::scope(|s| {
                let results = s.spawn(|| send(&records(&["b", "c"])));
                wait_until("the write", || stream_len(&pair.primary, "t", 0) > 1);
                if fails_over {
                    pair.promote();
                    relay.redirect_to(&pair.replica).unwrap();
                }

                relay.reset();
                assert!(!eventually(SECOND, || results.is_finished()), "{api:?}");
                if fails_over {
                    pair.demote();
                } else {
                    pair.catch_up();
                }
                results.join().unwrap()
            });
            let stored = entries(&pair.replica, "t", 0);
            let bodies: Vec<_> = stored.iter().map(|(_, fields)| &fields[1]).collect();
            assert_eq!(bodies, ["a", "b", "c"], "{api:?}");

            for (id, (stored, _)) in results.into_iter().zip(&stored[1..]) {
                assert_eq!(&id.unwrap().to_string(), stored, "{api:?}");
            }
        });
    }
}

/// Forwards commands to `server`, and confirms each wait itself. Answers wait number `failing` with `error`.
fn fail_one_wait(server: &PrivateServer, failing: usize, error: &'static str) -> Stub {
    let mut client = server.client().unwrap();
    let mut waits = 0;
    let answer = move |args: &[Vec<u8>], _| {
        let confirmation = match &args[0][..] {
            b"WAIT" => Reply::Int(1),
            b"WAITAOF" => Reply::Array(vec![Reply::Int(1); 2]),
            b"HELLO" | b"CLIENT" => return StubResponse::Default,
            _ => {
                let reply = client.command(args);
                return StubResponse::Reply(reply.unwrap_or_else(|e| Reply::Error(e.to_string())));
            }
        };

        waits += 1;
        StubResponse::Reply(if waits == failing {
            Reply::Error(error.into())
        } else {
            confirmation
        })
    };
    Stub::start(answer).unwrap()
}

#[test]
fn wait_that_reaches_a_demoted_primary_is_repeated() {
    for (waits_for_fsync, error) in [
        (false, "ERR WAIT cannot be used with replica instances."),
        (true, "ERR WAITAOF cannot be used with replica instances."),
        (false, "UNBLOCKED force unblock from blocking operation"),
    ] {
        // The first wait of each kind checks that the command is supported, and the others follow a write.
        for failing in 1..=3 + usize::from(waits_for_fsync) {
            for_each_api(|api| {
                let builder = PrivateServer::builder().tcp().aof(Aof::Always);
                let server = builder.start().unwrap();
                let stub = fail_one_wait(&server, failing, error);
                let topic = TopicSettings::default().partitions(1);
                let topic = topic.wait_for_replicas(1).wait_for_fsync(waits_for_fsync);
                let settings = Settings::default().url(stub.url()).with_topic("t", topic);
                let streams = Streams::open(settings.publish_timeout(WAIT_TIMEOUT)).unwrap();

                let mut send = api.open(&streams, "t");
                for body in ["a", "b", "c"] {
                    let result = send(&records(&[body])).remove(0);
                    assert!(result.is_ok(), "{api:?}, wait {failing}: {result:?}");
                }
                assert_eq!(stream_len(&server, "t", 0), 3, "{api:?}, wait {failing}");
                assert!(stub.count("WAIT") + stub.count("WAITAOF") > failing);
            });
        }
    }
}

#[test]
fn atomic_write_is_confirmed_after_a_demotion_only_if_its_entry_survived() {
    let errors = [
        "UNBLOCKED force unblock from blocking operation",
        "ERR WAIT cannot be used with replica instances.",
    ];
    for (error, fate) in errors
        .into_iter()
        .flat_map(|e| ["kept", "lost", "replaced"].map(|f| (e, f)))
    {
        let server = server();
        let is_armed = Arc::new(AtomicBool::new(false));
        let demotes = Arc::clone(&is_armed);
        let proxy = intercepting_proxy(&server, move |args, client| {
            if args[0] != b"WAIT" {
                return None;
            } else if !demotes.swap(false, Relaxed) {
                return Some(StubResponse::Reply(Reply::Int(1)));
            }

            let key = stream_key("t", 0);
            let newest = client.command(&["XREVRANGE", &key, "+", "-", "COUNT", "1"]);
            let id = newest.unwrap().items()[0].items()[0].text();
            if fate != "kept" {
                client.command(&["DEL", &key]).unwrap();
            }
            if fate == "replaced" {
                client.command(&["XADD", &key, &id, "b", "other"]).unwrap();
            }
            Some(StubResponse::Reply(Reply::Error(error.into())))
        });

        let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
        let streams = open_with_topic(&proxy.url(), "t", topic);
        let apis = publish_apis(&streams, "t").into_iter();
        let mut calls = 0;
        for (name, publish) in
            apis.filter(|(n, _)| ["outbox", "event store", "forwarder"].contains(n))
        {
            publish(TestMessage::default()).unwrap();
            is_armed.store(true, Relaxed);
            let kind = publish(TestMessage::default()).err().map(|e| e.kind());
            let expected = (fate != "kept").then_some(ErrorKind::NotDurable);
            assert_eq!(kind, expected, "{name}, {fate}, {error}");
            assert!(!is_armed.load(Relaxed));
            calls += 2;
        }
        assert!(fate != "kept" || stream_len(&server, "t", 0) == calls);
    }
}

#[test]
fn waiting_for_a_replica_does_not_resend_a_message_that_was_deleted() {
    let pair = Replicated::start();
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(1);
    let settings = Settings::default()
        .url(pair.primary.url())
        .with_topic("t", topic);
    let streams = Streams::open(settings.publish_timeout(SECOND)).unwrap();
    let mut buffered = streams.buffered("t").unwrap();
    pair.stall();
    buffered.enqueue(&Record::new("T", "a")).unwrap();
    wait_until("the write", || stream_len(&pair.primary, "t", 0) == 1);

    run_command(
        &pair.primary,
        &["XTRIM", &stream_key("t", 0), "MAXLEN", "0"],
    );
    assert_eq!(buffered.flush(3 * SECOND).queued, 1);

    pair.catch_up();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(stream_len(&pair.primary, "t", 0), 0);
}

#[test]
fn resend_without_closing_the_old_connection_is_a_possible_duplicate() {
    for rules in ["-@admin", "-client|kill", "-client|setname"] {
        for_each_api(|api| {
            let mut client = Connected::new(api, rules, 6 * SECOND);
            client
                .relay
                .fault_existing(Direction::Requests, Fault::BlackHole);
            let results = (client.send)(&records(&["c", "d"]));
            client.assert_stored_once(results, &format!("{api:?} {rules}"));

            let expected = match api {
                Api::Shared | Api::Dedicated | Api::Deduplicated => 1,
                Api::Batch | Api::Buffered => 2,
            };
            let counted = publish_stats(&client.streams).possible_duplicates;
            assert_eq!(counted, expected, "{api:?} {rules}");
        });
    }
}
