//! Failovers to a server whose history differs from the old primary's.

use std::{io::Write, net::TcpStream, ops::Range, sync::Mutex, thread};

use streamlane::{
    config::{AckDelete, Assignment, Commit, Delivery, StartFrom},
    consumer::{ConsumerBuilder, Gap, GapCause, LaneState},
    health::Cause,
    testing::{PrivateServer, Relay},
    *,
};

use super::serial_guard;
use crate::support::{
    replication::{Replicated, demote, is_linked},
    *,
};

type Configure = fn(ConsumerBuilder) -> ConsumerBuilder;

const CONSUMERS: [(&str, Configure); 7] = [
    ("ordered", |b| b.commit_interval(SHORT)),
    ("work", |b| b.delivery(Delivery::WorkQueue)),
    ("leased", |b| b.delivery(Delivery::LeasedQueue)),
    ("deleting", |b| {
        b.delivery(Delivery::WorkQueue)
            .ack_delete(AckDelete::Immediate)
    }),
    ("sync", |b| b.commit(Commit::Message)),
    ("volatile", |b| {
        b.commit(Commit::Never).start_from(StartFrom::Beginning)
    }),
    ("keyed", |b| b.commit_interval(SHORT).concurrency(2)),
];

/// A replicated pair behind one address, with a topic that has the messages `0..5`.
struct Deployment {
    pair: Replicated,
    address: Relay,
    topic: String,
    configure: Configure,
    seen: Seen<String>,
    gaps: Seen<Gap>,
}

fn for_each(name: &str, consumers: &[(&str, Configure)], test: impl Fn(&Deployment) + Sync) {
    thread::scope(|s| {
        for &(kind, configure) in consumers {
            let topic = format!("{name}-{kind}");
            let test = &test;
            let thread = thread::Builder::new().name(topic.clone());
            let run = move || {
                let pair = Replicated::start();
                let address = Relay::to(&pair.primary).unwrap();
                let deployment = Deployment {
                    pair,
                    address,
                    topic,
                    configure,
                    seen: Seen::default(),
                    gaps: Seen::default(),
                };
                deployment.add(&deployment.pair.primary, 0..5, 0);
                test(&deployment);
            };
            thread.spawn_scoped(s, run).unwrap();
        }
    });
}

impl Deployment {
    /// The consumer does not wait for the replica, so it receives the messages that a failover loses.
    fn builder(&self, url: &str, pod: &str) -> (Streams, ConsumerBuilder) {
        let settings = settings(url, &self.topic, 1);
        let without_wait = settings.topic(&self.topic).wait_for_replicas(0);
        let streams = Streams::open(
            settings
                .with_topic(&self.topic, without_wait)
                .instance_name(pod)
                .topic_refresh(SECOND),
        )
        .unwrap();
        let mut builder = (self.configure)(streams.consumer(&self.topic).name("c"));
        if !self.topic.ends_with("static") {
            builder = builder
                .block_timeout(SHORT)
                .lease_ttl(leases::TTL)
                .lease_renew(leases::RENEW);
        }

        let gaps = self.gaps.clone();
        (streams, builder.on_gap(move |gap| gaps.push(gap.clone())))
    }

    fn consume(&self) -> (Streams, Consumer) {
        let (streams, builder) = self.builder(&self.address.url(), "a");
        (streams, recording(builder, &self.seen).start().unwrap())
    }

    /// Appends `bodies` with consecutive IDs, one second apart.
    fn add(&self, server: &PrivateServer, bodies: Range<u32>, first_second: u64) {
        let key = stream_key(&self.topic, 0);
        let mut client = server.client().unwrap();
        for (body, second) in numbers(bodies).iter().zip(first_second..) {
            let id = format!("{}-0", PAST_MS + 1000 * second);
            let reply = client.command(&["XADD", &key, &id, "b", body, "t", "T", "k", ""]);
            assert_eq!(reply.unwrap().text(), id);
        }
    }

    #[track_caller]
    fn wait_for(&self, bodies: Range<u32>) {
        wait_until(&format!("messages {bodies:?}"), || {
            let seen = self.seen.all();
            numbers(bodies.clone()).iter().all(|n| seen.contains(n))
        });
    }

    fn switch_address(&self) {
        self.address.redirect_to(&self.pair.replica).unwrap();
        self.address.reset();
    }

    /// Delivers messages that the replica does not have, then kills the primary.
    fn lose_tail(&self) {
        self.wait_for(0..5);
        self.pair.catch_up();
        self.pair.stall();
        self.add(&self.pair.primary, 5..10, 5);
        self.wait_for(5..10);
        self.pair.primary.kill();
        self.pair.promote();
    }

    #[track_caller]
    fn assert_reported(&self, streams: &Streams) {
        let causes: Vec<_> = self.gaps.wait_for(1).iter().map(|g| g.cause).collect();
        assert_eq!(causes, [GapCause::Failover]);
        assert!(reports_loss(streams));
        // If the lease expired, the topic watcher can report the same loss without a consumer name.
        let event = format!(
            "event=tail_lost topic={} partition=0 consumer=c",
            self.topic
        );
        assert_eq!(logged(&["ERROR", "failover", &event]).len(), 1);
    }
}

fn reports_loss(streams: &Streams) -> bool {
    streams
        .health()
        .problems
        .iter()
        .any(|r| r.cause == Cause::Lost)
}

/// Both servers assign the same IDs, so only the content shows that the histories differ.
#[test]
fn entries_below_a_cursor_from_the_old_primary_are_delivered() {
    let _serial = serial_guard();
    for_each("diverged", &CONSUMERS, |deployment| {
        let first = deployment.consume();
        deployment.wait_for(0..5);
        drop(first);
        deployment.pair.catch_up();
        run_command(&deployment.pair.primary, &["SAVE"]);
        deployment.pair.primary.kill();
        deployment.pair.promote();
        deployment.add(&deployment.pair.replica, 100..130, 5);
        deployment.pair.primary.restart().unwrap();
        let (streams, _consumer) = deployment.consume();
        deployment.add(&deployment.pair.primary, 5..10, 20);
        deployment.wait_for(5..10);

        deployment
            .address
            .redirect_to(&deployment.pair.replica)
            .unwrap();
        deployment.pair.demote();
        deployment.wait_for(100..130);
        deployment.assert_reported(&streams);
    });
}

#[test]
fn lost_tail_is_reported_although_the_new_primary_has_grown_past_it() {
    let _serial = serial_guard();
    for_each("overtaken", &CONSUMERS, |deployment| {
        if deployment.topic.ends_with("sync") {
            for server in [&deployment.pair.primary, &deployment.pair.replica] {
                run_command(server, &["ACL", "SETUSER", "default", "-info"]);
            }
        }

        let (streams, _consumer) = deployment.consume();
        deployment.lose_tail();
        deployment.add(&deployment.pair.replica, 100..110, 100);
        deployment.switch_address();
        deployment.wait_for(100..110);
        deployment.assert_reported(&streams);
    });
}

#[test]
fn lost_tail_is_reported_after_the_lease_expired() {
    let _serial = serial_guard();
    thread::scope(|s| {
        for (name, has_successor) in [("lapsed", false), ("succeeded", true)] {
            let test = move |deployment: &Deployment| {
                let (streams, consumer) = deployment.consume();
                deployment.lose_tail();
                wait_until("the lease to expire", || {
                    consumer
                        .partitions()
                        .iter()
                        .all(|p| p.state == LaneState::LeaseExpired)
                });

                let _successor = if has_successor {
                    // It keeps the partition when the first instance returns.
                    let rank = |pod: &str| leases::rank(&deployment.topic, pod);
                    let pod = numbers(0..1000)
                        .into_iter()
                        .find(|pod| rank(pod) < rank("a"))
                        .unwrap();
                    let (_, builder) = deployment.builder(&deployment.pair.replica.url(), &pod);
                    let successor = recording(builder, &deployment.seen).start().unwrap();
                    deployment.add(&deployment.pair.replica, 100..110, 100);
                    deployment.wait_for(100..110);
                    Some(successor)
                } else {
                    None
                };

                deployment.switch_address();
                let line = ["ERROR", "failover", "event=tail_lost", &deployment.topic];
                wait_until("the report", || !logged(&line).is_empty());
                assert!(reports_loss(&streams));
            };
            s.spawn(move || for_each(name, &CONSUMERS[..3], test));
        }
    });
}

#[test]
fn progress_of_a_running_handler_is_not_committed_to_the_new_primary() {
    let _serial = serial_guard();
    let unflushed: (_, Configure) = ("static", |b| {
        b.assignment(Assignment::Static { index: 0, count: 1 })
            .commit_interval(NEVER)
    });
    for_each(
        "unflushed",
        &[unflushed, CONSUMERS[0], CONSUMERS[1]],
        |deployment| {
            let (_streams, builder) = deployment.builder(&deployment.address.url(), "a");
            let seen = deployment.seen.clone();
            let consumer = builder.handler(move |m: &Message<'_>| {
                seen.push(body_text(m));
                wait_until("the stop", || m.body() != b"5" || m.is_interrupted());
                Ok(())
            });
            let consumer = consumer.start().unwrap();
            deployment.wait_for(0..5);

            deployment.pair.catch_up();
            deployment.pair.promote();
            deployment.add(&deployment.pair.replica, 100..110, 5);
            deployment.add(&deployment.pair.primary, 5..6, 10);
            deployment.wait_for(5..6);

            if deployment.topic.ends_with("work") {
                // The member owns the same ID on both servers, as it can after claiming entries.
                let key = stream_key(&deployment.topic, 0);
                let pending = run_command(
                    &deployment.pair.primary,
                    &["XPENDING", &key, "c", "-", "+", "1"],
                );
                let member = pending.items()[0].items()[1].text();
                run_command(
                    &deployment.pair.replica,
                    &["XREADGROUP", "GROUP", "c", &member, "STREAMS", &key, ">"],
                );
            }

            deployment.switch_address();
            drop(consumer);
            let _next = deployment.consume();
            deployment.wait_for(100..110);
        },
    );
}

/// A stop acknowledges finished jobs from another thread if their own is in a later call.
#[test]
fn stop_during_a_call_does_not_acknowledge_new_jobs_with_the_same_ids() {
    let _serial = serial_guard();
    for_each("hung", &CONSUMERS[1..4], |deployment| {
        let Replicated {
            primary, replica, ..
        } = &deployment.pair;
        let key = stream_key(&deployment.topic, 0);
        deployment.add(primary, 5..7, 5);

        let gate = HandlerGate::default();
        let entry = gate.clone();
        let (_streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let builder = builder.handler(move |m| {
            let result = match m.body() {
                b"5" | b"6" => entry.enter(m),
                _ => Ok(()),
            };
            if m.is_interrupted() {
                thread::sleep(SECOND);
            }
            result
        });
        let consumer = builder.start().unwrap();
        gate.wait_for(0);

        // The new primary has other jobs with these IDs, and the same member owns them.
        deployment.pair.catch_up();
        deployment.pair.promote();
        let pending = run_command(replica, &["XPENDING", &key, "c", "-", "+", "1"]);
        let member = pending.items()[0].items()[1].text();
        run_command(replica, &["DEL", &key]);
        deployment.add(replica, 100..102, 5);
        run_command(replica, &["XGROUP", "CREATE", &key, "c", "0"]);
        run_command(
            replica,
            &["XREADGROUP", "GROUP", "c", &member, "STREAMS", &key, ">"],
        );

        deployment.switch_address();
        gate.release(1);
        gate.wait_for(1);
        let _ = consumer.stop();
        assert_eq!(pending_count(replica, &key), 2);
    });
}

/// One worker stays in a call through the failover, while the lane and the other worker move to the new primary.
#[test]
fn stop_does_not_acknowledge_jobs_that_a_worker_processed_before_the_failover() {
    let _serial = serial_guard();
    for_each("pooled", &CONSUMERS[1..2], |deployment| {
        let Replicated {
            primary, replica, ..
        } = &deployment.pair;
        let key = stream_key(&deployment.topic, 0);
        let gates: [HandlerGate; 4] = Default::default();
        let [first_job, second_job, held_job, new_job] = gates.clone();
        let unacked = Seen::default();

        // The size of a batch depends on the handler's speed, so the job to hold is not known in advance.
        let client = Mutex::new(primary.client().unwrap());
        let stream = key.clone();
        let record = unacked.clone();
        let hold_if_previous_is_unacked = move |m: &Message<'_>, gate: &HandlerGate| {
            let previous = body_text(m).parse::<u64>().unwrap() - 1;
            let id = format!("{}-0", PAST_MS + 1000 * previous);
            let query = ["XPENDING", &stream, "c", &id, &id, "1"];
            let pending = client.lock().unwrap().command(&query).unwrap();

            // The other worker must stay free, although it may take the rest of the held job's batch.
            let is_first = record.all().is_empty();
            if !is_first || pending.items().is_empty() {
                return Ok(());
            }

            record.push(previous);
            gate.enter(m)
        };

        let (_streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let builder = builder.concurrency(2).commit_interval(NEVER);
        let builder = builder.handler(move |m| {
            let result = match m.body() {
                b"0" | b"1" | b"2" | b"3" | b"4" => Ok(()),
                b"5" => gates[0].enter(m),
                b"6" => gates[1].enter(m),
                b"1000" => gates[3].enter(m),
                _ => hold_if_previous_is_unacked(m, &gates[2]),
            };
            if m.is_interrupted() {
                thread::sleep(SECOND);
            }
            result
        });
        let consumer = builder.start().unwrap();
        deployment.add(primary, 5..6, 5);
        first_job.wait_for(0);

        // A backlog is read in batches, and a worker acknowledges its jobs at the end of a batch.
        deployment.pair.catch_up();
        deployment.pair.promote();
        deployment.add(primary, 6..200, 6);
        second_job.open();
        held_job.wait_for(0);

        deployment.add(replica, 1000..1001, unacked.all()[0]);
        deployment.switch_address();
        first_job.open();
        new_job.wait_for(0);

        let _ = consumer.stop();
        assert_eq!(pending_count(replica, &key), 1);
    });
}

/// The old primary keeps running, and only the lane has reconnected.
#[test]
fn stop_during_a_call_acknowledges_processed_jobs_although_other_connections_reach_the_old_primary()
{
    let _serial = serial_guard();
    for_each("split", &CONSUMERS[2..3], |deployment| {
        let Replicated {
            primary, replica, ..
        } = &deployment.pair;
        let key = stream_key(&deployment.topic, 0);
        let seen = deployment.seen.clone();
        let (release, released) = crossbeam_channel::bounded::<()>(0);

        // The lease is renewed on the old primary, so it must not expire on the new one.
        let (_streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let builder = builder.lease_ttl(6 * WAIT_TIMEOUT).commit_interval(NEVER);
        let builder = builder.shutdown_timeout(2 * WAIT_TIMEOUT);
        let builder = builder.handler(move |m| {
            seen.push(body_text(m));
            if m.body() == b"9" {
                released.recv()?;
            }
            Ok(())
        });
        let consumer = builder.start().unwrap();
        deployment.wait_for(0..5);
        wait_until("the acknowledgements", || pending_count(primary, &key) == 0);
        wait_until("the reclaimer to connect", || {
            !connections(primary, "streams-claims:").is_empty()
        });

        deployment.pair.catch_up();
        deployment.pair.promote();
        deployment.add(replica, 5..10, 5);
        deployment.address.redirect_to(replica).unwrap();
        for lane in connections(primary, "streams-rd:") {
            run_command(primary, &["CLIENT", "KILL", "ID", &lane.to_string()]);
        }

        deployment.wait_for(5..10);
        assert!(pending_count(replica, &key) > 1);

        thread::scope(|s| {
            let _release = release;
            s.spawn(|| consumer.stop());
            wait_until("only the running job to be pending", || {
                pending_count(replica, &key) == 1
            });
        });
    });
}

/// The lane is in a call during the failover, and exits without connecting to the new primary.
#[test]
fn partition_with_a_lost_position_is_released_before_the_shutdown_timeout() {
    let _serial = serial_guard();
    let pair = Replicated::start();
    let topic = &*unique_topic();
    let seen = Seen::default();
    let address = Relay::to(&pair.primary).unwrap();

    let start = |url: &str, pod| {
        let streams = Streams::open(settings(url, topic, 2).instance_name(pod)).unwrap();
        let builder = streams.consumer(topic).name("c");
        let seen = seen.clone();
        let handler = move |m: &Message<'_>| {
            seen.push(body_text(m));
            wait_until("the revocation", || {
                m.body() != b"lost" || m.is_interrupted()
            });
            Ok(())
        };

        let builder = builder.lease_renew(SHORT).shutdown_timeout(HOUR);
        let consumer = builder.handler(handler).start().unwrap();
        (streams, consumer)
    };

    let (streams, _first) = start(&address.url(), "a");
    publish_to(&streams, topic, 1, &["kept"]);
    seen.wait_for(1);

    pair.catch_up();
    pair.promote();
    publish_to(&streams, topic, 1, &["lost"]);
    seen.wait_for(2);

    address.redirect_to(&pair.replica).unwrap();
    address.reset();
    let (_streams, joined) = start(&pair.replica.url(), "b");
    wait_until("the release", || joined.owned() == [1]);
}

#[test]
fn entries_read_from_a_demoted_primary_do_not_validate_the_cursor() {
    let _serial = serial_guard();
    // This consumer neither blocks nor commits, so it stays connected during the demotion.
    let polling: (_, Configure) = ("static", |b| {
        b.assignment(Assignment::Static { index: 0, count: 1 })
            .commit_interval(NEVER)
            .poll_interval(std::time::Duration::from_millis(50))
    });
    for_each("resynced", &[polling], |deployment| {
        let (streams, _consumer) = deployment.consume();
        deployment.wait_for(0..5);
        deployment.pair.catch_up();
        deployment.pair.promote();
        deployment.add(&deployment.pair.replica, 100..130, 5);
        deployment.add(&deployment.pair.primary, 5..10, 20);
        deployment.wait_for(5..10);

        deployment
            .address
            .redirect_to(&deployment.pair.replica)
            .unwrap();
        deployment.pair.demote();
        deployment.wait_for(129..130);

        deployment.switch_address();
        deployment.wait_for(100..130);
        assert!(reports_loss(&streams));
    });
}

#[test]
fn clean_failover_reports_nothing_and_repeats_only_uncommitted_messages() {
    let _serial = serial_guard();
    let unflushed: (_, Configure) = ("static", |b| {
        b.assignment(Assignment::Static { index: 0, count: 1 })
            .commit_interval(NEVER)
    });
    for_each(
        "lossless",
        &[unflushed, CONSUMERS[2], CONSUMERS[3], CONSUMERS[5]],
        |deployment| {
            let (streams, _consumer) = deployment.consume();
            deployment.wait_for(0..5);
            deployment.pair.catch_up();
            deployment.pair.promote();
            deployment.switch_address();
            deployment.add(&deployment.pair.replica, 5..10, 5);
            deployment.wait_for(5..10);
            assert_eq!(
                (deployment.gaps.all(), reports_loss(&streams)),
                (vec![], false)
            );

            if deployment.topic.ends_with("static") {
                assert_eq!(
                    deployment.seen.all(),
                    [numbers(0..5), numbers(0..10)].concat()
                );
            }
            if deployment.topic.ends_with("volatile") {
                assert_eq!(deployment.seen.all(), numbers(0..10));
            }
        },
    );
}

/// Each step gives a server without replicas a new replication ID.
#[test]
fn backups_and_first_replicas_are_not_failovers() {
    let _serial = serial_guard();
    let builder = PrivateServer::builder()
        .tcp()
        .config("repl-diskless-sync no");
    let primary = builder.clone().start().unwrap();
    let replica = builder.start().unwrap();
    let address = Relay::to(&primary).unwrap();

    let has_backlog =
        || command_text(&primary, &["INFO", "replication"]).contains("repl_backlog_active:1");
    let back_up = || {
        let mut socket = TcpStream::connect(("127.0.0.1", primary.port())).unwrap();
        socket.write_all(b"SYNC\r\n").unwrap();
        wait_until("the backup", has_backlog);
    };
    let expire_backlog = || {
        run_command(&primary, &["CONFIG", "SET", "repl-backlog-ttl", "1"]);
        wait_until("the backlog to expire", || !has_backlog());
    };
    let add_replica = || {
        demote(&replica, &primary);
        wait_until("the replication link", || is_linked(&replica));
    };

    let steps: [(&str, &dyn Fn()); 3] = [
        ("backup", &back_up),
        ("expired-backlog", &expire_backlog),
        ("first-replica", &add_replica),
    ];
    let deliveries = steps.map(|(topic, step)| {
        let publishing = open(&primary.url(), topic, 1);
        publish(&publishing, topic, 0..5);

        let streams = open(&address.url(), topic, 1);
        let seen = Seen::default();
        let builder = streams.consumer(topic).name("c").commit_interval(NEVER);
        let consumer = recording(builder, &seen).start().unwrap();
        seen.wait_for(5);

        step();
        address.reset();
        publish(&publishing, topic, 5..10);
        seen.wait_for(10);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        (topic, seen.all())
    });

    assert_eq!(deliveries, steps.map(|(topic, _)| (topic, numbers(0..10))));
}

/// The old primary keeps the lane's connection open, and only the flusher notices the failover.
#[test]
fn idle_lane_follows_the_flusher_to_the_new_primary() {
    let _serial = serial_guard();
    let idle: (_, Configure) = ("static", |b| {
        b.assignment(Assignment::Static { index: 0, count: 1 })
            .commit_interval(SHORT)
            .block_timeout(NEVER)
            .shutdown_timeout(SHORT)
    });
    for_each("idle", &[idle], |deployment| {
        let old = &deployment.pair.primary;
        let gate = HandlerGate::default();
        let (streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let _consumer = gate.on(builder).start().unwrap();
        gate.wait_for(0);

        deployment.pair.catch_up();
        deployment.pair.promote();
        run_command(old, &["CONFIG", "SET", "min-replicas-to-write", "2"]);
        gate.open();
        wait_until_idle(&streams);

        deployment
            .address
            .redirect_to(&deployment.pair.replica)
            .unwrap();
        for flusher in connections(old, "streams-positions:") {
            run_command(old, &["CLIENT", "KILL", "ID", &flusher.to_string()]);
        }

        deployment.add(&deployment.pair.replica, 5..6, 5);
        gate.wait_for(5);
    });
}

/// The replica has every entry, so only the dead letter is missing.
#[test]
fn message_whose_dead_letter_was_lost_is_redelivered() {
    let _serial = serial_guard();
    let consumers = [CONSUMERS[0], CONSUMERS[4], CONSUMERS[6]];
    for_each("lost-letter", &consumers, |deployment| {
        let gate = HandlerGate::default();
        let held = gate.clone();
        let (_streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let handler = move |m: &Message<'_>| {
            if m.body() != b"4" {
                return Ok(());
            }
            held.enter(m)?;
            Err(LedgerDown).or_dead_letter()
        };
        let _consumer = builder.handler(handler).start().unwrap();
        gate.wait_for(0);

        deployment.pair.catch_up();
        deployment.pair.stall();
        gate.open();
        let key = format!("re:d:{{{}}}:c", deployment.topic);
        wait_until("the dead letter", || exists(&deployment.pair.primary, &key));

        thread::sleep(3 * SHORT); // The position passes the message.
        deployment.pair.primary.kill();
        deployment.pair.promote();
        deployment.switch_address();
        deployment.add(&deployment.pair.replica, 5..6, 5);
        wait_until("a new dead letter", || {
            exists(&deployment.pair.replica, &key)
        });
    });
}

#[test]
fn publisher_reports_a_lost_tail() {
    let _serial = serial_guard();
    for_each("published", &CONSUMERS[..1], |deployment| {
        let settings =
            settings(&deployment.address.url(), &deployment.topic, 1).topic_refresh(SECOND);
        let unreplicated = settings.topic(&deployment.topic).wait_for_replicas(0);
        let streams = Streams::open(settings.with_topic(&deployment.topic, unreplicated)).unwrap();
        let publisher = streams.publisher(&deployment.topic).unwrap();

        // IDs ahead of the clock put the lost message and the next one in the same sampling period.
        let key = stream_key(&deployment.topic, 0);
        run_command(
            &deployment.pair.primary,
            &["XSETID", &key, "4000000000000-0"],
        );
        deployment.pair.catch_up();
        deployment.pair.stall();

        let lost = publisher.publish("k", "T", "lost").unwrap();
        deployment.pair.primary.kill();
        deployment.pair.promote();
        run_command(
            &deployment.pair.replica,
            &["XSETID", &key, "4000000000001-0"],
        );
        deployment.switch_address();
        wait_until("a publish", || publisher.publish("k", "T", "kept").is_ok());
        let line = ["event=tail_lost", &deployment.topic, &lost.to_string()];
        wait_until("the report", || !logged(&line).is_empty());
        assert!(reports_loss(&streams));
    });
}

/// The topic watcher times out on the old server and reaches the new one in the same round.
#[test]
fn publisher_reports_the_loss_of_a_whole_topic() {
    let _serial = serial_guard();
    capture_logs();
    let old = server();
    let empty = server();
    let address = Relay::to(&old).unwrap();
    let settings = settings(&address.url(), "emptied", 1)
        .topic_refresh(SECOND)
        .connect_timeout(2 * SECOND)
        .publish_timeout(2 * SECOND);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher("emptied").unwrap();
    publisher.publish("k", "T", "lost").unwrap();

    let last_command = || {
        let clients = command_text(&old, &["CLIENT", "LIST"]);
        let watcher = clients.lines().find(|l| l.contains("streams-topics"))?;
        Some(
            watcher
                .split(' ')
                .find(|f| f.starts_with("cmd="))?
                .to_owned(),
        )
    };

    wait_until("the end of a round", || {
        let before = last_command();
        thread::sleep(ms(200));
        before.is_some() && before == last_command()
    });

    old.pause().unwrap();
    address.redirect_to(&empty).unwrap();

    wait_until("the report", || reports_loss(&streams));
}

#[test]
fn running_jobs_of_a_pool_do_not_acknowledge_new_jobs_with_the_same_ids() {
    let _serial = serial_guard();
    let pool: Configure = |b| b.delivery(Delivery::WorkQueue).concurrency(4);
    for_each("reused", &[("pool", pool)], |deployment| {
        let gate = HandlerGate::default();
        let seen = deployment.seen.clone();
        let (streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let entry = gate.clone();
        let builder = builder.handler(move |m| {
            if m.body() == b"5" {
                entry.enter_without_checks();
            }
            if m.body() == b"100" {
                return Err("not now").or_block();
            }
            seen.push(body_text(m));
            Ok(())
        });
        let consumer = builder.start().unwrap();
        deployment.wait_for(0..5);

        deployment.pair.catch_up();
        deployment.pair.stall();
        deployment.add(&deployment.pair.primary, 5..6, 5);
        gate.wait_for(0);

        deployment.pair.primary.kill();
        deployment.pair.promote();
        deployment.add(&deployment.pair.replica, 100..102, 5);
        deployment.switch_address();
        deployment.wait_for(101..102);
        deployment.assert_reported(&streams);

        // The failover can lose the acknowledgements of the first jobs, which then run again.
        let key = stream_key(&deployment.topic, 0);
        let pending = || pending_count(&deployment.pair.replica, &key);
        wait_until("only the blocked job to be pending", || pending() == 1);

        gate.open();
        deployment.wait_for(5..6);
        let _ = consumer.stop();
        assert_eq!(pending(), 1);
    });
}

/// The node that stores the position is not rolled back with the stream.
#[test]
fn position_on_another_cluster_node_is_moved_back() {
    let _serial = serial_guard();
    roll_back_spread_stream(false);
}

#[test]
fn position_on_another_cluster_node_is_moved_back_by_a_new_owner() {
    let _serial = serial_guard();
    roll_back_spread_stream(true);
}

fn roll_back_spread_stream(has_new_owner: bool) {
    let cluster = crate::support::harness::PrivateCluster::start(2, 0).unwrap();
    let positions = cluster.owner(&positions_key("split")).unwrap();
    let key = |p| format!("re:s:split:{p}");
    let owner = |p| cluster.owner(&key(p)).unwrap();
    let p = (0..4)
        .find(|p| owner(*p).port() != positions.port())
        .unwrap();
    let key = key(p);
    let node = owner(p);
    let topic = config::TopicSettings::default()
        .partitions(4)
        .co_locate_partitions(false);
    let seen = Seen::default();

    let start = || {
        let streams = open_with_topic(&cluster.url(), "split", topic.clone());
        let builder = streams.consumer("split").name("c").block_timeout(SHORT);
        let builder = recording(builder.commit_interval(SHORT), &seen);
        (builder.start().unwrap(), streams)
    };
    let owner = start();
    let add = |id| run_command(node, &["XADD", &key, id, "b", id, "t", "T", "k", ""]);
    add("1000-0");
    seen.wait_for(1);

    if has_new_owner {
        let hash = format!("re:p:{{{key}}}:c:meta");
        let field = format!("{p}:position");
        wait_until("the checkpoint", || {
            command_text(node, &["HGET", &hash, &field]) == "1000-0"
        });
    }

    run_command(node, &["SAVE"]);
    add("3000-0");
    wait_until("the commit", || {
        stored_position(positions, "split", "c", p) == Some(StreamId::new(3000, 0))
    });

    owner.0.pause();
    let survivor = if has_new_owner {
        drop(owner);
        None
    } else {
        Some(owner)
    };
    node.kill();
    node.restart().unwrap();
    cluster.wait_healthy().unwrap();
    add("2000-0");
    add("4000-0");

    let (consumer, streams) = survivor.unwrap_or_else(start);
    consumer.resume();
    assert_eq!(seen.wait_for(4), ["1000-0", "3000-0", "2000-0", "4000-0"]);
    assert!(reports_loss(&streams));
}

#[test]
fn demotion_and_promotion_during_one_handler_call_is_detected() {
    let _serial = serial_guard();
    // Neither consumer commits during the demotion, so no connection receives `READONLY`.
    let consumers: [(_, Configure); 2] = [
        ("static", |b| {
            b.assignment(Assignment::Static { index: 0, count: 1 })
                .commit_interval(SHORT)
        }),
        ("sync-static", |b| {
            b.assignment(Assignment::Static { index: 0, count: 1 })
                .commit(Commit::Message)
        }),
    ];
    for_each("returned", &consumers, |deployment| {
        let gate = HandlerGate::default();
        let seen = deployment.seen.clone();
        let (streams, builder) = deployment.builder(&deployment.address.url(), "a");
        let entry = gate.clone();
        let builder = builder.block_timeout(SHORT).handler(move |m| {
            seen.push(body_text(m));
            if m.body() == b"5" {
                entry.enter(m)
            } else {
                Ok(())
            }
        });
        let _consumer = builder.start().unwrap();

        wait_until("the commit", || {
            stored_position(&deployment.pair.replica, &deployment.topic, "c", 0)
                == Some(StreamId::new(PAST_MS + 4000, 0))
        });

        deployment.pair.promote();
        deployment.add(&deployment.pair.replica, 100..130, 5);
        deployment.add(&deployment.pair.primary, 5..6, 20);
        gate.wait_for(0);

        deployment.pair.demote();
        wait_until("the full sync", || {
            replication::is_linked(&deployment.pair.primary)
        });
        replication::promote(&deployment.pair.primary);
        gate.open();
        deployment.wait_for(100..130);
        deployment.assert_reported(&streams);
    });
}

#[test]
fn group_is_not_recreated_at_a_checkpoint_from_the_old_primary() {
    let _serial = serial_guard();
    for_each("regrouped", &CONSUMERS[1..3], |deployment| {
        deployment.pair.catch_up();
        deployment.pair.promote();
        deployment.add(&deployment.pair.replica, 100..130, 5);
        deployment.add(&deployment.pair.primary, 5..10, 20);
        let _consumer = deployment.consume();
        let hash = positions_key(&deployment.topic) + ":meta";
        let last = format!(" {}-0", PAST_MS + 24_000);
        wait_until("the checkpoint", || {
            let values = run_command(&deployment.pair.primary, &["HVALS", &hash]);
            values.items().iter().any(|value| value.text() == last)
        });

        deployment.switch_address();
        deployment.wait_for(100..130);
    });
}
