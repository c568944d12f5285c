//! Group checkpoints, and detection of messages trimmed before delivery.
//!
//! `XREADGROUP` silently skips trimmed entries, so a gap is visible only until the next read. A
//! lane therefore pipelines the check with its read, and the [`Keeper`](super::Keeper) checks while
//! the lane is busy.

use crate::{
    Gap, GapCause, Result, StreamId, clock,
    error::{Error, ErrorKind},
    net::{
        Connection, Inbox, resp,
        script::{Form, by_hash_first},
    },
};

use super::{birth::Mark, hand::Hand, plan::GroupPlan, scripts::MARK};

/// The scope of a [check](GroupPlan::look).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Depth {
    /// Only detects gaps. Costs the server a few microseconds if there are none.
    Gaps,
    /// Also writes a checkpoint.
    All,
}

/// The minimum interval between pipelined gap checks. A gap that appears and is read past within it
/// can be missed.
const MOMENT_MS: u64 = 10;
/// The interval grows by 1 ms per this many bytes of average message size, because large entries
/// make checks expensive.
const BYTES_A_MS: usize = 10_000;

/// Schedules the gap checks that are pipelined with reads.
#[derive(Default, Debug)]
pub(super) struct Looks {
    /// Whether the ACL permits the check; `None` on a new connection.
    pub(super) allowed: Option<bool>,
    /// Whether the last read included a check.
    pub(super) asked: bool,
    /// The time of the last check, on the coarse clock.
    last_ms: u64,
}

impl Looks {
    /// Decides whether the next read includes a check. `size` is the average message size.
    pub(super) fn next(&mut self, size: usize) -> bool {
        let now = clock::coarse_ms();
        let moment = MOMENT_MS + (size / BYTES_A_MS) as u64;
        self.asked = self.allowed == Some(true) && now.saturating_sub(self.last_ms) >= moment;
        if self.asked {
            self.last_ms = now;
        }
        self.asked
    }
}

/// The reply of [`MARK`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Seen {
    mark: Mark,
    /// The total number of lost messages that this member has detected.
    missed: u64,
    /// The stream's oldest entry.
    first: Option<StreamId>,
}

impl Seen {
    fn parse(answer: &[u8]) -> Option<Self> {
        let mut words = str::from_utf8(answer).ok()?.split(' ');
        let mut word = || words.next();
        let id = |word: &str| StreamId::parse(word.as_bytes());
        let many = word()?.parse().ok()?;
        Some(Self {
            mark: Mark {
                many,
                pending: id(word()?),
                delivered: id(word()?)?,
            },
            missed: word()?.parse().ok()?,
            first: id(word()?),
        })
    }
}

impl GroupPlan {
    /// Checks the group's progress on a lane's stream. Each gap is reported by only one member.
    /// Blocks for one round trip.
    ///
    /// # Errors
    ///
    /// Fails on a connection or server error, including a missing group.
    pub(super) fn look(
        &self,
        connection: &mut Connection,
        (commands, inbox): (&mut Vec<u8>, &mut Inbox),
        (lane, stream, hand): (u32, &[u8], &Hand),
        depth: Depth,
    ) -> Result<()> {
        let answered = by_hash_first(|form| {
            commands.clear();
            self.ask_to_look(form, commands, (stream, hand), depth);
            let mut heeded = Ok(());
            inbox.exchange(connection, commands, 1, self.timeout, |_, answer| {
                heeded = self.heed_look((lane, hand), answer);
            })?;
            heeded
        });
        answered.map_err(|e| {
            let (stream, meta) = (String::from_utf8_lossy(stream), &*self.keys.meta);
            MARK.saying_what_to_grant(e.during("check the group"), &[&*stream, meta])
        })
    }

    pub(super) fn ask_to_look(
        &self,
        form: Form,
        out: &mut Vec<u8>,
        (stream, hand): (&[u8], &Hand),
        depth: Depth,
    ) {
        MARK.begin(out, form, 2, 5);
        for word in [
            stream,
            self.keys.meta.as_bytes(),
            self.member.group.as_bytes(),
        ] {
            resp::arg(out, word);
        }
        for field in hand.fields() {
            resp::arg(out, field.as_bytes());
        }
        resp::arg(out, if depth == Depth::Gaps { b"q" } else { b"" });
    }

    /// Records the checkpoint from a reply and reports new losses.
    pub(super) fn heed_look(&self, (lane, hand): (u32, &Hand), answer: &[u8]) -> Result<()> {
        if answer.is_empty() {
            return Ok(());
        }
        let wrong = || {
            let what = "unexpected script reply";
            Error::new(ErrorKind::Protocol, "check the group", what)
        };
        let Seen {
            mark,
            missed,
            first,
        } = Seen::parse(answer).ok_or_else(wrong)?;
        self.marks.lock().insert(lane, mark);
        let lost = {
            let mut told = self.missed.lock();
            let told = told.entry(lane).or_default();
            let lost = missed.saturating_sub(*told);
            *told += lost;
            lost
        };
        if lost > 0 {
            hand.miss(Gap {
                topic: self.topic.clone(),
                consumer: (&*self.member.group).into(),
                partition: lane,
                position: mark.delivered,
                first,
                lost: Some(lost),
                cause: GapCause::Removed,
                resumes: mark.delivered,
            });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_checkpoint_reply() {
        let id = StreamId::new;
        let seen = |many, pending, missed, first| Seen {
            mark: Mark {
                many,
                pending,
                delivered: id(7, 1),
            },
            missed,
            first,
        };
        for (text, want) in [
            (&b"0 - 7-1 0 -"[..], Some(seen(0, None, 0, None))),
            (
                b"3 5-0 7-1 85 9-2",
                Some(seen(3, Some(id(5, 0)), 85, Some(id(9, 2)))),
            ),
            (b"", None),
            (b"3 5-0 - 85 9-2", None),
            (b"3 5-0 7-1", None),
            (b"OK", None),
        ] {
            assert_eq!(Seen::parse(text), want, "{}", text.escape_ascii());
        }
    }
}
