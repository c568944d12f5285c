//! Finds mistakes in where a consumer starts and in its permissions, before it stores anything.

use crate::{
    base::{clock, log},
    client::ConsumerEnv,
    config::{Durability, StartFrom},
    error::{Error, Result, ServerErrorKind},
    net::{
        Connection,
        commands::{self, StreamInfo},
    },
    publisher::needs_wait,
    server::{DurabilityCheck, WriteKind},
    topic::{date_position, reject_future},
    wire::StreamId,
};

/// Fails if `start_from` or `start_after` is in the future. A stored start would outlive the setting's correction.
pub(super) fn check_start(env: &ConsumerEnv, c: &mut Connection) -> Result<()> {
    let ids = env.settings.start_after.as_deref().unwrap_or_default();
    if ids.is_empty() && start_time(env).is_none() {
        return Ok(());
    }

    let now_ms = match commands::time().run(c, env.timeout) {
        Err(e) if e.is_denied() => clock::unix_ms(clock::wall()),
        now_ms => now_ms?,
    };

    for (partition, id) in (0..).zip(ids).filter(|(_, id)| id.ms() > now_ms) {
        let key = env.stream_key(partition);
        let stream = StreamInfo::without_bodies(c, key.as_bytes(), env.timeout)?;
        reject_future("start_after", *id, stream.last, now_ms)?;
    }
    check_start_time(env, now_ms)
}

pub(super) fn check_start_time(env: &ConsumerEnv, now_ms: u64) -> Result<()> {
    let start = start_time(env).unwrap_or_default();
    reject_future("start_from", start, StreamId::MIN, now_ms)
}

/// Fails if a new consumer starts at a time that cannot be converted to the IDs of its existing streams.
pub(super) fn check_existing_streams(
    env: &ConsumerEnv,
    c: &mut Connection,
    streams: &[Box<[u8]>],
) -> Result<()> {
    let Some(start) = start_time(env).filter(|_| env.topic_settings.has_existing_streams()) else {
        return Ok(());
    };
    if commands::exists(&env.keys.meta).run(c, env.timeout)? {
        return Ok(());
    }

    let infos = StreamInfo::each_without_bodies(c, streams, env.timeout)?;
    for (key, stream) in streams.iter().zip(infos) {
        date_position(&env.key_names, key, &stream?, start)?;
    }
    Ok(())
}

/// Fails if the server hides the replicas in sync, or refuses a command that makes reads wait for them. Only warns of
/// such a command if the server has none.
pub(super) fn check_replica_wait(
    env: &ConsumerEnv,
    check: &DurabilityCheck,
    c: &mut Connection,
    durability: Durability,
) -> Result<()> {
    if durability.follows_in_sync() && c.replicas().is_none_or(|set| set.hides_replicas()) {
        let checked = check.require_now(
            WriteKind::Delivery,
            env.target.slot(),
            c,
            env.timeout.into(),
        );
        checked.map_err(|e| e.with_operation("wait for replicas"))?;
    }

    // This key is in the topic's slot, so the node of a spread partition cannot delay the start.
    let key = env.key_names.dedupe_marker_prefix(&env.topic);
    let trials = [commands::try_set(key.as_bytes()), commands::try_wait()];
    let replies = commands::run_each(c, trials, env.timeout)?;
    c.forget_writes();

    let mut errors = ["SET", "WAIT"].into_iter().zip(replies);
    let is_refusal =
        |e: &Error| e.is_denied() || e.server_error_kind() == Some(ServerErrorKind::UnknownCommand);
    let denial =
        |(command, reply): (_, Result<()>)| Some((command, reply.err().filter(is_refusal)?));
    let Some((command, e)) = errors.find_map(denial) else {
        return Ok(());
    };
    let is_waived =
        command == "WAIT" && env.target.options().allows_data_loss && !durability.always_waits();
    if needs_wait(durability, c) && !is_waived {
        let advice = "where the server lacks the command, set wait_for_replicas = 0";
        let e = if e.is_denied() {
            e
        } else {
            e.with_advice(advice.into())
        };
        return Err(e.with_operation("wait for replicas"));
    }

    log::warn!(
        "the consumer cannot wait for replicas, which it must once the server has one: {} \
         (event=replicas_not_awaited {env} command={command}); grant +set +wait",
        e.reason()
    );
    Ok(())
}

/// Returns the last ID before the timestamp of `start_from`.
fn start_time(env: &ConsumerEnv) -> Option<StreamId> {
    match env.settings.start_from {
        StartFrom::Timestamp(time) => Some(StreamId::starting_at(time).before()),
        StartFrom::Beginning | StartFrom::Now | StartFrom::LatestPerKey => None,
    }
}
