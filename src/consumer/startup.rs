//! Consumer startup: validates settings, creates the topic and resolves start positions.

use std::{sync::Arc, time::Duration};

use super::{
    group::{
        GroupContext, GroupKeys, GroupLanes, GroupStart, GroupState, check_shared_group,
        create_groups, member_name,
    },
    handle::Consumer,
    lane::{
        BackoffFn, Classify, GapHook, GroupIdentity, HandlerFactory, LaneConfig, LaneSpecFactory,
        ReadConfig, ReadHistories, RebalanceHooks, RetryConfig, Semaphore, traced,
    },
    lane_set::{FailHook, LaneResources, LaneSet},
    name_guard::NameGuard,
    ordered::{
        CommittedPosition, OrderedConfig, PoisonConfig, PositionStore, Resets, StartContext,
        StartPoint, resolve,
    },
    state::ConsumerState,
    supervisor::Supervisor,
};
use crate::{
    assignment::{AssignmentConfig, Assignor, ConflictConfig, InstanceSlot, Lease, StaticAssignor},
    config::{
        ConsumerSettings, Delivery, Instances, OnError, Persist, ReadMode, Settings, StartFrom,
        TopicSettings,
    },
    context::{Context, env_var},
    error::{Error, ErrorKind, Result},
    message::{ArenaPool, Filter},
    net::Connection,
    position::PositionTable,
    runtime::{Deadline, fence::Fence, log},
    topic::{
        ClientRole, CommitMode, Topic, TopicRef, count_streams, ensure_topic, register_consumer,
        warn_of_stream_with_topic_name,
    },
    wire::{LeaseHolder, StreamId, check_consumer, check_topic},
};

/// The user's callbacks, other than the handler.
#[derive(Default)]
pub(super) struct Hooks {
    pub(super) classify: Option<Classify>,
    pub(super) backoff: Option<BackoffFn>,
    pub(super) on_lane_start: Option<Arc<dyn Fn(u32) + Send + Sync>>,
    pub(super) on_gap: Option<GapHook>,
    pub(super) on_fail: Option<FailHook>,
    pub(super) rebalance: RebalanceHooks,
}

/// Starts a consumer. Steps that need Redis are retried while the server is not ready.
pub(super) fn start(
    context: &Arc<Context>,
    entry: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: Hooks,
) -> Result<Consumer> {
    let settings = validate(&context.settings, entry, &hooks)?;
    let (topic, consumer) = (&*entry.topic, &*context.settings.name_of(entry));
    let name_guard = NameGuard::acquire(context, topic, consumer)?;
    context.consumers.track_start((topic, consumer), || {
        start_validated(context, entry, settings, handler, hooks, name_guard)
    })
}

fn start_validated(
    context: &Arc<Context>,
    entry: &ConsumerSettings,
    settings: ConsumerSettings,
    handler: HandlerFactory,
    hooks: Hooks,
    name_guard: NameGuard,
) -> Result<Consumer> {
    let (topic, consumer) = (&*entry.topic, &*context.settings.name_of(entry));
    let startup = Startup {
        context,
        settings: &settings,
        topic_settings: context.settings.topic(topic),
        consumer,
        timeout: context.settings.connect_timeout,
    };
    let partitions = context.watch_topic(topic, &startup.topic_settings);
    context.expire_dead_letters(&partitions, consumer, settings.dead_letters_max_age);
    let mut store = PositionStore::new(&context.keys, topic, consumer, context.instance);
    let assignor = startup.assignor();
    let is_queue = settings.delivery.is_queue();
    let group = is_queue.then(|| startup.group(&assignor));
    let group = group.transpose()?.map(Arc::new);
    let target = context.consumer_target(entry);
    let with_acl_rules = |e| context.with_consumer_acl_rules(e, entry);
    let (recorded, starts) = context
        .retry_until_ready(&target, |c| {
            let (recorded, streams) = startup.join_topic(c, &partitions)?;
            let starts = match &group {
                None => startup.resolve_start_positions(c, &streams, &mut store)?,
                Some(group) => create_groups(group, c, &streams)?,
            };
            Ok((recorded, starts))
        })
        .map_err(with_acl_rules)?;
    partitions.update_and_notify(recorded);
    partitions.note_streams(starts.len() as u32);

    let store = store.with_assignor(&assignor);
    let resets = Arc::new(Resets::default());
    let histories = Arc::new(ReadHistories::new(Arc::clone(&partitions.tails)));
    let member = group.as_ref().map(|group| group.member.clone());
    let config = lane_config(
        context,
        &settings,
        handler,
        &hooks,
        member,
        assignor.fence(),
    );
    let counters = Arc::clone(&config.counters);
    // The member name identifies this run of the process in CLIENT LIST.
    let pod = group.as_ref().map_or(&*context.pod, |g| &g.member.name);
    let lanes = LaneSet::new(LaneResources {
        config: Arc::new(config),
        ordered: OrderedConfig {
            store: store.clone(),
            resets: Arc::clone(&resets),
            poison: PoisonConfig::from_settings(&settings),
            trims: Arc::clone(&context.counters.trims),
        },
        retries: group.as_ref().map(|group| group.keys.retries.clone()),
        sample_interval: context.settings.sample_interval,
        specs: LaneSpecFactory {
            topic: topic.into(),
            consumer: consumer.into(),
            keys: context.keys.clone(),
            co_located: startup.topic_settings.co_locate_partitions,
            pod: pod.to_owned(),
            histories: Arc::clone(&histories),
        },
        on_fail: hooks.on_fail,
        consumers: Arc::clone(&context.consumers),
    });
    let state = ConsumerState {
        topic: topic.into(),
        name: consumer.into(),
        settings,
        target,
        partition_count: partitions,
        table: Arc::new(PositionTable::new(starts.len() as u32)),
        lanes,
        histories,
        group,
        assignor,
        counters,
    };
    let supervisor = Supervisor::new(state, resets, starts, name_guard);
    // If a thread fails to start, dropping the handle stops the others.
    let handle = Consumer::new(Arc::clone(&supervisor), Arc::clone(context));
    supervisor.start(context, store).map_err(with_acl_rules)?;
    Ok(handle)
}

/// Validates like [`start`] and describes the consumer's lanes, without connecting.
#[cfg(feature = "testing")]
pub(super) fn describe_lanes(
    context: &Context,
    entry: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: &Hooks,
) -> Result<(LaneConfig, LaneSpecFactory)> {
    let settings = validate(&context.settings, entry, hooks)?;
    let (topic, consumer) = (&*entry.topic, &*context.settings.name_of(&settings));
    let member = settings.delivery.is_queue().then(|| GroupIdentity {
        group: consumer.into(),
        name: context.pod.as_str().into(),
    });
    let specs = LaneSpecFactory {
        topic: topic.into(),
        consumer: consumer.into(),
        keys: context.keys.clone(),
        co_located: true,
        histories: Arc::default(),
        pod: context.pod.clone(),
    };
    let fence = Arc::new(Fence::never_expiring());
    let mut config = lane_config(context, &settings, handler, hooks, member, fence);
    config.has_workers = false; // The caller runs the handler on its own thread.
    config.partition_locks = None;
    Ok((config, specs))
}

fn lane_config(
    context: &Context,
    settings: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: &Hooks,
    member: Option<GroupIdentity>,
    fence: Arc<Fence>,
) -> LaneConfig {
    let existing = context.settings.topic(&settings.topic).existing_streams();
    let read_config = ReadConfig {
        batch_size: settings.batch_size,
        batch_bytes: settings.batch_bytes as usize,
        block: (settings.read_mode == ReadMode::Block).then_some(settings.block),
        slack: settings.read_slack,
        spin: settings.spin,
        connect_timeout: context.settings.connect_timeout,
        max_entry_bytes: context.settings.max_message_bytes as usize,
        filter: Filter::new(settings.filter.iter().map(String::as_str))
            .with_fields(&settings.topic, existing.map(|e| e.fields)),
        group: member,
    };
    LaneConfig {
        fence,
        pool: ArenaPool::new(read_config.arena_bytes()),
        read: Arc::new(read_config),
        read_ahead: settings.reads_ahead(),
        idle_cap: settings.max_idle_delay,
        persist: settings.persist,
        position_ahead: settings.position_ahead,
        on_error: settings.effective_on_error(),
        classify: hooks.classify.clone(),
        retry: retry_config(settings, hooks.backoff.clone()),
        max_deliveries: match settings.max_deliveries {
            // Redis counts the first read even if the handler never saw the entry.
            1 if settings.delivery.is_queue() => 2,
            max => max,
        },
        out_of_order: settings.delivery == Delivery::WorkQueue,
        permits: settings
            .max_in_flight
            .map(|calls| Arc::new(Semaphore::new(calls))),
        partition_locks: (settings.delivery == Delivery::LeasedQueue).then(Arc::default),
        isolation: Arc::clone(&context.isolation),
        counters: Arc::default(),
        factory: traced(handler, context.trace.clone()),
        on_start: hooks.on_lane_start.clone(),
        on_gap: hooks.on_gap.clone(),
        rebalance: hooks.rebalance.clone(),
        has_workers: settings.concurrency.is_some(),
        target: context.consumer_target(settings),
    }
}

/// The inputs of the startup steps.
struct Startup<'a> {
    context: &'a Context,
    settings: &'a ConsumerSettings,
    topic_settings: TopicSettings,
    consumer: &'a str,
    /// The timeout of each step.
    timeout: Duration,
}

impl Startup<'_> {
    /// Creates the topic if needed and registers the consumer. Returns the recorded partition count
    /// and the keys of all streams, which may be more.
    fn join_topic(&self, c: &mut Connection, partitions: &Topic) -> Result<(u32, Vec<Box<[u8]>>)> {
        let (keys, settings, name) = (&self.context.keys, self.settings, &self.settings.topic);
        let deadline = || Deadline::after(self.timeout);
        let topic = TopicRef::new(keys, name, &self.topic_settings);
        let mut streams = ensure_topic(c, topic, ClientRole::Consumer(self.consumer), deadline())?;
        let recorded = streams.len() as u32;
        if !self.topic_settings.has_existing_streams() {
            warn_of_stream_with_topic_name(c, topic, deadline())?;
            let key = |p| keys.stream(name, p, self.topic_settings.co_locate_partitions);
            let readable = count_streams(c, key, recorded, deadline())?;
            streams.extend((recorded..readable).map(|p| key(p).into_bytes().into()));
        }
        let count = streams.len() as u32;
        partitions.note_consumer();
        partitions.limits.refresh(c, count, deadline())?;
        partitions.register(c, deadline())?;
        let commit_mode =
            CommitMode::from_settings(settings.delivery, settings.persist, settings.ack_delete);
        if commit_mode.is_group() && self.topic_settings.has_existing_streams() {
            check_shared_group(c, settings, self.consumer, &streams, self.timeout)?;
        }
        let names = (&**name, self.consumer);
        register_consumer(c, keys, names, &streams, commit_mode, self.timeout)?;
        Ok((recorded, streams))
    }

    /// Creates the consumer's partition assignment strategy.
    fn assignor(&self) -> Assignor {
        let (context, c, consumer) = (self.context, self.settings, self.consumer);
        let topic = &c.topic;
        let config = AssignmentConfig {
            topic: topic.as_str().into(),
            consumer: consumer.into(),
            target: context.consumer_target(self.settings),
            tasks: Arc::clone(&context.renewers),
            connect_timeout: self.timeout,
            owners_key: context.keys.ownership(topic, consumer),
            expiries_key: context.keys.expiries(topic, consumer),
            ttl: c.effective_lease_ttl(),
            renew: c.effective_lease_renew(),
            max_partitions: c.max_partitions,
            modulo: c.partition_modulo,
            remainder: c.partition_remainder,
            shutdown_timeout: c.shutdown_timeout,
        };
        let claimant = LeaseHolder::new(context.instance, &context.pod);
        if c.instances == Instances::Lease {
            return Assignor::Lease(Arc::new(Lease::new(config, claimant)));
        }
        let (count, index) = (c.instances_count, c.instances_index);
        let (slot, notices) =
            InstanceSlot::resolve(count, index, |name| env_var(&context.settings, name));
        for (level, message) in notices {
            log::log!(
                level,
                "{message} (event=static_instance_config topic={topic} consumer={consumer})"
            );
        }
        let contention = ConflictConfig {
            grace: c.contested_grace,
            recheck: c.contested_recheck,
        };
        Assignor::Static(Arc::new(StaticAssignor::new(
            config, slot, contention, claimant,
        )))
    }

    /// Creates the consumer group state for a queue consumer.
    fn group(&self, assignor: &Assignor) -> Result<GroupContext> {
        let (context, c, consumer) = (self.context, self.settings, self.consumer);
        let lease = assignor.lease().ok_or_else(|| {
            Error::new(
                ErrorKind::Config,
                "start",
                "queue delivery requires Instances:Mode Lease",
            )
        })?;
        let member = GroupIdentity {
            group: consumer.into(),
            name: member_name(lease.token()).into(),
        };
        let from = match c.start_from {
            StartFrom::Stored => c.start_from_when_missing,
            from => from,
        };
        let group_start = match (from, c.start_from_date) {
            (StartFrom::Now, _) => GroupStart::Tail,
            (StartFrom::Date, Some(date)) => {
                GroupStart::After(StreamId::starting_at(date).before())
            }
            _ => GroupStart::After(StreamId::MIN),
        };
        Ok(GroupContext {
            member,
            lease: (c.delivery == Delivery::LeasedQueue).then(|| Arc::clone(lease)),
            start: group_start,
            ack_delete: c.ack_delete,
            topic_settings: self.topic_settings.clone(),
            ack_interval: c.persist_interval,
            keys: GroupKeys::new(&context.keys, &c.topic, consumer),
            lanes: GroupLanes::default(),
            state: GroupState::default(),
            topic: c.topic.as_str().into(),
            key_names: context.keys.clone(),
            timeout: self.timeout,
            trims: Arc::clone(&context.counters.trims),
        })
    }

    fn resolve_start_positions(
        &self,
        c: &mut Connection,
        streams: &[Box<[u8]>],
        store: &mut PositionStore,
    ) -> Result<Vec<CommittedPosition>> {
        let Context { keys, instance, .. } = self.context;
        let (settings, consumer) = (self.settings, self.consumer);
        let (name, timeout) = (&settings.topic, self.timeout);
        let context = StartContext {
            keys,
            streams,
            ownership: &keys.ownership(name, consumer),
            expiries: &keys.expiries(name, consumer),
            instance: *instance,
            on_trimmed: &|p, count| {
                let trims = &self.context.counters.trims;
                trims.report_trimmed_before_start((name, p, consumer), count);
            },
            timeout,
        };
        let point = StartPoint {
            from: settings.start_from,
            when_missing: settings.start_from_when_missing,
            date: settings.start_from_date,
        };
        let persisted = settings.persist != Persist::None;
        resolve(c, &context, point, persisted.then_some(store))
    }
}

/// Validates a consumer's names, hooks and settings. The rules of a settings file apply.
fn validate(all: &Settings, entry: &ConsumerSettings, hooks: &Hooks) -> Result<ConsumerSettings> {
    all.check_with_consumer(entry)?;
    check_topic(&entry.topic)?;
    check_consumer(&all.name_of(entry))?;
    if entry.delivery == Delivery::WorkQueue
        && (hooks.rebalance.on_assigned.is_some() || hooks.rebalance.on_revoked.is_some())
    {
        let message = "on_assigned and on_revoked have no effect under Delivery WorkQueue, where every \
                       instance reads every partition; remove them, or use LeasedQueue";
        return Err(Error::new(ErrorKind::Config, "start", message));
    }
    let mut entry = entry.clone();
    // Warnings about configured consumers were logged when the settings were opened.
    let logged = all.check().unwrap_or_default();
    for warning in entry.clear_ignored().iter().filter(|w| !logged.contains(w)) {
        log::warn!("{warning}");
    }
    Ok(entry)
}

/// Extracts the retry and dead-letter configuration.
fn retry_config(settings: &ConsumerSettings, backoff: Option<BackoffFn>) -> RetryConfig {
    let s = settings;
    let (attempts, base, max, jitter) = match settings.effective_on_error() {
        OnError::Retry => (
            s.retry_attempts,
            s.retry_backoff_base,
            s.retry_backoff_max,
            s.retry_jitter,
        ),
        _ => (
            s.dead_letter_attempts,
            s.dead_letter_backoff_base,
            s.dead_letter_backoff_max,
            s.dead_letter_jitter,
        ),
    };
    RetryConfig {
        attempts,
        base,
        max,
        jitter,
        backoff,
        retention: (settings.dead_letters_max_len, settings.dead_letters_max_age),
    }
}
