//! Measures a lone publish of a [typical load](crate::paced) at each level of durability, beside a bare socket, and the
//! throughput of a buffered publisher that waits.

use std::slice;

use streamlane::Streams;

use crate::{
    Bench, BenchResult, buffered,
    harness::Engine,
    load,
    machine::describe_file_system,
    options::DURABLE_GROUP,
    paced::{BODY_BYTES, Durability, PARTITIONS},
    persistence::{
        BETWEEN_REWRITES, Condition, NO_PERSISTENCE, SYNCED, compare_conditions, create_data_dir,
        start_server,
    },
    publish,
    report::{Case, compare},
    setup,
};

const WITHOUT_REPLICA: [Condition; 2] = [NO_PERSISTENCE, BETWEEN_REWRITES];

/// The replica has the AOF settings of the primary.
const WITH_REPLICA: [Condition; 2] = [
    Condition {
        label: "waiting for one replica",
        durability: Durability::Replica,
        ..BETWEEN_REWRITES
    },
    Condition {
        label: "waiting for both disks",
        durability: Durability::Disks,
        ..SYNCED
    },
];

/// The first version of Redis that has `WAITAOF`.
const MIN_VERSION: (u32, u32, u32) = (7, 2, 0);

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    let title = format!("{DURABLE_GROUP} throughput of a buffered publisher, {BODY_BYTES} B");
    let is_wanted = |condition: &Condition| {
        condition.is_wanted(options, DURABLE_GROUP) || options.wants(&title, condition.label)
    };
    if !WITHOUT_REPLICA.iter().chain(&WITH_REPLICA).any(is_wanted) {
        return Ok(());
    }

    // Declared first, so that they are deleted after the servers have stopped.
    let primary_dir = create_data_dir(options)?;
    let replica_dir = create_data_dir(options)?;
    let primary = &start_server(bench, primary_dir.path())?;
    let file_system = describe_file_system(primary_dir.path()).unwrap_or_else(|| "unknown".into());
    println!(
        "\nOne thread publishes typed messages of {BODY_BYTES} B with keys to {PARTITIONS} partitions, beside a consumer.\n\
         Each time starts when its message is due, except the longest call. The replica shares the server's cores and disk.\n\
         file system: {file_system}"
    );
    compare_conditions(primary, DURABLE_GROUP, &WITHOUT_REPLICA)?;

    if options.tls {
        println!("\nskipped: the rows with a replica (require a run without --tls)");
        return Ok(());
    }
    let mut conditions = &WITH_REPLICA[..];
    if Engine::of(&primary.server)?.version < MIN_VERSION {
        println!("\nskipped: waiting for both disks (requires Redis 7.2 or Valkey)");
        conditions = &conditions[..1];
    }

    let replica = start_server(bench, replica_dir.path())?.server;
    setup::replicate(&primary.server, &replica)?;
    for condition in conditions {
        condition.apply(&replica)?;
        compare_conditions(primary, DURABLE_GROUP, slice::from_ref(condition))?;
    }

    let run = &|condition: &Condition| {
        condition.apply(&primary.server)?;
        condition.apply(&replica)?;
        saturate(primary, condition.durability)
    };
    let cases = conditions
        .iter()
        .map(|c| Case::new(c.label, move || run(c)));
    compare(options, &title, &load::COLUMNS, cases.collect())
}

fn saturate(bench: &Bench, durability: Durability) -> BenchResult<Vec<f64>> {
    let settings = bench.streams.settings().clone();
    let topic = durability.apply(settings.topic(publish::TOPIC));
    let streams = Streams::open(settings.with_topic(publish::TOPIC, topic))?;
    let publisher = streams.buffered(publish::TOPIC)?;

    bench.sync_disk()?;
    buffered::saturate(bench, BODY_BYTES, &publisher)
}
