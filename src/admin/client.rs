//! Looks up the metadata and stream keys of a topic.

use std::time::SystemTime;

use super::AdminContext;
use crate::{
    config::TopicSettings,
    error::Result,
    net::Connection,
    runtime::{Deadline, clock::parse_timestamp},
    topic::{ClientRole, TopicRef, count_streams, infer_partition_count},
    wire::topic::{TopicRecord, field},
};

/// The layout of a topic as stored in Redis.
pub(super) struct StoredLayout {
    /// 0 if neither metadata nor streams exist.
    pub(super) partitions: u32,
    /// Whether the partition count comes from metadata rather than from counting streams.
    pub(super) has_metadata: bool,
    pub(super) co_located: bool,
    pub(super) created: Option<SystemTime>,
    pub(super) partitioner: Option<String>,
    pub(super) max_len: Option<u64>,
}

impl AdminContext {
    /// Loads the layout of a topic in a few round trips.
    pub(super) fn layout(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<StoredLayout> {
        const FIELDS: [&str; 5] = [
            field::PARTITIONS,
            field::VERSION,
            field::PARTITIONER,
            field::CREATED,
            field::MAX_LEN,
        ];
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(self.keys.topic_meta(topic)).arg(&FIELDS);
        let values = c.query_fields(&cmd, FIELDS.len(), deadline.remaining())?;
        let get = |i: usize| values[i].as_deref();
        let text = |i| str::from_utf8(get(i)?).ok();
        let record = TopicRecord::parse([get(0), get(1), get(2)]);
        let co_located = self.is_co_located(c, topic, deadline)?;
        let partitions = if let Some(n) = record.partitions {
            count_streams(c, |p| self.keys.stream(topic, p, co_located), n, deadline)?
        } else {
            let settings = TopicSettings::default().co_locate_partitions(co_located);
            let subject = TopicRef {
                keys: &self.keys,
                name: topic,
                settings: &settings,
            };
            infer_partition_count(c, subject, ClientRole::Operator, deadline)?.unwrap_or(0)
        };
        Ok(StoredLayout {
            partitions,
            has_metadata: record.partitions.is_some(),
            co_located,
            created: text(3).and_then(|t| parse_timestamp(t).ok()),
            partitioner: record.partitioner.map(String::from),
            max_len: text(4).and_then(|n| n.parse().ok()),
        })
    }

    /// Detects co-location from the existing stream keys, falling back to the settings.
    pub(super) fn is_co_located(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<bool> {
        if c.is_in_cluster() {
            return Ok(true); // a cluster supports only co-located partitions
        }
        let exists = [true, false].map(|co_located| {
            let mut cmd = redis::cmd("EXISTS");
            cmd.arg(self.keys.stream(topic, 0, co_located));
            cmd
        });
        let mut found = Vec::with_capacity(2);
        for reply in c.pipeline(&exists, deadline.remaining())? {
            found.push(matches!(reply?, redis::Value::Int(1)));
        }
        Ok(match found[..] {
            [false, true] => false,
            [false, false] => self.settings.topic(topic).co_locate_partitions,
            _ => true,
        })
    }

    /// Loads the layout and returns the stream keys; empty if the topic does not exist.
    pub(super) fn streams_of(
        &self,
        c: &mut Connection,
        topic: &str,
        deadline: Deadline,
    ) -> Result<Vec<String>> {
        let layout = self.layout(c, topic, deadline)?;
        Ok(self.streams(topic, &layout))
    }

    pub(super) fn streams(&self, topic: &str, layout: &StoredLayout) -> Vec<String> {
        let key = |p| self.keys.stream(topic, p, layout.co_located);
        (0..layout.partitions).map(key).collect()
    }
}
