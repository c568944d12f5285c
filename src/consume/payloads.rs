//! Lane support for externally stored payloads (claim check). They are fetched before delivery and
//! copied into dead letters, which can outlive them.

use crate::{
    Failure, Message, Result,
    batch::{Body, Record},
    error::{Error, ErrorKind},
    wire::{MOST_FIELDS, REFERENCE},
};

use super::{
    lane::{Flow, Lane},
    progress::Progress,
};

impl<P: Progress> Lane<P> {
    /// Fetches payloads starting at message `start`. Retries until it succeeds or is interrupted.
    #[cold]
    pub(super) fn fetch(&mut self, start: usize) -> Flow {
        loop {
            match self.heed_signals() {
                Flow::On => {}
                away => return away,
            }
            match self.try_fetch(start) {
                Ok(()) => {
                    if self.is_in_trouble() {
                        self.reads_again();
                    }
                    return Flow::On;
                }
                Err(e) => self.wait_out(&e),
            }
        }
    }

    fn try_fetch(&mut self, start: usize) -> Result<()> {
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
pub(super) fn missing(message: &Message<'_>) -> Failure {
    let reference = reference(message).unwrap_or_default();
    let mut words = reference.split(|b| *b == b' ').map(<[u8]>::escape_ascii);
    let mut word = || words.next().map(|w| w.to_string()).unwrap_or_default();
    let (id, bytes) = (word(), word());
    let what = format!(
        "external payload {id} ({bytes} bytes) is missing: it expired (PayloadTtlSeconds), \
         or was deleted or overwritten"
    );
    Error::new(ErrorKind::PayloadMissing, "fetch", what).into()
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
pub(crate) fn letter_fields(
    message: &Message<'_>,
    record: &Record,
) -> (Vec<Field>, Option<Vec<u8>>) {
    let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
    let mut fields: Vec<_> = message.fields().take(MOST_FIELDS).map(own).collect();
    if record.kept != Body::Here || message.body().is_empty() {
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
