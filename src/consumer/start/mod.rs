//! Consumer startup: validates settings, creates the topic and resolves start positions.
//!
//! Each step pipelines as many partitions as `net::commands::work` allows, so that a start takes no round trip per
//! partition. If a cluster node is down, a queue repeats its step for each stream, so that the other nodes get their
//! groups.
//!
//! `checks` and `late_start` refuse a start that would lose or repeat messages.

mod checks;
mod late_start;

use std::{sync::Arc, time::Duration};

use super::{
    lane::{HandlerFactory, Hooks, LaneResources},
    queue::{check_shared_group, reject_other_groups},
    supervisor::Supervisor,
};
use crate::{
    base::{Deadline, MIN_SILENCE, log},
    client::{ConsumerEnv, Context, instance_name},
    config::{
        AckDelete, Assignment, Commit, ConsumerSettings, Delivery, Durability, Settings, StartFrom,
    },
    consumer::{
        client::ConsumerClient,
        leases::{InstanceSlot, Lease},
        partition::Partitions,
        supervisor::{ConsumerState, LaneSet, NameGuard, Progress},
    },
    error::{Error, ErrorKind, Result},
    message::{Filter, SourceId},
    net::{Connection, commands::RequestTuple},
    request::{RedisBackend, check_replaced_handler},
    topic::{
        ClientRole, CommitMode, Pauses, Topic, count_streams, ensure_topic, has_more_streams,
        has_stream_with_topic_name, inspect_topic, latest::not_kept_error, may_have_more_streams,
        read_metadata, register_consumer, retention,
    },
    wire::LeaseHolder,
};

/// Starts a consumer. Steps that need Redis are retried while the server is not ready.
pub(super) fn start<H>(
    client: &ConsumerClient,
    entry: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: Hooks,
    new_handle: impl FnOnce(Arc<Supervisor>) -> H,
) -> Result<H> {
    let context = &client.context;
    let earlier_stops = client.set.stops();
    validate(&context.settings, entry, &hooks)?;
    require_name(&context.settings, entry)?;
    let holder = LeaseHolder::new(context.instance, &context.pod);
    let env = describe(context, entry, &holder);
    let name_guard = NameGuard::acquire(context, &env.topic, &env.name)?;
    warn_of_short_takeover(&env);

    client.set.track_start(&env, || {
        let with_acl_rules = |e| context.with_consumer_acl_rules(e, entry);
        let state = join(client, &env, holder, handler, hooks).map_err(with_acl_rules)?;
        let supervisor = client.supervise(state, name_guard);
        let handle = new_handle(Arc::clone(&supervisor));
        if let Err(e) = client.start(&supervisor, earlier_stops) {
            supervisor.stop(); // Other threads may have started.
            return Err(with_acl_rules(e));
        }
        Ok(handle)
    })
}

/// Validates like [`start`] and prepares the consumer's lanes, without connecting. It shares no messages with other
/// programs, so it needs no name.
#[cfg(feature = "testing")]
pub(super) fn offline_resources(
    client: &ConsumerClient,
    entry: &ConsumerSettings,
    handler: HandlerFactory,
    hooks: Hooks,
    replies: Arc<dyn crate::request::ReplyBackend>,
) -> Result<LaneResources> {
    use crate::base::clock;

    let context = &client.context;
    validate(&context.settings, entry, &hooks)?;
    let env = describe(
        context,
        entry,
        &LeaseHolder::new(context.instance, &context.pod),
    );
    late_start::check_name(&env, || Ok(false))?;
    checks::check_start_time(&env, clock::unix_ms(clock::wall()))?;
    if let Some(replier) = &hooks.replier {
        replier.fill(&env, &context.trace, replies);
    }

    let fence = Arc::new(crate::base::fence::Fence::never_expiring());
    let source_id = if env.is_live() {
        SourceId::default()
    } else {
        SourceId::offline()
    };

    Ok(LaneResources {
        rate_limit: None,
        locks_calls: false, // All calls run on the caller's thread.
        ..LaneResources::new(
            context,
            &client.isolation,
            handler,
            hooks,
            fence,
            Partitions::new(&env, Arc::default()),
            source_id,
        )
    })
}

fn describe(
    context: &Context,
    settings: &ConsumerSettings,
    holder: &LeaseHolder,
) -> Arc<ConsumerEnv> {
    let keys = context.keys.clone();
    let target = context.consumer_target(settings);
    let trims = Arc::clone(&context.counters.trims);
    Arc::new(ConsumerEnv::new(
        &context.settings,
        settings,
        holder,
        keys,
        target,
        trims,
    ))
}

/// Prepares the topic and the consumer's progress in Redis, and assembles the state that its threads share.
fn join(
    client: &ConsumerClient,
    env: &Arc<ConsumerEnv>,
    holder: LeaseHolder,
    handler: HandlerFactory,
    hooks: Hooks,
) -> Result<ConsumerState> {
    let context = &client.context;
    let topic = &*env.topic;
    let shared_topic = if env.is_live() {
        context.watch_topic_read_only(topic, &env.topic_settings)
    } else {
        context.watch_topic(topic, &env.topic_settings)
    };

    let partitions = Partitions::new(env, Arc::clone(&shared_topic.tails));
    let slot = instance_slot(context, env);
    let lease = Lease::new(env, &client.renewers, &client.wakeups, holder, slot);
    let lease = Arc::new(lease);
    let durability = env.read_durability(hooks.transactions.is_some());
    let follows_in_sync = durability.is_some_and(Durability::follows_in_sync);
    let target = env.target.with_replicas(follows_in_sync);
    let (progress, count, pauses) = context.retry_until_ready(|| {
        let c = &mut context.dial(&target, "streams-admin", Duration::MAX)?;

        // A consumer that is refused after its registration would hold back the topic.
        checks::check_start(env, c)?;
        if let Some(durability) = durability {
            checks::check_replica_wait(env, &context.durability, c, durability)?;
        }
        if let Some(scope) = &hooks.transactions {
            scope.check_source()?;
            if hooks.replier.is_none() {
                check_replaced_handler(env, c)?;
            }
        }

        let JoinedTopic {
            recorded,
            streams,
            pauses,
            ..
        } = if env.is_live() {
            find_topic(env, c, &shared_topic)?
        } else {
            join_topic(client, env, c, &shared_topic, &hooks)?
        };

        let progress = Progress::start(c, env, &lease, &partitions, &streams)?;
        shared_topic.update_and_notify(recorded);
        Ok((progress, streams.len() as u32, pauses))
    })?;
    if hooks.exactly_once_kind().is_some() {
        client.set.record_exactly_once(env);
    }
    shared_topic.note_streams(count);
    shared_topic.add_cleanup(&env.cleanup);
    if let Some(replier) = &hooks.replier {
        let backend = RedisBackend::connect(context, env);
        replier.fill(env, &context.trace, Arc::new(backend));
    }

    partitions.grow(count);
    let fence = Arc::clone(lease.fence());
    let shared = Arc::clone(&partitions);
    let source_id = SourceId::clone(&shared_topic.source_id);

    Ok(ConsumerState {
        env: Arc::clone(env),
        topic: shared_topic,
        partitions,
        lanes: LaneSet::new(
            LaneResources::new(
                context,
                &client.isolation,
                handler,
                hooks,
                fence,
                shared,
                source_id,
            ),
            pauses,
        ),
        reservations: Arc::clone(&client.reservations),
        progress,
        lease,
    })
}

/// What a consumer has found out about its topic.
struct JoinedTopic {
    /// The recorded partition count.
    recorded: u32,
    /// The keys of all streams, which may be more.
    streams: Vec<Box<[u8]>>,
    pauses: Pauses,
    /// Whether an earlier start is known to have stored progress.
    has_started: bool,
}

/// Creates the topic if needed, and loads its state.
fn load_topic(env: &ConsumerEnv, c: &mut Connection, shared_topic: &Topic) -> Result<JoinedTopic> {
    let deadline = || Deadline::after(env.timeout);
    let topic = shared_topic.to_ref();
    let mut streams = ensure_topic(
        &mut env.client(c).for_one_call(),
        topic,
        ClientRole::Consumer(&env.name),
    )?;
    let recorded = streams.len() as u32;
    shared_topic.note_consumer();

    // Each list has at most one request. A list can be empty, and gives its request a separate result.
    let is_ordinary = !env.topic_settings.has_existing_streams();
    let key = |p| env.stream_key(p);
    let extra = may_have_more_streams(c, key).then(|| has_more_streams(key, recorded));
    let requests = (
        Vec::from_iter(is_ordinary.then(|| has_stream_with_topic_name(topic))),
        Vec::from_iter(extra.filter(|_| is_ordinary)),
        vec![shared_topic.limits.request()],
        vec![shared_topic.request_source_id()],
        vec![Pauses::read(&env.keys.pauses)],
        vec![late_start::has_started(env)],
    );
    let (same_name, has_more, mut limits, mut source_id, mut pauses, has_started) =
        requests.run(c, deadline())?;

    if matches!(same_name[..], [Ok(true)]) {
        let name = &env.topic;
        log::warn!(
            "a stream has the topic's name, but the consumer reads only the topic's own partitions \
             (event=stream_not_consumed topic={name}); to read the stream, set stream_keys to [{name:?}] \
             for a topic with a new name"
        );
    }
    // If the probe has failed, the full count decides.
    if !matches!(has_more[..], [] | [Ok(false)]) {
        let readable = count_streams(&mut env.client(c).for_one_call(), key, recorded)?;
        streams.extend((recorded..readable).map(|p| key(p).into_bytes().into()));
    }

    let limits = limits.remove(0);
    let limits = limits.map_err(|e| e.with_operation("read retention limits"))?;
    shared_topic.limits.apply(
        &mut env.client(c).for_one_call(),
        streams.len() as u32,
        &limits,
    )?;

    match source_id.remove(0) {
        // Only a forwarder needs the ID. The topic watcher retries, and logs the error.
        Err(e) if e.is_denied() => {}
        stored => shared_topic.source_id.set(stored?),
    }

    Ok(JoinedTopic {
        recorded,
        streams,
        pauses: pauses.remove(0)?,
        has_started: matches!(has_started[..], [Ok(true)]),
    })
}

/// Creates the topic if needed and registers the consumer.
fn join_topic(
    client: &ConsumerClient,
    env: &ConsumerEnv,
    c: &mut Connection,
    shared_topic: &Topic,
    hooks: &Hooks,
) -> Result<JoinedTopic> {
    let settings = &env.settings;
    let name = &env.topic;

    late_start::check_name(env, || late_start::is_stored(env, c))?;
    let joined = load_topic(env, c, shared_topic)?;
    let streams = &joined.streams;
    if settings.delivery.is_queue() {
        shared_topic
            .limits
            .format()
            .require_plain(name, "queue consumers")?;
    }

    shared_topic.register(c, Deadline::after(env.timeout))?;
    let commit_mode = env.commit_mode();
    if commit_mode.is_group() && env.topic_settings.has_existing_streams() {
        check_shared_group(c, settings, &env.name, streams, env.timeout)?;
    }
    if commit_mode.is_group() && settings.ack_delete == AckDelete::Immediate {
        reject_other_groups(env, c, streams)?;
    }

    checks::check_existing_streams(env, c, streams)?;
    let keeps_latest = shared_topic.limits.keeps_latest();
    if !joined.has_started {
        // This comes first, because the remedy for a trimmed topic would repeat the effects.
        late_start::check_rename(client, env, hooks, c, streams)?;
        late_start::check_trimmed(env, c, streams, keeps_latest)?;
    }

    let can_catch_up = matches!(commit_mode, CommitMode::Positions | CommitMode::Group);
    if can_catch_up && shared_topic.limits.current().rejects() {
        retention::record_new_catch_up(&mut env.client(c), &env.name, streams, keeps_latest)?;
    }
    register_consumer(&mut env.client(c), &env.name, streams, commit_mode)?;
    if env.cleanup.ack_delete == AckDelete::Immediate {
        shared_topic.note_streams(streams.len() as u32);
        retention::start_deleting_on_ack(&mut env.client(c), shared_topic, &env.cleanup)?;
    }
    Ok(joined)
}

/// [`join_topic`] for a live reader, which neither creates the topic nor registers.
fn find_topic(env: &ConsumerEnv, c: &mut Connection, topic: &Topic) -> Result<JoinedTopic> {
    let (count, exists) = inspect_topic(&mut env.client(c).for_one_call(), topic.to_ref())?;
    // With the setting, the first publisher or consumer turns it on. Services can start in any order.
    if exists && env.settings.start_from == StartFrom::LatestPerKey && !topic.settings.keep_latest {
        let record = read_metadata(&topic.keys, &topic.name).run(c, env.timeout)?;
        if !record.keeps_latest() {
            return Err(not_kept_error(&topic.keys, &topic.name));
        }
    }
    if !exists {
        log::warn!(
            "the topic does not exist yet, waiting for its first messages (event=topic_missing {env})"
        );
    }
    let streams = (0..count).map(|p| env.stream_key(p).into_bytes().into());
    Ok(JoinedTopic {
        recorded: count,
        streams: streams.collect(),
        pauses: Pauses::default(),
        has_started: false,
    })
}

/// Fails if a consumer has no name. Its executable's name is no substitute, because many programs are called `server`.
fn require_name(all: &Settings, entry: &ConsumerSettings) -> Result<()> {
    if entry.is_live || all.has_explicit_name(entry) {
        return Ok(());
    }

    let mut message = format!(
        "a consumer of topic {:?} needs a name, because programs with the same file name would otherwise split its \
         messages; set `name` or `consumer_name`. If this program has run without a name, only {:?} keeps its progress",
        entry.topic,
        all.name_of(entry)
    );
    if all.has_redis_events_defaults {
        message += ". If it replaces a RedisEvents service, set `Consumer` to the name of that service's assembly";
    }
    Err(Error::new(ErrorKind::Config, "start", message))
}

/// Fails if the handler detects duplicates by a high-water mark, and the settings do not support that.
fn check_high_water_mark(entry: &ConsumerSettings, hooks: &Hooks) -> Result<()> {
    let Some(kind) = hooks.exactly_once_kind() else {
        return Ok(());
    };

    let reason = if entry.is_live {
        "a named consumer, because a live reader stores no progress"
    } else if entry.delivery.is_queue() {
        "ordered delivery, because one high-water mark cannot describe the progress of a queue"
    } else if entry.concurrency.is_some() {
        "concurrency to be unset, because it commits the messages of a partition in order"
    } else if entry.commit == Commit::Never && hooks.transactions.is_some() {
        "committed positions, because they keep retention from deleting unprocessed messages"
    } else {
        return Ok(());
    };

    let message = format!("a {kind} handler needs {reason}");
    Err(Error::new(ErrorKind::Config, "start", message))
}

/// Fails if the filter has a type that the handler cannot decode. If it is misspelt, the right type would be skipped.
fn check_filter(entry: &ConsumerSettings, hooks: &Hooks) -> Result<()> {
    let Some(decoded) = hooks.decoded_types else {
        return Ok(());
    };
    let types = Filter::new(&entry.filter).types();
    let Some(unknown) = types.iter().find(|name| !decoded.contains(name)) else {
        return Ok(());
    };

    let message = format!(
        "the filter of a consumer of topic {:?} has the type {unknown:?}, but its handler decodes only {decoded}; \
         correct that type in `filter`",
        entry.topic
    );
    Err(Error::new(ErrorKind::Config, "start", message))
}

/// A renewal gets a third of `takeover_timeout`, and TCP takes at least 200 ms to resend a lost packet.
fn warn_of_short_takeover(env: &ConsumerEnv) {
    if let Some(timeout) = env.settings.takeover_timeout
        && timeout < MIN_SILENCE
    {
        log::warn!(
            "a takeover_timeout of {timeout:?} lets a few lost packets move partitions and repeat messages \
             (event=questionable_setting {env}); set it to 3s or more"
        );
    }
}

/// Returns the partition range of a static instance, and warns if it is probably misconfigured.
fn instance_slot(context: &Context, env: &ConsumerEnv) -> Option<InstanceSlot> {
    let count = match env.settings.assignment {
        Assignment::Lease => return None,
        Assignment::Static { index, count } => return Some(InstanceSlot { index, count }),
        Assignment::StatefulSet { count } => count,
    };
    let named = instance_name(&context.settings).and_then(|pod| InstanceSlot::of_pod(&pod, count));
    let slot = named.unwrap_or(InstanceSlot { index: 0, count });
    if slot.index >= count || named.is_none() && count > 1 {
        log::warn!(
            "instance_name does not end in a number below the instance count, using index {} \
             (event=questionable_setting {env} count={count}); correct instance_name or `assignment`",
            slot.index
        );
    }

    Some(slot)
}

/// Validates a consumer's names, hooks and settings. The rules of a settings file apply.
fn validate(all: &Settings, entry: &ConsumerSettings, hooks: &Hooks) -> Result<()> {
    check_high_water_mark(entry, hooks)?;
    all.check_consumer(entry)?;
    if !all.has_redis_events_defaults {
        check_filter(entry, hooks)?;
    }

    if entry.is_live && hooks.replier.is_some() {
        let message = "a reply handler needs a named consumer, because every live reader would execute each request";
        return Err(Error::new(ErrorKind::Config, "start", message));
    }
    if entry.delivery == Delivery::WorkQueue
        && (hooks.rebalance.on_assigned.is_some() || hooks.rebalance.on_revoked.is_some())
    {
        let message = "on_assigned and on_revoked have no effect under delivery work_queue, where every \
                       instance reads every partition; remove them, or use leased_queue";
        return Err(Error::new(ErrorKind::Config, "start", message));
    }

    Ok(())
}
