//! Planned failovers and slow requests, which must neither delay consumers nor look like an outage.

use std::{
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    thread,
    time::Instant,
};

use streamlane::{
    consumer::LaneState,
    testing::{Fault, PrivateServer, Relay, Reply},
    *,
};

use crate::support::{
    case::Case,
    harness::{PrivateCluster, StubResponse},
    instance::Instance,
    proxy::*,
    replication::*,
    *,
};

/// The transactional mode writes a key with this hash tag.
const TOPIC: &str = "effects";

/// Exchanges the roles of two servers twice, while consumers of each kind read one busy and one idle partition.
fn assert_quiet_failovers(url: &str, servers: &[PrivateServer], start: impl Fn(usize, usize)) {
    capture_logs();
    let modes = [
        Mode::ORDERED,
        Mode::KEYED,
        Mode::TRANSACTIONAL,
        Mode::POLLING,
        Mode::LIVE,
        Mode::WORK_QUEUE,
        Mode::POOL,
        Mode::LEASED_QUEUE,
    ];
    let publisher = open(url, TOPIC, 2).publisher(TOPIC).unwrap();
    let consumers = modes.map(|mode| {
        let streams = open(url, TOPIC, 2);
        let builder = mode.builder(&streams, TOPIC).name(unique_topic());
        let builder = builder.block_timeout(NEVER).read_timeout(WAIT_TIMEOUT);
        let seen = Seen::default();
        let record = seen.clone();
        let handler = move |m: &Message<'_>| {
            record.push(body_text(m));
            Ok(())
        };
        let instance = Instance::start(mode, streams, builder, handler).unwrap();
        instance.wait_for_all(LaneState::Running);
        (instance, seen)
    });

    let publish = |partition, body: &str| {
        let record = Record::new("T", body).partition(partition);
        wait_until("a publish", || publisher.send(&record).is_ok());
    };
    for (old, new) in [(0, 1), (1, 0)] {
        wait_until("the replication link", || is_linked(&servers[new]));
        start(old, new);
        wait_until("the promotion", || {
            publish(0, "busy");
            let info = servers[new].command(&["INFO", "replication"]);
            info.is_ok_and(|info| info.text().contains("role:master"))
        });

        for partition in 0..2 {
            let body = format!("{new} {partition}");
            publish(partition, &body);
            for (_, seen) in &consumers {
                wait_until("the next message", || seen.all().contains(&body));
            }
        }
    }

    for server in servers {
        assert_eq!(logged(&["ERROR", &host_list([server])]), [""; 0]);
    }
}

#[test]
fn failover_command_logs_no_error() {
    let servers = replicated_pair(PrivateServer::builder());
    let url = format!("redis://{}", host_list(&servers));
    assert_quiet_failovers(&url, &servers, |old, _| {
        run_command(&servers[old], &["FAILOVER"]);
    });
}

#[test]
fn cluster_failover_logs_no_error() {
    let cluster = PrivateCluster::start(1, 1).unwrap();
    let nodes = cluster.nodes();
    for node in nodes {
        // A busy machine must not cause an unplanned failover.
        run_command(node, &["CONFIG", "SET", "cluster-node-timeout", "60000"]);
    }
    assert_quiet_failovers(&cluster.url(), nodes, |old, new| {
        // The primary ignores the request of a node that it does not know as its replica.
        wait_until("the primary to know its replica", || {
            command_text(&nodes[old], &["CLUSTER", "NODES"]).contains(" slave ")
        });
        run_command(&nodes[new], &["CLUSTER", "FAILOVER"]);
    });
}

fn fail_over(old: &PrivateServer, new: &PrivateServer) {
    wait_until("the replication link", || is_linked(new));
    run_command(old, &["FAILOVER"]);
    wait_until("the demotion", || {
        command_text(old, &["INFO", "replication"]).contains("no-failover") && is_linked(old)
    });
}

/// A node is drained: Redis fails over during a call, and the consumer stops before that returns.
fn stop_after_a_failover_uses_no_attempt(mode: Mode) {
    let servers = replicated_pair(PrivateServer::builder());
    let url = format!("redis://{}", host_list(&servers));
    let publisher = open(&url, TOPIC, 1).publisher(TOPIC).unwrap();
    publisher.publish("", "T", "job").unwrap();

    let attempts = Seen::default();
    for round in 0..2 {
        let streams = open(&url, TOPIC, 1);
        let calls = attempts.clone();
        let builder = mode.set_handler(mode.builder(&streams, TOPIC), move |m| {
            calls.push(m.attempt());
            wait_until("the stop", || m.check_cancelled().is_err());
            Ok(())
        });
        let consumer = builder.start().unwrap();
        attempts.wait_for(round + 1);
        if round == 0 {
            fail_over(&servers[0], &servers[1]);
            wait_until("the new primary", || {
                streams.admin().describe(TOPIC).is_ok()
            });
        }
        let _ = consumer.stop(); // It can report the discarded result.
    }
    assert_eq!(attempts.all()[..2], [1, 1]);
}
in_modes!(stop_after_a_failover_uses_no_attempt: work_queue, leased_queue, pool);

/// The call would otherwise run to its end, and then run again.
fn planned_failover_cancels_the_running_call(mode: Mode) {
    let [old, new] = replicated_pair(PrivateServer::builder());
    let streams = open(&format!("redis://{}", host_list([&old, &new])), TOPIC, 1);
    let id = streams
        .publisher(TOPIC)
        .unwrap()
        .publish("", "T", "job")
        .unwrap();

    let (attempts, errors) = (Seen::default(), Seen::default());
    let (calls, cancellations) = (attempts.clone(), errors.clone());
    let handler = move |m: &Message<'_>| {
        calls.push(m.attempt());
        if calls.len() == 1 {
            testing::eventually(WAIT_TIMEOUT, || m.check_cancelled().is_err());
        }
        Ok(m.check_cancelled()
            .inspect_err(|e| cancellations.push(e.to_string()))?)
    };
    let builder = mode.builder(&streams, TOPIC);
    let instance = Instance::start(mode, streams, builder, handler).unwrap();

    attempts.wait_for(1);
    run_command(&old, &["FAILOVER"]);
    let error = errors.wait_for(1).remove(0);
    assert!(error.contains("failover"), "{error}");

    wait_until("the commit", || {
        is_committed(&new, mode.delivery, TOPIC, 0, id)
    });
    assert_eq!(attempts.all(), [1, 1]);
    assert_eq!(instance.total(|p| p.failures), 0);
}

in_modes!(
    planned_failover_cancels_the_running_call:
    ordered, keyed, batch, transactional, work_queue, leased_queue, pool, pool_timed, batch_queue, polling, polling_queue
);

fn new_connections_cancel_no_call(mode: Mode) {
    let primary = server();
    let streams = open(&primary.url(), TOPIC, 1);
    streams
        .publisher(TOPIC)
        .unwrap()
        .publish("", "T", "job")
        .unwrap();

    let (gate, results) = (HandlerGate::default(), Seen::default());
    let (entrance, record) = (gate.clone(), results.clone());
    let builder = mode.set_handler(mode.builder(&streams, TOPIC), move |m| {
        entrance.enter(m)?;
        record.push(m.check_cancelled().is_ok());
        Ok(())
    });
    let consumer = builder.start().unwrap();
    gate.wait_for(0);

    run_command(&primary, &["CLIENT", "KILL", "TYPE", "normal"]);
    thread::sleep(2 * SECOND); // Lets the background tasks check the server on new connections.

    gate.open();
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(results.all(), [true]);
}
in_modes!(new_connections_cancel_no_call: ordered, pool);

/// The failover happens during a call that succeeds. Its result is discarded, but that is no crash.
fn planned_failover_uses_no_attempt(mode: Mode) {
    const FAILOVERS: usize = 2;

    let servers = replicated_pair(PrivateServer::builder());
    let streams = open(&format!("redis://{}", host_list(&servers)), TOPIC, 1);
    let publisher = streams.publisher(TOPIC).unwrap();
    let id = publisher.publish("", "T", "job").unwrap();

    let (attempts, allowed) = (Seen::default(), Seen::default());
    let (calls, ends) = (attempts.clone(), allowed.clone());
    let builder = mode.set_handler(mode.builder(&streams, TOPIC), move |m| {
        calls.push(m.attempt());
        let call = calls.len();
        wait_until("the failover", || ends.len() >= call || call > FAILOVERS);
        Ok(())
    });
    let _consumer = builder.start().unwrap();

    for round in 0..FAILOVERS {
        let (old, new) = (&servers[round % 2], &servers[(round + 1) % 2]);
        attempts.wait_for(round + 1);
        fail_over(old, new);
        allowed.push(());
    }

    wait_until("the commit", || {
        is_committed(&servers[0], mode.delivery, TOPIC, 0, id)
    });
    assert_eq!(attempts.all(), [1; FAILOVERS + 1]);
}
in_modes!(planned_failover_uses_no_attempt: ordered, work_queue, leased_queue, pool, batch_queue);

/// Every other read is rejected. Other errors delay each retry by a second, so one prompt retry per error is proof.
fn read_is_retried_promptly_after_the_errors_of_a_failover(mode: Mode) {
    const ERRORS: [&str; 4] = [
        "UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)",
        "MASTERDOWN Link with MASTER is down",
        "CLUSTERDOWN The cluster is down",
        "TRYAGAIN Multiple keys request during rehashing of slot",
    ];
    /// After this many errors, a backoff that is never reset also takes a second.
    const WARM_UP: usize = 17;

    let mut case = Case::new(mode, 1);
    case.publish(0, &numbers(0..24));
    let stream = stream_key(&case.topic, 0);
    let mut errors = ERRORS.into_iter().cycle().enumerate();
    let mut rejection: Option<(usize, &str, Instant)> = None;
    let promptly_retried = Seen::default();
    let sink = promptly_retried.clone();
    let front = intercepting_proxy(&case.server, move |args, _| {
        // A queue rereads its pending entries after an error.
        let is_pending_read = is_command(args, "XREADGROUP") && !has_arg(args, ">");
        if !args[0].starts_with(b"XREAD") || !has_arg(args, &stream) || is_pending_read {
            return None;
        }

        if let Some((n, error, at)) = rejection.take() {
            if n >= WARM_UP && at.elapsed() < ms(900) {
                sink.push(error);
            }
            return None;
        }

        let (n, error) = errors.next().unwrap();
        rejection = Some((n, error, Instant::now()));
        Some(StubResponse::Reply(Reply::Error(error.into())))
    });

    case.settings = case.settings.clone().url(front.url());
    let _instance = case.start(|b| b.batch_size(1).read_timeout(WAIT_TIMEOUT));
    wait_up_to(TOO_LONG, "a prompt retry after each error", || {
        let retried = promptly_retried.all();
        ERRORS.iter().all(|error| retried.contains(error))
    });
    case.processed.wait_for(24);
    assert_eq!(case.logged(&["ERROR"]), [""; 0]);
}
in_modes!(read_is_retried_promptly_after_the_errors_of_a_failover: ordered, pool);

#[test]
fn lasting_outage_of_reads_is_logged() {
    let case = Case::new(Mode::WORK_QUEUE, 1);
    let instance = case.start(|b| b.read_timeout(SECOND));
    instance.wait_for_all(LaneState::Running);

    case.redis("CONFIG SET min-replicas-to-write 1");
    let lane = format!("topic={} partition=0", case.topic);
    wait_for_log(&["ERROR", "event=read_failed", "NOREPLICAS", &lane]);
}

/// The scheduler polls about once a second, so the test would exceed its time limit if it waited for each poll.
#[test]
fn delayed_message_is_retried_promptly_after_a_failover() {
    static MUST_FAIL: AtomicBool = AtomicBool::new(false);

    let server = server();
    let topic = &*unique_topic();
    let stream = stream_key(topic, 0);
    let key = stream.clone();
    let front = intercepting_proxy(&server, move |args, _| {
        let is_due_script = args[0].starts_with(b"EVAL") && has_arg(args, &key);
        let is_due_script = is_due_script && !has_arg(args, "delayed");
        (is_due_script && MUST_FAIL.swap(false, SeqCst))
            .then(|| StubResponse::Reply(Reply::Error("MASTERDOWN Link is down".into())))
    });
    let streams = open(&front.url(), topic, 1);
    let publisher = streams.publisher(topic).unwrap();

    let mut scheduled = 0;
    wait_until("50 delayed messages", || {
        if command_int(&server, &["XLEN", &stream]) == scheduled {
            assert!(!MUST_FAIL.swap(true, SeqCst), "no request has failed");
            let record = Record::new("T", "delayed");
            let soon = publisher::DeliveryTime::After(ms(1));
            publisher.schedule(&record, soon).unwrap();
            scheduled += 1;
        }
        scheduled > 50
    });
}

#[test]
fn idle_lane_detects_that_only_its_connection_is_silent() {
    let mut case = Case::new(Mode::ORDERED, 1);
    let relay = Relay::to(&case.server).unwrap();
    case.settings = case.settings.clone().url(relay.url());
    let instance = case.start(|b| b.block_timeout(2 * SECOND).read_timeout(2 * SECOND));
    wait_until("the connection for the PING", || {
        case.redis("CLIENT LIST").text().contains("sampler")
    });

    // The lane replaces the connection that is killed, which reveals its number in the relay.
    wait_until_idle(&instance.streams);
    let earlier = relay.accepted();
    let connects = instance.total(|p| p.connects);
    let clients = case.redis("CLIENT LIST").text();
    let lane = clients.lines().find(|c| c.contains(&case.topic)).unwrap();
    let id = lane.split(['=', ' ']).nth(1).unwrap();
    case.redis(&format!("CLIENT KILL ID {id}"));
    wait_until("the reconnect", || {
        instance.total(|p| p.connects) > connects
    });
    wait_until_lanes_block(&case.server, &case.topic, 1);
    for number in earlier + 1..=relay.accepted() {
        relay.fault_connection(number, Fault::BlackHole);
    }

    case.publish(0, &["a"]);
    case.processed.wait_for(1);
    let read = format!("read on {}", stream_key(&case.topic, 0));
    case.only_line(&["ERROR", &read, &relay.addr().to_string(), "no reply within"]);
}

#[test]
fn slow_publish_does_not_reconnect_idle_lanes() {
    let mut case = Case::new(Mode::ORDERED, 8);
    case.settings = case.settings.clone().publish_timeout(2 * SECOND);
    let instance = case.start(|b| b.block_timeout(NEVER).read_timeout(WAIT_TIMEOUT));
    let publisher = instance.streams.publisher(&case.topic).unwrap();
    wait_until_idle(&instance.streams);
    let connects = instance.total(|p| p.connects);

    case.redis("CLIENT PAUSE 60000 WRITE");
    publisher.publish("k", "T", "slow").unwrap_err();
    case.redis("CLIENT UNPAUSE");
    thread::sleep(SECOND + SHORT); // The interval of the `PING`.
    assert_eq!(instance.total(|p| p.connects), connects);
}
