//! Lane support for externally stored payloads (claim check). They are fetched before delivery and
//! copied into dead letters, which can outlive them.

use super::{
    run_loop::{Flow, Lane},
    tracker::Tracker,
};
use crate::{
    error::{Error, ErrorKind, Result},
    handler::Failure,
    message::{BodyLocation, IndexEntry, Message},
    wire::{MAX_FIELDS, REFERENCE},
};

impl<P: Tracker> Lane<P> {
    /// Fetches payloads starting at message `start`. Retries until it succeeds or is interrupted.
    #[cold]
    pub(crate) fn fetch_payloads(&mut self, start: usize) -> Flow {
        loop {
            match self.poll_signals() {
                Flow::Continue => {}
                other => return other,
            }
            match self.try_fetch_payloads(start) {
                Ok(()) => {
                    if self.has_outage() {
                        self.mark_recovered();
                    }
                    return Flow::Continue;
                }
                Err(e) => self.back_off(&e),
            }
        }
    }

    fn try_fetch_payloads(&mut self, start: usize) -> Result<()> {
        if self.reader.is_outstanding() {
            // The prefetch reply would arrive first.
            self.reader.disconnect();
        }
        self.connect()?;
        self.reader.fetch(start)
    }
}

/// Builds the failure for a message whose external payload is missing.
#[cold]
pub(crate) fn missing_payload(message: &Message<'_>) -> Failure {
    let reference = reference(message).unwrap_or_default();
    let mut words = reference.split(|b| *b == b' ').map(<[u8]>::escape_ascii);
    let mut word = || words.next().map(|w| w.to_string()).unwrap_or_default();
    let (id, bytes) = (word(), word());
    let description = format!(
        "external payload {id} ({bytes} bytes) is missing: it expired (PayloadTtlSeconds), \
         or was deleted or overwritten"
    );
    Error::new(ErrorKind::PayloadMissing, "fetch", description).into()
}

/// Returns the message's last payload reference field, without validating it.
fn reference<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    let found = message.fields().filter(|(name, _)| name == REFERENCE);
    found.last().map(|(_, value)| value)
}

/// Name and value.
type Field = (Vec<u8>, Vec<u8>);

/// Returns the fields to copy into a dead letter. A fetched external payload is inlined, and its
/// reference is returned separately.
pub(crate) fn dead_letter_fields(
    message: &Message<'_>,
    record: &IndexEntry,
) -> (Vec<Field>, Option<Vec<u8>>) {
    let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
    let mut fields: Vec<_> = message.fields().take(MAX_FIELDS).map(own).collect();
    if record.location != BodyLocation::InArena || message.body().is_empty() {
        return (fields, None);
    }
    let body = fields.iter_mut().rfind(|(name, _)| name == b"b");
    match body.filter(|(_, value)| value.is_empty()) {
        None => (fields, None),
        Some((_, value)) => {
            *value = message.body().to_vec();
            fields.retain(|(name, _)| name != REFERENCE);
            (fields, reference(message).map(<[u8]>::to_vec))
        }
    }
}
