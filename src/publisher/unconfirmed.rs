//! The errors of writes whose wait for durability has failed.

use super::delayed::ScheduledMessage;
use crate::{
    error::{Error, ErrorKind, Outcome},
    wire::StreamId,
};

/// The messages of a call that failed with [`ErrorKind::NotDurable`].
///
/// The primary stored them and consumers may receive them, but a failover or crash can lose them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Unconfirmed {
    /// The stream ID of the message, or of each message of a transaction or forward, in order. Empty
    /// for a delayed message, a cancellation, a failed condition, a repeated forward and a message that was not sent.
    pub ids: Vec<StreamId>,
    /// The handle of a delayed message.
    pub scheduled: Option<ScheduledMessage>,
}

impl Unconfirmed {
    /// Returns the messages that `error` refers to, or `None` unless its kind is
    /// [`ErrorKind::NotDurable`].
    pub fn of(error: &Error) -> Option<&Self> {
        error.details()
    }
}

/// Creates the error for stored messages whose wait failed with `cause`.
#[cold]
pub(crate) fn not_durable(
    cause: &Error,
    ids: &[StreamId],
    scheduled: Option<ScheduledMessage>,
) -> Error {
    let subject = match (ids, scheduled) {
        (_, Some(scheduled)) => format!("scheduled as {scheduled}"),
        ([], _) => "executed".to_owned(),
        ([id], _) => format!("stored as {id}"),
        ([first, .., last], _) => format!("stored as {first} to {last}"),
    };

    let cause = cause.clone();
    let message = format!(
        "{subject} on the primary, but not confirmed as durable: {}",
        cause.message()
    );
    let ids = ids.to_vec();

    cause
        .with_kind(ErrorKind::NotDurable)
        .with_outcome(Outcome::Unknown)
        .with_message(message)
        .with_details(Unconfirmed { ids, scheduled })
}

/// Creates the error for a message that was not sent, because the wait for earlier ones has failed with `cause`.
#[cold]
pub(super) fn not_sent_behind_wait(cause: Error) -> Error {
    let message = format!(
        "not sent, because earlier messages are not confirmed as durable: {}",
        cause.message()
    );
    cause
        .with_outcome(Outcome::NotApplied)
        .with_message(message)
        .with_details(Unconfirmed::default())
}
