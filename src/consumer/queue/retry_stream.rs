//! Moves due retries from the delay queue to the retry stream.

use std::time::Duration;

use crate::{
    base::{LogThrottle, log},
    consumer::lane::LaneContext,
    error::Result,
    net::commands,
    topic::delay::{DelayQueue, Skip},
    wire::DeadLetterReason,
};

/// The number of metadata fields in the dead letter of a corrupt retry item, including the
/// timestamps and error.
const DEAD_LETTER_FIELDS: &str = "12";

/// Moves due retries into the retry stream. Returns the time until the next one is due.
pub(super) fn move_due_retries(
    cx: &mut LaneContext<'_>,
    throttle: &mut LogThrottle,
) -> Result<Option<Duration>> {
    let control = cx.control;
    let keys = &control.env().keys;
    let timeout = control.settings().read_timeout;
    let connection = cx.io.connection("move due retries")?;
    if control.has_just_caught_up()
        && !commands::exists(&keys.retry_queue).run(connection, timeout)?
    {
        return Ok(None);
    }

    // The constant part of the dead letter for a corrupt item. It may exceed the length limit.
    let letter = [
        ["!", DEAD_LETTER_FIELDS],
        ["!topic", &control.spec().topic],
        ["!partition", "0"],
        ["!first", "0-0"],
        ["!last", "0-0"],
        ["!attempts", "0"],
        ["!deliveries", "0"],
        ["!consumer", &control.spec().consumer],
        ["!reason", DeadLetterReason::Malformed.as_str()],
    ];
    let letter: Vec<&[u8]> = ["*"]
        .iter()
        .chain(letter.as_flattened())
        .map(|t| t.as_bytes())
        .collect();
    let due = DelayQueue {
        indexes: &[],
        queue: keys.retry_queue.as_bytes(),
        items: keys.retry_items.as_bytes(),
        dead_letters: Some((keys.dead_letters.as_bytes(), &letter)),
        meta: None,
        targets: &[&keys.retries],
        limit: None,
        skip: &Skip::default(),
    };
    let moved = due.publish(connection, timeout)?;
    if let Some(e) = moved.error {
        return Err(e.with_key(keys.retries.as_bytes()));
    }

    for (item, reason) in &moved.postponed {
        log::error_throttled!(
            throttle,
            "cannot move a due retry to the retry stream: {reason} \
                 (event=retry_move_failed {control} item={item:?} key={}){suppressed}",
            keys.retry_queue,
        );
    }

    Ok(moved.next)
}
