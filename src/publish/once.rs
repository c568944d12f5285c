//! Deduplicated publishing: a script appends the entry only if its dedupe marker is absent.

use std::time::Duration;

use crate::{
    Result, StreamId, clock,
    error::{Error, ErrorKind, Outcome},
    net::{
        resp::{self, Head},
        script::{Form, Script},
    },
    wire::Entry,
};

use super::{Delayed, Encoder};

/// The result of a publish that may have been deduplicated.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub struct Published {
    /// The stream ID of the message, or of the original if this was a duplicate.
    pub id: StreamId,
    /// Whether the message was a duplicate and was not stored. The original may since have been
    /// trimmed. Always `false` without a dedupe ID.
    pub repeated: bool,
}

impl Published {
    pub(super) fn new(id: StreamId) -> Self {
        Self {
            id,
            repeated: false,
        }
    }
}

impl From<Published> for StreamId {
    fn from(published: Published) -> Self {
        published.id
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Dedupe<'a> {
    pub(super) id: &'a [u8],
    pub(super) ttl: Duration,
}

/// Limited because the ID becomes part of a Redis key.
const LONGEST_ID: usize = 1024;

/// Limited so that the expiry time cannot overflow on the server.
const LONGEST_TTL: Duration = Duration::from_hours(100 * 366 * 24);

/// Validates a marker's ID and TTL.
pub(super) fn check_marker(operation: &'static str, id: &[u8], ttl: Duration) -> Result<()> {
    let why = match id.len() {
        _ if id.trim_ascii().is_empty() => "the id must not be empty or blank".to_owned(),
        n if n > LONGEST_ID => {
            format!("the id has {n} bytes, more than {LONGEST_ID}: use a hash of it")
        }
        _ => return check_ttl(operation, ttl),
    };
    Err(Error::new(ErrorKind::Argument, operation, why))
}

pub(super) fn check_ttl(operation: &'static str, ttl: Duration) -> Result<()> {
    if (Duration::from_millis(1)..=LONGEST_TTL).contains(&ttl) {
        return Ok(());
    }
    let why = format!("the TTL must be between 1 ms and 100 years, got {ttl:?}");
    Err(Error::new(ErrorKind::Argument, operation, why))
}

/// Appends an entry unless its dedupe marker exists.
///
/// Keys: the stream, the marker, and optionally an external payload. Arguments: the marker TTL
/// (ms), the payload TTL (ms) and body if there is a payload, then the `XADD` arguments after the
/// key.
///
/// The marker is first set to an empty value, which counts as absent, so that a permission error
/// occurs before the append. A failed payload cleanup never hides the `XADD` error. IDs stay
/// strings because Lua numbers lose precision.
pub(super) const ONCE: Script = Script {
    text: "#!lua
local id = redis.call('GET', KEYS[2])
if id and id ~= '' then return '=' .. id end
redis.call('SET', KEYS[2], '', 'PX', ARGV[1])
local first = 2
if KEYS[3] then
  redis.call('SET', KEYS[3], ARGV[3], 'PX', ARGV[2])
  first = 4
end
id = redis.pcall('XADD', KEYS[1], unpack(ARGV, first))
if type(id) == 'table' then
  if KEYS[3] then redis.pcall('DEL', KEYS[3]) end
  return id
end
redis.call('SET', KEYS[2], id, 'PX', ARGV[1])
return id",
    sha1: "1c697e07ed20ded1160c04d1cd570bb13646b93d",
    commands: "+eval +evalsha +get +set +xadd +del",
};

/// Marks a script reply as the ID of an earlier message.
const FOUND: &[u8] = b"=";

impl Encoder {
    pub(super) fn once(
        &self,
        out: &mut Vec<u8>,
        entry: &Entry<'_>,
        dedupe: Dedupe<'_>,
        partition: u32,
        form: Form,
    ) {
        if self.payloads().takes(entry.body.len()) {
            return self.once_apart(out, entry, dedupe, partition, form);
        }
        ONCE.begin(out, form, 2, 1 + self.args_after_key(entry));
        self.once_keys(out, dedupe, partition);
        resp::arg_number(out, clock::ceil_ms(dedupe.ttl));
        self.after_key(out, entry);
    }

    pub(super) fn once_keys(&self, out: &mut Vec<u8>, dedupe: Dedupe<'_>, partition: u32) {
        resp::arg(out, self.stream(partition));
        resp::arg_joined(out, self.marker_prefix(partition), dedupe.id);
    }

    /// Parses the reply to [`once`](Self::once) and counts the message.
    pub(super) fn published(&self, head: Head, text: &[u8], partition: u32) -> Result<Published> {
        let Some(found) = text.strip_prefix(FOUND) else {
            let id = self.id(head, text, partition).map(Published::new);
            return id.map_err(|e| ONCE.saying_what_to_grant(e, &[&self.marker_family()]));
        };
        let Some(id) = StreamId::parse(found) else {
            if Delayed::parse_marker(found, partition).is_some() {
                let why = "this dedupe id belongs to a delayed message; publish with a delay to get \
                 its handle, or use another dedupe id";
                let e = Error::new(ErrorKind::Argument, "publish", why);
                return Err(self.about(e, partition));
            }
            let why = "the dedupe marker has an invalid value; delete it or use another dedupe id";
            let e = Error::config(why).with_outcome(Outcome::NotApplied);
            return Err(self.about(e, partition));
        };
        self.count_repeated();
        Ok(Published { id, repeated: true })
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
            vec![b'x'; LONGEST_ID],
            vec![b'x'; LONGEST_ID + 1],
        );
        for (id, ttl, refused) in [
            (one, ms(1), None),
            (&long, LONGEST_TTL, None),
            (b"\0\xff{}", ms(1000), None),
            (b"", ms(1), Some("blank")),
            (b" \n", ms(1), Some("blank")),
            (&longer, ms(1), Some("1024")),
            (one, Duration::ZERO, Some("1 ms")),
            (one, Duration::from_nanos(999_999), Some("1 ms")),
            (one, LONGEST_TTL + ms(1), Some("100 years")),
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
