//! Lanes and drains that find another history on the server.

use std::thread;

use streamlane::{
    config::TopicSettings,
    consumer::LaneState,
    testing::{PrivateServer, Relay},
    *,
};

use crate::support::{case::Case, instance::Instance, replication::*, *};

/// The transactional mode writes a key with this hash tag.
const TOPIC: &str = "effects";

/// A lane that has read `shared` and `lost`, and reaches a server with `shared` and `new` after a failover.
struct Failover {
    instance: Instance,
    seen: Seen<String>,
    /// Holds the lane between its rewind and its next read.
    resume: Switch,
    address: Relay,
    pair: Replicated,
}

fn append(server: &PrivateServer, second: u64, body: &str) {
    let key = stream_key(TOPIC, 0);
    let id = format!("{}-0", 2 * PAST_MS + 1000 * second);
    run_command(server, &["XADD", &key, &id, "b", body, "t", "T", "k", ""]);
}

/// Its consumers receive messages that the replica lacks.
fn open_without_wait(address: &Relay) -> Streams {
    let topic = TopicSettings::default().partitions(1).wait_for_replicas(0);
    open_with_topic(&address.url(), TOPIC, topic)
}

impl Failover {
    fn until_rewind(mode: Mode, pair: Replicated) -> Self {
        let address = Relay::to(&pair.primary).unwrap();
        let streams = open_without_wait(&address);

        let has_rewound = Switch::default();
        let resume = Switch::default();
        let switches = (has_rewound.clone(), resume.clone());
        let builder = mode.builder(&streams, TOPIC).block_timeout(SHORT);
        let builder = builder.on_gap(move |_| {
            switches.0.turn_on();
            wait_up_to(TOO_LONG, "the test", || switches.1.is_on());
        });

        let seen = Seen::default();
        let calls = seen.clone();
        let instance = Instance::start(mode, streams, builder, move |m| {
            calls.push(body_text(m));
            Ok(())
        });
        let instance = instance.unwrap();
        instance.wait_for_all(LaneState::Running);

        append(&pair.primary, 2, "shared");
        seen.wait_for(1);
        pair.catch_up();
        pair.stall();
        append(&pair.primary, 4, "lost");
        seen.wait_for(2);

        pair.primary.kill();
        pair.promote();
        append(&pair.replica, 3, "new");
        address.redirect_to(&pair.replica).unwrap();
        wait_until("the rewind", || has_rewound.is_on());

        Self {
            instance,
            seen,
            resume,
            address,
            pair,
        }
    }

    fn resume_until(&self, body: &str) {
        self.resume.turn_on();
        wait_until(body, || self.seen.all().iter().any(|seen| seen == body));
    }

    fn dials(&self) -> u64 {
        self.instance.with(|c| c.partitions()[0].connects)
    }
}

fn lane_keeps_the_connection(mode: Mode) {
    let failover = Failover::until_rewind(mode, Replicated::start());
    let dials = failover.dials();

    failover.resume_until("new");
    assert_eq!(failover.dials(), dials);
}
in_modes!(lane_keeps_the_connection: ordered, keyed, transactional, work_queue);

/// Without `INFO`, no later read would reveal that the server of a kept connection has replaced its data.
#[test]
fn second_failover_during_the_rewind_skips_nothing() {
    for (closes_connection, info) in [(false, "+info"), (true, "+info"), (false, "-info")] {
        let pair = Replicated::start();
        run_command(&pair.replica, &["ACL", "SETUSER", "default", info]);
        let failover = Failover::until_rewind(Mode::LIVE, pair);
        let builder = PrivateServer::builder().tcp();
        let third = builder
            .config("repl-diskless-sync-delay 0")
            .start()
            .unwrap();
        append(&third, 1, "below");
        append(&third, 5, "above");

        failover.address.redirect_to(&third).unwrap();
        if closes_connection {
            failover.address.reset();
        } else {
            demote(&failover.pair.replica, &third);
            let role = || run_command(&failover.pair.replica, &["ROLE"]);
            wait_until("the new data", || role().items()[3].text() == "connected");
        }

        failover.resume_until("above");
        assert_eq!(failover.seen.all(), ["shared", "lost", "below", "above"]);
    }
}

/// After crashes, a lane counts each call before it starts. If that finds a failover, the lane undoes the count, and so
/// connects again before it has rewound.
#[test]
fn lane_stores_no_crash_count_on_the_new_server_before_its_rewind() {
    const CRASH_RECORD: &str = "0:deliveries";

    let pair = Replicated::start();
    let address = Relay::to(&pair.primary).unwrap();
    let streams = open_without_wait(&address);
    let meta = format!("re:p:{{{TOPIC}}}:c:meta");
    let two_crashes = format!("0-0 {}-0 2", 3 * PAST_MS);
    run_command(&pair.primary, &["HSET", &meta, CRASH_RECORD, &two_crashes]);

    // The handler and the hook each return once the test has added their step to `released`.
    let seen = Seen::<String>::default();
    let released = Seen::<String>::default();
    let steps = seen.clone();
    let allowed = released.clone();
    let hold = move |step: String| {
        steps.push(step.clone());
        wait_until("the test", || allowed.all().contains(&step));
    };
    let hold_rewind = hold.clone();

    let builder = Mode::ORDERED.builder(&streams, TOPIC);
    let builder = builder.on_gap(move |_| hold_rewind("rewind".into()));
    let builder = builder.handler(move |m| {
        hold(body_text(m));
        Ok(())
    });
    let _consumer = builder.start().unwrap();

    append(&pair.primary, 1, "shared");
    seen.wait_for(1);
    pair.catch_up();
    pair.stall();
    append(&pair.primary, 2, "lost");
    append(&pair.primary, 3, "lost in the same read");
    released.push("shared".into());
    seen.wait_for(2);

    pair.primary.kill();
    pair.promote();
    let stored = || command_text(&pair.replica, &["HGET", &meta, CRASH_RECORD]);
    let replicated = stored();
    address.redirect_to(&pair.replica).unwrap();
    released.push("lost".into());

    seen.wait_for(3);
    assert_eq!(seen.all(), ["shared", "lost", "rewind"]);
    assert_eq!(stored(), replicated);
    released.push("rewind".into());
}

/// Such a primary replaces its replication ID, while the connection that commits stays open.
fn lane_keeps_its_connection_to_a_primary_without_replicas(mode: Mode) {
    let pair = Replicated::start();
    pair.promote();
    let server = &pair.replica;

    let streams = open(&server.url(), TOPIC, 1);
    let builder = mode.builder(&streams, TOPIC).block_timeout(10 * SECOND);
    let handler = |_: &Message<'_>| {
        thread::sleep(SHORT); // Workers then finish during a read, so their lane does not acknowledge.
        Ok(())
    };
    let instance = Instance::start(mode, streams, builder, handler).unwrap();
    let dials_after_commits = || {
        for _ in 0..3 {
            let id = publish_to(&instance.streams, TOPIC, 0, &["a"])[0];
            wait_until("the commit", || {
                is_committed(server, mode.delivery, TOPIC, 0, id)
            });
        }
        instance.with(|c| c.partitions()[0].connects)
    };
    dials_after_commits();

    run_command(server, &["CONFIG", "SET", "repl-backlog-ttl", "1"]);
    wait_until("the backlog to expire", || {
        command_text(server, &["INFO", "replication"]).contains("repl_backlog_active:0")
    });
    for id in connections(server, "streams-rd") {
        run_command(server, &["CLIENT", "KILL", "ID", &id.to_string()]);
    }

    let dials = dials_after_commits();
    assert_eq!(dials_after_commits(), dials);
}
in_modes!(lane_keeps_its_connection_to_a_primary_without_replicas: ordered, keyed, pool);

/// Partition 0 is drained when the restart loses its effects.
#[test]
fn drain_waits_for_the_effects_that_a_restart_has_lost() {
    drain_across_a_restart(&[]);
    drain_across_a_restart(&["slow"]);
}

fn drain_across_a_restart(later: &[&str]) {
    let case = Case::new(Mode::TRANSACTIONAL, 2);
    let is_restored = Switch::default();
    let switch = is_restored.clone();
    let handler = move |m: &Message<'_>| {
        match (m.partition(), switch.is_on()) {
            (1, false) => return Err(LedgerDown).or_retry_after(SHORT),
            (0, true) => thread::sleep(3 * SHORT),
            (0, false) if m.body() == b"slow" => thread::sleep(4 * SECOND),
            _ => {}
        }
        Ok(())
    };
    let instance = case.start_as("a", |b| b, handler).unwrap();
    instance.wait_for_all(LaneState::Running);

    instance.with(Consumer::pause);
    instance.wait_for_all(LaneState::Paused);
    case.publish(0, &["a"; 5]);
    case.publish(1, &["b"]);
    case.redis("SAVE");
    instance.with(Consumer::resume);

    let effects = || case.redis("HLEN re:{effects}:state:counts").int();
    wait_until("the effects", || effects() == Some(5));

    thread::scope(|scope| {
        scope.spawn(|| instance.finish());
        thread::sleep(3 * SHORT);
        case.publish(0, later);
        wait_until("the later call", || {
            case.attempts("slow").len() >= later.len()
        });

        case.server.kill();
        is_restored.turn_on();
        case.server.restart().unwrap();
    });
    assert_eq!(effects(), Some(6));
}

/// No call moves the mark past these messages, and no read ends before the deadline.
#[test]
fn transactional_drain_ends_after_filtered_messages() {
    let case = Case::new(Mode::TRANSACTIONAL, 2);
    case.publish(0, &["a", "other"]);
    case.publish(1, &["other"]);
    case.start(|b| b.filter(["a"]).block_timeout(NEVER))
        .finish();
    assert_eq!(case.processed.len(), 1);
}
