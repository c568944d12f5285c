//! Keeps the messages of a key in order while its topic grows.
//!
//! The highest ID decides which of a key's values is the latest, but the IDs of two streams say nothing within a
//! millisecond, or across the clocks of a cluster. Growth therefore has these steps, which any process can repeat:
//!
//! 1. Raise the count in every index, so that it refuses the publishers with the old one.
//! 2. Make the next ID of every partition higher than all IDs that they have now.
//! 3. Record the count, which lets publishers continue.

use crate::{
    error::Result,
    net::{
        commands,
        scripts::{EvalMode, scripts},
    },
    topic::{
        TopicClient,
        metadata::{TopicRef, raise_partitions, read_metadata},
    },
    wire::{StreamId, topic::MAX_PARTITIONS},
};

scripts! {
    GROW_INDEX = "grow_index", "allow-oom", [map, work, "prelude/head", "prelude/index"];
}

/// Runs the first two steps, in pipelines.
pub(in crate::topic) fn grow_indexes(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    from: u32,
    to: u32,
) -> Result<()> {
    let mut grow = |partitions: std::ops::Range<u32>, floor: &str| {
        let request = |p| {
            let keys = (topic.stream(p), topic.latest_index(p));
            commands::script_with_mode::<String>(&GROW_INDEX, EvalMode::Eval, keys, (to, floor))
        };
        client.run_all(partitions.map(request))
    };

    // A transaction cannot be refused during `EXEC`. It watches the first new index instead, so that one changes first.
    let mut last = StreamId::MIN;
    for partitions in [from..to, 0..from] {
        for id in grow(partitions, "")? {
            last = last.max(id.parse()?);
        }
    }
    grow(0..to, &last.ms().saturating_add(1).to_string())?;
    Ok(())
}

/// Runs all steps for the count that an index has, unless that is recorded. Until then, the index refuses publishers.
pub(super) fn complete_growth(
    client: &mut TopicClient<'_>,
    topic: TopicRef<'_>,
    to: u32,
) -> Result<()> {
    let record = client.run(&read_metadata(topic.keys, topic.name))?;
    let is_incomplete = |from: &u32| *from < to && to <= MAX_PARTITIONS && record.keeps_latest();
    if let Some(from) = record.partitions.filter(is_incomplete) {
        grow_indexes(client, topic, from, to)?;
        raise_partitions(client, topic, to)?;
    }
    Ok(())
}
