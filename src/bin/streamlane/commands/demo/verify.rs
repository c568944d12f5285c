//! Verifies the demo by comparing the published IDs with the handled IDs.

use serde::Serialize;
use streamlane::StreamId;

use super::{
    handler::Log,
    workload::{KEYS, MessageTag},
};

/// The number of examples reported per kind of violation.
const MAX_EXAMPLES: usize = 3;

/// The verification counts. All except `published` and `handled` should be zero.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize)]
pub(crate) struct Verification {
    /// Messages whose publish returned an id.
    pub(crate) published: usize,
    /// Handler calls.
    pub(crate) handled: usize,
    /// Messages that were published but never handled.
    pub(crate) lost: usize,
    /// Repeated handler calls for the same message.
    pub(crate) duplicated: usize,
    /// Messages handled after a later message with the same key, or on a different partition.
    pub(crate) reordered: usize,
    /// Messages handled with an ID that their publish did not return.
    pub(crate) unexpected: usize,
    /// Messages whose publish failed. They never count as lost or unexpected.
    pub(crate) unpublished: usize,
    /// Descriptions of the first few violations of each kind.
    pub(crate) examples: Vec<String>,
}

impl Verification {
    /// Whether every message was published, and handled exactly once, in order per key.
    pub(super) fn is_clean(&self) -> bool {
        self.lost + self.duplicated + self.reordered + self.unexpected + self.unpublished == 0
    }
}

/// Compares the IDs of each publisher ([`StreamId::MIN`] for a failure) with the handler log of
/// each partition.
pub(super) fn verify(sent: &[&[StreamId]], logs: &[Log]) -> Verification {
    let mut seen: Vec<Vec<bool>> = sent.iter().map(|ids| vec![false; ids.len()]).collect();
    // The partition and last handled sequence number of each key.
    let mut latest: Vec<Option<(usize, u32)>> = vec![None; KEYS];
    let mut verdict = Verification {
        handled: logs.iter().map(Vec::len).sum(),
        ..Verification::default()
    };

    let mut report = |count: &mut usize, kind: &str, id: StreamId, MessageTag { key, seq }| {
        *count += 1;
        if *count <= MAX_EXAMPLES {
            verdict
                .examples
                .push(format!("{kind}: key {key}, message {seq}, id {id}"));
        }
    };
    for (partition, log) in logs.iter().enumerate() {
        for call in log {
            let (publisher, index) = call.tag.origin();
            let id = sent.get(publisher).and_then(|ids| ids.get(index));
            if id.is_none_or(|id| *id != call.id && *id != StreamId::MIN) {
                report(&mut verdict.unexpected, "unexpected", call.id, call.tag);
            } else if seen[publisher][index] {
                report(&mut verdict.duplicated, "duplicated", call.id, call.tag);
            } else {
                seen[publisher][index] = true;
                let latest = &mut latest[call.tag.key as usize];
                if latest.is_some_and(|(p, seq)| p != partition || seq > call.tag.seq) {
                    report(&mut verdict.reordered, "reordered", call.id, call.tag);
                } else {
                    *latest = Some((partition, call.tag.seq));
                }
            }
        }
    }

    for (publisher, (ids, seen)) in sent.iter().zip(&seen).enumerate() {
        for (index, (id, seen)) in ids.iter().zip(seen).enumerate() {
            if !seen && *id != StreamId::MIN {
                report(
                    &mut verdict.lost,
                    "lost",
                    *id,
                    MessageTag::of(publisher, index),
                );
            }
        }
    }

    let all = || sent.iter().copied().flatten();
    verdict.unpublished = all().filter(|id| **id == StreamId::MIN).count();
    verdict.published = all().count() - verdict.unpublished;
    verdict
}

/// A fault injected to test the verifier.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub(crate) enum InjectedFault {
    /// One message is never handled.
    Lose,
    /// One message is handled twice.
    Double,
    /// Two messages with the same key are swapped.
    Reorder,
    /// One message is handled with the wrong ID.
    Forge,
}

impl InjectedFault {
    /// Injects the fault into the first non-empty log.
    pub(super) fn apply(self, logs: &mut [Log]) {
        let Some(log) = logs.iter_mut().find(|log| !log.is_empty()) else {
            return;
        };

        let first = log[0];
        match self {
            Self::Lose => {
                log.remove(0);
            }
            Self::Double => log.push(first),
            Self::Reorder => {
                let next = log
                    .iter()
                    .skip(1)
                    .position(|call| call.tag.key == first.tag.key);
                log.swap(0, next.map_or(0, |i| i + 1));
            }
            Self::Forge => log[0].id = first.id.next(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::demo::{handler::HandlerCall, workload::PUBLISHERS};

    /// Builds a correct run with three messages per key on two partitions.
    fn clean() -> (Vec<Vec<StreamId>>, Vec<Log>) {
        let each = 3 * KEYS / PUBLISHERS;
        let mut sent = vec![Vec::new(); PUBLISHERS];
        let mut logs = vec![Log::new(); 2];
        for index in 0..each {
            for (publisher, ids) in sent.iter_mut().enumerate() {
                let id = StreamId::new(1 + index as u64, publisher as u64);
                let tag = MessageTag::of(publisher, index);
                ids.push(id);
                logs[usize::from(tag.key >= 500)].push(HandlerCall {
                    id,
                    tag,
                    sent_ns: 0,
                    at_ns: 0,
                });
            }
        }

        (sent, logs)
    }

    fn check(sent: &[Vec<StreamId>], logs: &[Log]) -> Verification {
        let sent: Vec<&[StreamId]> = sent.iter().map(Vec::as_slice).collect();
        verify(&sent, logs)
    }

    fn faults(v: &Verification) -> [usize; 5] {
        [
            v.lost,
            v.duplicated,
            v.reordered,
            v.unexpected,
            v.unpublished,
        ]
    }

    #[test]
    fn correct_run_is_clean() {
        let (sent, logs) = clean();
        let v = check(&sent, &logs);
        assert_eq!((v.published, v.handled, v.is_clean()), (3000, 3000, true));
        assert!(v.examples.is_empty());
    }

    #[test]
    fn each_injected_fault_is_reported() {
        for (fault, expected, words) in [
            (
                InjectedFault::Lose,
                [1, 0, 0, 0, 0],
                "lost: key 0, message 0, id 1-0",
            ),
            (
                InjectedFault::Double,
                [0, 1, 0, 0, 0],
                "duplicated: key 0, message 0",
            ),
            (
                InjectedFault::Reorder,
                [0, 0, 1, 0, 0],
                "reordered: key 0, message 0",
            ),
            // A wrong ID counts as one unexpected and one lost message.
            (InjectedFault::Forge, [1, 0, 0, 1, 0], "unexpected: key 0"),
        ] {
            let (sent, mut logs) = clean();
            fault.apply(&mut logs);
            let v = check(&sent, &logs);
            assert_eq!(faults(&v), expected, "{fault:?}");
            assert!(!v.is_clean());
            assert!(v.examples[0].starts_with(words), "{:?}", v.examples);
        }
    }

    #[test]
    fn key_that_changes_partition_counts_as_reordered() {
        let (sent, mut logs) = clean();
        let moved = logs[0].pop().unwrap();
        logs[1].push(moved);
        assert_eq!(faults(&check(&sent, &logs)), [0, 0, 1, 0, 0]);
    }

    #[test]
    fn unknown_messages_count_as_unexpected() {
        let (sent, mut logs) = clean();
        for tag in [
            MessageTag::UNKNOWN,
            MessageTag { key: 0, seq: 3 },
            MessageTag {
                key: 0,
                seq: u32::MAX,
            },
        ] {
            let like = logs[0][0];
            logs[0].push(HandlerCall { tag, ..like });
        }
        assert_eq!(faults(&check(&sent, &logs)), [0, 0, 0, 3, 0]);
    }

    #[test]
    fn failed_publish_is_neither_lost_nor_unexpected() {
        let (mut sent, mut logs) = clean();
        sent[0][0] = StreamId::MIN;
        assert_eq!(faults(&check(&sent, &logs)), [0, 0, 0, 0, 1]);
        InjectedFault::Lose.apply(&mut logs);
        let v = check(&sent, &logs);
        assert_eq!(faults(&v), [0, 0, 0, 0, 1]);
        assert_eq!((v.published, v.handled), (2999, 2999));
    }

    #[test]
    fn all_violations_are_counted_but_examples_are_capped() {
        let (sent, _) = clean();
        let v = check(&sent, &[]);
        assert_eq!((v.lost, v.examples.len()), (3000, MAX_EXAMPLES));
    }
}
