//! Decides how much of a lane's progress is valid on another server. Performs no I/O.

use crate::{error::Result, net::commands::Presence, wire::StreamId};

/// Without `INFO`, every reconnect needs a check, so it covers fewer anchors.
const ANCHORS_WITHOUT_INFO: usize = 8;

/// An entry that can be looked up on another server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Anchor {
    pub(super) id: StreamId,
    pub(super) fingerprint: Option<u64>,
    /// `false` for a loaded or reset position, which need not be the ID of an entry.
    pub(super) was_read: bool,
}

/// The facts about one anchor on the new server.
#[derive(Clone, Copy, Debug)]
pub(super) struct Finding {
    pub(super) presence: Presence,
    /// For the newest anchor: whether the lane may have read it from a replica that had replaced its data.
    pub(super) may_have_resynced: bool,
    /// For a trimmed anchor: whether the consumer group or the stream's counters show that this server never delivered it.
    pub(super) is_undelivered: bool,
}

impl From<Presence> for Finding {
    fn from(presence: Presence) -> Self {
        Self {
            presence,
            may_have_resynced: false,
            is_undelivered: false,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The progress in memory is valid.
    Keep,
    /// The progress in memory must be discarded.
    Rewind {
        /// The newest ID up to which no difference was found.
        common: StreamId,
        /// The newest entry read that the new server never had.
        lost: Option<StreamId>,
    },
}

/// The facts about a new connection whose history ID differs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Comparison {
    /// Whether the server is known to have changed. Without `INFO`, it is probably the same one.
    pub(super) has_changed: bool,
    /// Whether the consumer has stored progress to return to.
    pub(super) commits: bool,
}

impl Comparison {
    /// Judges `anchors`, which are newest first. On a changed server, only a consumer that does not commit can keep its
    /// progress, and only with proof. Without `INFO`,
    /// it is valid unless an entry is missing.
    ///
    /// Calls `look_up` with an index only as far as needed, because each lookup transfers an entry.
    pub(super) fn judge(
        self,
        anchors: &[Anchor],
        mut look_up: impl FnMut(usize) -> Result<Finding>,
    ) -> Result<Verdict> {
        // Another server can have the same entries, but lack a dead letter, a transaction or the handler's own writes.
        let same_entries = |newest| {
            if self.has_changed && self.commits {
                Verdict::Rewind {
                    common: newest,
                    lost: None,
                }
            } else {
                Verdict::Keep
            }
        };
        let mut common = anchors.first().map(|newest| newest.id);
        let mut lost = None;

        for (i, anchor) in anchors.iter().enumerate() {
            if !self.has_changed && lost.is_none() && i == ANCHORS_WITHOUT_INFO {
                break;
            }

            // These positions have the same meaning in every history.
            let id = anchor.id;
            let finding = if id == StreamId::MIN || id.is_time_boundary() {
                Presence::Exists.into()
            } else {
                look_up(i)?
            };

            let is_newest = i == 0;
            match finding.presence {
                // Replication keeps the order, so a server that has the newest entry has the older ones.
                Presence::Identical if is_newest && !finding.may_have_resynced => {
                    return Ok(same_entries(id));
                }
                // No older entry remains that could be skipped. `ack_delete` makes every absent entry look trimmed,
                // but cannot have deleted an undelivered one.
                Presence::Trimmed if !(self.has_changed && finding.is_undelivered) => {
                    if is_newest {
                        return Ok(same_entries(id));
                    }
                    common.get_or_insert(id);
                    break;
                }
                // The histories differ here, even if a newer anchor matched. Only an entry that was read is a loss.
                Presence::Missing | Presence::Trimmed if anchor.was_read || is_newest => {
                    common = None;
                    lost = lost.or(anchor.was_read.then_some(id));
                }
                // The first match before a difference is where the lane can resume.
                Presence::Identical | Presence::Exists => common = common.or(Some(id)),
                // An older position need not be an entry, and a deleted entry proves nothing.
                Presence::Missing | Presence::Trimmed | Presence::Unknown => {}
            }
        }

        if !self.has_changed && lost.is_none() {
            return Ok(Verdict::Keep);
        }
        let common = common.unwrap_or(StreamId::MIN);
        Ok(Verdict::Rewind { common, lost })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHANGED: Comparison = Comparison {
        has_changed: true,
        commits: false,
    };
    const COMMITS: Comparison = Comparison {
        commits: true,
        ..CHANGED
    };
    const NO_INFO: Comparison = Comparison {
        has_changed: false,
        commits: true,
    };

    /// Each word describes an anchor, and their IDs count down to 1. Returns the verdict and the number of lookups.
    fn judge(comparison: Comparison, text: &str) -> (Verdict, usize) {
        let words: Vec<_> = text.split_whitespace().collect();
        let anchor = |(i, word): (usize, &&str)| Anchor {
            id: match *word {
                "start" => StreamId::MIN,
                _ => StreamId::new((words.len() - i) as u64, 0),
            },
            fingerprint: None,
            was_read: !matches!(*word, "position" | "start"),
        };
        let anchors: Vec<_> = words.iter().enumerate().map(anchor).collect();

        let mut lookups = 0;
        let verdict = comparison.judge(&anchors, |i| {
            lookups += 1;
            Ok(Finding {
                presence: match words[i] {
                    "same" | "resynced" => Presence::Identical,
                    "exists" => Presence::Exists,
                    "trimmed" | "undelivered" => Presence::Trimmed,
                    "missing" | "position" => Presence::Missing,
                    "unknown" => Presence::Unknown,
                    word => panic!("{word}"),
                },
                may_have_resynced: words[i] == "resynced",
                is_undelivered: words[i] == "undelivered",
            })
        });
        (verdict.unwrap(), lookups)
    }

    fn rewind(common: u64, lost: Option<u64>) -> Verdict {
        Verdict::Rewind {
            common: StreamId::new(common, 0),
            lost: lost.map(|ms| StreamId::new(ms, 0)),
        }
    }

    #[test]
    fn progress_is_kept_only_with_proof_or_without_a_known_change() {
        use Verdict::Keep;

        let late_loss = "exists ".repeat(8) + "missing";
        let long_loss = "missing ".repeat(9) + "same";
        for (comparison, anchors, verdict, lookups) in [
            // The newest anchor can be proof.
            (CHANGED, "same missing", Keep, 1),
            (CHANGED, "trimmed missing", Keep, 1),
            // Without proof, the lane rewinds but reports no loss.
            (CHANGED, "", rewind(0, None), 0),
            (CHANGED, "start", rewind(0, None), 0),
            (CHANGED, "exists same", rewind(2, None), 2),
            (CHANGED, "unknown same", rewind(2, None), 2),
            (CHANGED, "resynced same", rewind(2, None), 2),
            (COMMITS, "same same", rewind(2, None), 1),
            (COMMITS, "trimmed missing", rewind(2, None), 1),
            // The newest missing entry is reported, and the lane resumes before the oldest.
            (CHANGED, "missing", rewind(0, Some(1)), 1),
            (CHANGED, "missing missing same", rewind(1, Some(3)), 3),
            (CHANGED, "missing same same", rewind(2, Some(3)), 3),
            (CHANGED, "missing unknown exists", rewind(1, Some(3)), 3),
            (CHANGED, "missing trimmed missing", rewind(2, Some(3)), 2),
            (CHANGED, "resynced missing same", rewind(1, Some(2)), 3),
            (CHANGED, "undelivered trimmed", rewind(1, Some(2)), 2),
            (CHANGED, &late_loss, rewind(0, Some(1)), 9),
            // A position that was not read is no loss, and counts only if it is the newest.
            (CHANGED, "position same", rewind(1, None), 2),
            (CHANGED, "exists position same", rewind(3, None), 3),
            // Without `INFO`, only a recent missing entry shows a change.
            (NO_INFO, "", Keep, 0),
            (NO_INFO, "same missing", Keep, 1),
            (NO_INFO, "undelivered missing", Keep, 1),
            (NO_INFO, "position unknown", Keep, 2),
            (NO_INFO, "resynced missing same", rewind(1, Some(2)), 3),
            (NO_INFO, &late_loss, Keep, 8),
            (NO_INFO, &long_loss, rewind(1, Some(10)), 10),
        ] {
            let found = judge(comparison, anchors);
            assert_eq!(found, (verdict, lookups), "{comparison:?}: {anchors}");
        }
    }
}
