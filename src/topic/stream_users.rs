//! The consumers of an existing stream, across all topics and key prefixes.
//!
//! Several topics can list the same stream. This registry gives each consumer group to one of them,
//! and lets trimming wait for the ordered consumers of the others.

use std::{collections::BTreeMap, fmt};

use serde_json::json;

use super::{
    client::TopicClient,
    consumer_registry::{CommitMode, register},
};
use crate::{
    error::{Error, Result},
    net::{
        commands::{self, Request},
        scripts::write_each_despite_oom,
    },
    wire::Keys,
};

/// A consumer that reads an existing stream.
#[derive(Debug)]
pub(crate) struct StreamUser {
    stream: String,
    prefix: String,
    topic: String,
    pub(crate) consumer: String,
    /// The stream's partition number in `topic`.
    pub(crate) partition: u32,
    pub(crate) mode: CommitMode,
}

impl StreamUser {
    pub(crate) fn is_of_topic(&self, keys: &Keys, topic: &str) -> bool {
        self.prefix == keys.prefix() && self.topic == topic
    }

    pub(crate) fn has_group(&self, name: &str) -> bool {
        self.mode.is_group() && self.consumer == name
    }

    pub(crate) fn positions_key(&self) -> Result<String> {
        Ok(Keys::with_prefix(&self.prefix)?.positions(&self.topic, &self.consumer))
    }

    /// Returns the error for another topic that tries to use this consumer's group.
    pub(crate) fn group_conflict(&self) -> Error {
        Error::config(format!(
            "the consumer group {:?} on {:?} belongs to {self}; use another consumer name, or \
             delete the consumer from that topic",
            self.consumer, self.stream
        ))
    }

    /// Queues with the same name have the same field, because they would have the same group.
    fn field(&self) -> String {
        let topic = (!self.mode.is_group()).then_some([&self.prefix, &self.topic]);
        json!((&self.stream, &self.consumer, topic)).to_string()
    }

    pub(super) fn encode(&self) -> String {
        let names = [&self.stream, &self.prefix, &self.topic, &self.consumer];
        json!((names, self.partition, self.mode.as_str())).to_string()
    }

    pub(super) fn parse(value: &[u8]) -> Option<Self> {
        let ([stream, prefix, topic, consumer], partition, mode): ([String; 4], _, &str) =
            serde_json::from_slice(value).ok()?;
        Some(Self {
            stream,
            prefix,
            topic,
            consumer,
            partition,
            mode: CommitMode::parse(mode)?,
        })
    }

    /// Fails if this consumer and one of another topic would lose each other's messages.
    fn check(&self, keys: &Keys, others: &[Self]) -> Result<()> {
        for other in others {
            if other.is_of_topic(keys, &self.topic) {
                continue;
            }
            if self.mode.is_group() && other.has_group(&self.consumer) {
                return Err(other.group_conflict());
            }

            if [self.mode, other.mode].contains(&CommitMode::DeletingGroup) {
                return Err(Error::config(format!(
                    "ack_delete immediate deletes messages before other consumers read them, so this \
                     consumer cannot share {:?} with consumer {:?} of {other}; set ack_delete to \
                     all_groups or none, or delete that consumer",
                    self.stream, other.consumer
                )));
            }
        }

        Ok(())
    }
}

/// Formats the topic.
impl fmt::Display for StreamUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "topic {:?} (key_prefix {:?})", self.topic, self.prefix)
    }
}

/// Returns the consumers of an existing stream.
pub(crate) fn stream_users(client: &mut TopicClient<'_>, stream: &[u8]) -> Result<Vec<StreamUser>> {
    client.run(&read_users(stream))
}

fn read_users(stream: &[u8]) -> Request<Vec<StreamUser>> {
    let stream = stream.to_vec();
    commands::hgetall(Keys::stream_users(&stream)).map(move |all: BTreeMap<Vec<u8>, Vec<u8>>| {
        let users = all.values().filter_map(|value| StreamUser::parse(value));
        users.filter(|u| u.stream.as_bytes() == stream).collect()
    })
}

/// Runs [`StreamUser::check`] for all `users` in one round trip.
fn check_users(client: &mut TopicClient<'_>, users: &[StreamUser]) -> Result<()> {
    let requests = users.iter().map(|user| read_users(user.stream.as_bytes()));
    let others = client.run_all(requests)?;
    let mut pairs = users.iter().zip(&others);
    pairs.try_for_each(|(user, others)| user.check(client.keys, others))
}

/// Writes the entries of all `users` with `command`, in one round trip.
fn store_users(
    client: &mut TopicClient<'_>,
    users: &[StreamUser],
    command: fn(String, (String, String)) -> Request<()>,
) -> Result<()> {
    let writes = users.iter().map(|user| {
        let key = Keys::stream_users(user.stream.as_bytes());
        let request = command(key.clone(), (user.field(), user.encode()));
        (key, request.into_cmd())
    });
    let results = write_each_despite_oom(client.connection, writes, client.timeout())?;
    results.into_iter().try_for_each(|result| result.map(drop))
}

/// Registers a consumer with its topic, and with those of its `streams` that are existing streams.
///
/// # Errors
///
/// See [`register`]. Also fails if the consumer conflicts with one of another topic.
pub(crate) fn register_consumer(
    client: &mut TopicClient<'_>,
    consumer: &str,
    streams: &[impl AsRef<[u8]>],
    mode: CommitMode,
) -> Result<()> {
    let users: Vec<_> = (0..)
        .zip(streams.iter().map(AsRef::as_ref))
        .filter(|(_, stream)| client.keys.is_existing(stream))
        .map(|(partition, stream)| StreamUser {
            stream: String::from_utf8_lossy(stream).into(),
            prefix: client.keys.prefix().into(),
            topic: client.topic.into(),
            consumer: consumer.into(),
            partition,
            mode,
        })
        .collect();
    check_users(client, &users)?;

    // On an existing stream, a group of this name can belong to another application.
    let mut has_group = false;
    if users.is_empty()
        && !mode.is_group()
        && let Some(first) = streams.first()
    {
        let groups = match client.run(&commands::xinfo_groups(first)) {
            Err(e) if e.is_connection_reusable() => Vec::new(), // The lane reports the stream.
            groups => groups?,
        };
        has_group = groups.iter().any(|g| g.name == consumer.as_bytes());
    }

    register(client, consumer, mode, has_group)?;

    // The second check finds a consumer that starts concurrently. `HSET` updates the mode.
    store_users(client, &users, commands::hsetnx)?;
    check_users(client, &users)?;
    store_users(client, &users, commands::hset)
}

/// Removes one consumer of a topic, or all of them, from the topic's existing streams.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn leave_streams(
    client: &mut TopicClient<'_>,
    consumer: Option<&str>,
    streams: &[String],
) -> Result<()> {
    let streams = streams.iter().map(String::as_bytes);
    for stream in streams.filter(|stream| client.keys.is_existing(stream)) {
        for user in stream_users(client, stream)? {
            if user.is_of_topic(client.keys, client.topic)
                && consumer.is_none_or(|name| name == user.consumer)
            {
                client.run(&commands::hdel(Keys::stream_users(stream), user.field()))?;
            }
        }
    }
    Ok(())
}
