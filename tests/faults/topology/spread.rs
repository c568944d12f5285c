//! Topics whose partitions are spread over the nodes of a cluster.

use streamlane::{
    Consumer, ErrorKind, Message, Outcome, Record, Settings, Streams,
    admin::reset::ResetTo,
    config::{Commit, Delivery, OnError, TopicSettings, WhenFull},
    consumer::LaneState,
    health::Status,
    publisher::DeliveryTime,
    testing::{Aof, PrivateServer, eventually},
};

use super::serial_guard;
use crate::support::{
    cluster::*, harness::PrivateCluster, replication::wait_for_missing_replica, retention::*, *,
};

const PARTITIONS: u32 = 4;

fn spread() -> TopicSettings {
    capture_logs();
    claim_check_settings()
        .partitions(PARTITIONS)
        .co_locate_partitions(false)
}

fn stream(topic: &str, partition: u32) -> String {
    format!("re:s:{topic}:{partition}")
}

/// A node that has partitions of a topic, but not its leases.
struct PartitionNode<'a> {
    node: &'a PrivateServer,
    /// The partitions on this node.
    own: Vec<u32>,
    /// The partitions on all other nodes.
    others: Vec<u32>,
}

fn partition_node<'a>(cluster: &'a PrivateCluster, topic: &str) -> PartitionNode<'a> {
    let owner = |p| cluster.owner(&stream(topic, p)).unwrap();
    let leases = cluster.owner(topic).unwrap().port();
    let node = (0..PARTITIONS)
        .map(owner)
        .find(|n| n.port() != leases)
        .unwrap();
    let (own, others): (_, Vec<_>) = (0..PARTITIONS).partition(|p| owner(*p).port() == node.port());
    assert!(!others.is_empty());
    PartitionNode { node, own, others }
}

fn to_each_partition(body: &str) -> Vec<Record<'_>> {
    (0..PARTITIONS)
        .map(|p| Record::new("T", body).partition(p))
        .collect()
}

#[test]
fn idle_consumer_reports_a_frozen_node_that_has_only_partitions() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let topic = "wide";
    let streams = open_with_topic(&cluster.url(), topic, spread());
    let builder = streams.consumer(topic).name("c");
    let _consumer = recording(builder, &Seen::default()).start().unwrap();
    assert_frozen_server_is_reported(&streams, partition_node(&cluster, topic).node);
}

#[test]
fn stop_with_a_hung_call_acknowledges_processed_jobs_on_their_own_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let topic = "wide";
    let PartitionNode { node, own, .. } = partition_node(&cluster, topic);
    let key = stream(topic, own[0]);
    let streams = open_with_topic(&cluster.url(), topic, spread());
    let job = |body| Record::new("T", body).partition(own[0]);
    let mut jobs = vec![job("finished"); 20];
    jobs.push(job("hung"));
    let publisher = streams.publisher(topic).unwrap();
    assert!(publisher.send_batch(&jobs).iter().all(Result::is_ok));

    let (started, has_started) = crossbeam_channel::bounded(1);
    let (_release, released) = crossbeam_channel::bounded::<()>(0);
    let builder = streams.consumer(topic).name("c");
    let builder = builder
        .delivery(Delivery::LeasedQueue)
        .shutdown_timeout(2 * SECOND)
        .handler(move |m| {
            if m.body() == b"hung" {
                started.send(())?;
                released.recv()?;
            }
            Ok(())
        });
    let consumer = builder.start().unwrap();
    has_started.recv_timeout(WAIT_TIMEOUT).unwrap();

    // Without the last entry that was read, only the node's identity shows that there was no failover.
    let last = run_command(node, &["XREVRANGE", &key, "+", "-", "COUNT", "1"]);
    let hung_id = last.items()[0].items()[0].text();
    run_command(node, &["XDEL", &key, &hung_id]);

    let _ = consumer.stop();
    let before_hung = format!("({hung_id}");
    let pending = run_command(node, &["XPENDING", &key, "c", "-", &before_hung, "9"]);
    assert_eq!(pending.items().len(), 0);
}

#[test]
fn resume_runs_no_job_that_a_reset_has_dropped_on_another_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let topic = "wide";
    let partition = partition_node(&cluster, topic).own[0];
    let streams = open_with_topic(&cluster.url(), topic, spread());
    let publisher = streams.publisher(topic).unwrap();
    let job = |body| Record::new("T", body).partition(partition);
    let jobs = [vec![job("quick"); 40], vec![job("hold"); 40]].concat();
    assert!(publisher.send_batch(&jobs).iter().all(Result::is_ok));

    let gate = HandlerGate::default();
    let seen = Seen::default();
    let builder = streams.consumer(topic).name("c");
    let builder = builder.delivery(Delivery::LeasedQueue).handler({
        let gate = gate.clone();
        let seen = seen.clone();
        move |m| {
            seen.push(body_text(m));
            if m.body() == b"hold" {
                gate.enter(m)?;
            }
            Ok(())
        }
    });
    let consumer = builder.start().unwrap();
    seen.wait_for(41);

    let admin = streams.admin();
    admin.pause(topic, "c", None).unwrap();
    wait_until("the pause", || {
        let lanes = consumer.partitions();
        lanes.iter().all(|p| p.state == LaneState::Paused)
    });
    gate.open();

    let reset = admin.reset(topic, "c", ResetTo::End).drop_pending();
    reset.discard().force().apply().unwrap();
    admin.resume(topic, "c", None).unwrap();
    publisher.send(&job("new")).unwrap();
    assert_eq!(seen.wait_for(42)[41..], ["new"]);
}

fn every_publisher_works_across_nodes(
    Mode {
        delivery: mode,
        has_pool,
        ..
    }: Mode,
) {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let topic = if has_pool { "pooled" } else { "wide" };
    partition_node(&cluster, topic);
    let streams = open_with_topic(&cluster.url(), topic, spread());
    let seen = Seen::default();
    let is_fixed = Switch::default();

    let builder = streams
        .consumer(topic)
        .name("c")
        .delivery(mode)
        .block_timeout(SHORT);
    let builder = match mode {
        Delivery::Ordered => builder
            .commit(Commit::Batch)
            .on_error(OnError::DeadLetter)
            .retries(0),
        Delivery::LeasedQueue => builder.on_error(OnError::DeadLetter).retries(0),
        _ => builder
            .on_error(OnError::Retry)
            .retries(1)
            .retry_backoff(SHORT)
            .retry_backoff_max(SHORT),
    };

    let builder = if has_pool {
        builder.concurrency(3)
    } else {
        builder
    };
    let log = seen.clone();
    let fixed = is_fixed.clone();
    let consumer = builder.handler(move |m: &Message<'_>| {
        if m.body().starts_with(b"bad") && !fixed.is_on() {
            return Err("not fixed".into());
        }
        log.push(format!("{} {}", m.partition(), body_text(m).trim_end()));
        Ok(())
    });
    let consumer = consumer.start().unwrap();

    let publisher = streams.publisher(topic).unwrap();
    let mut expected = Vec::new();
    let batch = to_each_partition("deduped")
        .into_iter()
        .map(|m| m.dedupe("id", DAY));
    let batch: Vec<_> = batch.collect();

    let ids = || {
        publisher
            .send_batch(&batch)
            .into_iter()
            .map(|ack| ack.unwrap().id)
            .collect::<Vec<_>>()
    };
    assert_eq!(ids(), ids());

    let apis = publish_apis(&streams, topic);
    let external = "bad".to_owned() + &" ".repeat(INLINE);
    for p in 0..PARTITIONS {
        for (body, send) in &apis {
            send(TestMessage {
                key: "k",
                body,
                partition: Some(p),
            })
            .unwrap();
            expected.push(format!("{p} {body}"));
        }

        let message = |body: &str| Record::new("T", body.to_owned()).partition(p);
        publisher.send(&message(&external)).unwrap();
        publisher
            .schedule(&message("delayed"), DeliveryTime::After(SHORT))
            .unwrap();
        let never = publisher
            .schedule(&message("never"), DeliveryTime::After(DAY))
            .unwrap();
        assert!(publisher.cancel(&never).unwrap());
        expected.extend(["deduped", "bad", "delayed"].map(|body| format!("{p} {body}")));
    }

    wait_for_dead_letters(&streams, topic, 4);
    let retried: u64 = consumer.partitions().iter().map(|p| p.retried).sum();
    assert_eq!(retried > 0, mode == Delivery::WorkQueue);

    is_fixed.turn_on();
    for count in [4, 0] {
        assert_eq!(
            dead_letter_admin(&streams, topic)
                .to_all_consumers()
                .replay_all(1000)
                .unwrap()
                .replayed,
            count
        );
    }

    seen.wait_for(expected.len());
    wait_until("lag samples", || {
        streams.partitions().iter().all(|p| p.sample_age.is_some())
    });

    consumer.drain(LONG).unwrap();
    assert_eq!(sorted(seen.all()), sorted(expected.clone()));
    drop(consumer);
    drop(apis);
    drop(publisher);
    drop(streams);

    // This client has no settings for the topic.
    let streams = Streams::connect(cluster.url()).unwrap();
    let e = streams.publisher(topic).unwrap_err();
    assert!(
        e.kind() == ErrorKind::Config && e.to_string().contains("co_locate_partitions"),
        "{e}"
    );

    let admin = streams.admin();
    assert!(!admin.describe(topic).unwrap().unwrap().co_located);
    let mut tail = admin.tail(topic, ResetTo::Start).unwrap();
    let mut entries = 0;
    wait_until("the tail", || {
        entries += tail.next(SHORT).unwrap().len();
        entries == expected.len() + 4
    });

    let reset = admin.reset(topic, "c", ResetTo::Start).repeat().force();
    let reset = if mode == Delivery::Ordered {
        reset
    } else {
        reset.keep_pending()
    };
    assert_eq!(reset.apply().unwrap().targets.len(), 4);
    assert_eq!(admin.grow(topic, 6).force().apply().unwrap(), 4);

    let count_keys = |pattern: String| -> usize {
        cluster
            .nodes()
            .iter()
            .map(|n| run_command(n, &["KEYS", &pattern]).items().len())
            .sum()
    };

    admin
        .delete_consumer(topic, "c")
        .discard()
        .repeat()
        .force()
        .apply()
        .unwrap();
    assert_eq!(count_keys(format!("re:p:*{topic}*")), 0);

    admin
        .delete(topic)
        .dead_letters()
        .discard()
        .force()
        .apply()
        .unwrap();
    assert_eq!(count_keys(format!("*{topic}*")), 0);
}
in_modes!(every_publisher_works_across_nodes: ordered, work_queue, pool, leased_queue);

#[test]
fn expired_entries_are_trimmed_on_every_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let aged = retention_settings(HOUR)
        .when_full(WhenFull::DropOldest)
        .partitions(PARTITIONS)
        .co_locate_partitions(false);
    let (streams, _publisher) = open_trimmer(&cluster.url(), "aged", aged.clone(), "pod");
    streams.admin().create("aged", aged).unwrap();

    let keys: Vec<_> = (0..PARTITIONS).map(|p| stream("aged", p)).collect();
    for key in &keys {
        for id in [&old_id(0), "*"] {
            cluster.command(key, &["XADD", key, id, "b", "x"]).unwrap();
        }
    }

    wait_for_trim("expired entries", || {
        keys.iter()
            .all(|key| cluster.command(key, &["XLEN", key]).unwrap().int() == Some(1))
    });
}

/// Takes one node out with `fail`, and checks that only its partitions wait for `restore`.
fn check_isolation(
    restarts_consumers: bool,
    fail: fn(&PrivateServer),
    restore: fn(&PrivateServer),
) {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    for node in cluster.nodes() {
        run_command(
            node,
            &[
                "CONFIG",
                "SET",
                "cluster-require-full-coverage",
                "no",
                "cluster-node-timeout",
                "60000",
            ],
        );
    }

    let PartitionNode {
        node,
        own: down,
        others: up,
    } = partition_node(&cluster, "orders");
    let settings = Settings::default()
        .url(cluster.url())
        .with_topic("orders", spread());
    let streams = Streams::open(
        settings
            .publish_timeout(2 * SECOND)
            .connect_timeout(2 * SECOND),
    )
    .unwrap();

    let start = |mode: &Delivery| {
        let builder = streams.consumer("orders").name(format!("{mode:?}"));
        let seen = Seen::default();
        (
            recording(builder.delivery(*mode).block_timeout(SHORT), &seen)
                .start()
                .unwrap(),
            seen,
        )
    };

    let mut consumers: Vec<_> = ALL_MODES.iter().map(start).collect();
    let wait_for = |consumers: &[(_, Seen<String>)], body: &str, count: usize| {
        for (_, seen) in consumers {
            wait_until(body, || {
                seen.all().iter().filter(|b| *b == body).count() >= count
            });
        }
    };

    let publisher = streams.publisher("orders").unwrap();
    assert!(
        publisher
            .send_batch(&to_each_partition("before"))
            .iter()
            .all(Result::is_ok)
    );
    wait_for(&consumers, "before", 4);

    run_command(node, &["SAVE"]);
    fail(node);

    for is_known_down in [false, true] {
        for (p, result) in (0..).zip(publisher.send_batch(&to_each_partition("batch"))) {
            assert_eq!(result.is_ok(), up.contains(&p), "{p}: {result:?}");
            if let Err(e) = result {
                assert!(
                    e.endpoint().unwrap().ends_with(&node.port().to_string()),
                    "{e}"
                );
                assert!(!is_known_down || e.outcome() == Outcome::NotApplied, "{e}");
            }
        }
    }
    assert_ne!(streams.health().status, Status::Healthy);

    if restarts_consumers {
        consumers.clear();
        consumers.extend(ALL_MODES.iter().map(start));
    }

    let mut buffered = streams.buffered("orders").unwrap();
    let waiting = numbers(0..1200);
    for body in &waiting {
        buffered
            .enqueue(&Record::new("T", body).partition(down[0]))
            .unwrap();
    }

    for p in &up {
        buffered
            .enqueue(&Record::new("T", "during").partition(*p))
            .unwrap();
        buffered.enqueue(&Record::new("T", "during")).unwrap();
        let message = || Record::new("T", "during").partition(*p);
        publisher.send(&message()).unwrap();
        publisher
            .schedule(&message(), DeliveryTime::After(SHORT))
            .unwrap();
    }
    wait_for(&consumers, "during", 4 * up.len());

    restore(node);
    buffered.flush(LONG).into_result().unwrap();
    wait_for(&consumers, "1199", 1);

    let mut ordered = consumers[0].1.all();
    ordered.retain(|body| body.parse::<u32>().is_ok());
    assert_eq!(ordered, waiting);

    drop(consumers);
    // Publishing does not depend on the lease node.
    cluster.owner("orders").unwrap().kill();
    let message = Record::new("T", "x").partition(down[0]);
    publisher
        .send(&Record::new("T", "x").partition(down[0]))
        .unwrap();
    buffered.enqueue(&message).unwrap();
    buffered.flush(LONG).into_result().unwrap();
    publisher.send_batch(&[message]).remove(0).unwrap();
}

#[test]
fn killed_node_stalls_only_its_partitions() {
    let _serial = serial_guard();
    check_isolation(true, PrivateServer::kill, |node| node.restart().unwrap());
}

#[test]
fn paused_node_stalls_only_its_partitions() {
    let _serial = serial_guard();
    check_isolation(
        false,
        |node| node.pause().unwrap(),
        |node| node.resume().unwrap(),
    );
}

#[test]
fn ordered_consumer_waits_until_a_replica_has_its_dead_letter() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    let settings = Settings::default().url(cluster.url());
    for (topic, workers) in [("plain", None), ("keyed", Some(2))] {
        let streams = Streams::open(settings.clone().with_topic(topic, spread())).unwrap();
        let results = streams
            .publisher(topic)
            .unwrap()
            .send_batch(&to_each_partition("x"));
        assert!(results.iter().all(Result::is_ok), "{results:?}");

        let waits = || call_count(cluster.owner(topic).unwrap(), "wait");
        let before = waits();
        let mut builder = streams.consumer(topic).name("c");
        if let Some(workers) = workers {
            builder = builder.concurrency(workers);
        }

        let consumer = builder
            .retries(0)
            .handler(|_| Err("bad".into()))
            .start()
            .unwrap();
        consumer.drain(LONG).unwrap();
        wait_for_dead_letters(&streams, topic, 4);
        assert!(waits() >= before + 4, "{topic}");
    }
}

/// A consumer whose handler fails for the body `bad`. It has its own client, and so its own health.
struct FailingConsumer {
    mode: Mode,
    consumer: Consumer,
    streams: Streams,
}

impl FailingConsumer {
    /// Starts a consumer for each way to store a dead letter.
    fn start_all(cluster: &PrivateCluster, topic: &str) -> [Self; 5] {
        let ways = [
            ("ordered", mode!(ordered), None),
            ("uncommitted", mode!(ordered), Some(Commit::Never)),
            ("keyed", mode!(keyed), None),
            ("leased", mode!(leased_queue), None),
            ("pool", mode!(pool), None),
        ];
        ways.map(|(name, mode, commit)| {
            // The timeout also limits each wait for the replica.
            let settings = Settings::default().connect_timeout(2 * SECOND);
            // The tests publish while the replica is frozen. Dead letters wait for it in any case.
            let unconfirmed = spread().wait_for_replicas(0);
            let settings = settings.url(cluster.url()).with_topic(topic, unconfirmed);
            let streams = Streams::open(settings).unwrap();

            let builder = match commit {
                Some(commit) => streams.consumer(topic).commit(commit),
                None => mode.builder(&streams, topic),
            };
            let builder = builder.name(name).retries(0).handler(|m| match m.body() {
                b"bad" => Err("bad".into()),
                _ => Ok(()),
            });

            let consumer = builder.start().unwrap();
            wait_until_running(&consumer);
            Self {
                mode,
                consumer,
                streams,
            }
        })
    }

    fn dead_lettered(&self) -> u64 {
        let lanes = self.consumer.partitions();
        lanes.iter().map(|p| p.dead_lettered).sum()
    }

    fn failed_requests(&self) -> u64 {
        let metrics = self.streams.metrics().to_prometheus();
        let series = metrics
            .lines()
            .filter(|l| l.contains("policy=\"transport\""));
        let value = |line: &str| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap();
        series.map(value).sum()
    }

    /// Waits for the result of an attempt that finds the dead letter already stored.
    fn wait_for_second_attempt(&self) {
        wait_until("the second attempt", || {
            self.failed_requests() >= 2 || self.dead_lettered() > 0
        });
    }

    #[track_caller]
    fn assert_has_dead_letter(&self, cluster: &PrivateCluster) {
        let key = format!(
            "re:d:{{{}}}:{}",
            self.consumer.topic(),
            self.consumer.name()
        );
        let stored = command_int(cluster.owner(&key).unwrap(), &["XLEN", &key]);

        // A queue moves the message in two steps, and each attempt can repeat both.
        let is_repeated = self.mode.is_queue() && stored > 1;
        assert!(stored == 1 || is_repeated, "{key}: {stored}");
    }
}

#[test]
fn consumer_stays_ready_while_its_failed_message_waits_for_a_replica() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(1, 1).unwrap();
    let topic = &*unique_topic();
    let instances = FailingConsumer::start_all(&cluster, topic);

    let replica = &cluster.nodes()[1];
    replica.pause().unwrap();
    publish_to(&instances[0].streams, topic, 0, &["bad"]);
    for instance in &instances {
        instance.wait_for_second_attempt();
        assert_eq!(instance.dead_lettered(), 0, "{:?}", instance.consumer);
        wait_for_missing_replica(&instance.streams);
    }

    replica.resume().unwrap();
    for instance in &instances {
        wait_until("the recovery", || {
            instance.dead_lettered() == 1 && instance.streams.health().status == Status::Healthy
        });
        instance.assert_has_dead_letter(&cluster);
    }
}

#[test]
fn failed_message_survives_a_failover_to_a_frozen_replica() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 1).unwrap();
    let topic = "orders";
    let partition = partition_node(&cluster, topic).own[0];
    let instances = FailingConsumer::start_all(&cluster, topic);

    let primary = cluster.owner(topic).unwrap();
    let index = cluster
        .nodes()
        .iter()
        .position(|n| n.port() == primary.port());
    let replica = &cluster.nodes()[3 + index.unwrap()];
    let mut client = primary.client().unwrap();
    client.command(&["SET", "{orders}", ""]).unwrap();
    let confirmed = client.command(&["WAIT", "1", "10000"]).unwrap();
    assert_eq!(confirmed.int(), Some(1));

    // A frozen replica still receives the writes that fit into its socket.
    replica.pause().unwrap();
    run_command(primary, &["SET", "{orders}", &"x".repeat(30 << 20)]);
    publish_to(&instances[0].streams, topic, partition, &["bad"]);
    for instance in &instances {
        instance.wait_for_second_attempt();
    }

    primary.kill();
    replica.resume().unwrap();
    assert_eq!(cluster.owner(topic).unwrap().port(), replica.port());
    cluster.wait_healthy().unwrap();

    // The commit of this message passes the failed one.
    publish_to(&instances[0].streams, topic, partition, &["good"]);
    for instance in &instances {
        instance.consumer.drain(LONG).unwrap();
        instance.assert_has_dead_letter(&cluster);
    }
}

#[test]
fn durable_publish_waits_on_the_node_of_each_partition() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    let PartitionNode {
        node,
        own: down,
        others: up,
    } = partition_node(&cluster, "orders");
    let settings = Settings::default()
        .url(cluster.url())
        .publish_timeout(2 * SECOND);
    let streams =
        Streams::open(settings.with_topic("orders", spread().wait_for_replicas(1))).unwrap();
    let publisher = streams.publisher("orders").unwrap();
    let consumer = worker(&streams, "orders")
        .on_error(OnError::DeadLetter)
        .retries(0)
        .handler(|_: &Message<'_>| Err("bad".into()))
        .start()
        .unwrap();
    for result in publisher.send_batch(&to_each_partition("x")) {
        result.unwrap();
    }
    wait_for_dead_letters(&streams, "orders", 4);

    consumer.drain(LONG).unwrap();
    let primary = cluster
        .nodes()
        .iter()
        .position(|n| n.port() == node.port())
        .unwrap();
    cluster.nodes()[2 + primary].kill();

    for (result, p) in publisher
        .send_batch(&to_each_partition("x"))
        .into_iter()
        .zip(0..)
    {
        if down.contains(&p) {
            assert_publish_fails(result, ErrorKind::NotDurable, Outcome::Unknown);
        } else {
            result.unwrap();
        }
    }

    let to = |p| Record::new("T", "x").partition(p);
    publisher.send(&to(up[0])).unwrap();

    // The retry of a duplicate writes to its node again, which must not end the wait for the other node.
    let duplicate = to(up[0]).dedupe("id", HOUR);
    publisher.send(&duplicate).unwrap();
    let mut results = publisher.send_batch(&[duplicate, to(down[0])]);
    assert_publish_fails(results.remove(1), ErrorKind::NotDurable, Outcome::Unknown);
    results.remove(0).unwrap();

    let buffered = streams.buffered("orders").unwrap();
    let mut waiting = Vec::new();
    for _ in 0..3 {
        let [a, mut b] = [down[0], up[0]].map(|p| buffered.enqueue_tracked(&to(p)).unwrap());
        b.wait(WAIT_TIMEOUT).unwrap();
        waiting.push(a);
    }
    assert!(waiting[0].wait(3 * SECOND).is_err() && !waiting[0].is_final());

    cluster.nodes()[2 + primary].restart().unwrap();
    let ids = waiting.iter_mut().map(|r| r.wait(LONG).unwrap());
    assert!(ids.is_sorted());
}

#[test]
fn durable_publish_waits_for_the_disks_of_its_own_node() {
    let _serial = serial_guard();
    if !has_waitaof(&server()) {
        return;
    }
    let builder = PrivateServer::builder().aof(Aof::Always);
    let cluster = PrivateCluster::start_with(&builder, 2, 1).unwrap();
    let topic = spread().wait_for_replicas(1).wait_for_fsync(true);
    let settings = Settings::default().url(cluster.url());
    let settings = settings.with_topic("orders", topic);
    let streams = Streams::open(settings.publish_timeout(3 * SECOND)).unwrap();
    let publisher = streams.publisher("orders").unwrap();

    // One of the two is the home node of the connection.
    let (primaries, replicas) = cluster.nodes().split_at(2);
    for (primary, replica) in primaries.iter().zip(replicas) {
        wait_until("both nodes to confirm", || {
            let results = publisher.send_batch(&to_each_partition("x"));
            results.iter().all(Result::is_ok)
        });
        run_command(replica, &["CONFIG", "SET", "appendonly", "no"]);

        let owner = |p| cluster.owner(&stream("orders", p)).unwrap();
        let is_on_disk = |p| owner(p).port() != primary.port();
        let check = |p, result: streamlane::Result<()>| {
            let expected = (!is_on_disk(p)).then_some(ErrorKind::NotDurable);
            assert_eq!(result.err().map(|e| e.kind()), expected, "partition {p}");
        };
        std::thread::scope(|s| {
            for p in 0..PARTITIONS {
                let (check, publisher) = (&check, &publisher);
                let record = move || Record::new("T", "x").partition(p);
                let later = DeliveryTime::After(HOUR);
                s.spawn(move || check(p, publisher.send(&record()).map(drop)));
                s.spawn(move || check(p, publisher.schedule(&record(), later).map(drop)));
            }

            let results = publisher.send_batch(&to_each_partition("x"));
            for (p, result) in (0..).zip(results) {
                check(p, result.map(drop));
            }
        });

        // The sender has waited for the first message when it confirms the second.
        let buffered = streams.buffered("orders").unwrap();
        let [mut waiting, mut confirmed] = [false, true].map(|expected| {
            let p = (0..PARTITIONS).find(|p| is_on_disk(*p) == expected);
            let record = Record::new("T", "x").partition(p.unwrap());
            buffered.enqueue_tracked(&record).unwrap()
        });
        confirmed.wait(WAIT_TIMEOUT).unwrap();
        assert!(waiting.wait(SHORT).is_err() && !waiting.is_final());

        run_command(replica, &["CONFIG", "SET", "appendonly", "yes"]);
        waiting.wait(LONG).unwrap();
    }
}

#[test]
fn migrating_partitions_loses_no_messages() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let settings = Settings::default().url(cluster.url()).publish_timeout(LONG);
    publish_with(
        &Streams::open(settings.with_topic("orders", spread())).unwrap(),
        || {
            for key in (0..PARTITIONS)
                .map(|p| stream("orders", p))
                .chain(["orders".into()])
            {
                move_slowly(&cluster, &key, || {});
            }
        },
    );
}

#[test]
fn partitions_follow_the_failover_of_their_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(3, 1).unwrap();
    let PartitionNode {
        node, own: down, ..
    } = partition_node(&cluster, "orders");
    let streams = open_with_topic(&cluster.url(), "orders", spread());
    let seen = Seen::default();
    let _consumer = recording(streams.consumer("orders").name("c"), &seen)
        .start()
        .unwrap();
    let apis = publish_apis(&streams, "orders");

    let message = |body| TestMessage {
        key: "k",
        body,
        partition: Some(down[0]),
    };
    for (_, send) in &apis {
        send(message("before")).unwrap();
    }

    let mut client = node.client().unwrap();
    let key = format!("{{{}}}", stream("orders", down[0]));
    client.command(&["SET", &key, ""]).unwrap();
    assert_eq!(
        client.command(&["WAIT", "1", "10000"]).unwrap().int(),
        Some(1)
    );

    node.kill();
    for (name, send) in &apis {
        assert!(eventually(LONG, || send(message(name)).is_ok()), "{name}");
        wait_until(name, || seen.all().iter().any(|body| body == name));
    }
}

#[test]
fn lanes_follow_the_failover_of_the_lease_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    disable_failure_detection(&cluster);
    let PartitionNode { node, own, .. } = partition_node(&cluster, "orders");
    let streams = open_with_topic(&cluster.url(), "orders", spread());
    let consumer = streams.consumer("orders").name("c").block_timeout(SHORT);
    let _consumer = recording(consumer, &Seen::default()).start().unwrap();

    // The lane saves a checkpoint only after a gap check, which reads from both nodes.
    let wait_for_checkpoint = || {
        let id = publish_to(&streams, "orders", own[0], &["x"])[0].to_string();
        let pattern = format!("*{{{}}}:c:*", stream("orders", own[0]));
        let field = format!("{}:position", own[0]);
        wait_until("the checkpoint", || {
            let keys = run_command(node, &["KEYS", &pattern]);
            let mut keys = keys.items().iter();
            keys.any(|key| run_command(node, &["HGET", &key.text(), &field]).text() == id)
        });
    };

    wait_for_checkpoint();
    let old = cluster.owner("orders").unwrap();
    let at = cluster.nodes().iter().position(|n| n.port() == old.port());
    old.kill();
    let new = &cluster.nodes()[at.unwrap() + 2];
    run_command(new, &["CLUSTER", "FAILOVER", "TAKEOVER"]);
    wait_for_checkpoint();
    wait_for_checkpoint();
}

/// Keeps the other nodes serving while one is down.
fn disable_failure_detection(cluster: &PrivateCluster) {
    for node in cluster.nodes() {
        run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }
}

#[test]
fn failed_message_stays_pending_until_its_copy_is_replicated() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 1).unwrap();
    disable_failure_detection(&cluster);
    let PartitionNode { node, own, .. } = partition_node(&cluster, "orders");
    let index = usize::from(cluster.nodes()[1].port() == node.port());
    let lease_replica = &cluster.nodes()[3 - index];
    cluster.nodes()[2 + index].kill(); // The partition needs no replica.

    let streams = open_with_topic(&cluster.url(), "orders", spread());
    let seen = Seen::default();
    let log = seen.clone();
    let consumer = worker(&streams, "orders")
        .on_error(OnError::DeadLetter)
        .retries(0)
        .handler(move |_| {
            log.push(());
            Err("bad".into())
        });
    let _consumer = consumer.start().unwrap();
    let publisher = streams.publisher("orders").unwrap();
    lease_replica.pause().unwrap();
    publisher
        .send(&Record::new("T", "x").partition(own[0]))
        .unwrap();
    seen.wait_for(1);
    let is_acked = || pending_count(node, &stream("orders", own[0])) == 0;
    assert!(!eventually(SECOND, is_acked));

    lease_replica.resume().unwrap();
    wait_until("the acknowledgement", is_acked);
    wait_for_dead_letters(&streams, "orders", 1);
}

#[test]
fn dead_node_does_not_occupy_the_workers_of_a_pool() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    disable_failure_detection(&cluster);
    let PartitionNode {
        node,
        own: down,
        others: up,
    } = partition_node(&cluster, "orders");
    let streams = open_with_topic(&cluster.url(), "orders", spread());
    let first = HandlerGate::default();
    let gate = HandlerGate::default();
    let first_entry = first.clone();
    let other_entry = gate.clone();
    let builder = worker(&streams, "orders")
        .concurrency(2)
        .on_error(OnError::DeadLetter)
        .retries(0);
    let builder = builder.handler(move |m| match m.body() {
        b"good" => first_entry.enter(m),
        b"bad" => first_entry.enter(m).and(Err("bad".into())),
        _ => other_entry.enter(m),
    });
    let consumer = builder.start().unwrap();
    let publisher = streams.publisher("orders").unwrap();

    let publish = |body: &str, p| {
        publisher
            .send(&Record::new("T", body).partition(p))
            .unwrap()
    };
    publish("good", down[0]);
    publish("bad", down[0]);
    first.wait_for(1);

    run_command(node, &["SAVE"]);
    node.kill();
    first.open();
    publish("other", up[0]);
    publish("other", up[0]);
    gate.wait_for(1);

    gate.open();
    wait_until("the outage report", || {
        streams.health().status != Status::Healthy
    });

    node.restart().unwrap();
    cluster.wait_healthy().unwrap();
    wait_for_dead_letters(&streams, "orders", 1);
    consumer.drain(LONG).unwrap();
}

#[test]
fn buffered_messages_in_flight_wait_for_a_paused_node() {
    let _serial = serial_guard();
    let cluster = PrivateCluster::start(2, 0).unwrap();
    disable_failure_detection(&cluster);
    let PartitionNode {
        node,
        own: down,
        others: up,
    } = partition_node(&cluster, "paused");
    let settings = Settings::default()
        .url(cluster.url())
        .publish_timeout(SECOND);
    let streams = Streams::open(settings.with_topic("paused", spread())).unwrap();
    let mut buffered = streams.buffered("paused").unwrap();

    let enqueue = |bodies| {
        for body in numbers(bodies) {
            for p in [down[0], up[0]] {
                buffered
                    .enqueue(&Record::new("T", &body).partition(p))
                    .unwrap();
            }
        }
    };

    let stored = |p| -> Vec<String> {
        let key = stream("paused", p);
        let entries = cluster.command(&key, &["XRANGE", &key, "-", "+"]).unwrap();
        entries
            .items()
            .iter()
            .map(|e| queue::xinfo_field(&e.items()[1], "b").text())
            .collect()
    };

    enqueue(0..1);
    buffered.clone().flush(LONG).into_result().unwrap();
    run_command(node, &["CLIENT", "PAUSE", "60000", "WRITE"]);
    enqueue(1..600);
    wait_until("the other node's messages", || stored(up[0]).len() == 600);
    wait_until("the outage report", || {
        streams.health().status != Status::Healthy
    });

    run_command(node, &["CLIENT", "UNPAUSE"]);
    buffered.flush(LONG).into_result().unwrap();
    assert_eq!(stored(down[0]), numbers(0..600));
}
