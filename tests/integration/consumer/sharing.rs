//! Consumers share background threads and connections without delaying each other.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{Delivery, TopicSettings},
    testing::PrivateServer,
    *,
};

use crate::support::{harness::PrivateCluster, process::run_isolated, *};

const PARTITIONS: usize = 4;
const TTL: Duration = Duration::from_secs(3);

fn start_idle(server: &PrivateServer, count: usize, delivery: Delivery) -> Vec<Consumer> {
    let topics: Vec<_> = (0..count).map(|n| format!("idle{n}")).collect();
    let settings = topics.iter().fold(Settings::default(), |settings, topic| {
        settings.with_topic(
            topic,
            TopicSettings::default().partitions(PARTITIONS as u32),
        )
    });
    let streams = Streams::open(settings.url(server.url())).unwrap();

    let start = |topic: &String| {
        let builder = streams.consumer(topic).name("c").delivery(delivery);
        recording(builder, &Seen::default()).start().unwrap()
    };
    let consumers: Vec<_> = topics.iter().map(start).collect();
    consumers.iter().for_each(wait_until_running);
    consumers
}

#[test]
fn fifty_consumers_need_twelve_extra_threads_and_connections() {
    run_isolated(|| {
        let server = server();
        let before = thread_names().len();
        let consumers = start_idle(&server, 50, Delivery::Ordered);
        let max = consumers.len() * PARTITIONS + 12;
        wait_until("threads and connections to be shared", || {
            // Listing 200 clients delays the background tasks, and delayed tasks get more threads.
            thread::sleep(2 * SHORT);
            thread_names().len() - before <= max && connections(&server, "streams").len() <= max
        });
    });
}

#[test]
fn threads_and_connections_added_during_a_stall_are_released() {
    run_isolated(|| {
        let server = server();
        let consumers = start_idle(&server, 6, Delivery::Ordered);
        let renewers = || thread_names().iter().filter(|t| *t == "leases").count();
        server.pause().unwrap();
        wait_until("every blocked renewer to have a thread", || {
            renewers() == consumers.len()
        });

        server.resume().unwrap();
        wait_until("the surplus to be released", || {
            renewers() <= 3 && connections(&server, "streams-leases").len() <= 2
        });
    });
}

#[test]
fn idle_consumers_send_few_commands() {
    for (delivery, max_per_second) in [(Delivery::Ordered, 17.0), (Delivery::WorkQueue, 65.0)] {
        let server = server();
        let consumers = start_idle(&server, 10, delivery);
        let total = || server_stat(&server, "total_commands_processed");
        wait_until(&format!("{delivery:?} to become quiet"), || {
            let start = Instant::now();
            let before = total();
            thread::sleep(2 * SECOND);
            let rate = f64::from((total() - before) as u32) / start.elapsed().as_secs_f64();
            rate <= max_per_second * f64::from(consumers.len() as u32)
        });
    }
}

#[test]
fn idle_consumers_report_a_message_that_no_read_could_return() {
    let server = server();
    for (topic, delivery) in [
        ("unseen-o", Delivery::Ordered),
        ("unseen-q", Delivery::WorkQueue),
    ] {
        let streams = open(&server.url(), topic, 1);
        let seen = Seen::default();
        let gaps = Seen::default();
        publish_to(&streams, topic, 0, &["0"]);
        let builder = worker(&streams, topic).delivery(delivery);
        let sink = gaps.clone();
        let builder = builder.on_gap(move |gap| sink.push(gap.lost));
        let _consumer = recording(builder, &seen).start().unwrap();
        seen.wait_for(1);

        thread::sleep(ms(2500)); // Outlasts the checkpoints that follow a delivery.
        run_command(
            &server,
            &["XADD", &stream_key(topic, 0), "MAXLEN", "0", "*", "b", "x"],
        );
        assert_eq!(gaps.wait_for(1), [Some(1)]);
    }
}

#[test]
fn error_replies_leave_shared_connections_open() {
    use Delivery::*;

    let cases = [
        (Ordered, "-@scripting", "leases", "lease_renewal_failed"),
        (
            Ordered,
            "-hmget",
            "positions",
            "event=background_task_failed",
        ),
        (
            WorkQueue,
            "-@scripting",
            "claims",
            "event=background_task_failed",
        ),
    ];
    let mut closed = Vec::new();
    for (n, (delivery, denied, task, event)) in cases.into_iter().enumerate() {
        let server = server();
        let topic = format!("rejected-task{n}");
        let streams = open(&server.url(), &topic, 1);
        let mut builder = worker(&streams, &topic).delivery(delivery);
        if delivery == WorkQueue {
            builder = builder.claim_interval(SECOND);
        }

        let builder = builder.lease_ttl(HOUR).lease_renew(ms(200));
        let consumer = builder.handler(|_| Ok(())).start().unwrap();
        wait_until_running(&consumer);
        let shared = || connections(&server, &format!("streams-{task}"));
        wait_until("the task to connect", || !shared().is_empty());

        let before = shared();
        run_command(&server, &["ACL", "SETUSER", "default", denied]);
        wait_until(event, || !logged(&[event, &topic]).is_empty());
        if shared() != before {
            closed.push((task, denied));
        }
    }
    assert_eq!(closed, []);
}

fn start_leased(streams: &Streams, topic: &str, name: &str, ttl: Duration) -> Consumer {
    let builder = streams
        .consumer(topic)
        .name(name)
        .lease_ttl(ttl)
        .lease_renew(ms(200));
    recording(builder, &Seen::default()).start().unwrap()
}

/// Waits for longer than a lease lasts without renewal.
fn assert_keeps_leases(consumer: &Consumer, name: &str) {
    thread::sleep(TTL + SECOND);
    let mut states = consumer.partitions().into_iter().map(|p| p.state);
    assert_eq!(states.next(), Some(consumer::LaneState::Running));
    assert_eq!(logged(&["event=leases_expired", name]), [""; 0]);
}

#[test]
fn blocked_consumer_does_not_delay_other_renewals() {
    static BLOCKED: AtomicBool = AtomicBool::new(false);
    static RELEASED: AtomicBool = AtomicBool::new(false);

    let server = server();
    let streams = open(&server.url(), "neighbours", 1);
    let healthy = start_leased(&streams, "neighbours", "beside-blocked", TTL);
    let _blocked = start_leased(&streams, "neighbours", "blocked", HOUR);
    let _release = StopOnDrop(&RELEASED);

    // The logger blocks a renewal that has a thread and a connection.
    on_log(|line| {
        while line.contains("event=leases_deleted topic=neighbours") && !RELEASED.load(Relaxed) {
            BLOCKED.store(true, Relaxed);
            thread::sleep(SOON);
        }
    });
    run_command(&server, &["DEL", "re:o:{neighbours}:blocked"]);
    wait_until("the renewal to block", || BLOCKED.load(Relaxed));
    assert_keeps_leases(&healthy, "beside-blocked");
}

#[test]
fn stalled_node_does_not_delay_renewals_on_other_nodes() {
    let nodes = PrivateCluster::start(3, 0).unwrap();
    for node in nodes.nodes() {
        run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }

    let streams = cluster::open_all(&nodes);
    let [slow, others @ ..] = cluster::TOPICS;
    let owner = |topic| nodes.owner(&stream_key(topic, 0)).unwrap();
    let stalled = owner(slow);
    let topic = others
        .into_iter()
        .find(|t| owner(t).port() != stalled.port());
    let healthy = start_leased(&streams, topic.unwrap(), "beside-stalled", TTL);
    let _stalled = ["a", "b", "c", "d"].map(|name| start_leased(&streams, slow, name, HOUR));
    stalled.pause().unwrap();
    assert_keeps_leases(&healthy, "beside-stalled");
    stalled.resume().unwrap();
}
