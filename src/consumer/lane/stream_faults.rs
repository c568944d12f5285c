//! Reports a stream that does not match the lane's progress, or that was replaced by another type.

use std::sync::Arc;

use super::{context::LaneContext, control::Control};
use crate::{
    base::log,
    error::{Error, ErrorKind},
    metrics::{
        Loss,
        gap::{Gap, GapCause},
    },
    net::commands,
    wire::StreamId,
};

/// Reports that the lane resumes on another server, which lacks the entry `lost`.
pub(crate) fn report_history_change(
    control: &Control,
    lost: Option<StreamId>,
    resumes_after: StreamId,
) {
    let spec = control.spec();
    // A lost retry is not a lost message, because its acknowledgement was lost with it.
    let Some((position, partition)) = lost.zip(spec.id.partition()) else {
        log::info!("the server changed, messages may be redelivered ({control})");
        return;
    };

    let gap = Gap {
        topic: Arc::clone(&spec.topic),
        consumer: Arc::clone(&spec.consumer),
        partition: spec.id,
        position,
        first: None,
        lost: None,
        cause: GapCause::Failover,
        resumes_after,
    };

    spec.partition
        .history
        .tails()
        .record_loss(&spec.topic, partition, position);
    control.report_loss(Loss::Gap(&gap));
    control.call_gap_hook(&gap);
}

/// Describes a position that is beyond the `last` ID of the stream.
pub(crate) fn position_ahead_error(control: &Control, position: StreamId, last: StreamId) -> Error {
    let remedy = if control.env().is_live() {
        "start a new source, with other IDs or without `start_after`"
    } else {
        "run `streamlane status` for a preview of its reset"
    };
    let description = format!(
        "the stored position {position} is ahead of the stream (last ID {last}) and does not belong \
         to it, so nothing would be read; {remedy}",
    );
    let operation = "resume from the stored position";

    control.error_at(
        control.key(),
        Error::new(ErrorKind::Config, operation, description),
    )
}

/// Adds the type of the value to a `WRONGTYPE` error, if the lane's stream was replaced.
#[cold]
pub(super) fn explain_wrong_type(cx: &mut LaneContext<'_>, e: Error) -> Error {
    let control = cx.control;
    if !e.is_wrong_type() || cx.io.is_outstanding() {
        return e;
    }

    let found = cx
        .io
        .connection("read")
        .and_then(|c| commands::key_type(control.key()).run(c, control.env().settings.read_timeout))
        .inspect_err(|e| cx.io.disconnect_if_broken(e));
    match found.as_deref() {
        Ok("stream" | "none") | Err(_) => e,
        Ok(found) => control.error_at(control.key(), e).with_message(format!(
            "WRONGTYPE the key holds a {found}, not a stream; rename it"
        )),
    }
}
