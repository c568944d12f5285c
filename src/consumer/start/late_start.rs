//! Refuses the first start of a consumer whose name is too long, that would silently miss the oldest messages of its topic,
//! or that would repeat the effects that it has had under another name.
//!
//! The checks precede the registration, because a refused consumer must not hold back retention. A trim in between
//! is only logged, as `trimmed_before_start`.

use crate::{
    base::{Escaped, command_line::quote_for_shell, log},
    client::ConsumerEnv,
    consumer::{
        client::ConsumerClient, lane::Hooks, positions::KNOWN_PARTITIONS_FIELD,
        supervisor::NameGuard, transactional::read_mark,
    },
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{self, Request, RequestTuple, StreamInfo, if_available},
    },
    topic::{CommitMode, Registry, TopicClient, stream_users},
    wire::{StreamId, check_new_consumer},
};

/// Returns the request for whether a start of the consumer has stored its progress.
pub(super) fn has_started(env: &ConsumerEnv) -> Request<bool> {
    let known = commands::hget::<Vec<u8>>(&env.keys.meta, KNOWN_PARTITIONS_FIELD);
    known.map(|count| count.is_some())
}

/// Fails if the name is too long for a new consumer, unless `is_stored` finds the consumer.
pub(super) fn check_name(
    env: &ConsumerEnv,
    is_stored: impl FnOnce() -> Result<bool>,
) -> Result<()> {
    match check_new_consumer(&env.name) {
        Err(e) if !env.is_live() && !is_stored()? => Err(e.with_kind(ErrorKind::Config)),
        _ => Ok(()),
    }
}

/// Returns whether the consumer is registered or has progress.
pub(super) fn is_stored(env: &ConsumerEnv, c: &mut Connection) -> Result<bool> {
    let registry = Registry::read(&mut env.client(c))?;
    let first = env.stream_key(0).into_bytes().into();
    Ok(registry.modes.contains_key(&*env.name) || has_progress(env, c, &[first])?)
}

/// Fails if the consumer has neither progress nor a `start_from`, and messages were removed from `streams`.
pub(super) fn check_trimmed(
    env: &ConsumerEnv,
    c: &mut Connection,
    streams: &[Box<[u8]>],
    keeps_latest: bool,
) -> Result<()> {
    if !env.settings.needs_every_message() {
        return Ok(());
    }

    // The progress is read last. Another instance may have started meanwhile, and processed the removed messages.
    let removed = count_removed(env, c, streams)?;
    if removed == 0 || has_progress(env, c, streams)? {
        return Ok(());
    }

    // The registration reports this conflict, which `start_from` would not cure.
    if has_deleting_consumer(env, c, streams)? {
        return Ok(());
    }

    // The retained messages of a table lack the keys that rarely change.
    let remedy = if keeps_latest {
        "to get every key, load the topic with a reader from `StartFrom::LatestPerKey`, as in the guide's recipe \
         \"A new consumer of a table\". If it needs only later changes, set start_from = \"now\""
    } else {
        "to accept that and read the retained messages, set start_from = \"beginning\""
    };
    let message = format!(
        "the consumer has no stored progress, and would miss the messages that were already trimmed or deleted \
         ({env} removed={removed}); {remedy}"
    );
    Err(Error::new(ErrorKind::Config, "start", message))
}

/// Fails if a transactional or forwarding consumer has neither progress nor a `start_from`, and may have run under another
/// name. With a `start_from`, it only warns.
pub(super) fn check_rename(
    client: &ConsumerClient,
    env: &ConsumerEnv,
    hooks: &Hooks,
    c: &mut Connection,
    streams: &[Box<[u8]>],
) -> Result<()> {
    let Some(kind) = hooks.exactly_once_kind() else {
        return Ok(());
    };
    let others = other_consumers(client, env, c)?;
    let found = match &hooks.forwarder {
        None => find_transactional(env, c, others, streams.len() as u32)?,
        // The warning is not worth a dependency on the target's server.
        Some(_) if !env.settings.needs_every_message() => None,
        Some(forwarder) => forwarder.find_former_name(&client.context, &env.topic, others)?,
    };
    let Some(other) = found else {
        return Ok(());
    };
    if has_progress(env, c, streams)? {
        return Ok(());
    }

    if !env.settings.needs_every_message() {
        log::warn!(
            "a transactional consumer starts without progress, and {other:?} has committed transactions; if that is \
             its former name, messages take effect again or are skipped (event=started_without_progress {env} \
             start_from={}); to rename a consumer, first run `streamlane consumers copy`",
            env.settings.start_from,
        );
        return Ok(());
    }

    let template = format!(
        "consumers copy {{T}} {{C}} {} --dry-run",
        quote_for_shell(&env.name)
    );
    let copy = Escaped(env.key_names.commands.build(&template, &env.topic, &other));
    let message = format!(
        "the {kind} consumer has no stored progress, and if it was renamed from {other:?}, the messages of that \
         consumer would take effect again ({env}); to rename it, stop {other:?} and preview `{copy}`. Only if it is a \
         different consumer, set start_from"
    );
    Err(Error::new(ErrorKind::Config, "start", message))
}

/// Returns the ordered consumers of the topic, except those that this program starts too, which cannot have been renamed.
fn other_consumers(
    client: &ConsumerClient,
    env: &ConsumerEnv,
    c: &mut Connection,
) -> Result<Vec<String>> {
    let topic = &*env.topic;
    // The guard covers the new consumer itself, and the other clients of this process.
    let is_own = |name: &str| {
        NameGuard::is_held(&client.context, topic, name)
            || client.set.has_started_exactly_once(topic, name)
    };

    // The registration reports a registry that cannot be read.
    let registry = if_available(Registry::read(&mut TopicClient::new(
        c,
        &env.key_names,
        topic,
        env.timeout,
    )))?;
    let all = registry.unwrap_or_default().modes.into_iter();
    let others = all.filter(|(name, mode)| *mode == CommitMode::Positions && !is_own(name));
    Ok(others.map(|(name, _)| name).collect())
}

/// Returns the first of `names` that has committed transactions.
fn find_transactional(
    env: &ConsumerEnv,
    c: &mut Connection,
    names: Vec<String>,
    partitions: u32,
) -> Result<Option<String>> {
    let keys = &env.key_names;
    let topic = &*env.topic;
    for name in names {
        let marks = (0..partitions).map(|p| read_mark(&keys.mark(topic, &name, p)));
        for mark in commands::run_each(c, marks, env.timeout)? {
            if if_available(mark)? > Some(StreamId::MIN) {
                return Ok(Some(name));
            }
        }
    }
    Ok(None)
}

/// Skips a stream whose counters are denied or whose key has another type. Its lane reports that.
fn count_removed(env: &ConsumerEnv, c: &mut Connection, streams: &[Box<[u8]>]) -> Result<u64> {
    let mut removed: u64 = 0;
    for info in StreamInfo::each_without_bodies(c, streams, env.timeout)? {
        removed = removed.saturating_add(if_available(info)?.map_or(0, |info| info.removed));
    }
    Ok(removed)
}

/// Also finds the progress that another client has stored, and that of another delivery mode.
fn has_progress(env: &ConsumerEnv, c: &mut Connection, streams: &[Box<[u8]>]) -> Result<bool> {
    let requests = (has_started(env), commands::exists(&env.keys.positions));
    let (has_started, has_positions) = requests.run(c, env.timeout)?;
    if has_started || has_positions {
        return Ok(true);
    }

    // On an existing stream, a group of this name can belong to another application.
    if env.group().is_none() && env.topic_settings.has_existing_streams() {
        return Ok(false);
    }
    for groups in commands::run_each(c, streams.iter().map(commands::xinfo_groups), env.timeout)? {
        let groups = if_available(groups)?.unwrap_or_default();
        if groups.iter().any(|g| g.name == env.name.as_bytes()) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether another consumer deletes the messages that it acknowledges.
fn has_deleting_consumer(
    env: &ConsumerEnv,
    c: &mut Connection,
    streams: &[Box<[u8]>],
) -> Result<bool> {
    let keys = &env.key_names;
    let mut others = Registry::read(&mut env.client(c))?.modes;
    others.remove(&*env.name);
    let mut modes: Vec<_> = others.into_values().collect();

    for stream in streams.iter().filter(|stream| keys.is_existing(stream)) {
        let users = stream_users(&mut env.client(c), stream)?;
        let of_other_topics = users.iter().filter(|u| !u.is_of_topic(keys, &env.topic));
        modes.extend(of_other_topics.map(|user| user.mode));
    }
    Ok(modes.contains(&CommitMode::DeletingGroup))
}
