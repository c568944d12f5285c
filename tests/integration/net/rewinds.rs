//! The connection on which a lane finds that a failover has lost entries.

use streamlane::{
    consumer::LaneState,
    testing::{PrivateServer, Relay},
};

use crate::support::{instance::Instance, replication::*, *};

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

impl Failover {
    fn until_rewind(mode: Mode, pair: Replicated) -> Self {
        let address = Relay::to(&pair.primary).unwrap();
        let streams = open(&address.url(), TOPIC, 1);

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
    let streams = open(&address.url(), TOPIC, 1);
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
