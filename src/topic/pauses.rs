//! The pauses and skip requests that operators store for a consumer.
//!
//! The hash has a field for each paused partition, or the field `all`. Each value is the server time of the pause in
//! Unix milliseconds. A skip request is a field `skip:<partition>:<id>`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use crate::{
    net::commands::{self, Request},
    wire::{StreamId, decimal, topic::parse_partition},
};

const ALL: &str = "all";

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Pauses {
    /// The time of each pause, by partition. The key `None` applies to the whole consumer.
    times: BTreeMap<Option<u32>, SystemTime>,
    pub(crate) skips: BTreeSet<SkipRequest>,
}

/// A message that the consumer is to dead-letter. The lane that finishes the message deletes the request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct SkipRequest {
    pub(crate) partition: u32,
    pub(crate) id: StreamId,
}

impl SkipRequest {
    pub(crate) fn field(self) -> String {
        format!("skip:{}:{}", self.partition, self.id)
    }

    fn parse(field: &[u8]) -> Option<Self> {
        let mut parts = field.strip_prefix(b"skip:")?.split(|b| *b == b':');
        Some(Self {
            partition: parse_partition(parts.next()?)?,
            id: StreamId::parse(parts.next()?)?,
        })
    }

    pub(crate) fn is_stored(self, key: &str) -> Request<bool> {
        commands::hget::<Vec<u8>>(key, self.field()).map(|value| value.is_some())
    }
}

impl Pauses {
    /// Ignores unknown fields.
    pub(crate) fn read(key: &str) -> Request<Self> {
        commands::hgetall(key).map(|fields: Vec<(Vec<u8>, Vec<u8>)>| {
            let pauses = fields.iter().filter_map(|(field, ms)| {
                let partition = parse_partition(field);
                let at = StreamId::new(decimal::parse(ms).unwrap_or(0), 0).timestamp();
                (partition.is_some() || field == ALL.as_bytes()).then_some((partition, at))
            });
            let skips = fields
                .iter()
                .filter_map(|(field, _)| SkipRequest::parse(field));

            Self {
                times: pauses.collect(),
                skips: skips.collect(),
            }
        })
    }

    /// Returns the field of each pause.
    pub(crate) fn fields(&self) -> Vec<String> {
        self.times.keys().copied().map(Self::field).collect()
    }

    /// Returns the field for a partition, or for the whole consumer.
    pub(crate) fn field(partition: Option<u32>) -> String {
        partition.map_or(ALL.into(), |p| p.to_string())
    }

    /// Returns since when a partition is paused. With `None`, only a pause of the whole consumer counts.
    pub(crate) fn since(&self, partition: Option<u32>) -> Option<SystemTime> {
        self.times
            .get(&partition)
            .or(self.times.get(&None))
            .copied()
    }
}
