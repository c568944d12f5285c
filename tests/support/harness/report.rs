//! The checker's findings.

use std::{fmt, sync::Arc, time::Duration};

/// Selects which findings count as faults. By default, all do.
#[derive(Clone, Debug)]
pub struct Rules {
    /// Requires messages with the same key to be handled in ID order.
    pub ordered: bool,
    /// Requires each partition to have one owner at a time.
    pub exclusive: bool,
    /// Requires a `Published` or `Unknown` event for every handled message. Disable this if
    /// unrecorded producers also publish to the topic.
    pub closed: bool,
    /// The maximum allowed [`Duplicate::exposure`] of a duplicate. Zero forbids all duplicates.
    pub duplicate_window: Duration,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            ordered: true,
            exclusive: true,
            closed: true,
            duplicate_window: Duration::ZERO,
        }
    }
}

/// The number of events of each kind.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    /// [`Kind::Published`](super::Kind::Published).
    pub published: u64,
    /// [`Kind::Unknown`](super::Kind::Unknown).
    pub unknown: u64,
    /// [`Kind::Started`](super::Kind::Started).
    pub started: u64,
    /// [`Kind::Handled`](super::Kind::Handled).
    pub handled: u64,
    /// [`Kind::Skipped`](super::Kind::Skipped).
    pub skipped: u64,
    /// [`Kind::DeadLettered`](super::Kind::DeadLettered).
    pub dead_lettered: u64,
    /// [`Kind::Lost`](super::Kind::Lost).
    pub lost: u64,
    /// [`Kind::Killed`](super::Kind::Killed).
    pub killed: u64,
    /// The number of publishes with an unknown outcome that were handled.
    pub unknown_handled: u64,
}

/// Identifies a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessageRef {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The entry id: milliseconds and sequence.
    pub id: (u64, u64),
    /// The partition key.
    pub key: Arc<[u8]>,
}

impl fmt::Display for MessageRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topic = &self.topic;
        let partition = self.partition;
        let (ms, seq) = self.id;
        write!(
            f,
            "{topic}/{partition} {ms}-{seq} key {:?}",
            String::from_utf8_lossy(&self.key)
        )
    }
}

/// The instance that handled a message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Owner {
    /// The instance.
    pub instance: Arc<str>,
    /// Its epoch for the partition.
    pub epoch: u64,
}

impl fmt::Display for Owner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} epoch {}", self.instance, self.epoch)
    }
}

/// A duplicate delivery. A message handled `n` times has `n - 1` duplicates, each compared with the
/// first delivery.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Duplicate {
    /// The message.
    pub message: MessageRef,
    /// The owner that handled it first.
    pub first_by: Owner,
    /// The time of the first delivery, in ns.
    pub first_ns: u64,
    /// The owner that handled it again.
    pub again_by: Owner,
    /// The time of the duplicate delivery, in ns.
    pub again_ns: u64,
    /// The time the first owner had to commit: from its delivery until it was killed, or else until
    /// the duplicate. After a crash, this should not exceed the commit interval.
    pub exposure: Duration,
}

impl fmt::Display for Duplicate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let after = Duration::from_nanos(self.again_ns - self.first_ns);
        write!(
            f,
            "{}: by {}, and {after:?} later by {} (exposed for {:?})",
            self.message, self.first_by, self.again_by, self.exposure
        )
    }
}

/// Messages with the same key that were first handled out of ID order.
///
/// A redelivery is a [`Duplicate`], never a reorder. Skipped and dead-lettered messages are ignored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reorder {
    /// The message that was handled too early.
    pub message: MessageRef,
    /// The message with a smaller id that was handled after it.
    pub overtaken: (u64, u64),
    /// The time between the two deliveries.
    pub duration: Duration,
}

impl fmt::Display for Reorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ms, seq) = self.overtaken;
        write!(
            f,
            "{}: handled {:?} before {ms}-{seq}",
            self.message, self.duration
        )
    }
}

/// An owner that was active after a newer owner started. Based on [`Kind::Started`] events if the
/// partition has any, otherwise on [`Kind::Handled`].
///
/// [`Kind::Started`]: super::Kind::Started
/// [`Kind::Handled`]: super::Kind::Handled
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Overlap {
    /// The topic.
    pub topic: Arc<str>,
    /// The partition.
    pub partition: u32,
    /// The owner that should have stopped.
    pub older: Owner,
    /// The newer owner that started first.
    pub newer: Owner,
    /// The time from the newer owner's first event to the older owner's last.
    pub duration: Duration,
}

impl fmt::Display for Overlap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{}: {} still active {:?} after {} started",
            self.topic, self.partition, self.older, self.duration, self.newer
        )
    }
}

/// The findings of a [`Checker`](super::Checker). Displays as a summary with up to ten findings per
/// category.
#[derive(Clone, Default, Debug)]
pub struct Report {
    /// The event counts.
    pub counts: Counts,
    /// The number of incomplete lines left by killed processes.
    pub torn: u64,
    /// Published messages that were not handled, skipped, dead-lettered or reported lost.
    pub losses: Vec<MessageRef>,
    /// Handled messages without a publish event. A message handled with the wrong key appears both
    /// here and as a loss.
    pub unexpected: Vec<MessageRef>,
    /// Messages handled more than once.
    pub duplicates: Vec<Duplicate>,
    /// Messages handled out of order.
    pub reorders: Vec<Reorder>,
    /// Periods in which a partition had two active owners.
    pub overlaps: Vec<Overlap>,
    pub(super) rules: Rules,
}

impl Report {
    /// Returns the duplicates whose [`exposure`](Duplicate::exposure) exceeds `window`.
    pub fn duplicates_beyond(&self, window: Duration) -> impl Iterator<Item = &Duplicate> {
        self.duplicates.iter().filter(move |d| d.exposure > window)
    }

    /// Returns the number of findings that violate the rules.
    pub fn faults(&self) -> usize {
        let rules = &self.rules;
        let duplicates = if rules.duplicate_window.is_zero() {
            self.duplicates.len()
        } else {
            self.duplicates_beyond(rules.duplicate_window).count()
        };
        let count = |counts: bool, n: usize| if counts { n } else { 0 };

        self.losses.len()
            + duplicates
            + count(rules.closed, self.unexpected.len())
            + count(rules.ordered, self.reorders.len())
            + count(rules.exclusive, self.overlaps.len())
    }

    /// Returns `true` if there are no faults.
    pub fn is_clean(&self) -> bool {
        self.faults() == 0
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counts = &self.counts;
        writeln!(
            f,
            "published {} (and {} of {} unknown), handled {}, skipped {}, dead-lettered {}, \
             reported lost {}; started {}, kills {}, torn lines {}",
            counts.published,
            counts.unknown_handled,
            counts.unknown,
            counts.handled,
            counts.skipped,
            counts.dead_lettered,
            counts.lost,
            counts.started,
            counts.killed,
            self.torn
        )?;
        let rules = &self.rules;
        section(f, "lost", &self.losses, true)?;
        section(f, "never published", &self.unexpected, rules.closed)?;

        if rules.duplicate_window.is_zero() {
            section(f, "duplicated", &self.duplicates, true)?;
        } else {
            let beyond: Vec<_> = self.duplicates_beyond(rules.duplicate_window).collect();
            let name = format!("duplicated beyond {:?}", rules.duplicate_window);
            section(f, &name, &beyond, true)?;
            writeln!(
                f,
                "duplicated within the window: {}",
                self.duplicates.len() - beyond.len()
            )?;
        }

        section(f, "reordered", &self.reorders, rules.ordered)?;
        section(f, "overlapping", &self.overlaps, rules.exclusive)?;
        match self.faults() {
            0 => writeln!(f, "clean"),
            n => writeln!(f, "FAULTS: {n}"),
        }
    }
}

fn section<T: fmt::Display>(
    f: &mut fmt::Formatter<'_>,
    name: &str,
    findings: &[T],
    is_fault: bool,
) -> fmt::Result {
    const SHOWN: usize = 10;
    let note = if is_fault { "" } else { " (allowed)" };
    writeln!(f, "{name}{note}: {}", findings.len())?;
    for finding in findings.iter().take(SHOWN) {
        writeln!(f, "  {finding}")?;
    }
    match findings.len().saturating_sub(SHOWN) {
        0 => Ok(()),
        more => writeln!(f, "  and {more} more"),
    }
}
