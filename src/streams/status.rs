//! Status, metrics and health accessors of `Streams`.

use std::{collections::BTreeMap, sync::Arc};

use super::Streams;
use crate::{
    consumer::ConsumerState,
    health::{
        Cause, Health, HealthContext, PartitionStatus, Problem, Status, earlier_losses, evaluate,
    },
    metrics::{Metrics, MetricsSnapshot, PublishStats, RequestCounts, TopicSnapshot, TrimStats},
    net::TopologyProblem,
    topic::{Measurement, Ownership, Topic},
};

impl Streams {
    /// Returns this client's publish counters for each topic.
    pub fn publish_stats(&self) -> Vec<PublishStats> {
        let published = self.context.counters.published.lock();
        published.iter().map(|(topic, c)| c.status(topic)).collect()
    }

    /// Returns the number of messages this client has deleted, by topic and partition.
    ///
    /// Covers background trimming by age, length and memory, [`AckDelete`](crate::config::AckDelete) and `Admin::trim`.
    /// Excludes trimming to `max_len` on publish, which Redis does not report.
    pub fn trim_stats(&self) -> Vec<TrimStats> {
        self.context.counters.trims.snapshot()
    }

    /// Returns the status of each partition of every consumer that this client started and that has
    /// not been dropped.
    pub fn partitions(&self) -> Vec<PartitionStatus> {
        self.map_consumers(ConsumerState::partitions).concat()
    }

    /// Returns the partition owners of this client's consumers as of the last lease renewal. Does
    /// not contact Redis.
    pub fn ownership(&self) -> Vec<Ownership> {
        self.map_consumers(ConsumerState::ownership)
    }

    /// Returns a handle to this client's metrics. Reading them never contacts Redis.
    pub fn metrics(&self) -> Metrics {
        let weak = self.downgrade();
        Metrics::new(Arc::new(move || Some(weak.upgrade()?.snapshot())))
    }

    /// Evaluates the health of this client's consumers and publishers.
    ///
    /// Uses in-memory state only: it does not contact Redis and holds locks only briefly.
    pub fn health(&self) -> Health {
        // Read the starts first, so that a consumer that finishes starting is in one of the lists.
        let not_running = self.consumers.set.not_running();
        let consumers = self.consumers.set.all();
        let statuses = || consumers.iter().map(|c| c.state());

        // In a cluster, only nodes that store topics in use affect health.
        let mut targets: Vec<_> = statuses().flat_map(ConsumerState::servers).collect();
        let mut problems = not_running.problems;
        problems.extend(statuses().filter_map(ConsumerState::load_problem));
        let refusals = self.context.setups.refusals();
        for (topic, counts) in &*self.context.counters.published.lock() {
            targets.push(self.context.topics.server(topic));
            if !self.context.settings.topic(topic).co_locate_partitions {
                targets.extend(self.context.target.nodes());
            }

            let setup_failure = || {
                let e = refusals.get(topic)?;
                Some((Cause::of_publish(e), e.to_string()))
            };
            if let Some((cause, error)) = counts.failure().or_else(setup_failure) {
                let reason = format!("publishing to {topic} is failing: {error}");
                problems.push(Problem::new(Status::Degraded, cause, reason).with_subject(topic));
            }

            if let Some(requests) = counts.requests.get().and_then(RequestCounts::check_answers) {
                let reason = format!("{topic}: {requests}");
                let problem = Problem::new(Status::Degraded, Cause::Unanswered, reason);
                problems.push(problem.with_subject(topic));
            }
        }

        for refusal in self.context.durability.problems() {
            let reason = format!("writes are refused on {refusal}");
            problems.push(Problem::new(Status::Degraded, Cause::Misconfigured, reason));
        }

        let topics = &self.context.topics;
        for topic in topics.all().iter().chain(&topics.read_only()) {
            let mismatch = topic.limits.check_layout().err();
            let mismatch = mismatch.map(|e| e.message().to_owned());
            if let Some(risk) = mismatch.or_else(|| topic.limits.loss_risk()) {
                let problem = Problem::new(Status::Degraded, Cause::Misconfigured, risk);
                problems.push(problem.with_subject(&topic.name));
            }
            if let Some(loss) = topic.tails.recent_loss() {
                let problem = Problem::new(Status::Degraded, Cause::Lost, loss);
                problems.push(problem.with_subject(&topic.name));
            }
        }

        // Each live reader has its own copy of a topic.
        let untrimmed =
            |topic: &Arc<Topic>| Some((topic.name.clone(), topic.untrimmed.lock().clone()?));
        let untrimmed: BTreeMap<_, _> = topics.read_only().iter().filter_map(untrimmed).collect();
        for (topic, reason) in untrimmed {
            let problem = Problem::new(Status::Degraded, Cause::Misconfigured, reason);
            problems.push(problem.with_subject(&topic));
        }

        let partitions = self.partitions();
        for totals in statuses().flat_map(ConsumerState::event_totals) {
            problems.extend(earlier_losses(&totals, &partitions));
        }

        if targets.is_empty() {
            let target = &self.context.target;
            targets.push(Arc::clone(target));

            // The watcher finds the end of an outage, but a client without handles has not started it.
            if target.outage().is_some() && !target.process().is_forked() {
                self.context.start_watcher();
            }
        }

        // The open connections work, so the process stays ready. A lane that has none reports that itself.
        if let Some(refusal) = targets.iter().find_map(|target| target.refusal()) {
            problems.push(Problem::new(Status::Degraded, Cause::Refused, refusal));
        }

        let threads = consumers.iter().flat_map(|c| c.liveness_failures());
        let (primary_conflict, sentinel_error) = match self.context.target.topology_problem() {
            Some(TopologyProblem::MultiplePrimaries(conflict)) => (Some(conflict), None),
            Some(TopologyProblem::SentinelsDown(error)) => (None, Some(error)),
            None => (None, None),
        };

        // A server that pauses writes accepts connections, and each of them ends its outage.
        let commit_timeout = || {
            let error = statuses().find_map(ConsumerState::commit_timeout)?;
            Some(error.to_string())
        };

        let (write_rejection, ping_error) = match self.consumers.set.ping_error() {
            Some(e) if Cause::of_rejection(&e).is_some() => (Some(e.to_string()), None),
            other => (None, other.map(|e| e.to_string())),
        };

        // A service can start and stop a live reader for each of its clients.
        let is_stopped = self.consumers.set.stops() > 0;
        let counted = || statuses().filter(|c| is_stopped || !c.env.is_live());

        let outage = targets
            .iter()
            .find_map(|target| target.outage())
            .or(ping_error);
        let primaries = self.context.target.tracked_primaries();
        let context = HealthContext {
            primary_conflict,
            sentinel_error,
            ownership: statuses().map(ConsumerState::ownership).collect(),
            connection_error: outage.or_else(commit_timeout),
            write_rejection,
            problems,
            backlogs: self.backlogs().map(|m| m.backlog).collect(),
            replicas: primaries.iter().map(|(_, set)| set.status()).collect(),
            consumers: counted().count(),
            consumers_started: counted().filter(|c| c.is_started()).count(),
            liveness_failures: threads.chain(not_running.liveness_failures).collect(),
            ..not_running
        };
        evaluate(&partitions, &context)
    }

    fn backlogs(&self) -> impl Iterator<Item = Measurement> {
        self.context
            .topics
            .all()
            .into_iter()
            .flat_map(|topic| topic.backlogs())
    }

    fn map_consumers<T>(&self, f: impl Fn(&ConsumerState) -> T) -> Vec<T> {
        let consumers = self.consumers.set.all();
        consumers.iter().map(|c| f(c.state())).collect()
    }

    fn snapshot(&self) -> MetricsSnapshot {
        let buffered = self.publishers.buffered.topics();
        let topics = self
            .context
            .counters
            .published
            .lock()
            .iter()
            .map(|(topic, counts)| TopicSnapshot {
                published: counts.status(topic),
                durations: counts.durations.snapshot(),
                has_queue: buffered.contains(topic),
                requests: counts.requests.get().map(RequestCounts::snapshot),
            })
            .collect();

        // If two consumers share a name, the earlier one has stopped, so keep the later.
        let mut consumers = BTreeMap::new();
        for snapshot in self.map_consumers(ConsumerState::metrics) {
            consumers.insert((snapshot.topic.clone(), snapshot.name.clone()), snapshot);
        }

        let Health {
            problems, replicas, ..
        } = self.health();
        let count = |cause: &Cause| {
            (
                *cause,
                problems.iter().filter(|r| r.cause == *cause).count(),
            )
        };
        let causes = Cause::ALL.iter().filter(|cause| **cause != Cause::Healthy);
        MetricsSnapshot {
            problems: causes.map(count).collect(),
            replicas,
            topics,
            consumers: consumers.into_values().collect(),
            dead_letters: self.context.counters.dead_letters.snapshot(),
            trimmed: self.trim_stats(),
            backlogs: self.backlogs().map(|m| m.backlog).collect(),
        }
    }
}
