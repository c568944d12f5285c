//! The calls of a publisher that schedule or cancel a delayed message.
//!
//! A search cannot show whether such a request has run, because its item may already be published, replaced or cancelled.
//! Each call therefore writes a short-lived marker, which makes a resend return the first result. The old connection is
//! killed before a resend, because its request could arrive after the marker has expired.

use std::{slice, sync::Arc, time::Duration};

use super::{
    delayed::{self, DeliveryTime, ScheduledMessage, ScriptReply},
    encoder::Encoder,
    marker::Dedupe,
    pipeline::Pipeline,
    record::Record,
    recovery::count_possible_duplicate,
    search::{LostConnection, OldConnection, Search},
    send_result::LATE_REQUEST_WAIT,
    timeouts::Timeouts,
    topic_connection::{FirstWait, TopicConnection, release_if_large},
    topic_writer::{TopicWriter, error_of},
    unconfirmed::not_durable,
};
use crate::{
    base::{Deadline, random},
    error::{Outcome, Result},
    metrics::PublishCounter,
    net::scripts::{EvalMode, with_eval_fallback},
};

/// The state that the attempts of one call share.
struct DelayCall {
    deadline: Deadline,
    marker_id: [u8; 32],
    marker_ttl: Duration,
    /// A resend must go to the same partition.
    partition: Option<u32>,
    /// The connection of a request without a reply.
    unanswered: Option<LostConnection>,
    /// Whether the server can still receive an earlier request.
    may_arrive_late: bool,
}

/// The result of a script that has run.
struct Executed<T> {
    value: T,
    /// Whether the script has found its marker.
    is_repeated: bool,
    durability: Result<()>,
}

impl DelayCall {
    fn new(publish_timeout: Duration, deadline: Deadline) -> Self {
        let mut marker_id = [0; 32];
        let _ = hex::encode_to_slice(random::bytes::<16>(), &mut marker_id);
        let timeout = deadline.timeout().max(publish_timeout);
        Self {
            deadline,
            marker_id,
            // The marker must outlast the call, or a resend would run the script again.
            marker_ttl: 2 * timeout.max(Duration::from_secs(1)),
            partition: None,
            unanswered: None,
            may_arrive_late: false,
        }
    }

    /// Runs the script that `encode` writes with the call's marker, and waits until it is as durable as the topic requires.
    fn run<T>(
        &mut self,
        (connection, pipeline): (&mut TopicConnection, &mut Pipeline),
        encoder: &Encoder,
        partition: u32,
        bytes: usize,
        encode: impl Fn(&mut Vec<u8>, Dedupe<'_>, EvalMode),
        parse: impl Fn(ScriptReply<'_>) -> Result<T>,
    ) -> Result<Executed<T>> {
        self.close_old_connection(connection, encoder, partition)
            .map_err(|e| encoder.add_context(e, partition))?;

        let deadline = self.deadline;
        let marker = Dedupe {
            id: &self.marker_id,
            ttl: self.marker_ttl,
        };
        let mut wait = FirstWait::default();
        let reply = with_eval_fallback(|mode| {
            let encode = |out: &mut Vec<u8>| encode(out, marker, mode);
            let by = Timeouts::of_call(bytes, deadline).reply;
            let reply = pipeline.run_one(connection, by, deadline, encode, |reply| {
                let reply = ScriptReply::parse(encoder, reply)?;
                Ok((parse(reply)?, reply.is_repeated))
            });
            wait = connection.read_wait(deadline);
            reply
        });

        if let Err(e) = &reply
            && e.outcome() == Outcome::Unknown
        {
            self.unanswered = Some(LostConnection {
                client: e.details().cloned(),
                late_until: Deadline::after(LATE_REQUEST_WAIT),
            });
        }
        let (value, is_repeated) = reply.map_err(|e| encoder.add_context(e, partition))?;

        // A repeated script writes nothing, so a wait without a barrier would not cover the earlier attempt.
        let durability = connection.confirm(wait, is_repeated.then_some(partition), deadline);
        Ok(Executed {
            value,
            is_repeated,
            durability,
        })
    }

    fn close_old_connection(
        &mut self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        partition: u32,
    ) -> Result<()> {
        let Some(lost) = &self.unanswered else {
            return Ok(());
        };

        let mut search = Search {
            connection: connection.connection_mut()?,
            encoder,
            partition,
            timeouts: &|| Timeouts::of_call(0, self.deadline),
        };
        let closed = search.close(lost);
        let old = closed.inspect_err(|e| connection.on_error(e))?;

        self.may_arrive_late |= old == OldConnection::MayBeOpen;
        self.unanswered = None;
        Ok(())
    }
}

/// Adds a message to its delay queue.
pub(super) fn schedule(
    writer: &mut TopicWriter,
    record: &Record<'_>,
    when: DeliveryTime,
    deadline: Deadline,
) -> Result<ScheduledMessage> {
    repeat_schedule(writer, record, deadline, |writer, call| {
        let parse = ScheduledMessage::from_reply;
        let mut done = try_schedule(writer, call, None, record, when, parse)?;

        // Without a dedupe ID, only an attempt of the same call can be repeated.
        if done.is_repeated && record.dedupe_marker().is_some() {
            done.value = done.value.into_repeated();
        }
        let message = done.value;
        done.durability
            .map_err(|e| not_durable(&e, &[], Some(message)))?;
        Ok(message)
    })
}

/// Adds a message to its delay queue, in place of the one with this name.
pub(super) fn schedule_named(
    writer: &mut TopicWriter,
    name: &str,
    record: &Record<'_>,
    when: DeliveryTime,
    deadline: Deadline,
) -> Result<()> {
    repeat_schedule(writer, record, deadline, |writer, call| {
        let context = writer.context();
        delayed::check_name_in(context, name)?;
        delayed::check_named_record(record).map_err(|e| context.add_context(e))?;

        let done = try_schedule(writer, call, Some(name), record, when, |_, _| Ok(()))?;
        done.durability.map_err(|e| not_durable(&e, &[], None))
    })
}

fn repeat_schedule<T>(
    writer: &mut TopicWriter,
    record: &Record<'_>,
    deadline: Deadline,
    attempt: impl Fn(&mut TopicWriter, &mut DelayCall) -> Result<T>,
) -> Result<T> {
    let context = Arc::clone(writer.context());
    let mut call = DelayCall::new(context.timeout, deadline);
    let schedule = || writer.repeat(deadline, |writer| attempt(writer, &mut call));
    let scheduled = context.with_span(slice::from_ref(record), schedule, error_of);

    release_if_large(&mut writer.item);
    writer.connection.mark_idle();
    scheduled.inspect_err(|e| context.counts.count_failure(e))
}

/// `parse` receives the reply and the partition.
fn try_schedule<T>(
    writer: &mut TopicWriter,
    call: &mut DelayCall,
    name: Option<&str>,
    record: &Record<'_>,
    when: DeliveryTime,
    parse: fn(ScriptReply<'_>, u32) -> Result<T>,
) -> Result<Executed<T>> {
    let context = writer.connection.context();
    let when = when.encode().map_err(|e| context.add_context(e))?;
    let (entry, dedupe) = context.entry_with_dedupe(record, &mut writer.encode_buffers)?;
    let encoder = writer.connection.ensure_ready(call.deadline)?;
    encoder.require_plain("delayed messages")?;

    let routed = encoder.route(record, || encoder.next_partition())?;
    let partition = *call.partition.get_or_insert(routed);
    if dedupe.is_some() {
        let connection = &mut writer.connection;
        connection.check_dedupe(&encoder, partition, call.deadline)?;
    }
    let bytes = entry.size();
    encoder.admit_delayed(partition, bytes, call.deadline)?;
    let destination = delayed::destination(&encoder, record, partition);
    delayed::encode_item(&mut writer.item, &entry, destination);

    let item = delayed::NewItem {
        partition,
        name,
        when,
        bytes: &writer.item,
    };
    let done = call.run(
        (&mut writer.connection, &mut writer.pipeline),
        &encoder,
        partition,
        bytes,
        |out, marker, mode| item.encode(&encoder, out, dedupe.unwrap_or(marker), mode),
        |reply| parse(reply, partition),
    )?;

    let counter = if done.is_repeated && dedupe.is_some() {
        PublishCounter::Repeated
    } else {
        PublishCounter::Scheduled
    };
    encoder.context().counts.add(counter, 1);
    if call.may_arrive_late && !done.is_repeated && dedupe.is_none() {
        count_possible_duplicate(&encoder);
    }
    Ok(done)
}

/// Removes a message from its delay queue and returns whether it was present.
pub(super) fn cancel(
    writer: &mut TopicWriter,
    message: &ScheduledMessage,
    deadline: Deadline,
) -> Result<bool> {
    cancel_item(writer, message.partition(), &message.id(), deadline)
        .map_err(|e| e.with_operation("cancel"))
}

/// Like [`cancel`], for the message with this name.
pub(super) fn cancel_named(
    writer: &mut TopicWriter,
    name: &str,
    deadline: Deadline,
) -> Result<bool> {
    // Only a co-located topic has names. Its partitions share one delay queue, so partition 0 finds any of them.
    let checked = delayed::check_name_in(writer.context(), name);
    checked
        .and_then(|()| cancel_item(writer, 0, name, deadline))
        .map_err(|e| e.with_operation("cancel"))
}

fn cancel_item(
    writer: &mut TopicWriter,
    partition: u32,
    id: &str,
    deadline: Deadline,
) -> Result<bool> {
    let mut call = DelayCall::new(writer.context().timeout, deadline);
    let cancelled = writer.repeat(deadline, |writer| {
        let encoder = writer.connection.ensure_ready(deadline)?;
        encoder.require_plain("delayed messages")?;
        encoder.check_partition(partition)?;

        let done = call.run(
            (&mut writer.connection, &mut writer.pipeline),
            &encoder,
            partition,
            id.len(),
            |out, marker, mode| {
                delayed::encode_cancel(&encoder, out, partition, id, marker, mode);
            },
            delayed::parse_cancel_reply,
        )?;
        done.durability.map_err(|e| not_durable(&e, &[], None))?;
        Ok(done.value)
    });

    writer.connection.mark_idle();
    cancelled
}
