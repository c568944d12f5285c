//! The load that an instance puts on Redis does not depend on the number of instances.

use std::{thread, time::Duration};

use streamlane::{
    config::{Delivery, TopicSettings},
    consumer::ConsumerBuilder,
    testing::PrivateServer,
    *,
};

use crate::support::*;

const TOPIC: &str = "fleet";
const PARTITIONS: u32 = 2;
const LOCK: &str = "re:ql:{fleet}:c";
/// Several periods of each poll.
const WINDOW: Duration = Duration::from_secs(3);

/// The instances of one consumer, on their own server.
struct Fleet {
    instances: Vec<Consumer>,
    seen: Seen<String>,
    server: PrivateServer,
}

impl Fleet {
    fn start(size: usize, configure: impl Fn(ConsumerBuilder) -> ConsumerBuilder) -> Self {
        let server = server();
        let seen = Seen::default();
        let start = |n| {
            let topic = TopicSettings::default().partitions(PARTITIONS).max_len(10);
            let settings = Settings::default()
                .url(server.url())
                .with_topic(TOPIC, topic)
                .instance_name(format!("pod{n}"))
                .topic_refresh(SECOND)
                .sample_interval(SECOND);
            let streams = Streams::open(settings).unwrap();
            let builder = streams.consumer(TOPIC).name("c").lease_ttl(HOUR);
            recording(configure(builder), &seen).start().unwrap()
        };

        Self {
            instances: (0..size).map(start).collect(),
            seen,
            server,
        }
    }

    fn reset_stats(&self) {
        run_command(&self.server, &["CONFIG", "RESETSTAT"]);
    }

    fn per_instance(&self, stat: &str) -> u64 {
        server_stat(&self.server, stat) / self.instances.len() as u64
    }

    /// Returns the instance that does the shared work of a queue.
    fn elected(&self) -> &Consumer {
        let mut elected = None;
        wait_until("an instance to be elected", || {
            let token = command_text(&self.server, &["GET", LOCK]);
            elected = (0..self.instances.len()).find(|n| token.contains(&format!("|pod{n}#")));
            elected.is_some() && command_int(&self.server, &["PTTL", LOCK]) > 500
        });
        &self.instances[elected.unwrap()]
    }
}

/// Both fleets run at once, so that a busy machine slows them alike.
fn idle_cost_per_instance_is_constant(Mode { delivery, .. }: Mode) {
    let fleets = [3, 24].map(|n| Fleet::start(n, |b| b.delivery(delivery).lease_renew(SECOND)));
    wait_until("the cost per instance to be the same", || {
        fleets.iter().for_each(Fleet::reset_stats);
        thread::sleep(WINDOW);

        let stats = ["total_net_output_bytes", "total_commands_processed"];
        stats.iter().all(|stat| {
            let [small, large] = fleets.each_ref().map(|fleet| fleet.per_instance(stat));
            eprintln!("{stat} per instance: {small} and {large}");
            2 * large <= 3 * small
        })
    });
}
in_modes!(idle_cost_per_instance_is_constant: ordered, work_queue, leased_queue);

fn one_instance_checks_each_stream(Mode { delivery, .. }: Mode) {
    let fleet = Fleet::start(8, |b| match delivery {
        Delivery::Ordered => b,
        _ => b.delivery(delivery).claim_interval(SECOND),
    });
    let key = stream_key(TOPIC, 0);
    let retries = "re:rt:{fleet}:c";

    wait_until("one instance to do the shared work", || {
        let monitor = Monitor::of(&fleet.server);
        thread::sleep(WINDOW);
        let commands = monitor.commands(&fleet.server, &[]);
        let count = |start: &[&str]| {
            let matches = |c: &&Vec<String>| c.iter().take(start.len()).eq(start);
            commands.iter().filter(matches).count()
        };

        // Each instance checks its registration at the same interval.
        let refreshes = count(&["HGET", "re:c:{fleet}"]);
        // The lag sampler of each instance reads the length together with the group.
        let is_sample = |pair: &&[Vec<String>]| {
            pair[0] == ["XINFO", "GROUPS", &key] && pair[1] == ["XLEN", &key]
        };
        let samples = commands.windows(2).filter(is_sample).count();
        let shared = [
            count(&["XLEN", &key]) - samples,
            count(&["XINFO", "CONSUMERS", retries]),
            count(&["XAUTOCLAIM", retries]),
        ];
        eprintln!("{shared:?} in {refreshes} refreshes");
        shared.iter().all(|calls| calls * 4 < refreshes)
    });
}
in_modes!(one_instance_checks_each_stream: ordered, work_queue, leased_queue);

#[test]
fn work_queue_is_trimmed_after_its_elected_instance_stops() {
    let fleet = Fleet::start(3, |b| b.delivery(Delivery::WorkQueue));
    thread::sleep(WINDOW); // Every instance trims until its first refresh.
    let _ = fleet.elected().stop();

    add_many(&fleet.server, &stream_key(TOPIC, 0), 0..300);
    wait_until("a trim", || stream_len(&fleet.server, TOPIC, 0) < 300);
}

/// The summary form of `XPENDING` lists every member that has a job.
#[test]
fn jobs_are_acknowledged_without_listing_the_members() {
    let fleet = Fleet::start(1, |b| b.delivery(Delivery::WorkQueue).batch_size(20));
    let server = &fleet.server;
    let key = stream_key(TOPIC, 0);
    for n in 0..100 {
        run_command(
            server,
            &["XGROUP", "CREATECONSUMER", &key, "c", &n.to_string()],
        );
    }

    let monitor = Monitor::of(server);
    add_many(server, &key, 0..300);
    wait_until("a trim", || stream_len(server, TOPIC, 0) < 300);

    let mut summaries = monitor.commands(server, &["XPENDING"]);
    summaries.retain(|command| command.len() == 3);
    assert!(summaries.is_empty(), "{summaries:?}");
}

/// In a large fleet, each instance receives few jobs per partition, so they cannot share a checkpoint.
#[test]
fn acknowledged_job_needs_only_one_checkpoint() {
    let fleet = Fleet::start(1, |b| b.delivery(Delivery::WorkQueue));
    let server = &fleet.server;
    let key = stream_key(TOPIC, 0);

    // A checkpoint that falls before the acknowledgement is repeated.
    let mut jobs = 0;
    wait_until("a job with one checkpoint", || {
        let monitor = Monitor::of(server);
        add_many(server, &key, jobs..jobs + 1);
        jobs += 1;
        thread::sleep(WINDOW);

        let commands = monitor.commands(server, &["HGET"]);
        let checkpoints = commands.iter().filter(|c| c[2] == "0:group").count();
        eprintln!("{checkpoints} checkpoints");
        checkpoints == 1
    });
}

/// Each check lists all members, and is repeated at a short interval while any of them has a retry.
#[test]
fn only_the_owners_of_a_leased_queue_check_for_forwarded_retries() {
    const SIZE: usize = 12;

    let fleet = Fleet::start(SIZE, |b| b.delivery(Delivery::LeasedQueue));
    let server = &fleet.server;
    let retries = "re:rt:{fleet}:c";
    wait_until("the instances without a partition to stop checking", || {
        let monitor = Monitor::of(server);
        thread::sleep(WINDOW);
        let commands = monitor.commands(server, &[]);
        let of_retries = || commands.iter().filter(|c| c.iter().any(|w| w == retries));

        let is_summary = |c: &&Vec<String>| c[0] == "XPENDING" && c.len() == 3;
        let checks = of_retries().filter(is_summary).count();
        let reads = of_retries().filter(|c| c[0] == "XREADGROUP").count();
        eprintln!("{checks} checks in {reads} reads");
        checks > 0 && 2 * checks < reads
    });
}

#[test]
fn takeover_does_not_wait_for_the_lock_of_a_dead_member() {
    let fleet = Fleet::start(3, |b| b.delivery(Delivery::WorkQueue).claim_interval(SHORT));
    let server = &fleet.server;
    let token = "1b3a45ca-59c5-d080-8e1c-02429c2efc50|gone#0a1b2c3d";

    // The lock is restored before it can expire.
    let restore = || run_command(server, &["SET", LOCK, token]);
    restore();
    let (_, member) = token.split_once('|').unwrap();
    queue::add_pending_for(server, &stream_key(TOPIC, 0), member, 0..1);
    wait_until("the takeover", || {
        restore();
        fleet.seen.len() == 1
    });
}

#[test]
fn jobs_are_claimed_although_the_elected_instance_is_paused() {
    // A dead member, and another client that has exceeded `claim_idle`.
    for (owner, claim_idle) in [("gone#0a1b2c3d", HOUR), ("tool", SECOND)] {
        let fleet = Fleet::start(3, |b| {
            let builder = b.delivery(Delivery::WorkQueue);
            builder.claim_idle(claim_idle).claim_interval(SHORT)
        });
        fleet.elected().pause();

        queue::add_pending_for(&fleet.server, &stream_key(TOPIC, 0), owner, 0..1);
        assert_eq!(fleet.seen.wait_for(1), ["0"], "{owner}");
    }
}

fn monitoring_transfers_no_bodies(mode: Mode) {
    const BODY_BYTES: u64 = 1_000_000;

    let server = server();
    let topic = &*unique_topic();
    let limits = TopicSettings::default()
        .partitions(1)
        .max_len(100)
        .retention(SECOND);
    let settings = Settings::default()
        .url(server.url())
        .with_topic(topic, limits.background_trim_interval(SECOND))
        .topic_refresh(SECOND)
        .sample_interval(SECOND);
    let streams = Streams::open(settings).unwrap();

    // A stopped consumer keeps the message beyond its age limit, which the janitor reports.
    let stopped = streams.consumer(topic).name("stopped");
    let _ = stopped.handler(|_| Ok(())).start().unwrap().stop();

    let seen = Seen::default();
    let builder = mode.configure(streams.consumer(topic));
    let consumer = recording(builder, &seen).start().unwrap();
    wait_until_running(&consumer);
    publish_to(&streams, topic, 0, &[&"x".repeat(BODY_BYTES as usize)]);
    seen.wait_for(1);

    let before = server_stat(&server, "total_net_output_bytes");
    thread::sleep(WINDOW);
    wait_until("a sample", || {
        consumer.partitions()[0].stream_length == Some(1)
    });
    let sent = server_stat(&server, "total_net_output_bytes") - before;
    assert!(sent < BODY_BYTES, "{sent}");
}
in_modes!(monitoring_transfers_no_bodies: ordered, work_queue, leased_queue);
