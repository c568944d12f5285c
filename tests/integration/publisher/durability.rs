//! Publishing with `wait_for_replicas` and `wait_for_fsync`.

use std::{thread, time::Duration};

use streamlane::{
    __private::forward_at,
    config::{BufferedPublisherSettings, TopicSettings},
    publisher::DeliveryTime,
    publisher::Unconfirmed,
    testing::{Aof, PrivateServer},
    *,
};

use crate::support::{
    replication::{Replicated, demote},
    *,
};

fn open_durable(server: &PrivateServer, topic: TopicSettings, timeout: Duration) -> Streams {
    let settings = settings(&server.url(), "t", 1).with_topic("t", topic);
    let publisher = BufferedPublisherSettings::default().delivery_timeout(timeout);
    Streams::open(
        settings
            .with_buffered_publisher("t", publisher)
            .publish_timeout(timeout),
    )
    .unwrap()
}

fn one_replica() -> TopicSettings {
    claim_check_settings().wait_for_replicas(1)
}

fn message(body: &str) -> TestMessage<'_> {
    TestMessage {
        body,
        ..TestMessage::default()
    }
}

#[track_caller]
fn unconfirmed<T: std::fmt::Debug>(result: Result<T>) -> Unconfirmed {
    let e = result.unwrap_err();
    let class = (e.kind(), e.outcome(), e.is_retryable());
    assert_eq!(
        class,
        (ErrorKind::NotDurable, Outcome::Unknown, true),
        "{e}"
    );
    Unconfirmed::of(&e).unwrap().clone()
}

#[test]
fn every_api_waits_for_the_replica_and_reports_the_id_on_timeout() {
    let pair = Replicated::start();
    let bodies = [String::new(), json_document(0, INLINE + 1)];
    let streams = open_durable(&pair.primary, one_replica(), 2 * SECOND);
    let apis = publish_apis(&streams, "t");
    let mut stored = 0;
    for (name, publish) in &apis {
        for body in &bodies {
            publish(message(body)).unwrap();
            stored += 1;
            assert_eq!(stream_len(&pair.replica, "t", 0), stored, "{name}");
        }
    }

    pair.stall();
    let ids = Seen::default();
    thread::scope(|s| {
        let streams = &streams;
        let ids = &ids;
        for api in 0..apis.len() {
            for body in &bodies {
                s.spawn(move || {
                    let own = Streams::open(streams.settings().clone()).unwrap();
                    let apis = publish_apis(&own, "t");
                    let (name, publish) = &apis[api];
                    // The forwarders share a source, so one of them may be out of order.
                    if *name != "forwarder" || body.is_empty() {
                        ids.push(unconfirmed(publish(message(body))).ids[0].to_string());
                    }
                });
            }
        }

        // Callers of one publisher do not queue behind each other's waits.
        let shared = streams.publisher("t").unwrap();
        for shared in vec![shared; 4] {
            s.spawn(move || ids.push(unconfirmed(shared.publish("", "", "")).ids[0].to_string()));
        }
    });

    let tail = entries(&pair.primary, "t", 0).split_off(stored.try_into().unwrap());
    let tail = tail.into_iter().map(|(id, _)| id).collect();
    assert_eq!(sorted(ids.all()), sorted(tail));
    assert!(format!("{:?}", streams.health()).contains("not confirmed as durable"));
}

#[test]
fn every_api_waits_for_all_required_replicas() {
    let pair = Replicated::start();
    let topic = one_replica().wait_for_replicas(2);
    let streams = open_durable(&pair.primary, topic.clone(), 2 * SECOND);
    thread::scope(|s| {
        for api in 0..publish_apis(&streams, "t").len() {
            let streams = &streams;
            s.spawn(move || {
                let (_, publish) = publish_apis(streams, "t").swap_remove(api);
                unconfirmed(publish(message("")));
            });
        }
    });

    let second = server();
    demote(&second, &pair.primary);
    let streams = open_durable(&pair.primary, topic, WAIT_TIMEOUT);
    streams
        .publisher("t")
        .unwrap()
        .publish("", "T", "")
        .unwrap();
    let stored = stream_len(&pair.primary, "t", 0);
    assert_eq!(stream_len(&pair.replica, "t", 0), stored);
    assert_eq!(stream_len(&second, "t", 0), stored);
}

#[test]
fn retry_that_writes_nothing_waits_for_the_original() {
    let pair = Replicated::start();
    let connect = || open_durable(&pair.primary, one_replica(), ms(1500));
    let publisher = || connect().publisher("t").unwrap();
    let schedule = |id| {
        let publisher = publisher();
        let message = Record::new("T", "").dedupe(id, DAY);
        publisher.schedule(&message, DeliveryTime::After(HOUR))
    };
    let scheduled = schedule("cancelled").unwrap();

    let record = || Record::new("T", "");
    let source = ("s", StreamId::new(1, 0));
    let calls: [&(dyn Fn() -> Result<()> + Sync); 6] = [
        &|| {
            publisher()
                .send(&Record::new("T", "").dedupe("a", DAY))
                .map(drop)
        },
        &|| {
            publisher()
                .send_batch(&[record().dedupe("b", DAY)])
                .remove(0)
                .map(drop)
        },
        &|| {
            let has_handle = |e: &Error| assert!(Unconfirmed::of(e).unwrap().scheduled.is_some());
            schedule("c").map(drop).inspect_err(has_handle)
        },
        &|| publisher().cancel(&scheduled).map(drop),
        &|| forward_at(&connect().forwarder("t")?, source, &[record()]).map(drop),
        &|| {
            connect()
                .event_store("t")?
                .append("s", 0, &[record()])
                .map(drop)
        },
    ];

    pair.stall();
    thread::scope(|s| {
        for call in calls {
            s.spawn(move || {
                unconfirmed(call());
                // The retry writes nothing.
                unconfirmed(call());
            });
        }
    });

    pair.catch_up();
    for call in calls {
        call().unwrap();
    }
    assert_eq!(stream_len(&pair.replica, "t", 0), 4);
}

/// Before Redis 7.2, each repeated `WAIT` also waits for the writes that other clients have made since.
#[test]
fn lagging_replica_of_a_busy_primary_confirms_within_the_timeout() {
    let pair = Replicated::start();
    let streams = open_durable(&pair.primary, one_replica(), WAIT_TIMEOUT);
    let publisher = streams.publisher("t").unwrap();
    let mut other = pair.primary.client().unwrap();
    pair.slow_down(ms(1200));

    thread::scope(|s| {
        let call = s.spawn(|| publisher.publish("", "T", ""));
        while !call.is_finished() {
            other.command(&["INCR", "busy"]).unwrap();
            thread::sleep(SOON);
        }
        call.join().unwrap().unwrap();
    });
    assert_eq!(stream_len(&pair.replica, "t", 0), 1);
}

/// The wait that was sent with such a write has a reply too, which must not be taken for another.
#[test]
fn rejected_write_keeps_its_error_and_its_connection() {
    let pair = Replicated::start();
    let streams = open_durable(&pair.primary, one_replica(), WAIT_TIMEOUT);
    let publisher = streams.publisher("t").unwrap();
    let before = connections(&pair.primary, "streams-pub");

    for (stalls, stored) in [(false, 1), (true, 2)] {
        if stalls {
            pair.stall();
            run_command(&pair.primary, &["INCR", "unconfirmed"]);
        }
        run_command(&pair.primary, &["ACL", "SETUSER", "default", "-xadd"]);
        let rejected = publisher.publish("", "T", "");
        assert_publish_fails(rejected, ErrorKind::Server, Outcome::NotApplied);

        // This write is rejected too, and repeated with the script's source.
        run_command(&pair.primary, &["ACL", "SETUSER", "default", "+xadd"]);
        run_command(&pair.primary, &["SCRIPT", "FLUSH"]);
        pair.catch_up();
        let record = Record::new("T", "").dedupe(stored.to_string(), DAY);
        publisher.send(&record).unwrap();
        assert_eq!(stream_len(&pair.replica, "t", 0), stored);
    }
    assert_eq!(connections(&pair.primary, "streams-pub"), before);
}

#[test]
fn batch_waits_once_per_chunk() {
    let pair = Replicated::start();
    let streams = open_durable(&pair.primary, one_replica(), 5 * SECOND);
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("", "T", "").unwrap();
    let batch = vec![Record::new("T", ""); 1200];

    // A wait of more than 500 ms takes several commands.
    wait_until("a batch with three WAITs", || {
        let before = call_count(&pair.primary, "wait");
        assert!(publisher.send_batch(&batch).iter().all(Result::is_ok));
        call_count(&pair.primary, "wait") == before + 3
    });

    pair.stall();
    thread::scope(|s| {
        let before = call_count(&pair.primary, "wait");
        let results = s.spawn(|| publisher.send_batch(&batch));
        // The first one is sent with the writes, so only the second shows that their replies have arrived.
        wait_until("the second WAIT", || {
            call_count(&pair.primary, "wait") > before + 1
        });

        pair.primary.kill();
        let mut results = results.join().unwrap();
        let unsent = results.split_off(512).into_iter().map(Result::unwrap_err);
        assert!(
            unsent
                .map(|e| e.outcome())
                .all(|o| o == Outcome::NotApplied)
        );
        assert!(
            results
                .into_iter()
                .map(|r| unconfirmed(r).ids[0])
                .is_sorted_by(|a, b| a < b)
        );
    });
}

#[test]
fn fsync_is_awaited_or_refused_before_storing() {
    let pair = Replicated::start_with(|server| server.aof(Aof::Always));
    let topic = one_replica().wait_for_fsync(true);
    let publish = |server| {
        let streams = open_durable(server, topic.clone(), 3 * SECOND);
        streams.publisher("t")?.publish("", "T", "")
    };

    let without_aof = server();
    let e = assert_publish_fails(
        publish(&without_aof),
        ErrorKind::Config,
        Outcome::NotApplied,
    );
    assert!(e.to_string().contains("appendonly yes"), "{e}");
    assert_eq!(stream_len(&without_aof, "t", 0), 0);

    if harness::Engine::of(&pair.primary).unwrap().version >= (7, 2, 0) {
        publish(&pair.primary).unwrap();
        run_command(&pair.replica, &["CONFIG", "SET", "appendonly", "no"]);
        unconfirmed(publish(&pair.primary));
    }
}

/// Connects through `address`, with a durable topic of each name.
fn open_topics(address: &testing::Relay, topics: &[String], timeout: Duration) -> Streams {
    let mut settings = Settings::default().url(address.url()).topic_refresh(SHORT);
    for topic in topics {
        settings = settings.with_topic(topic, one_replica());
    }
    Streams::open(settings.publish_timeout(timeout)).unwrap()
}

#[test]
fn failover_reports_only_the_loss_of_confirmed_messages() {
    let old = Replicated::start();
    let new = Replicated::start();
    let address = testing::Relay::to(&old.primary).unwrap();
    let apis = publish_apis(
        &open_durable(&old.primary, one_replica(), WAIT_TIMEOUT),
        "t",
    )
    .len();
    let topics: Vec<_> = (0..2 * apis).map(|_| unique_topic()).collect();
    let (confirmed, resent) = topics.split_at(apis);
    let streams = open_topics(&address, &topics, TOO_LONG);
    let _handles: Vec<_> = topics
        .iter()
        .map(|t| streams.publisher(t).unwrap())
        .collect();
    let publish = |api: usize, topic: &str| publish_apis(&streams, topic)[api].1(message(""));
    for (api, topic) in confirmed.iter().enumerate() {
        publish(api, topic).unwrap();
    }

    old.stall();
    thread::scope(|s| {
        for (api, topic) in resent.iter().enumerate() {
            // The message is resent, or the caller learns that it is unconfirmed.
            s.spawn(move || {
                publish(api, topic).map_err(|e| assert_eq!(e.outcome(), Outcome::Unknown))
            });
        }
        wait_until("the unconfirmed messages", || {
            resent.iter().all(|t| stream_len(&old.primary, t, 0) == 1)
        });
        address.redirect_to(&new.primary).unwrap();
        old.primary.kill();
    });

    let report = |topic| format!("event=tail_lost topic={topic} ");
    for topic in confirmed {
        wait_for_log(&[&report(topic)]);
    }
    thread::sleep(SECOND); // Several checks of the other topics.
    assert_eq!(stream_len(&new.replica, &resent[0], 0), 1);
    for topic in resent {
        assert_eq!(logged(&[&report(topic)]), [""; 0]);
    }
}
