//! The demo workload. Each message is derived from its index, so publishers, handlers and the
//! verifier need no shared state.

use std::ops::Range;

use serde::Serialize;

pub(crate) const PUBLISHERS: usize = 2;
pub(crate) const PARTITIONS: u32 = 4;
pub(crate) const KEYS: usize = 1000;
/// Messages per `send_batch` call.
pub(crate) const BATCH: usize = 500;
pub(crate) const BODY_BYTES: usize = 100;

const KEYS_PER_PUBLISHER: usize = KEYS / PUBLISHERS;

/// Identifies a message by its key and its zero-based sequence number within that key. The sequence
/// number is sent in the body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct MessageTag {
    pub(crate) key: u32,
    pub(crate) seq: u32,
}

impl MessageTag {
    /// Marks a message that the demo did not publish.
    pub(crate) const UNKNOWN: Self = Self {
        key: u32::MAX,
        seq: u32::MAX,
    };

    /// Returns a publisher's `index`-th message. Publishers cycle through disjoint keys, so each
    /// key has one publishing thread.
    pub(super) fn of(publisher: usize, index: usize) -> Self {
        Self {
            key: (index % KEYS_PER_PUBLISHER * PUBLISHERS + publisher) as u32,
            seq: (index / KEYS_PER_PUBLISHER) as u32,
        }
    }

    /// Returns the publisher and the index. The inverse of [`of`](Self::of).
    pub(super) fn origin(self) -> (usize, usize) {
        let key = self.key as usize;
        let seq = self.seq as usize;
        (
            key % PUBLISHERS,
            seq * KEYS_PER_PUBLISHER + key / PUBLISHERS,
        )
    }

    /// Parses the output of [`write_body`] and [`key_text`].
    pub(super) fn read(key: &[u8], body: &[u8]) -> Option<(Self, u64)> {
        let key = str::from_utf8(key.strip_prefix(b"key-")?).ok()?;
        let key = key.parse().ok().filter(|k| (*k as usize) < KEYS)?;
        let (seq, rest) = body.split_first_chunk()?;
        let seq = u32::from_le_bytes(*seq);
        let sent_ns = u64::from_le_bytes(*rest.first_chunk()?);
        Some((Self { key, seq }, sent_ns))
    }
}

pub(super) fn key_text(key: usize) -> String {
    format!("key-{key:03}")
}

/// Writes the sequence number and send time. The rest of the body is padding.
pub(super) fn write_body(body: &mut [u8; BODY_BYTES], tag: MessageTag, sent_ns: u64) {
    body[..4].copy_from_slice(&tag.seq.to_le_bytes());
    body[4..12].copy_from_slice(&sent_ns.to_le_bytes());
}

/// A publishing mode that is measured separately.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub(crate) enum Phase {
    /// Each call sends one message and waits for its id.
    #[serde(rename = "one at a time")]
    Single,
    /// Each call sends [`BATCH`] messages.
    #[serde(rename = "in batches")]
    Batches,
}

impl Phase {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Single => "one at a time",
            Self::Batches => "in batches",
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) messages: usize,
    /// The number of messages published individually before batching starts.
    pub(crate) singles: usize,
}

impl Workload {
    /// The indices a publisher sends in a phase.
    pub(super) fn part(&self, publisher: usize, phase: Phase) -> Range<usize> {
        let singles = share(self.singles, publisher);
        match phase {
            Phase::Single => 0..singles,
            Phase::Batches => singles..singles + share(self.messages - self.singles, publisher),
        }
    }

    pub(super) fn phase(&self, tag: MessageTag) -> Phase {
        let (publisher, index) = tag.origin();
        if index < share(self.singles, publisher) {
            Phase::Single
        } else {
            Phase::Batches
        }
    }
}

/// Returns one publisher's share of `total`.
fn share(total: usize, publisher: usize) -> usize {
    (total + PUBLISHERS - 1 - publisher) / PUBLISHERS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_tags_are_unique_and_round_trip() {
        let workload = Workload {
            messages: 4321,
            singles: 1235,
        };
        let mut seen = std::collections::HashSet::new();
        for publisher in 0..PUBLISHERS {
            for phase in [Phase::Single, Phase::Batches] {
                for index in workload.part(publisher, phase) {
                    let tag = MessageTag::of(publisher, index);
                    assert_eq!(tag.origin(), (publisher, index));
                    assert_eq!(workload.phase(tag), phase);
                    assert!(seen.insert((tag.key, tag.seq)));

                    let mut body = [b'.'; BODY_BYTES];
                    write_body(&mut body, tag, 77 << 40);
                    let key = key_text(tag.key as usize);
                    assert_eq!(
                        MessageTag::read(key.as_bytes(), &body),
                        Some((tag, 77 << 40)),
                        "{key}"
                    );
                }
            }
        }
        assert_eq!(seen.len(), workload.messages);
    }

    #[test]
    fn unrelated_messages_are_not_parsed() {
        let body = [0; BODY_BYTES];
        for key in ["", "key", "key-", "key-x", "key-1000", "key--1", "other-1"] {
            assert_eq!(MessageTag::read(key.as_bytes(), &body), None, "{key}");
        }
        assert_eq!(MessageTag::read(b"key-001", &body[..11]), None);
        assert!(MessageTag::read(b"key-001", &body[..12]).is_some());
    }
}
