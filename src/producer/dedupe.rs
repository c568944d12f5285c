//! Deduplicated publishing: a script appends the entry only if its dedupe marker is absent.

use std::time::Duration;

use super::{delayed::ScheduledMessage, encoder::Encoder};
use crate::{
    error::{Error, ErrorKind, Outcome, Result},
    resp,
    resp::Head,
    runtime::clock,
    scripts::{EvalMode, PUBLISH_DEDUPED},
    wire::{Entry, StreamId},
};

/// The result of a publish that may have been deduplicated.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct PublishAck {
    /// The stream ID of the message, or of the original if this was a duplicate.
    pub id: StreamId,
    /// Whether the message was a duplicate and was not stored. The original may since have been
    /// trimmed. Always `false` without a dedupe ID.
    pub repeated: bool,
}

impl PublishAck {
    pub(crate) fn new(id: StreamId) -> Self {
        Self {
            id,
            repeated: false,
        }
    }
}

impl From<PublishAck> for StreamId {
    fn from(published: PublishAck) -> Self {
        published.id
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Dedupe<'a> {
    pub(crate) id: &'a [u8],
    pub(crate) ttl: Duration,
}

/// Limited because the ID becomes part of a Redis key.
const MAX_ID_LEN: usize = 1024;

/// Limited so that the expiry time cannot overflow on the server.
const MAX_TTL: Duration = Duration::from_hours(100 * 366 * 24);

/// Validates a marker's ID and TTL.
pub(crate) fn check_marker(operation: &'static str, id: &[u8], ttl: Duration) -> Result<()> {
    let reason = match id.len() {
        _ if id.trim_ascii().is_empty() => "the id must not be empty or blank".to_owned(),
        n if n > MAX_ID_LEN => {
            format!("the id has {n} bytes, more than {MAX_ID_LEN}: use a hash of it")
        }
        _ => return check_ttl(operation, ttl),
    };
    Err(Error::new(ErrorKind::Argument, operation, reason))
}

pub(crate) fn check_ttl(operation: &'static str, ttl: Duration) -> Result<()> {
    if (Duration::from_millis(1)..=MAX_TTL).contains(&ttl) {
        return Ok(());
    }
    let reason = format!("the TTL must be between 1 ms and 100 years, got {ttl:?}");
    Err(Error::new(ErrorKind::Argument, operation, reason))
}

/// Marks a script reply as the ID of an earlier message.
const DUPLICATE_PREFIX: &[u8] = b"=";

impl Encoder {
    pub(crate) fn append_deduped(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        dedupe: Dedupe<'_>,
        partition: u32,
        mode: EvalMode,
    ) {
        if self.payloads().is_external(entry.body.len()) {
            return self.append_external_deduped(out, entry, dedupe, partition, mode);
        }
        PUBLISH_DEDUPED.begin(out, mode, 2, 1 + self.args_after_key(entry));
        self.dedupe_keys(out, dedupe, partition);
        resp::arg_number(out, clock::ceil_ms(dedupe.ttl));
        self.after_key(out, entry);
    }

    pub(crate) fn dedupe_keys(&self, out: &mut Vec<u8>, dedupe: Dedupe<'_>, partition: u32) {
        resp::arg(out, self.stream(partition));
        resp::arg_joined(out, self.marker_prefix(partition), dedupe.id);
    }

    /// Parses the reply to [`append_deduped`](Self::append_deduped) and counts the message.
    pub(crate) fn parse_dedupe_reply(
        &self,
        head: Head,
        text: &[u8],
        partition: u32,
    ) -> Result<PublishAck> {
        let Some(found) = text.strip_prefix(DUPLICATE_PREFIX) else {
            let id = self.parse_id(head, text, partition).map(PublishAck::new);
            return id.map_err(|e| PUBLISH_DEDUPED.with_acl_hint(e, &[&self.marker_key_prefix()]));
        };
        let Some(id) = StreamId::parse(found) else {
            if ScheduledMessage::parse_marker(found, partition).is_some() {
                let reason = "this dedupe id belongs to a delayed message; publish with a delay to get \
                 its handle, or use another dedupe id";
                let e = Error::new(ErrorKind::Argument, "publish", reason);
                return Err(self.add_context(e, partition));
            }
            let reason =
                "the dedupe marker has an invalid value; delete it or use another dedupe id";
            let e = Error::config(reason).with_outcome(Outcome::NotApplied);
            return Err(self.add_context(e, partition));
        };
        self.count_repeated();
        Ok(PublishAck { id, repeated: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marker_id_and_ttl_are_validated() {
        let ms = Duration::from_millis;
        let (one, long, longer) = (
            &b"x"[..],
            vec![b'x'; MAX_ID_LEN],
            vec![b'x'; MAX_ID_LEN + 1],
        );
        for (id, ttl, refused) in [
            (one, ms(1), None),
            (&long, MAX_TTL, None),
            (b"\0\xff{}", ms(1000), None),
            (b"", ms(1), Some("blank")),
            (b" \n", ms(1), Some("blank")),
            (&longer, ms(1), Some("1024")),
            (one, Duration::ZERO, Some("1 ms")),
            (one, Duration::from_nanos(999_999), Some("1 ms")),
            (one, MAX_TTL + ms(1), Some("100 years")),
            (one, Duration::MAX, Some("100 years")),
        ] {
            let checked = check_marker("publish", id, ttl);
            match (checked, refused) {
                (Ok(()), None) => {}
                (Err(e), Some(named)) => {
                    assert_eq!((e.kind(), e.operation()), (ErrorKind::Argument, "publish"));
                    assert!(e.to_string().contains(named), "{e}");
                }
                (checked, _) => panic!("{ttl:?}: {checked:?}"),
            }
        }
    }
}
