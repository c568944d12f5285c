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

        // A caller that stays queued behind the wait of another stores nothing.
        let shared = streams.publisher("t").unwrap();
        for shared in vec![shared; 4] {
            s.spawn(move || match shared.publish("", "", "") {
                Err(e) if e.outcome() == Outcome::NotApplied => {
                    assert_eq!(Unconfirmed::of(&e).unwrap().ids, [], "{e}");
                }
                stored => ids.push(unconfirmed(stored).ids[0].to_string()),
            });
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
                let own = Streams::open(streams.settings().clone()).unwrap();
                let (_, publish) = publish_apis(&own, "t").swap_remove(api);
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

    if knows(&pair.primary, "waitaof") {
        publish(&pair.primary).unwrap();
    } else {
        let result = publish(&pair.primary);
        let e = assert_publish_fails(result, ErrorKind::Config, Outcome::NotApplied);
        assert!(e.to_string().contains("Redis 7.2"), "{e}");
    }
}

/// Returns a pair that syncs each write to disk, or `None` if the server cannot wait for that.
fn synced_pair() -> Option<Replicated> {
    let pair = Replicated::start_with(|server| server.aof(Aof::Always));
    has_waitaof(&pair.primary).then_some(pair)
}

fn on_disks(replicas: u32) -> TopicSettings {
    let topic = claim_check_settings().wait_for_replicas(replicas);
    topic.wait_for_fsync(true)
}

type Call = Box<dyn Fn() -> Result<()>>;

/// Returns a call of each API that writes to the topic `t`.
fn durable_calls(streams: &Streams) -> Vec<(&'static str, Call)> {
    let mut calls: Vec<(_, Call)> = Vec::new();
    for (name, publish) in publish_apis(streams, "t") {
        calls.push((name, Box::new(move || publish(message("")).map(drop))));
    }

    let publisher = streams.publisher("t").unwrap();
    let later = DeliveryTime::After(HOUR);
    let schedule = move || publisher.schedule(&Record::new("T", ""), later).map(drop);
    calls.push(("schedule", Box::new(schedule)));

    // Another client schedules the message, so that only the cancellation waits.
    let publisher = streams.publisher("t").unwrap();
    let settings = streams.settings().clone();
    let unconfirmed = claim_check_settings().wait_for_replicas(0);
    let other = Streams::open(settings.with_topic("t", unconfirmed)).unwrap();
    let cancel = move || {
        let record = Record::new("T", "");
        let scheduled = other.publisher("t")?.schedule(&record, later)?;
        publisher.cancel(&scheduled).map(drop)
    };
    calls.push(("cancel", Box::new(cancel)));
    calls
}

/// A replica answers a `WAITAOF` that arrives with the write before its fsync, and does not answer again afterwards.
#[test]
fn every_api_waits_for_the_replicas_before_the_disks() {
    let Some(pair) = synced_pair() else { return };
    let second = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    demote(&second, &pair.primary);

    for (topic, expected) in [
        (on_disks(1), [1, 1]),
        (on_disks(2), [1, 1]),
        (on_disks(0), [0, 1]),
        (one_replica(), [1, 0]),
    ] {
        let streams = open_durable(&pair.primary, topic, WAIT_TIMEOUT);
        for (name, call) in durable_calls(&streams) {
            // A new connection or a slow disk adds commands.
            wait_until(&format!("{name} to send {expected:?} waits"), || {
                run_command(&pair.primary, &["CONFIG", "RESETSTAT"]);
                call().unwrap();
                wait_counts(&pair.primary) == expected
            });
        }
    }

    let streams = open_durable(&pair.primary, on_disks(2), WAIT_TIMEOUT);
    let publisher = streams.publisher("t").unwrap();
    pair.stall();
    run_command(&pair.primary, &["CONFIG", "RESETSTAT"]);
    thread::scope(|s| {
        let call = s.spawn(|| publisher.publish("", "T", ""));
        let is_repeated = testing::eventually(WAIT_TIMEOUT, || wait_counts(&pair.primary)[0] > 1);
        let [_, for_disks] = wait_counts(&pair.primary);

        pair.catch_up();
        call.join().unwrap().unwrap();
        assert!(is_repeated && for_disks == 0, "{for_disks}");
    });
}

#[test]
fn replica_that_is_missing_or_has_no_aof_confirms_nothing() {
    let Some(pair) = synced_pair() else { return };
    run_command(&pair.replica, &["CONFIG", "SET", "appendonly", "no"]);

    for (replicas, cause) in [(1, "0 of 1 replicas"), (2, " of 2 replicas")] {
        let streams = open_durable(&pair.primary, on_disks(replicas), 2 * SECOND);
        thread::scope(|s| {
            for api in 0..durable_calls(&streams).len() {
                let streams = &streams;
                s.spawn(move || {
                    let own = Streams::open(streams.settings().clone()).unwrap();
                    let (name, call) = durable_calls(&own).swap_remove(api);

                    // If the server is too slow to reply to the last wait, the cause is that timeout.
                    wait_until(&format!("{name} to report `{cause}`"), || {
                        let e =
                            assert_publish_fails(call(), ErrorKind::NotDurable, Outcome::Unknown);
                        e.to_string().contains(cause)
                    });
                });
            }
        });
    }
}

#[test]
fn denied_wait_is_refused_before_storing_unless_no_replica_is_required() {
    let Some(pair) = synced_pair() else { return };
    let server = &pair.primary;
    let settings = settings(&server.url(), "t", 1).with_topic("t", on_disks(1));
    let settings = settings.with_topic("local", on_disks(0));

    for (denied, other) in [("wait", "waitaof"), ("waitaof", "wait")] {
        let rules = [format!("-{denied}"), format!("+{other}")];
        run_command(server, &["ACL", "SETUSER", "default", &rules[0], &rules[1]]);
        let streams = Streams::open(settings.clone()).unwrap();

        // The connections of this topic have not been checked for `WAIT`.
        if denied == "wait" {
            for (name, publish) in publish_apis(&streams, "local") {
                assert!(publish(message("")).is_ok(), "{name}");
            }
        }

        let record = || Record::new("T", "");
        let source = ("s", StreamId::new(1, 0));
        let calls: [&dyn Fn() -> Result<()>; 4] = [
            &|| streams.publisher("t")?.send(&record()).map(drop),
            &|| forward_at(&streams.forwarder("t")?, source, &[record()]).map(drop),
            &|| {
                let outbox = streams.outbox("t")?;
                outbox.transaction().send(&record()).commit().map(drop)
            },
            &|| {
                let store = streams.event_store("t")?;
                store.append_always("s", &[record()]).map(drop)
            },
        ];
        for call in calls {
            let e = assert_publish_fails(call(), ErrorKind::Server, Outcome::NotApplied);
            let text = e.to_string();
            let cause = format!("requires the {} command", denied.to_uppercase());
            assert!(text.contains(&cause), "{e}");
            assert!(text.contains(" +wait +waitaof "), "{e}");
        }
        assert_eq!(stream_len(server, "t", 0), 0);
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
