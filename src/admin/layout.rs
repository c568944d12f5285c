//! Looks up the metadata and stream keys of a topic.

use std::time::SystemTime;

use crate::{
    Result, TopicSettings,
    clock::parse_moment,
    net::{Connection, Deadline},
    publish::{Role, Subject, count_streams, survey},
    wire::topic::{TopicRecord, field},
};

use super::Shared;

/// The layout of a topic as stored in Redis.
pub(super) struct Layout {
    /// 0 if neither metadata nor streams exist.
    pub(super) partitions: u32,
    /// Whether the partition count comes from metadata rather than from counting streams.
    pub(super) recorded: bool,
    pub(super) co_located: bool,
    pub(super) created: Option<SystemTime>,
    pub(super) partitioner: Option<String>,
    pub(super) max_len: Option<u64>,
}

impl Shared {
    /// Loads the layout of a topic in a few round trips.
    pub(super) fn layout(&self, c: &mut Connection, topic: &str, by: Deadline) -> Result<Layout> {
        const FIELDS: [&str; 5] = [
            field::PARTITIONS,
            field::VERSION,
            field::PARTITIONER,
            field::CREATED,
            field::MAX_LEN,
        ];
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(self.keys.topic_meta(topic)).arg(&FIELDS);
        let values = c.ask_fields(&cmd, FIELDS.len(), by.left())?;
        let get = |i: usize| values[i].as_deref();
        let text = |i| str::from_utf8(get(i)?).ok();
        let record = TopicRecord::parse([get(0), get(1), get(2)]);
        let co_located = self.is_co_located(c, topic, by)?;
        let partitions = if let Some(n) = record.partitions {
            count_streams(c, |p| self.keys.stream(topic, p, co_located), n, by)?
        } else {
            let settings = TopicSettings::default().co_locate_partitions(co_located);
            let subject = Subject {
                keys: &self.keys,
                name: topic,
                settings: &settings,
            };
            survey(c, subject, Role::Operator, by)?.unwrap_or(0)
        };
        Ok(Layout {
            partitions,
            recorded: record.partitions.is_some(),
            co_located,
            created: text(3).and_then(|t| parse_moment(t).ok()),
            partitioner: record.partitioner.map(String::from),
            max_len: text(4).and_then(|n| n.parse().ok()),
        })
    }

    /// Detects co-location from the existing stream keys, falling back to the settings.
    pub(super) fn is_co_located(
        &self,
        c: &mut Connection,
        topic: &str,
        by: Deadline,
    ) -> Result<bool> {
        if c.is_in_cluster() {
            return Ok(true); // a cluster supports only co-located partitions
        }
        let exists = [true, false].map(|co_located| {
            let mut cmd = redis::cmd("EXISTS");
            cmd.arg(self.keys.stream(topic, 0, co_located));
            cmd
        });
        let mut there = Vec::with_capacity(2);
        for answer in c.pipeline(&exists, by.left())? {
            there.push(matches!(answer?, redis::Value::Int(1)));
        }
        Ok(match there[..] {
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
        by: Deadline,
    ) -> Result<Vec<String>> {
        let layout = self.layout(c, topic, by)?;
        Ok(self.streams(topic, &layout))
    }

    pub(super) fn streams(&self, topic: &str, layout: &Layout) -> Vec<String> {
        let key = |p| self.keys.stream(topic, p, layout.co_located);
        (0..layout.partitions).map(key).collect()
    }
}
