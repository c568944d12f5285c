//! Rejects a failed message: one script acknowledges it and writes a dead letter or a delayed
//! retry.
//!
//! In a spread topic these keys are in different slots. The copy is stored first, so a crash before
//! the acknowledgement causes a duplicate and no loss.

use std::time::Duration;

use super::{
    context::{GroupContext, LaneStream},
    deliveries::DeliveryInfo,
};
use crate::{
    base::{Deadline, clock},
    config::Durability,
    consumer::lane::{
        Control, FailedMessage, LaneContext, LaneId, LaneIo, RetryMetadata, StoredDeadLetter,
    },
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        commands::{is_group_missing, xpending},
        scripts::{eval, scripts},
    },
    publisher::{DurableWait, replicas_of_node},
    wire::resp,
};

scripts! {
    DEAD_LETTER_AND_ACK = "dead_letter_and_ack", "allow-oom", [
        clock, "../leases/prelude/lease", "prelude/group", permission, memory, "../lane/deliver/prelude/dead_letter"
    ];
    RETRY_AND_ACK = "retry_and_ack", "allow-oom", [clock, "../leases/prelude/lease", "prelude/group", permission];
}

const OPERATION: &str = "store a retry or dead letter";

/// The result of rejecting an entry.
pub(super) enum RejectResult {
    /// The retry or dead letter is stored. `Some` for a dead letter.
    Done(Option<StoredDeadLetter>),
    /// This member no longer owns the entry.
    NotOwner,
    /// The group was lost. The recreated group redelivers the entry.
    GroupMissing,
}

/// Makes one attempt to reject a message. In a spread topic, the caller must then acknowledge it.
pub(super) fn send_reject(
    group: &GroupContext,
    cx: &mut LaneContext<'_>,
    message: &FailedMessage<'_>,
    info: &DeliveryInfo,
) -> Result<RejectResult> {
    if !group.is_spread(cx.control.spec().id) {
        return run_script(group, cx, message, info);
    }

    let env = &group.env;
    let range = info.entry..=info.entry;
    let pending = xpending(cx.control.key(), &env.name, range, 1, Some(&env.member));
    match pending.run(cx.io.connection(OPERATION)?, group.env.timeout) {
        Ok(entries) if entries.is_empty() => return Ok(RejectResult::NotOwner),
        Err(e) if is_group_missing(&e) => return Ok(RejectResult::GroupMissing),
        Err(e) => return Err(e),
        Ok(_) => {}
    }
    let durability = required_durability(group, cx.io.connection(OPERATION)?)?;

    // Do not store another copy on each attempt while the replicas are missing.
    wait_until_durable(group, durability, cx.io)?;
    let result = run_script(group, cx, message, info)?;

    // Otherwise a failover could lose the copy and keep the acknowledgement.
    wait_until_durable(group, durability, cx.io)?;
    Ok(result)
}

/// Returns the topic's durability. In a cluster, it defaults to the replicas of the lease node, and the next wait
/// applies only to that node.
fn required_durability(group: &GroupContext, c: &mut Connection) -> Result<Durability> {
    let env = &group.env;
    let durability = env.topic_settings.durability();
    let node_replicas = if c.is_in_cluster() {
        replicas_of_node(c, &env.keys.ownership, durability, env.timeout)?
    } else {
        0
    };
    Ok(durability.for_queue_copy(node_replicas))
}

/// Waits for the lane's latest writes.
fn wait_until_durable(group: &GroupContext, durability: Durability, io: &mut LaneIo) -> Result<()> {
    let connection = io.connection(OPERATION)?;
    DurableWait::new(durability, connection)
        .run(Deadline::after(group.env.timeout))
        .map_err(|e| match e.kind() {
            ErrorKind::NotDurable => e.with_operation(OPERATION).into_node_failure(),
            _ => e.with_operation(OPERATION),
        })
}

fn run_script(
    group: &GroupContext,
    cx: &mut LaneContext<'_>,
    message: &FailedMessage<'_>,
    info: &DeliveryInfo,
) -> Result<RejectResult> {
    let control = cx.control;
    let stream = control.key();
    let lane = control.spec().id;
    let (script, keys, args) = match message.retry_after {
        Some(delay) => (
            &RETRY_AND_ACK,
            vec![&*group.env.keys.retry_queue, &*group.env.keys.retry_items],
            retry_args(lane, message, info, delay),
        ),
        None => (
            &DEAD_LETTER_AND_ACK,
            vec![&*group.env.keys.dead_letters],
            dead_letter_args(control, message, info),
        ),
    };

    let connection = cx.io.connection(OPERATION)?;
    let timeout = control.settings().read_timeout;
    let invoke = |connection: &mut _, reading: Option<&str>| {
        let reply = eval(connection, timeout, |out, mode| {
            let source = LaneStream { lane, stream };
            let count = args.len() + usize::from(reading.is_some());
            group.begin_script(script, mode, out, source, &keys, count);
            for arg in &args {
                resp::arg(out, arg);
            }
            if let Some(reading) = reading {
                resp::arg(out, reading.as_bytes());
            }
        });
        match reply?.text()? {
            b"x" => Ok(RejectResult::NotOwner),
            b"d" => Ok(RejectResult::Done(None)),
            text => StoredDeadLetter::parse(text)
                .map(|stored| RejectResult::Done(Some(stored)))
                .ok_or_else(|| Error::script_reply(OPERATION)),
        }
    };
    let memory = &group.env.memory;
    let result = match message.retry_after {
        Some(_) => invoke(connection, None),
        None => memory.with_argument(connection, timeout, |c, reading| invoke(c, Some(reading))),
    };
    memory.debit(&args);

    result.or_else(|e| {
        group.check_lease_error(&e);
        let key = match e.server_code() {
            _ if is_group_missing(&e) => return Ok(RejectResult::GroupMissing),
            Some("NOLEASE" | "NOTOWNER") => stream,
            _ => keys[0].as_bytes(),
        };
        Err(control.error_at(key, e.with_operation(OPERATION)))
    })
}

fn dead_letter_args(
    control: &Control,
    message: &FailedMessage<'_>,
    info: &DeliveryInfo,
) -> Vec<Vec<u8>> {
    let mut letter = message.dead_letter(control);
    let failures = message.failures;
    letter.metadata.partition = info.origin.partition;
    letter.metadata.last = info.entry;
    letter.metadata.attempts = info.origin.attempts.saturating_add(failures.attempts);
    letter.metadata.deliveries = info.deliveries(failures);
    let since_ms = clock::unix_ms(clock::wall()).saturating_sub(info.failed_since_ms(failures));
    letter.since_first_failure = Duration::from_millis(since_ms);
    letter.script_args()
}

fn retry_args(
    lane: LaneId,
    message: &FailedMessage<'_>,
    info: &DeliveryInfo,
    delay: Duration,
) -> Vec<Vec<u8>> {
    // A message enters the retry stream when it is due.
    let entered_ms = (lane == LaneId::Retry).then_some(info.entry.ms());
    let first_due_ms = info.origin.first_due_ms.or(entered_ms);
    let origin = RetryMetadata {
        // Only deferrals can repeat without end. A retry that uses an attempt is not late before it is due.
        first_due_ms: first_due_ms.filter(|_| message.failures.is_deferred),
        since_ms: info.failed_since_ms(message.failures),
        attempts: info
            .origin
            .attempts
            .saturating_add(message.failures.used_attempts()),
        deliveries: info.deliveries(message.failures),
        ..info.origin
    };

    // The prefix prevents collisions between IDs of the retry stream and of the partition.
    let prefix = match lane {
        LaneId::Retry => "r",
        LaneId::Partition(_) => "",
    };
    let entry = info.entry.to_string();

    // `health::RetryAges` parses the ID, so that it need not read the item.
    let suffix = origin
        .first_due_ms
        .map_or(String::new(), |ms| format!("-{ms}"));
    let item = format!(
        "{prefix}{}-{}-{entry}{suffix}",
        origin.partition, origin.attempts
    );
    let mut args = vec![entry, item, delay.as_millis().to_string()];
    for (name, value) in origin.pairs(&message.failures.error) {
        args.extend([name.into(), value]);
    }

    let args = args.into_iter().map(String::into_bytes);
    let fields = message.fields.iter().cloned().flat_map(<[_; 2]>::from);
    args.chain(fields).collect()
}
