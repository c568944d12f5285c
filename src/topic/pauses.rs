//! The pauses and skip requests that operators store for a consumer.
//!
//! The hash has a field for each paused partition, or the field `all`. Each value is the server time of the pause in
//! Unix milliseconds. A skip request is a field `skip:<partition>:<id>`, which the lane that finishes the message deletes.
//!
//! A lane that stops at a message because of `max_deliveries` adds the field `refused:<partition>:<id>`. An operator's
//! resume changes its value, and the lane that then calls the handler deletes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use crate::{
    net::commands::{self, Request},
    wire::{StreamId, decimal, topic::parse_partition},
};

const ALL: &str = "all";

/// The value of a refusal after an operator has allowed another call.
const RESUMED: &str = "resumed";

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct Pauses {
    /// The time of each pause, by partition. The key `None` applies to the whole consumer.
    times: BTreeMap<Option<u32>, SystemTime>,
    pub(crate) skips: BTreeSet<MessageRef>,
    pub(crate) refusals: Vec<MessageRef>,
}

/// A message that an operator can skip or resume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct MessageRef {
    pub(crate) partition: u32,
    pub(crate) id: StreamId,
}

impl MessageRef {
    pub(crate) fn skip_field(self) -> String {
        format!("skip:{}:{}", self.partition, self.id)
    }

    pub(crate) fn refusal_field(self) -> String {
        format!("refused:{}:{}", self.partition, self.id)
    }

    pub(crate) fn store_refusal(self, key: &str) -> Request<()> {
        commands::hsetnx(key, (self.refusal_field(), 1))
    }

    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn resume(self, key: &str) -> Request<()> {
        commands::hset(key, (self.refusal_field(), RESUMED))
    }

    pub(crate) fn is_resumed(self, key: &str) -> Request<bool> {
        let get = commands::hget::<Vec<u8>>(key, self.refusal_field());
        get.map(|value| value.is_some_and(|value| value == RESUMED.as_bytes()))
    }

    fn parse(field: &[u8], prefix: &str) -> Option<Self> {
        let mut parts = field.strip_prefix(prefix.as_bytes())?.split(|b| *b == b':');
        Some(Self {
            partition: parse_partition(parts.next()?)?,
            id: StreamId::parse(parts.next()?)?,
        })
    }

    pub(crate) fn has_skip_request(self, key: &str) -> Request<bool> {
        commands::hget::<Vec<u8>>(key, self.skip_field()).map(|value| value.is_some())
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
            let messages = |prefix| {
                fields
                    .iter()
                    .filter_map(move |(field, _)| MessageRef::parse(field, prefix))
            };

            Self {
                times: pauses.collect(),
                skips: messages("skip:").collect(),
                refusals: messages("refused:").collect(),
            }
        })
    }

    /// Adds a pause that is not stored, and so has no time.
    pub(crate) fn add(&mut self, partition: u32) {
        self.times.insert(Some(partition), SystemTime::UNIX_EPOCH);
    }

    pub(crate) fn has_same_pauses(&self, other: &Self) -> bool {
        self.times == other.times
    }

    /// Returns the field of each pause.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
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
