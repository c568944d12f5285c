//! Reads a consumer's partition assignment from Redis.

use std::{collections::BTreeMap, time::Duration};

use redis::Value;

use super::{Admin, AdminContext, DEFAULT_TIMEOUT};
use crate::{
    assignment::{LeaseState, Member, Ownership},
    config::Instances,
    error::{Error, ErrorKind, Result},
    net::Connection,
    runtime::Deadline,
    wire::{Keys, LeaseHolder, PRESENCE, check_consumer, check_topic, topic::TopicRecord},
};

impl Admin {
    /// Returns the current owner of each partition, according to the consumer's leases.
    ///
    /// Blocks for a few round trips, at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if a name is invalid, or if Redis is unreachable or returns an error.
    pub fn ownership(
        &self,
        topic: impl AsRef<str>,
        consumer: impl AsRef<str>,
    ) -> Result<Ownership> {
        let (topic, consumer) = (topic.as_ref(), consumer.as_ref());
        check_topic(topic)?;
        check_consumer(consumer)?;
        let deadline = Deadline::after(DEFAULT_TIMEOUT);
        let AdminContext { keys, .. } = &*self.shared;
        let mut c = self.shared.connect(topic, deadline)?;
        let leases = live_leases(&mut c, keys, topic, consumer, deadline)?;
        let mut cmd = redis::cmd("HMGET");
        cmd.arg(keys.topic_meta(topic)).arg(&TopicRecord::FIELDS);
        let record = c.query_fields(&cmd, TopicRecord::FIELDS.len(), deadline.remaining())?;
        let record = TopicRecord::parse([
            record[0].as_deref(),
            record[1].as_deref(),
            record[2].as_deref(),
        ]);

        let (topic, consumer) = (topic.into(), consumer.into());
        let mut ownership =
            Ownership::initial(&topic, &consumer, Instances::Lease, None, Duration::ZERO);
        ownership.lease_state = LeaseState::Held;
        let mut owners = BTreeMap::new();
        for (field, value) in &leases {
            let member = Member::from(&LeaseHolder::read(value.as_bytes()));
            if field.starts_with(PRESENCE) {
                ownership.members.push(member);
            } else if let Ok(p) = field.parse::<u32>() {
                owners.insert(p, member);
            }
        }
        let leased = owners.keys().last().map_or(0, |p| p + 1);
        let n = record.partitions.unwrap_or(leased).max(leased);
        ownership.owners = (0..n).map(|p| owners.remove(&p)).collect();
        Ok(ownership)
    }
}

/// Returns the unexpired lease and heartbeat fields of a consumer.
pub(super) fn live_leases(
    c: &mut Connection,
    keys: &Keys,
    topic: &str,
    consumer: &str,
    deadline: Deadline,
) -> Result<BTreeMap<String, String>> {
    let mut fields = redis::cmd("HGETALL");
    fields.arg(keys.ownership(topic, consumer));
    // On servers without hash field expiry, a sorted set holds the expiry times.
    let mut expiries = redis::cmd("ZRANGE");
    expiries.arg(keys.expiries(topic, consumer));
    expiries.arg(0).arg(-1).arg("WITHSCORES");
    let mut replies = Vec::with_capacity(3);
    for reply in c.pipeline(
        &[fields, expiries, redis::cmd("TIME")],
        deadline.remaining(),
    )? {
        replies.push(parse_strings(reply?)?);
    }
    let now: f64 = match &replies[2][..] {
        [seconds, micros] => {
            let number = |text: &str| text.parse::<f64>().unwrap_or(0.0);
            number(seconds) * 1000.0 + number(micros) / 1000.0
        }
        _ => 0.0,
    };
    let is_expired = |field: &str| {
        let mut expiries = replies[1].chunks_exact(2);
        let end = expiries.find(|pair| pair[0] == field);
        end.and_then(|pair| pair[1].parse::<f64>().ok())
            .is_some_and(|end| end <= now)
    };
    let all = replies[0].chunks_exact(2);
    let live = all.filter(|pair| !is_expired(&pair[0]));
    Ok(live
        .map(|pair| (pair[0].clone(), pair[1].clone()))
        .collect())
}

fn parse_strings(reply: Value) -> Result<Vec<String>> {
    match reply {
        Value::Array(items) => items
            .into_iter()
            .map(|item| match item {
                Value::BulkString(bytes) => Ok(String::from_utf8_lossy(&bytes).into_owned()),
                Value::SimpleString(text) => Ok(text),
                Value::Double(n) => Ok(n.to_string()),
                Value::Int(n) => Ok(n.to_string()),
                _ => Err(unexpected_reply()),
            })
            .collect(),
        _ => Err(unexpected_reply()),
    }
}

fn unexpected_reply() -> Error {
    let message = "the reply is not an array of strings";
    Error::new(ErrorKind::Protocol, "read leases", message)
}
