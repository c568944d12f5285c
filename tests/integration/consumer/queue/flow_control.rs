//! Pausing and draining queues.

use std::thread::{self, Scope, ScopedJoinHandle};

use streamlane::{consumer::LaneState, *};

use crate::support::{case::Case, instance::Instance, queue::*, *};

#[test]
fn paused_member_does_not_reclaim() {
    let server = server();
    let topic = "paused-heir";
    let pods = ["paused", "works"].map(|pod| open_as_pod(&server, topic, 1, pod));
    let seen = Seen::default();
    let consumers = pods.each_ref().map(|streams| {
        let worker = worker(streams, topic).claim_interval(SHORT);
        recording(worker, &seen).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);
    consumers[0].pause();
    add_pending_for(&server, &stream_key(topic, 0), "gone#0a1b2c3d", 0..900);

    seen.wait_for(900);
    wait_until("all to be acknowledged", || {
        pending_count(&server, &stream_key(topic, 0)) == 0
    });
}

#[test]
fn drain_waits_for_read_in_progress() {
    let server = server();
    let streams = open(&server.url(), "drain-read", 2);
    for round in 0..20 {
        let seen = Seen::default();
        let builder = worker(&streams, "drain-read").block_timeout(ms(300));
        let consumer = recording(builder, &seen).start().unwrap();
        if round % 2 == 0 {
            wait_until_running(&consumer); // Odd rounds drain during startup.
        }

        publish_to(&streams, "drain-read", 0, &["0", "1"]);
        publish_to(&streams, "drain-read", 1, &["2"]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 3, "round {round}");
        wait_until_drained(&server, "drain-read", 2);
    }
}

#[test]
fn drain_polls_over_one_connection() {
    let server = server();
    let streams = open(&server.url(), "drain-polls", 1);
    let builder = worker(&streams, "drain-polls");
    let consumer = builder.handler(|_| Err("down").or_block()).start().unwrap();
    wait_until_running(&consumer);
    publish_to(&streams, "drain-polls", 0, &["0"]);

    // Client IDs are consecutive.
    let next_client_id = || {
        server
            .client()
            .unwrap()
            .command(&["CLIENT", "ID"])
            .unwrap()
            .int()
            .unwrap()
    };
    let before = next_client_id();

    // This polls about 40 times.
    consumer.drain(ms(2000)).unwrap_err();

    // Background threads also connect on first use.
    let opened = next_client_id() - before;
    assert!(opened < 12, "{opened} connections");
}

/// Starts a drain, and returns when it has found a pending job in its backlog.
fn begin_drain<'a>(
    scope: &'a Scope<'a, '_>,
    case: &Case,
    instance: &'a Instance,
) -> ScopedJoinHandle<'a, Result<()>> {
    let drain = scope.spawn(|| instance.with(|c| c.drain(WAIT_TIMEOUT)));
    wait_until("the drain to wait", || {
        let clients = case.redis("CLIENT LIST").text();
        let is_waiting = |c: &str| c.contains("name=streams-admin") && c.contains("cmd=xpending");
        clients.lines().any(is_waiting)
    });
    drain
}

fn drain_waits_for_its_backlog_and_leaves_later_jobs(mode: Mode) {
    assert_drain_leaves_later_jobs(&Case::new(mode, 1), || ());
}
in_modes!(drain_waits_for_its_backlog_and_leaves_later_jobs: work_queue, pool, pool_timed, batch_queue, leased_queue);

/// Without `INFO`, each new connection can have reached another server.
fn drain_leaves_later_jobs_after_a_suspected_restart(mode: Mode) {
    let case = Case::new(mode, 1);
    case.redis("ACL SETUSER default -info");
    assert_drain_leaves_later_jobs(&case, || {
        for id in connections(&case.server, "streams-admin") {
            case.redis(&format!("CLIENT KILL ID {id}"));
        }
    });
}
in_modes!(drain_leaves_later_jobs_after_a_suspected_restart: pool, leased_queue);

fn assert_drain_leaves_later_jobs(case: &Case, fault: impl FnOnce()) {
    let instance = case.start(|b| b);
    instance.wait_for_all(LaneState::Running);
    let backlog = case.publish(0, &["hold"]);
    case.gate.wait_for(0);

    let later = thread::scope(|scope| {
        let drain = begin_drain(scope, case, &instance);
        let later = case.publish(0, &["hold"; 10]);
        fault();
        thread::sleep(3 * SHORT);
        assert!(!drain.is_finished());

        case.gate.release(1);
        drain.join().unwrap().unwrap();
        later
    });

    let ids = |calls: Vec<case::Call>| sorted(calls.iter().map(|call| call.id).collect());
    assert_eq!(ids(case.processed.all()), backlog);
    assert_eq!(ids(case.restart()), later);
}

/// The snapshot has five unread jobs. It lacks their retries, the end of the backlog, and a later job whose failure has
/// ended the reads.
fn drain_repeats_its_backlog_after_a_restart_from_a_snapshot(mode: Mode) {
    let case = Case::new(mode, 1);
    let is_restored = Switch::default();
    let succeeds = is_restored.clone();
    let handler = move |_: &Message<'_>| {
        if !succeeds.is_on() {
            return Err(LedgerDown).or_retry_after(HOUR);
        }
        thread::sleep(2 * SHORT);
        Ok(())
    };
    let instance = case.start_as("a", |b| b, handler).unwrap();
    instance.wait_for_all(LaneState::Running);

    let key = stream_key(&case.topic, 0);
    instance.with(Consumer::pause);
    instance.wait_for_all(LaneState::Paused);
    add_many(&case.server, &key, 0..5);
    case.redis("SAVE");
    add_many(&case.server, &key, 5..6);
    instance.with(Consumer::resume);

    let count_retries = format!("ZCARD re:r:{{{}}}:c", case.topic);
    wait_until("the retries", || {
        case.redis(&count_retries).int() == Some(6)
    });

    thread::scope(|scope| {
        scope.spawn(|| instance.finish());
        thread::sleep(5 * SHORT);
        add_many(&case.server, &key, 6..7);
        wait_until("the retry", || case.redis(&count_retries).int() == Some(7));
        thread::sleep(3 * SHORT);

        case.server.kill();
        is_restored.turn_on();
        case.server.restart().unwrap();
    });
    assert_eq!(case.processed.len(), 5);
}
in_modes!(drain_repeats_its_backlog_after_a_restart_from_a_snapshot: work_queue, pool, leased_queue);

#[test]
fn drain_does_not_wait_for_a_later_job_of_another_member() {
    const ID: &str = "11c7db43-78ec-ec85-be43-a32aea5fd96e";
    const PEER: &str = "peer#0a1b2c3d";

    // The peer never renews its lease, so it may have crashed.
    let case = Case::new(Mode::POOL, 1);
    case.redis(&format!(
        "HSET re:o:{{{}}}:c i:{ID} {ID}|{PEER}",
        case.topic
    ));
    let instance = case.start(|b| b);
    case.publish(0, &["hold"]);
    case.gate.wait_for(0);

    thread::scope(|scope| {
        let drain = begin_drain(scope, &case, &instance);
        add_pending_for(&case.server, &stream_key(&case.topic, 0), PEER, 0..1);
        case.gate.open();
        drain.join().unwrap().unwrap();
    });
    assert_eq!(case.processed.len(), 1);
}

/// The stop would cancel the job, and no later run could read it.
fn drain_waits_for_a_running_job_whose_entry_was_trimmed(mode: Mode) {
    let case = Case::new(mode, 1);
    let instance = case.start(|b| b);
    case.publish(0, &["hold"]);
    case.gate.wait_for(0);
    case.redis(&format!("XTRIM {} MAXLEN 0", stream_key(&case.topic, 0)));

    let e = instance.with(|c| c.drain(5 * SHORT)).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout);
}
in_modes!(drain_waits_for_a_running_job_whose_entry_was_trimmed: work_queue, pool, leased_queue);
