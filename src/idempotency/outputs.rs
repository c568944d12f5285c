//! The records that one call of a forwarding handler produces.
//!
//! Redis cannot distinguish a second request for a message from a redelivery, because both have the same position. A handler
//! therefore only collects records, and the library makes the one request.

use crate::{handler::HandlerResult, message::Message, publisher::Record};

/// Collects the outputs of one call of a [forwarding handler](crate::consumer::ConsumerBuilder::forwarding_handler).
#[derive(Debug)]
pub struct Outputs(Vec<Record<'static>>);

impl Outputs {
    /// Adds a record to publish if the handler returns `Ok`, and copies its borrowed parts. Records keep their order.
    pub fn push(&mut self, record: Record<'_>) {
        self.0.push(record.into_owned());
    }

    /// Calls `handle`, and returns its records if they are complete.
    pub(crate) fn collect(
        message: &Message<'_>,
        handle: impl FnOnce(&Message<'_>, &mut Self) -> HandlerResult,
    ) -> HandlerResult<Vec<Record<'static>>> {
        let mut outputs = Self(Vec::new());
        handle(message, &mut outputs)?;

        // A call that has seen a cancellation may have ended early. Forwarding a part would make the rest a duplicate.
        if message.was_cancelled() {
            message.check_cancelled()?;
        }
        Ok(outputs.0)
    }
}
