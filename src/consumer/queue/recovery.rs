//! Creates consumer groups, and repairs those that were lost or are ahead of their stream.

use std::{ops::Range, time::Duration};

use super::{
    checkpoint::{GroupCheckpoint, GroupStart, checkpoint_fields, missed_field},
    context::GroupContext,
    in_flight::InFlight,
    missing_group::MissingGroup,
};
use crate::{
    consumer::{
        lane::{Control, LaneId},
        ordered::KNOWN_PARTITIONS_FIELD,
    },
    error::{Error, ErrorKind, Outcome, Result},
    metrics::{
        Loss,
        gap::{Gap, GapCause},
        report_loss,
    },
    net::{
        Connection,
        commands::{self, StreamInfo},
        scripts::write_despite_oom,
    },
    services::ConsumerEnv,
    topic::date_position,
    wire::StreamId,
};

/// Creates the group, and the stream if needed. Returns `false` if the group exists. Blocks for one
/// round trip.
pub(crate) fn create_group(
    connection: &mut Connection,
    stream: &[u8],
    group: &str,
    start: GroupStart,
    timeout: Duration,
) -> Result<bool> {
    let cmd = commands::xgroup_create(stream, group, &start.text()).into_cmd();
    match write_despite_oom(connection, stream, &[cmd], timeout) {
        Ok(_) => Ok(true),
        Err(e) if e.server_code() == Some("BUSYGROUP") => Ok(false),
        Err(e) => Err(e
            .with_operation("create the consumer group")
            .with_key(stream)),
    }
}

/// Creates the group on all partitions and the retry stream, restoring lost groups from their
/// checkpoints. Blocks for a few round trips per stream.
pub(crate) fn create_groups(
    group: &GroupContext,
    connection: &mut Connection,
    streams: &[Box<[u8]>],
) -> Result<()> {
    if connection.is_in_cluster() {
        group.detect_spread(streams);
    }
    let known = known_partitions(group, connection)?;

    let all = (0..)
        .map(LaneId::Partition)
        .zip(streams.iter().map(|s| &**s));
    for (lane, stream) in all.chain([(LaneId::Retry, group.env.keys.retries.as_bytes())]) {
        // An earlier run of this consumer in this process already reported its losses.
        let reset = commands::hdel(
            group.checkpoints_key(stream),
            missed_field(lane, &group.env.member),
        );
        match reset.run(connection, group.env.timeout) {
            // The lane restores the group if it is missing when the node is back.
            Err(e) if e.is_node_failure() && lane.partition() < known => continue,
            reset => reset?,
        }

        let info = match StreamInfo::without_bodies(connection, stream, group.env.timeout) {
            Err(e) if e.is_wrong_type() => {
                defer_group(group, connection, lane, stream)?;
                continue;
            }
            info => info?,
        };

        if let Some(RecreatedGroup {
            after,
            reason,
            checkpoint: Some(checkpoint),
        }) = recreate_group(connection, group, lane, stream, &info, known, None)?
        {
            let how =
                format!("while no member was running and was recreated after {after}, {reason}");
            let key = stream.escape_ascii();
            let name = &group.env.name;
            let context = format_args!("key={key} group={name:?} {checkpoint}");
            report_loss(Loss::Group(&how), None, context);
        }
    }

    let partitions = streams.len() as u32;
    if known.is_none_or(|known| known < partitions) {
        let meta = group.env.keys.meta.as_bytes();
        let update = commands::hset(meta, (KNOWN_PARTITIONS_FIELD, partitions));
        write_despite_oom(connection, meta, &[update.into_cmd()], group.env.timeout)?;
    }
    Ok(())
}

/// Leaves a key that is not a stream to its lane, which reports it. Once the key is a stream, all its entries are newer
/// than the consumer's start, so the lane creates the group at the beginning.
fn defer_group(
    group: &GroupContext,
    connection: &mut Connection,
    lane: LaneId,
    stream: &[u8],
) -> Result<()> {
    let key = group.checkpoints_key(stream);
    let [field, _] = checkpoint_fields(lane);
    let checkpoint = GroupCheckpoint::new(None, StreamId::MIN);
    let start = commands::hset(&key, (field, checkpoint.encode()));
    write_despite_oom(
        connection,
        key.as_bytes(),
        &[start.into_cmd()],
        group.env.timeout,
    )
    .map(drop)
}

/// Loads the number of partitions the consumer has seen; `None` before its first start.
fn known_partitions(group: &GroupContext, connection: &mut Connection) -> Result<Option<u32>> {
    let known = commands::hget(&group.env.keys.meta, KNOWN_PARTITIONS_FIELD);
    let known: Option<Vec<u8>> = known.run(connection, group.env.timeout)?;
    Ok(known.and_then(|n| str::from_utf8(&n).ok()?.parse().ok()))
}

/// Fails if another group reads these streams, because deleting on acknowledgement would lose
/// its messages.
pub(crate) fn reject_other_groups(
    env: &ConsumerEnv,
    connection: &mut Connection,
    streams: &[Box<[u8]>],
) -> Result<()> {
    for stream in streams {
        let groups = match commands::xinfo_groups(stream).run(connection, env.timeout) {
            Err(e) if e.is_wrong_type() => continue,
            groups => groups?,
        };
        let other = groups.iter().find(|g| *g.name != *env.name.as_bytes());
        if let Some(other) = other {
            let description = format!(
                "ack_delete immediate would delete messages before consumer group {:?} \
                 reads them from {}; set ack_delete all_groups or none, or run XGROUP \
                 DESTROY if that group is no longer in use",
                String::from_utf8_lossy(&other.name),
                stream.escape_ascii()
            );
            return Err(Error::new(ErrorKind::Config, "start", description));
        }
    }

    Ok(())
}

/// Creates the group on newly added partitions.
pub(crate) fn create_groups_for_added(
    group: &GroupContext,
    connection: &mut Connection,
    added: Range<u32>,
) -> Result<()> {
    for partition in added {
        let stream = group.env.stream_key(partition).into_bytes();
        let lane = LaneId::Partition(partition);
        match create_lane_group(group, connection, lane, &stream, GroupStart::Beginning) {
            Err(e) if e.is_wrong_type() => defer_group(group, connection, lane, &stream)?,
            Err(e) => return Err(e),
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Creates the group on a lane's stream. Returns `false` if it exists.
fn create_lane_group(
    group: &GroupContext,
    connection: &mut Connection,
    lane: LaneId,
    stream: &[u8],
    start: GroupStart,
) -> Result<bool> {
    let created = create_group(
        connection,
        stream,
        &group.env.name,
        start,
        group.env.timeout,
    )?;
    if created && start == GroupStart::Beginning {
        let [_, count] = checkpoint_fields(lane);
        let meta = &group.checkpoints_key(stream).into_bytes();
        let checkpoint = commands::hset(meta, (count, format!("{} 0", StreamId::MIN)));
        write_despite_oom(
            connection,
            meta,
            &[checkpoint.into_cmd()],
            group.env.timeout,
        )?;
    }

    Ok(created)
}

struct RecreatedGroup {
    /// Delivery resumes after this ID.
    after: String,
    reason: &'static str,
    /// The checkpoint used, if any.
    checkpoint: Option<GroupCheckpoint>,
}

/// Creates a missing group at its checkpoint, so that messages may be redelivered but are not skipped.
///
/// `known` is the partition count at the consumer's last start. `last_read` is set for a running lane.
/// Returns `None` if the group exists. Blocks for two round trips.
fn recreate_group(
    connection: &mut Connection,
    group: &GroupContext,
    lane: LaneId,
    stream: &[u8],
    info: &StreamInfo,
    known: Option<u32>,
    last_read: Option<StreamId>,
) -> Result<Option<RecreatedGroup>> {
    let stored = commands::hget(group.checkpoints_key(stream), &checkpoint_fields(lane)[0]);
    let stored: Option<Vec<u8>> = stored.run(connection, group.env.timeout)?;
    if stored.is_none() {
        // The whole hash may be gone, including this member's loss counter.
        group.reset_reported_losses(lane);
    }
    let stored = stored.and_then(|text| GroupCheckpoint::parse(&text));

    // The stored checkpoint is replicated with its stream. The in-memory copy lacks the progress of other members.
    let checkpoint = stored.or_else(|| group.checkpoint(lane));
    let missing = MissingGroup {
        lane,
        stream: *info,
        checkpoint,
        start_from: GroupStart::from_settings(&group.env.settings),
        known_partitions: known,
        last_read,
    };

    let (mut start, reason) = missing.start();
    if let GroupStart::After(id) = &mut start
        && id.is_time_boundary()
        && checkpoint.is_none()
    {
        // The IDs of an existing stream need not be times.
        *id = date_position(&group.env.key_names, stream, info, *id)?;
    }

    let is_created = create_lane_group(group, connection, lane, stream, start)?;
    if !is_created {
        return Ok(None);
    }

    // A lost retry stream is not a gap in a partition.
    if let Some(partition) = lane.partition() {
        if let Some(position) = missing.position_before_deletion() {
            group.record_deletion(partition, position, info.first);
        }
        if missing.was_trimmed_before(start) {
            let env = &group.env;
            env.trims
                .report_trimmed_before_start(&env.topic, partition, &env.name, info.removed);
        }
    }

    Ok(Some(RecreatedGroup {
        after: start.text(),
        reason,
        checkpoint,
    }))
}

/// Recreates the lost group and logs the consequences. Calls `on_attempt` if the group may have been recreated.
pub(super) fn recover_group(
    group: &GroupContext,
    connection: &mut Connection,
    control: &Control,
    e: &Error,
    on_attempt: impl FnOnce(&StreamInfo),
) -> Result<()> {
    let lane = control.spec().id;
    let key = control.key();
    let info = StreamInfo::without_bodies(connection, key, group.env.timeout)?;
    let known = known_partitions(group, connection)?;
    let last_read = control.spec().history.last_id().unwrap_or_default();
    let recreated = recreate_group(connection, group, lane, key, &info, known, Some(last_read));
    on_attempt(&info);

    let name = &group.env.name;
    let code = e.server_code().unwrap_or("none");
    let context = format!(
        "{control} group={name:?} key={} code={code}",
        key.escape_ascii()
    );

    if let Err(error) = &recreated
        && error.outcome() != Outcome::NotApplied
    {
        // Report now: if the group was created, the retry will not notice the loss.
        let how = format!("and may have been recreated: {error}");
        report_loss(Loss::Group(&how), Some(control.stats()), &context);
    }
    let Some(RecreatedGroup {
        after,
        reason,
        checkpoint,
    }) = recreated?
    else {
        return Ok(()); // Another member recreated the group and logged it.
    };

    let progress = checkpoint.map_or("last_delivered=unknown".into(), |c| c.to_string());
    let how = format!(
        "and was recreated after {after}, {reason}; messages may be redelivered, or lost if the \
         stream was deleted"
    );
    let context = format_args!("{context} {progress}");
    report_loss(Loss::Group(&how), Some(control.stats()), context);
    Ok(())
}

/// Rewinds the group of a retry stream whose last `delivered` ID is beyond the end of its stream.
///
/// # Errors
///
/// Fails for a partition, which needs a reset.
pub(super) fn resolve_ahead(
    group: &GroupContext,
    connection: &mut Connection,
    control: &Control,
    in_flight: &InFlight,
    delivered: StreamId,
) -> Result<()> {
    let spec = control.spec();
    let key = control.key();
    let info = StreamInfo::without_bodies(connection, key, group.env.timeout)?;
    if spec.id != LaneId::Retry {
        return Err(control.position_ahead_error(delivered, info.last));
    }

    // The retry stream holds only unprocessed entries.
    let id = StreamId::MIN;
    let ordinal = info.removed;
    let name = &group.env.name;
    commands::xgroup_setid(key, name, id, ordinal.cast_signed())
        .run(connection, group.env.timeout)?;
    in_flight.set_ahead(None);
    in_flight.record_gap(Gap {
        topic: spec.topic.clone(),
        consumer: spec.consumer.clone(),
        partition: control.partition(),
        position: delivered,
        first: None,
        lost: None,
        cause: GapCause::Ahead,
        resumes_after: id,
    });
    Ok(())
}
