//! Status, metrics and health accessors of `Streams`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use super::{Consumers, Streams, WeakStreams};
use crate::{
    assignment::Ownership,
    config::Settings,
    consumer::Supervisor,
    health::{
        Health, HealthContext, PartitionStatus, SampleSource, SampleTarget, Sampler, SamplerConfig,
        evaluate, liveness_failures,
    },
    metrics::{Metrics, MetricsSnapshot, MetricsSource, PublishStats, TopicSnapshot, TrimStats},
    wire::client_name,
};

/// Creates the sampler that measures the lag of this process's consumers.
pub(super) fn sampler(settings: &Settings, pod: &str, consumers: &Arc<Consumers>) -> Sampler {
    let config = SamplerConfig {
        client_name: client_name(&["streams-sampler", pod]),
        interval: settings.sample_interval,
        timeout: settings.connect_timeout,
    };
    Sampler::new(config, LocalConsumers(Arc::clone(consumers)))
}

/// The consumers that run in this process.
struct LocalConsumers(Arc<Consumers>);

impl LocalConsumers {
    fn all(&self) -> Vec<Arc<Supervisor>> {
        let consumers = self.0.lock();
        consumers.iter().filter_map(Weak::upgrade).collect()
    }
}

impl SampleSource for LocalConsumers {
    fn record_progress(&self) {
        self.all().iter().for_each(|c| c.sample_progress());
    }

    fn targets(&self) -> Vec<SampleTarget> {
        self.all().iter().flat_map(|c| c.sample_targets()).collect()
    }
}

impl Streams {
    /// Returns this client's publish counters for each topic.
    pub fn publish_stats(&self) -> Vec<PublishStats> {
        let published = self.inner.counters.published.lock();
        published.iter().map(|(topic, c)| c.status(topic)).collect()
    }

    /// Returns the number of messages this client has deleted, by topic and partition.
    ///
    /// Covers the background trimmer (`BackgroundTrimIntervalSeconds`) and
    /// [`AckDelete`](crate::config::AckDelete). Excludes trimming to `MaxLen` on publish, which Redis does
    /// not report.
    pub fn trim_stats(&self) -> Vec<TrimStats> {
        self.inner.counters.trims.snapshot()
    }

    /// Returns the status of each partition of every consumer that this client started and that has
    /// not been dropped.
    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.running()
            .iter()
            .flat_map(|c| c.statuses().collect::<Vec<_>>())
            .collect()
    }

    /// Returns the partition owners of this client's consumers as of the last lease renewal. Does
    /// not contact Redis.
    pub fn ownership(&self) -> Vec<Ownership> {
        self.running().iter().map(|c| c.ownership()).collect()
    }

    /// Returns a handle to this client's metrics. Reading them never contacts Redis.
    pub fn metrics(&self) -> Metrics {
        Metrics::new(Arc::new(self.downgrade()))
    }

    /// Evaluates the health of this client's consumers and publishers.
    ///
    /// Uses in-memory state only: it does not contact Redis and holds locks only briefly.
    pub fn health(&self) -> Health {
        let consumers = self.running();
        // In a cluster, only nodes that store topics in use affect health.
        let mut targets: Vec<_> = consumers.iter().map(|c| Arc::clone(c.target())).collect();
        targets.extend(
            self.inner
                .counters
                .published
                .lock()
                .keys()
                .map(|t| self.topic_target(t)),
        );
        if targets.is_empty() {
            targets.push(Arc::clone(&self.inner.target));
        }
        let context = HealthContext {
            ownership: consumers.iter().map(|c| c.ownership()).collect(),
            connection_error: targets.iter().find_map(|home| home.outage()),
            publish_failures: self.publish_failures(),
            consumers: consumers.len(),
            consumers_started: consumers.iter().filter(|c| c.is_started()).count(),
            liveness_failures: liveness_failures(consumers.iter().flat_map(|c| c.liveness())),
        };
        evaluate(&self.partitions(), &context)
    }

    fn publish_failures(&self) -> Vec<(String, String)> {
        let published = self.inner.counters.published.lock();
        published
            .iter()
            .filter_map(|(topic, counts)| Some((topic.clone(), counts.failure()?)))
            .collect()
    }
}

impl MetricsSource for WeakStreams {
    fn snapshot(&self) -> Option<MetricsSnapshot> {
        let streams = self.upgrade()?;
        let buffered: Vec<String> = {
            let open = streams.inner.buffered.lock();
            let open = open.iter().filter(|(_, q)| Weak::strong_count(q) > 0);
            open.map(|(topic, _)| topic.clone()).collect()
        };
        let topics = streams.publish_stats().into_iter();
        // If two consumers share a name, the earlier one has stopped, so keep the later.
        let mut consumers = BTreeMap::new();
        for running in streams.running() {
            let snapshot = running.snapshot();
            consumers.insert(
                (Arc::clone(&snapshot.topic), Arc::clone(&snapshot.name)),
                snapshot,
            );
        }
        Some(MetricsSnapshot {
            topics: topics
                .map(|published| TopicSnapshot {
                    has_queue: buffered.contains(&published.topic),
                    published,
                })
                .collect(),
            consumers: consumers.into_values().collect(),
            dead_letters: streams.inner.counters.dead_letters.snapshot(),
            trimmed: streams.trim_stats(),
        })
    }
}
