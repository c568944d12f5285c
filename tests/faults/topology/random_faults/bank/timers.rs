//! The bank's timers, and the model that decides which of them must be published.
//!
//! Each transaction makes random changes, and appends them to a journal. A repeated call makes other changes, so it
//! cannot hide those of a failed call. A timer's message is a transfer with a unique number. The handler books it like any
//! other, and never checks whether it is stale.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use streamlane::{
    Record, Result,
    publisher::DeliveryTime,
    state::{Command, HandlerTransaction, Outbox},
};

use super::{FIRST_PARTITIONS, Stored, TRANSFERS, Transfer, needs_approval, needs_retry};
use crate::support::ms;

/// The state key of the stream that has an [`Entry`] for each committed transaction.
pub(super) const JOURNAL: &str = "journal";
/// Lower numbers belong to the publisher's transfers and the audit's probes.
const FIRST_NUMBER: u64 = 1 << 62;
/// Only the audit makes such a timer due.
const DISTANT: Duration = Duration::from_hours(365 * 24);
const DELAYS: [Duration; 5] = [Duration::ZERO, ms(100), ms(1000), DISTANT, DISTANT];

fn is_timer(number: u64) -> bool {
    number >= FIRST_NUMBER
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Timer {
    number: u64,
    name: Option<String>,
    delay: Duration,
}

impl Timer {
    fn new(name: Option<String>, delay: Duration) -> Self {
        Self {
            number: fastrand::u64(FIRST_NUMBER..),
            name,
            delay,
        }
    }

    /// The key depends on the name, so only growth moves a name to another partition.
    fn key(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.number.to_string())
    }

    fn record(&self) -> Record<'static> {
        Record::json("Transfer", &self.number)
            .unwrap()
            .key(self.key())
    }

    fn when(&self) -> DeliveryTime {
        DeliveryTime::After(self.delay)
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum Change {
    Schedule(Timer),
    Cancel(String),
}

impl Change {
    /// Each name changes about twice, near transfer `n`. Its last change is therefore not hidden by a later one.
    fn random(n: u64) -> Self {
        let name = format!("hold:{}", (n + fastrand::u64(..32)) / 4);
        let delay = fastrand::choice(DELAYS).unwrap();
        match fastrand::u8(..4) {
            0 => Self::Cancel(name),
            1 => Self::Schedule(Timer::new(None, delay)),
            _ => Self::Schedule(Timer::new(Some(name), delay)),
        }
    }

    fn name(&self) -> Option<&str> {
        match self {
            Self::Schedule(timer) => timer.name.as_deref(),
            Self::Cancel(name) => Some(name),
        }
    }
}

/// The changes of one transaction.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry {
    /// `None` for the outbox.
    transfer: Option<u64>,
    changes: Vec<Change>,
}

impl Entry {
    fn append_to(&self, journal: impl AsRef<[u8]>) -> Command {
        let append = Command::new("XADD").key(journal).arg("*").arg("b");
        append.arg(serde_json::to_string(self).unwrap())
    }
}

/// Makes a random change, and restarts the sender's idle timeout, whose name is in use before and after each growth.
pub(super) fn change_in_handler(n: u64, tx: &mut HandlerTransaction<'_>) -> Result<()> {
    let idle = Timer::new(
        Some(format!("idle:{}", Transfer::numbered(n).from)),
        DISTANT,
    );
    let entry = Entry {
        transfer: Some(n),
        changes: vec![Change::random(n), Change::Schedule(idle)],
    };

    for change in &entry.changes {
        match change {
            Change::Cancel(name) => tx.cancel_named(TRANSFERS, name)?,
            Change::Schedule(timer) => match &timer.name {
                Some(name) => tx.schedule_named(TRANSFERS, name, &timer.record(), timer.when())?,
                None => tx.schedule(TRANSFERS, &timer.record(), timer.when())?,
            },
        }
    }
    tx.command(entry.append_to(tx.state_key(JOURNAL)?))
}

/// Makes a random change among those of the transfers near `n`.
pub(super) fn change_in_outbox(n: u64, outbox: &Outbox) -> Result<()> {
    let change = Change::random(n);
    let tx = outbox.transaction();
    let tx = match &change {
        Change::Cancel(name) => tx.cancel_named(name),
        Change::Schedule(timer) => match &timer.name {
            Some(name) => tx.schedule_named(name, &timer.record(), timer.when()),
            None => tx.schedule(&timer.record(), timer.when()),
        },
    };

    let entry = Entry {
        transfer: None,
        changes: vec![change],
    };
    let tx = tx.command(entry.append_to(outbox.state_key(JOURNAL)?));
    tx.commit().map(drop)
}

/// What has happened to a committed timer. Times are those of stream IDs.
#[derive(Debug)]
struct Fate {
    timer: Timer,
    transfer: Option<u64>,
    scheduled_ms: u64,
    /// The next change of its name.
    withdrawal: Option<Withdrawal>,
    /// The partition of its message.
    published_in: Option<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Withdrawal {
    time_ms: u64,
    is_cancellation: bool,
}

impl Fate {
    fn is_awaited(&self) -> bool {
        self.withdrawal.is_none() && self.published_in.is_none()
    }

    fn is_distant(&self) -> bool {
        self.timer.delay == DISTANT
    }

    fn was_published(&self) -> bool {
        self.published_in.is_some()
    }

    /// Returns a withdrawal that had to remove the timer from Redis. One in the same batch does not.
    fn effective_withdrawal(&self) -> Option<Withdrawal> {
        let is_later = |w: &Withdrawal| w.time_ms > self.scheduled_ms;
        self.withdrawal.filter(|w| self.is_distant() && is_later(w))
    }
}

type Case = (&'static str, fn(&Fate) -> bool);

/// A run continues until each of these has happened.
const CASES: [Case; 9] = [
    ("unnamed", |f| f.was_published() && f.timer.name.is_none()),
    ("named", |f| f.was_published() && f.timer.name.is_some()),
    ("replaced", |f| {
        f.effective_withdrawal().is_some_and(|w| !w.is_cancellation)
    }),
    ("cancelled", |f| {
        f.effective_withdrawal().is_some_and(|w| w.is_cancellation)
    }),
    ("withdrawn too late", |f| {
        f.was_published() && f.withdrawal.is_some()
    }),
    ("from the outbox", |f| {
        f.was_published() && f.transfer.is_none()
    }),
    ("after a retry", |f| f.transfer.is_some_and(needs_retry)),
    ("after a replay", |f| f.transfer.is_some_and(needs_approval)),
    ("in a new partition", |f| {
        f.published_in.is_some_and(|p| p >= FIRST_PARTITIONS)
    }),
];

/// The committed timers by number.
pub(super) struct History(BTreeMap<u64, Fate>);

impl History {
    /// Panics if a timer was published twice, after its withdrawal or without a commit. The journal must have been read
    /// after the transfers.
    pub(super) fn check(transfers: &[Stored<u64>], journal: Vec<Stored<Entry>>) -> Self {
        let mut history = Self::from_journal(journal);
        for message in transfers.iter().filter(|m| is_timer(m.body)) {
            let Some(fate) = history.0.get_mut(&message.body) else {
                panic!("published, but never committed: {message:?}");
            };
            assert!(!fate.was_published(), "published twice: {fate:?}");
            assert!(
                fate.withdrawal.is_none_or(|w| message.time_ms <= w.time_ms),
                "published after its withdrawal: {message:?}, {fate:?}"
            );
            fate.published_in = Some(message.partition);
        }
        history
    }

    fn from_journal(journal: Vec<Stored<Entry>>) -> Self {
        let mut fates = BTreeMap::<u64, Fate>::new();
        let mut numbers_by_name = BTreeMap::new();
        let mut booked = BTreeSet::new();
        for Stored { body, time_ms, .. } in journal {
            let transfer = body.transfer;
            assert!(
                transfer.is_none_or(|n| booked.insert(n)),
                "two calls were committed: {body:?}"
            );

            for change in body.changes {
                if let Some(number) = change.name().and_then(|name| numbers_by_name.remove(name)) {
                    fates.get_mut(&number).unwrap().withdrawal = Some(Withdrawal {
                        time_ms,
                        is_cancellation: matches!(change, Change::Cancel(_)),
                    });
                }

                let Change::Schedule(timer) = change else {
                    continue;
                };
                numbers_by_name.extend(timer.name.clone().map(|name| (name, timer.number)));
                let fate = Fate {
                    timer,
                    transfer,
                    scheduled_ms: time_ms,
                    withdrawal: None,
                    published_in: None,
                };
                fates.insert(fate.timer.number, fate);
            }
        }
        Self(fates)
    }

    pub(super) fn find_missing_case(&self) -> Option<String> {
        let (case, _) = CASES.iter().find(|(_, is)| !self.0.values().any(is))?;
        Some(format!("no timer was {case}"))
    }

    /// Describes an unpublished timer that is not distant. Panics if a distant one was published.
    pub(super) fn find_overdue(&self) -> Option<String> {
        let mut fates = self.0.values();
        if let Some(fate) = fates.find(|f| f.is_distant() && f.was_published()) {
            panic!("published early: {fate:?}");
        }

        let mut fates = self.0.values();
        let fate = fates.find(|f| !f.is_distant() && f.is_awaited())?;
        Some(format!("not published when due: {fate:?}"))
    }

    /// Returns the number and key of each timer that still waits, oldest first.
    pub(super) fn waiting(&self) -> Vec<(u64, String)> {
        let mut fates: Vec<_> = self.0.values().filter(|f| f.is_awaited()).collect();
        fates.sort_by_key(|f| f.scheduled_ms);

        let timers = fates.into_iter().map(|f| &f.timer);
        timers.map(|timer| (timer.number, timer.key())).collect()
    }

    pub(super) fn find_unpublished(&self) -> Option<String> {
        let fate = self.0.values().find(|f| f.is_awaited())?;
        Some(format!("not published: {fate:?}"))
    }

    pub(super) fn summary(&self) -> String {
        let count = |is: fn(&Fate) -> bool| self.0.values().filter(|f| is(f)).count();
        let cases = CASES.map(|(case, is)| format!("{} {case}", count(is)));
        let published = count(Fate::was_published);
        format!(
            "{} timers committed, {published} published ({})",
            self.0.len(),
            cases.join(", ")
        )
    }
}
