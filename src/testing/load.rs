//! Tracks whether the double of a live reader is loaded.

use std::{collections::BTreeMap, iter, mem, time::Instant};

use super::{
    message::TestMessage,
    publisher::MemoryPublisher,
    report::{DeliveryReport, Disposition},
};
use crate::{
    base::{Escaped, clock},
    client::ConsumerEnv,
    config::StartFrom,
    error::{Error, ErrorKind, Result},
    topic::latest::not_kept_error,
    wire::{StreamId, topic::DEFAULT_PARTITIONS},
};

/// The progress of a live reader.
#[derive(Default)]
pub(super) struct Load {
    is_latest: bool,
    /// Whether the next delivery is the load.
    awaits_delivery: bool,
    /// The topic, and the ID up to which it was read.
    source: Option<(MemoryPublisher, StreamId)>,
    /// The messages that were neither processed nor skipped, by ID and partition.
    unprocessed: BTreeMap<(StreamId, u32), Unprocessed>,
    /// Why the load lacks a message.
    problem: Option<String>,
    /// The description of each key's latest message that has failed.
    failed: BTreeMap<Vec<u8>, String>,
    /// The last time at which the reader is known to have had every message.
    current_at: Option<Instant>,
    /// Whether that time was queried before.
    tracks_time: bool,
}

struct Unprocessed {
    message: TestMessage,
    is_in_load: bool,
    /// The result of its last call, or `Pending`.
    disposition: Disposition,
}

impl Load {
    /// For a reader whose load is its first delivery.
    pub(super) fn new(env: &ConsumerEnv) -> Self {
        let settings = &env.settings;
        Self {
            is_latest: settings.start_from == StartFrom::LatestPerKey,
            awaits_delivery: settings.start_after.is_some()
                || settings.start_from != StartFrom::Now,
            ..Self::default()
        }
    }

    /// For a reader that starts on `topic` now. Fails if a real reader would.
    pub(super) fn of_topic(env: &ConsumerEnv, topic: &MemoryPublisher) -> Result<Self> {
        let mut load = Self::new(env);
        let partitions = env.topic_settings.partitions.unwrap_or(DEFAULT_PARTITIONS);
        let ids = env.settings.start_after.as_deref();
        if load.is_latest && !env.topic_settings.keep_latest {
            return Err(not_kept_error(&env.key_names, &env.topic));
        }
        let last = ids.and_then(|ids| ids.iter().rposition(|id| *id != StreamId::MIN));
        if let Some(given) = last.map(|i| i + 1).filter(|n| *n > partitions as usize) {
            let topic = &env.topic;
            return Err(Error::config(format!(
                "start_after has {given} IDs, but topic {topic:?} has {partitions} partitions"
            )));
        }

        let start = |partition: u32| match (ids, env.settings.start_from) {
            (Some(ids), _) => ids
                .get(partition as usize)
                .copied()
                .unwrap_or(StreamId::MIN),
            (None, StartFrom::Timestamp(time)) => StreamId::starting_at(time).before(),
            (None, StartFrom::Now) => StreamId::MAX,
            (None, StartFrom::Beginning | StartFrom::LatestPerKey) => StreamId::MIN,
        };
        let (mut messages, end) = topic.read_after(StreamId::MIN, load.is_latest);
        if load.is_latest {
            let newest: BTreeMap<_, _> = messages.iter().map(|m| (key_of(m), id_of(m))).collect();
            messages.retain(|m| newest[&key_of(m)] == id_of(m) && !m.message().is_deletion());
        } else {
            // Like Redis, this knows only the oldest retained ID.
            let mut trimmed = topic.trimmed_ends().into_iter();
            let incomplete = trimmed.find(|(partition, last_trimmed)| {
                let oldest = messages
                    .iter()
                    .find(|m| m.message().partition() == *partition);
                oldest.map_or(*last_trimmed, id_of) > start(*partition)
            });
            load.problem = incomplete.map(|(p, _)| format!("partition {p} was trimmed"));
            messages.retain(|m| id_of(m) > start(m.message().partition()));
        }

        load.awaits_delivery = false;
        load.source = Some((topic.clone(), end));
        load.add(messages, true);
        Ok(load)
    }

    fn add(&mut self, messages: Vec<TestMessage>, is_in_load: bool) {
        for message in messages {
            let place = place_of(&message);
            self.unprocessed.entry(place).or_insert(Unprocessed {
                message,
                is_in_load,
                disposition: Disposition::Pending,
            });
        }
    }

    /// Returns the messages that keep the reader from being loaded. With the latest messages, any failed one does.
    fn obstacles(&self) -> impl Iterator<Item = &Unprocessed> {
        let is_obstacle = |m: &&Unprocessed| {
            m.is_in_load || self.is_latest && m.disposition != Disposition::Pending
        };
        self.unprocessed.values().filter(is_obstacle)
    }

    /// Returns the messages to deliver in order to become loaded.
    pub(super) fn backlog(&mut self) -> Vec<TestMessage> {
        self.read_source();
        self.obstacles().map(|m| m.message.clone()).collect()
    }

    /// Returns all messages of the topic to deliver, or `None` without a topic.
    pub(super) fn published(&mut self) -> Option<Vec<TestMessage>> {
        self.source.as_ref()?;
        self.read_source();
        Some(
            self.unprocessed
                .values()
                .map(|m| m.message.clone())
                .collect(),
        )
    }

    fn read_source(&mut self) {
        let Some((topic, position)) = &mut self.source else {
            return;
        };
        let (messages, end) = topic.read_after(*position, self.is_latest);
        *position = end;
        self.add(messages, false);

        // A later message for its key replaces a latest message that blocks the load.
        let is_blocked = |m: &&Unprocessed| {
            self.is_latest && m.is_in_load && m.disposition == Disposition::Blocked
        };
        let blocked = self.unprocessed.values().filter(is_blocked);
        let mut blocked: BTreeMap<_, _> = blocked
            .map(|m| (key_of(&m.message), place_of(&m.message)))
            .collect();
        let mut replaced = Vec::new();
        for later in self.unprocessed.values_mut().filter(|m| !m.is_in_load) {
            if let Some(place) = blocked.remove(&key_of(&later.message)) {
                later.is_in_load = true;
                replaced.push(place);
            }
        }
        self.unprocessed
            .retain(|place, _| !replaced.contains(place));
    }

    /// Records the result of a delivery.
    pub(super) fn record(&mut self, messages: &[TestMessage], reports: &[DeliveryReport]) {
        if mem::take(&mut self.awaits_delivery) {
            self.add(messages.to_vec(), true);
        }

        let mut settled = BTreeMap::new();
        for (message, report) in iter::zip(messages, reports) {
            let (place, key, disposition) =
                (place_of(message), key_of(message), report.disposition);
            match disposition {
                Disposition::Pending => continue,
                Disposition::Blocked
                | Disposition::PartitionStopped
                | Disposition::ConsumerFailed => {
                    self.add(vec![message.clone()], false);
                    self.unprocessed
                        .entry(place)
                        .and_modify(|m| m.disposition = disposition);
                    continue;
                }
                _ => {}
            }

            let is_in_load = self
                .unprocessed
                .remove(&place)
                .is_some_and(|m| m.is_in_load);
            let failure = (disposition == Disposition::Skipped).then(|| {
                let ((id, partition), cause) = (place, report.errors.last());
                format!(
                    "message {id} in partition {partition} failed: {}",
                    Escaped(cause.map_or("", String::as_str))
                )
            });
            if self.is_latest && !key.is_empty() {
                settled.insert(key.clone(), place);
                match failure {
                    Some(failure) => self.failed.insert(key, failure),
                    None => self.failed.remove(&key),
                };
            } else if is_in_load {
                self.problem = self.problem.take().or(failure);
            }
        }

        // A reader never receives an older message for a key after a newer one.
        self.unprocessed
            .retain(|place, m| settled.get(&key_of(&m.message)) < Some(place));
        self.update_current_at();
    }

    /// Has the results of `Consumer::is_loaded`.
    pub(super) fn check(&self) -> Result<bool> {
        let has_stopped = |m: &&Unprocessed| {
            !matches!(m.disposition, Disposition::Pending | Disposition::Blocked)
        };
        if let Some(stopped) = self.obstacles().find(has_stopped) {
            let (id, partition) = place_of(&stopped.message);
            let message = format!("partition {partition} has stopped at message {id}");
            return Err(Error::new(ErrorKind::Stopped, "load", message));
        }
        if self.awaits_delivery || self.obstacles().next().is_some() {
            return Ok(false);
        }

        match self.problem.iter().chain(self.failed.values()).next() {
            Some(problem) => Err(Error::new(ErrorKind::Incomplete, "load", problem.clone())),
            None => Ok(true),
        }
    }

    pub(super) fn is_latest(&self) -> bool {
        self.is_latest
    }

    /// Has the results of `Consumer::current_as_of`.
    pub(super) fn current_as_of(&mut self) -> Option<Instant> {
        let was_tracking = mem::replace(&mut self.tracks_time, true);
        self.update_current_at();
        self.current_at
            .filter(|_| was_tracking && matches!(self.check(), Ok(true)))
    }

    fn update_current_at(&mut self) {
        let now = clock::now();
        let has_unread = |(topic, position): &(MemoryPublisher, _)| {
            topic.read_after(*position, true).1 > *position
        };
        if self.tracks_time
            && self.unprocessed.is_empty()
            && !self.source.as_ref().is_some_and(has_unread)
        {
            self.current_at = Some(now);
        }
    }
}

fn place_of(message: &TestMessage) -> (StreamId, u32) {
    (id_of(message), message.message().partition())
}

fn id_of(message: &TestMessage) -> StreamId {
    message.message().id()
}

fn key_of(message: &TestMessage) -> Vec<u8> {
    message.message().key().as_bytes().to_vec()
}
