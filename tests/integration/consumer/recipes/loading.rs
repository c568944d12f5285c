use std::collections::BTreeMap;

use streamlane::{Consumer, StreamId, consumer::LaneId};

/// Call this with the same map, empty at first, until it returns `true`.
pub fn is_loaded(reader: &Consumer, first_tails: &mut BTreeMap<LaneId, StreamId>) -> bool {
    let partitions = reader.partitions();
    for p in &partitions {
        if let Some(tail) = p.tail {
            first_tails.entry(p.partition).or_insert(tail);
        }
    }

    partitions.iter().all(|p| {
        let first_tail = first_tails.get(&p.partition);
        p.caught_up || first_tail.is_some_and(|tail| p.position.id >= *tail)
    })
}
