//! The pauses that operators store for a consumer.
//!
//! The hash has a field for each paused partition, or the field `all`. Each value is the server time of the pause in
//! Unix milliseconds.

use std::{collections::BTreeMap, time::SystemTime};

use crate::{
    commands::{self, Request},
    wire::{StreamId, decimal, topic::parse_partition},
};

const ALL: &str = "all";

/// The time of each pause, by partition. The key `None` applies to the whole consumer.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Pauses(BTreeMap<Option<u32>, SystemTime>);

impl Pauses {
    /// Ignores unknown fields.
    pub(crate) fn read(key: &str) -> Request<Self> {
        commands::hgetall(key).map(|fields: Vec<(Vec<u8>, Vec<u8>)>| {
            let pauses = fields.iter().filter_map(|(field, ms)| {
                let partition = parse_partition(field);
                let at = StreamId::new(decimal::parse(ms).unwrap_or(0), 0).timestamp();
                (partition.is_some() || field == ALL.as_bytes()).then_some((partition, at))
            });
            Self(pauses.collect())
        })
    }

    /// Returns the field for a partition, or for the whole consumer.
    pub(crate) fn field(partition: Option<u32>) -> String {
        partition.map_or(ALL.into(), |p| p.to_string())
    }

    /// Returns since when a partition is paused. With `None`, only a pause of the whole consumer counts.
    pub(crate) fn since(&self, partition: Option<u32>) -> Option<SystemTime> {
        self.0.get(&partition).or(self.0.get(&None)).copied()
    }
}
