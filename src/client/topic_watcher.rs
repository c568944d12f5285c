//! The service that polls the metadata of every active topic.
//!
//! A failed lookup is retried at the next interval. Until then, the last known values apply.
//!
//! Idle topics are polled too, because other clients change the metadata without a notification or a shared version
//! key.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::{Duration, Instant},
};

use super::counters::TopicCounters;
use crate::{
    background::{Round, RoundErrors, Service},
    base::{Deadline, LogThrottle, OutageLog, clock, lock::Mutex, log},
    config::AclRole,
    error::{Error, ErrorKind, Result},
    net::{
        Connection, Pool, Target,
        commands::{self, Work, run_each},
    },
    server::{DurabilityCheck, check_name, find_replicas},
    topic::{
        ServedTopic, Topic, TopicStates, count_streams, has_more_streams, inspect_topic,
        latest::Upkeep,
        read_partition_count, restore_metadata,
        retention::{Check, Janitor, OwnedPartitions, describe_untrimmed},
    },
};

/// A probe looks up 64 keys, so a long pipeline of them would delay other clients.
const MAX_PIPELINED_PROBES: usize = Work::KEY.times(64).per_round_trip();

/// The streams of a topic that this process neither consumes nor publishes to are checked at every nth refresh.
const IDLE_CHECK_PERIOD: u64 = 6;

/// The topic registry is checked at every nth refresh, which is once a minute by default.
const REGISTRY_CHECK_PERIOD: u64 = 12;

/// A surplus connection of a handle is closed after this many refreshes without use, which is ten minutes by default.
/// That outlasts the pauses between bursts. A stall grows every pool of a fleet, so they must shrink eventually.
const SURPLUS_REFRESHES: u32 = 120;

/// How long one round works on a topic's latest messages. The next follows after the same time.
const UPKEEP_TIME: Duration = Duration::from_millis(100);

/// The calls from a client to its consumers, which are in a higher layer.
pub(crate) trait ConsumerHooks: Send + Sync {
    /// Registers the running consumers again whose entries have disappeared.
    fn restore_registrations(&self, round: &mut Round);
    /// Makes the consumers read new partitions and replayed dead letters.
    fn find_new_work(&self, round: &mut Round);
    /// Signals the consumers of `topic` to stop, except live readers. Health reports `cause` until they start again.
    fn fail_topic(&self, topic: &str, cause: &Error);
    /// Returns the partitions that the janitor trims for these consumers.
    fn owned_partitions(&self) -> OwnedPartitions;
    /// Sleeps for `time`. Returns `true` early if the client is stopped.
    fn stopped_within(&self, time: Duration) -> bool;
}

/// Detects new partitions, changed limits, unsafe servers, lost messages, replayed dead letters and deleted topics, and runs the janitor.
pub(super) struct TopicWatcher {
    pub(super) topics: TopicStates<WatchState>,
    /// The server that health reports on while no topic is in use.
    pub(super) target: Arc<Target>,
    pub(super) interval: Duration,
    pub(super) next_refresh: Instant,
    /// The number of refreshes so far.
    pub(super) refreshes: u64,
    pub(super) janitor: Janitor,
    /// The consumers to notify of new partitions and replays.
    pub(super) consumers: Arc<dyn ConsumerHooks>,
    pub(super) counters: TopicCounters,
    /// The connection pools of all handles. Each refresh closes their dead and surplus connections.
    pub(super) handle_pools: Arc<Mutex<Vec<Weak<Pool>>>>,
    pub(super) durability: Arc<DurabilityCheck>,
}

#[derive(Default)]
pub(super) struct WatchState {
    /// Whether this round has already read the known partition count from the metadata.
    is_count_confirmed: bool,
    /// Whether this round has checked every partition for lost messages.
    are_tails_checked: bool,
    unrecorded_throttle: LogThrottle,
    upkeep: Upkeep,
}

type WatchedTopic<'a> = ServedTopic<'a, WatchState>;

impl Service for TopicWatcher {
    const IF_NOT_STARTED: &str = "new partitions will not be detected";

    fn idle_time(&self) -> Duration {
        let next_step = self.janitor.next_step().unwrap_or(self.next_refresh);
        let idle = clock::until(next_step.min(self.next_refresh));
        if self.topics.states().all(|state| state.upkeep.is_done()) {
            idle
        } else {
            idle.min(UPKEEP_TIME)
        }
    }

    fn run_round(&mut self, round: &mut Round, is_woken: bool) {
        // A publisher, a drain or a stop can be waiting for a requested round.
        if !is_woken {
            round.pace(self.interval);
        }

        let topics = self.topics.active().all();
        let mut read_only = self.topics.active().read_only();
        let has_topics = !topics.is_empty() || !read_only.is_empty();

        // One refresh serves all requests, so clear every one of them.
        let mut is_requested = false;
        for topic in topics.into_iter().chain(read_only.clone()) {
            is_requested |= topic.take_refresh_request();
        }
        if !is_requested && clock::now() < self.next_refresh {
            self.update_latest(round);
            self.janitor.run_round(round, Check::Requested);
            return;
        }

        if !has_topics && self.target.outage().is_some() {
            self.probe_server(round);
        }

        let checks_idle = self.refreshes.is_multiple_of(IDLE_CHECK_PERIOD);
        self.refreshes += 1;
        if has_topics || self.target.replica_sets().has_connections() {
            find_replicas(round, &self.target);
            check_name(round, &self.target);
        }
        if self.durability.refresh(round) {
            for topic in self.topics.active().all() {
                topic.limits.invalidate_encoders();
            }
        }
        self.consumers.restore_registrations(round);
        self.refresh_topics(round, checks_idle);
        refresh_read_only(round, &mut read_only);
        if checks_idle {
            self.find_untrimmed(round, &mut read_only);
        }
        self.consumers.find_new_work(round);
        self.update_latest(round);

        let check = if checks_idle {
            Check::All
        } else {
            Check::InUse
        };
        self.janitor.owned = self.consumers.owned_partitions();
        self.janitor.run_round(round, check);
        self.remove_deleted(round);

        let handle_pools = self.handle_pools.lock().clone();
        for pool in handle_pools.iter().filter_map(Weak::upgrade) {
            pool.close_dead();
            pool.shrink(self.interval.saturating_mul(SURPLUS_REFRESHES));
        }
        self.next_refresh = clock::after(self.interval.saturating_sub(round.paused()));
    }

    fn log_failure(&self, failures: &mut OutageLog, e: &Error) {
        log::warn_throttled!(
            failures,
            "topic refresh failed, retrying: {e} (event=background_task_failed){suppressed}"
        );
    }
}

impl TopicWatcher {
    /// Opens a new connection, whose handshake ends an outage. A process that is not ready receives no requests, so
    /// none of its calls would.
    fn probe_server(&self, round: &mut Round) {
        let mut servers = [Arc::clone(&self.target)];
        round.disconnect();
        round.for_each_server(&mut servers, |server| server, |_, _, _| Ok(()));
        round.disconnect();
    }

    /// Refreshes the topics whose metadata has been read before.
    fn refresh_topics(&mut self, round: &mut Round, checks_idle: bool) {
        let timeout = round.timeout();
        self.topics
            .sync(|topic| (topic.count() > 0).then(WatchState::default));
        let mut topics = self.topics.select(|_| true);
        for t in &mut topics {
            t.state.is_count_confirmed = false;
        }

        // Limits come first: restoring lost metadata would otherwise record the defaults.
        round.for_each_server(&mut topics, ServedTopic::server, |c, topics, errors| {
            refresh_limits(c, topics, errors, timeout)
        });
        for ServedTopic { topic, state } in &mut topics {
            // Its consumers would hold the leases of the new streams, and commit the positions of the old ones.
            if let Err(e) = topic.limits.check_layout() {
                self.consumers.fail_topic(&topic.name, &e);
            }
            state.are_tails_checked = topic.tails.check(round, &topic.name);
            if !topic.limits.keeps_latest() {
                state.upkeep = Upkeep::default();
            } else if state.upkeep.is_done() {
                state.upkeep = Upkeep::new(topic.readable());
            }
        }

        // The metadata of a topic with another layout does not describe this client's streams.
        topics.retain(|watched| watched.topic.limits.check_layout().is_ok());

        let checks_registry = self.refreshes.is_multiple_of(REGISTRY_CHECK_PERIOD);
        round.for_each_server(&mut topics, ServedTopic::server, |c, topics, errors| {
            refresh_counts(c, topics, errors, timeout)?;
            find_unrecorded(c, topics, checks_idle, errors, timeout)?;
            if checks_registry {
                let topics: Vec<_> = topics.iter().map(|watched| &*watched.topic).collect();
                Topic::restore_registry(c, &topics, Deadline::after(timeout))?;
            }
            Ok(())
        });
    }

    /// Continues the upkeep of the latest messages. It precedes the janitor, which could trim entries that they lack.
    fn update_latest(&mut self, round: &mut Round) {
        let timeout = round.timeout();
        let mut topics = self.topics.select(|state| !state.upkeep.is_done());
        let failed =
            round.for_each_server(&mut topics, ServedTopic::server, |c, topics, errors| {
                for ServedTopic { topic, state } in topics {
                    let result = state.upkeep.run(
                        &mut topic.client(c, timeout),
                        topic.to_ref(),
                        UPKEEP_TIME,
                    );
                    errors.check(
                        result.map_err(|e| topic.target.advise_with(e, AclRole::KeepLatest)),
                    )?;
                }
                Ok(())
            });
        for watched in failed {
            watched.state.upkeep = Upkeep::default(); // The next refresh starts again.
        }
    }

    /// Checks whether any process trims the tables of live readers. Several readers of a topic share one check.
    fn find_untrimmed(&self, round: &mut Round, read_only: &mut [Arc<Topic>]) {
        let timeout = round.timeout();
        let trimmed_here = self.topics.active().all();
        let mut problems: BTreeMap<_, _> = trimmed_here
            .iter()
            .map(|t| (t.name.clone(), None))
            .collect();
        round.for_each_server(
            read_only,
            |topic| &topic.target,
            |c, topics, errors| {
                for topic in topics {
                    if !problems.contains_key(&topic.name) {
                        let by = Deadline::after(timeout);
                        let problem = describe_untrimmed(
                            &mut topic.client(c, by),
                            topic.to_ref(),
                            topic.readable(),
                        );
                        problems.insert(topic.name.clone(), errors.check(problem)?.flatten());
                    }
                    topic.untrimmed.lock().clone_from(&problems[&topic.name]);
                }
                Ok(())
            },
        );
    }

    /// Removes the counters of the topics that are neither active nor stored.
    fn remove_deleted(&self, round: &mut Round) {
        let active = self.topics.active();
        let timeout = round.timeout();
        let mut unused = self.counters.idle_topics();
        for topic in active.all() {
            unused.remove(&topic.name);
        }

        let mut unused: Vec<_> = unused
            .iter()
            .map(|name| (name, active.server(name)))
            .collect();
        round.for_each_server(
            &mut unused,
            |(_, server)| server,
            |c, unused, _| {
                let keys = unused
                    .iter()
                    .map(|(name, _)| active.keys().topic_meta(name));
                let replies = run_each(c, keys.map(commands::exists), timeout)?;
                for ((name, _), exists) in unused.iter().zip(replies) {
                    // Keep the counters if `EXISTS` is rejected.
                    if matches!(exists, Ok(false)) {
                        self.counters.remove_topic(name);
                    }
                }

                Ok(())
            },
        );
    }
}

/// Counts the partitions of the topics of live readers, and checks that the topics match the settings.
fn refresh_read_only(round: &mut Round, topics: &mut [Arc<Topic>]) {
    let timeout = round.timeout();
    round.for_each_server(
        topics,
        |topic| &topic.target,
        |c, topics, errors| {
            for topic in topics {
                match inspect_topic(
                    &mut topic.client(c, Deadline::after(timeout)),
                    topic.to_ref(),
                ) {
                    Ok((count, _)) => {
                        topic.note_streams(count);
                        topic.warn_of_ignored_partitions(count);
                        topic.set_mismatch(None);
                    }
                    Err(e) if e.kind() == ErrorKind::Config => {
                        topic.set_mismatch(Some(e.message().to_owned()));
                        errors.add(e);
                    }
                    Err(e) => {
                        errors.check::<()>(Err(e))?;
                    }
                }
            }

            Ok(())
        },
    );
}

/// Reloads the retention limits, and the source IDs that are missing or have changed.
fn refresh_limits(
    connection: &mut Connection,
    topics: &mut [WatchedTopic<'_>],
    errors: &mut RoundErrors,
    timeout: Duration,
) -> Result<()> {
    let replies = run_each(
        connection,
        topics.iter().map(|watched| watched.topic.limits.request()),
        timeout,
    )?;
    for (ServedTopic { topic, state }, reply) in topics.iter_mut().zip(replies) {
        let reply = reply.map_err(|e| e.with_operation("read retention limits"));
        if let Some(reply) = errors.check(reply)? {
            let count = topic.count();
            state.is_count_confirmed = reply.partitions == Some(count);
            let applied = topic.limits.apply(
                &mut topic.client(connection, Deadline::after(timeout)),
                count,
                &reply,
            );
            errors.check(applied)?;
            if let Err(e) = topic.limits.check_layout() {
                errors.add(e);
                continue;
            }

            let is_id_current =
                reply.source_id.is_some() && reply.source_id == topic.source_id.get();
            if topic.has_consumer() && !is_id_current {
                errors.check(topic.ensure_source_id(&mut topic.client(connection, timeout)))?;
            }
        }
    }

    Ok(())
}

/// Reads the partition counts that may have changed. Restores the metadata if a count is missing or
/// has decreased.
fn refresh_counts(
    connection: &mut Connection,
    topics: &mut [WatchedTopic<'_>],
    errors: &mut RoundErrors,
    timeout: Duration,
) -> Result<()> {
    let deadline = Deadline::after(timeout);
    let changed: Vec<_> = topics
        .iter_mut()
        .filter(|watched| !watched.state.is_count_confirmed)
        .collect();
    let requests = changed
        .iter()
        .map(|watched| read_partition_count(&watched.topic));
    let replies = run_each(connection, requests, deadline)?;
    for (watched, reply) in changed.into_iter().zip(replies) {
        let reply = reply.map_err(|e| e.with_operation("look up partitions"));
        match errors.check(reply)? {
            None => {}
            Some(Some(count)) if count >= watched.topic.count() => update_count(watched, count),
            Some(_) => match restore(connection, watched, deadline) {
                Err(e) if e.kind() == ErrorKind::Config => errors.add(e),
                restored => {
                    errors.check(restored)?;
                }
            },
        }
    }

    Ok(())
}

/// Restores metadata that is missing or has too few partitions.
fn restore(
    connection: &mut Connection,
    watched: &mut WatchedTopic<'_>,
    deadline: Deadline,
) -> Result<()> {
    // Only the check distinguishes a deleted topic from a topic that a restart lost.
    if watched.state.are_tails_checked {
        watched.topic.tails.clear();
    }
    let known = watched.topic.count();
    let has_consumer = watched.topic.has_consumer();
    let count = restore_metadata(
        &mut watched.topic.client(connection, deadline),
        watched.topic.to_ref(),
        known,
        has_consumer,
    )?;
    update_count(watched, count);
    watched.topic.register_again(connection, deadline)
}

/// Checks each topic for streams beyond its recorded partition count, and warns while there are any.
fn find_unrecorded(
    connection: &mut Connection,
    topics: &mut [WatchedTopic<'_>],
    checks_idle: bool,
    errors: &mut RoundErrors,
    timeout: Duration,
) -> Result<()> {
    let is_in_cluster = connection.is_in_cluster();
    let can_have_more = |Topic { settings, .. }: &Topic| {
        !settings.has_existing_streams() && (settings.co_locate_partitions || !is_in_cluster)
    };
    let is_due = |topic: &Topic| (checks_idle || topic.has_consumer()) && can_have_more(topic);
    let mut topics: Vec<_> = topics
        .iter_mut()
        .filter(|watched| is_due(&watched.topic))
        .collect();
    for chunk in topics.chunks_mut(MAX_PIPELINED_PROBES) {
        let probes = chunk
            .iter()
            .map(|watched| &watched.topic)
            .map(|topic| has_more_streams(|p| topic.stream(p), topic.readable()));
        let replies = run_each(connection, probes, timeout)?;
        for (watched, has_more) in chunk.iter_mut().zip(replies) {
            let topic = &watched.topic;
            let deadline = Deadline::after(timeout);
            let has_more = has_more.map_err(|e| e.with_operation("look up partitions"));
            if errors.check(has_more)? == Some(true) {
                let streams = count_streams(
                    &mut topic.client(connection, deadline),
                    |p| topic.stream(p),
                    topic.readable(),
                );
                topic.note_streams(errors.check(streams)?.unwrap_or(0));
            }

            let streams = topic.readable();
            let recorded = topic.count();
            if streams > recorded {
                log::warn_throttled!(
                    watched.state.unrecorded_throttle,
                    "found streams beyond the recorded partition count; consumers read them, but publishers disagree \
                     on the partition of a key (event=unrecorded_partitions topic={} recorded={recorded} \
                     streams={streams}); record their number with `streamlane topics grow`{suppressed}",
                    topic.name
                );
            }
        }
    }

    Ok(())
}

fn update_count(watched: &mut WatchedTopic<'_>, n: u32) {
    let ServedTopic { topic, state } = watched;
    if topic.settings.has_existing_streams() {
        if n > topic.count() && state.unrecorded_throttle.permit().is_some() {
            log::warn!(
                "the topic has streams that this process does not read (event=stream_keys_outdated topic={} \
                 partitions={n}); add them to stream_keys and restart",
                topic.name
            );
        }
        return;
    }

    let before = topic.update(n);
    if before < n {
        log::info!(
            "topic has grown from {before} to {n} partitions (topic={})",
            topic.name
        );
    }
}
