//! What the topic watcher does for the consumers of its client.

use std::time::Duration;

use super::{registrations::restore_registrations, set::ConsumerSet};
use crate::{
    background::Round,
    client::ConsumerHooks,
    consumer::supervisor::requests,
    error::Error,
    net::commands::{self, run_each},
    topic::retention::OwnedPartitions,
};

impl ConsumerHooks for ConsumerSet {
    fn restore_registrations(&self, round: &mut Round) {
        restore_registrations(round, self);
    }

    fn find_new_work(&self, round: &mut Round) {
        add_partitions(round, self);
        find_replays(round, self);
    }

    fn fail_topic(&self, topic: &str, cause: &Error) {
        self.fail_topic(topic, cause);
    }

    fn owned_partitions(&self) -> OwnedPartitions {
        let mut owned = OwnedPartitions::new();
        for consumer in self.all() {
            if let Some(env) = consumer.state().env_if_running() {
                let partitions = owned.entry(env.topic.to_string()).or_default();
                if !env.cleanup.is_delegated() {
                    let lanes = consumer.state().partitions();
                    partitions.extend(lanes.iter().filter_map(|lane| lane.partition.partition()));
                }
            }
        }
        owned
    }

    fn stopped_within(&self, time: Duration) -> bool {
        self.stopped_within(time)
    }
}

/// Makes consumers pick up new partitions.
fn add_partitions(round: &mut Round, set: &ConsumerSet) {
    let mut consumers = set.all();
    let timeout = round.timeout();
    consumers.retain(|consumer| !consumer.new_partitions().is_empty());
    round.for_each_server(
        &mut consumers,
        |consumer| &consumer.state().env.target,
        |c, consumers, errors| {
            for consumer in consumers {
                errors.check(requests::add_partitions(consumer, c, timeout))?;
            }
            Ok(())
        },
    );
}

/// Notifies the ordered consumers for which replayed dead letters are waiting.
fn find_replays(round: &mut Round, set: &ConsumerSet) {
    let consumers = set.all();
    let timeout = round.timeout();
    let streams = consumers
        .iter()
        .filter_map(|c| Some((c, requests::replay_stream(c)?)));
    round.for_each_server(
        &mut streams.collect::<Vec<_>>(),
        |(consumer, _)| &consumer.state().env.target,
        |c, streams, errors| {
            let requests = streams.iter().map(|&(_, key)| commands::xlen(key));
            let lengths = run_each(c, requests, timeout)?;
            for ((consumer, key), length) in streams.iter().zip(lengths) {
                let length = errors.check(length.map_err(|e| e.with_key(key)))?;
                requests::set_has_replays(consumer, length > Some(0));
            }
            Ok(())
        },
    );
}
