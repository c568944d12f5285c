//! The claim check format: a large body, the *payload*, is stored under its own key and referenced
//! from the entry.
//!
//! The entry has an empty field `b` and a field `x` containing `<id> <length>`. The ID is 32
//! lowercase hex digits. The length is in bytes, with at most nine digits and no leading zero. The
//! payload is a string at `<prefix>x:{<topic>}:<id>`. If partitions are not co-located,
//! the stream key is the hash tag instead.
//!
//! Readers build the key from their own prefix and topic, so an entry cannot reference arbitrary
//! keys. Field `x` is ignored if the body is not empty.
//!
//! Each partition has an *index* of its payloads, a sorted set. A member is `<entry ID> <id> <bytes of memory>`, and its
//! score is the time of the entry ID. The score of the member `bytes` is the negated total, so it sorts first.

use super::{decimal, write_hex};
use crate::base::random;

const ID_DIGITS: usize = 32;

const MAX_LENGTH_DIGITS: usize = 9;

pub(crate) const MAX_REFERENCE_BYTES: usize = ID_DIGITS + 1 + MAX_LENGTH_DIGITS;

/// The upper limit of `max_message_bytes`.
const MAX_PAYLOAD_BYTES: u64 = 512 << 20;

/// The index member that holds the total.
pub(crate) const PAYLOAD_TOTAL: &str = "bytes";

/// The keys of one partition's payloads, which share a cluster slot.
#[derive(Clone, Debug)]
pub(crate) struct PayloadKeys {
    pub(crate) stream: String,
    pub(crate) index: String,
    /// Precedes the ID of a payload.
    pub(crate) prefix: String,
}

/// Returns the payload ID of an index member, or `None` if it has no valid one.
pub(crate) fn indexed_payload_id(member: &str) -> Option<&str> {
    member.split(' ').nth(1).filter(|id| is_id(id.as_bytes()))
}

/// Returns the size in an index member, or 0 if it is invalid.
pub(crate) fn indexed_payload_bytes(member: &str) -> usize {
    let bytes = member.split(' ').nth(2);
    bytes.and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

fn is_id(id: &[u8]) -> bool {
    id.len() == ID_DIGITS && id.iter().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

/// The ID and length of an external payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PayloadRef {
    id: [u8; ID_DIGITS],
    len: u32,
}

impl PayloadRef {
    /// Creates a reference with a new random ID.
    pub(crate) fn generate(len: usize) -> Self {
        let mut id = [0; ID_DIGITS];
        write_hex(&random::bytes::<16>(), &mut id);
        Self {
            id,
            len: len as u32,
        }
    }

    /// Accepts only the canonical form written by [`encode`](Self::encode).
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let (id, rest) = text.split_first_chunk::<ID_DIGITS>()?;
        let length = rest.strip_prefix(b" ")?;
        if !is_id(id) || length.len() > MAX_LENGTH_DIGITS || length.first() == Some(&b'0') {
            return None;
        }

        let len = decimal::parse(length).filter(|n| *n <= MAX_PAYLOAD_BYTES)?;
        Some(Self {
            id: *id,
            len: len as u32,
        })
    }

    /// Formats the value of field `x`.
    pub(crate) fn encode(self, buf: &mut [u8; MAX_REFERENCE_BYTES]) -> &[u8] {
        buf[..ID_DIGITS].copy_from_slice(&self.id);
        buf[ID_DIGITS] = b' ';
        let end = decimal::write(buf, ID_DIGITS + 1, u64::from(self.len));
        &buf[..end]
    }

    pub(crate) fn id(&self) -> &[u8] {
        &self.id
    }

    /// Returns the body length in bytes.
    pub(crate) fn len(self) -> usize {
        self.len as usize
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    const GOOD: &str = "0123456789abcdef0123456789abcdef";

    fn parse(text: impl AsRef<[u8]>) -> Option<usize> {
        PayloadRef::parse(text.as_ref()).map(PayloadRef::len)
    }

    #[test]
    fn only_canonical_references_are_accepted() {
        assert_eq!(parse(format!("{GOOD} 65537")), Some(65537));
        assert_eq!(parse(format!("{GOOD} 1")), Some(1));
        assert_eq!(parse(format!("{GOOD} 536870912")), Some(512 << 20));

        for length in [
            "0",
            "007",
            "536870913",
            "9999999999",
            "",
            "-1",
            "+1",
            "1 ",
            " 1",
            "1e3",
            "1\0",
        ] {
            assert_eq!(parse(format!("{GOOD} {length}")), None, "{length:?}");
        }

        let short = &GOOD[1..];
        let long = format!("{GOOD}0");
        let capital = GOOD.to_uppercase();
        let foreign = format!("re:x:{{other}}:{}", &GOOD[..20]);
        for id in [
            "",
            "*",
            short,
            &long,
            &capital,
            &foreign,
            &GOOD.replace('0', "*"),
            &GOOD.replace('0', "/"),
        ] {
            assert_eq!(parse(format!("{id} 5")), None, "{id:?}");
            assert_eq!(indexed_payload_id(&format!("1-0 {id} 5")), None, "{id:?}");
        }

        for text in [
            GOOD.to_owned(),
            format!("{GOOD}:5"),
            format!("{GOOD}  5"),
            format!("{GOOD}5"),
        ] {
            assert_eq!(parse(&text), None, "{text:?}");
        }
    }

    #[test]
    fn generated_ids_are_unique() {
        let generated: BTreeSet<_> = (0..1000).map(|n| PayloadRef::generate(n + 1).id).collect();
        assert_eq!(generated.len(), 1000);
    }

    proptest! {
        #[test]
        fn references_round_trip(len in 1..=512usize << 20) {
            let generated = PayloadRef::generate(len);
            let mut buf = [0; MAX_REFERENCE_BYTES];
            prop_assert_eq!(PayloadRef::parse(generated.encode(&mut buf)), Some(generated));
        }

        #[test]
        fn accepted_input_reencodes_identically(text in proptest::collection::vec(any::<u8>(), 0..50)) {
            if let Some(read) = PayloadRef::parse(&text) {
                let mut buf = [0; MAX_REFERENCE_BYTES];
                prop_assert_eq!(read.encode(&mut buf), &text[..]);
            }
        }
    }
}
