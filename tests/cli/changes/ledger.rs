//! Publishes the service's input, and computes its expected results without Redis.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use streamlane::{Publisher, Record, Streams, testing::eventually};

use super::service::{Usage, settings};
use crate::support::TIMEOUT;

pub(super) const ACCOUNTS: [&str; 11] = [
    "ann", "bob", "cy", "di", "ed", "flo", "gus", "hal", "ivy", "jo", "kim",
];

#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, serde::Deserialize)]
pub(super) struct Balance {
    credit: i64,
    #[serde(default)]
    refunded: i64,
}

/// The effects of the service.
#[derive(Default, PartialEq, Eq, Debug)]
pub(super) struct Effects {
    pub(super) balances: BTreeMap<&'static str, Balance>,
    /// The requests that exhausted an account's credit. They depend on the order of its messages.
    pub(super) alerts: BTreeSet<usize>,
    /// Sorted, with any duplicates.
    pub(super) archived: Vec<usize>,
}

pub(super) struct Entry {
    account: &'static str,
    message_type: &'static str,
    usage: Usage,
    /// Whether the release that processes the message sums refunds.
    pub(super) is_summed: bool,
}

pub(super) struct Ledger {
    pub(super) entries: Vec<Entry>,
    /// The IDs that the archive has in addition to one per entry.
    pub(super) also_archived: Vec<usize>,
    client: Option<(Streams, Publisher)>,
    rng: fastrand::Rng,
}

impl Ledger {
    pub(super) fn new() -> Self {
        Self {
            entries: Vec::new(),
            also_archived: Vec::new(),
            client: None,
            rng: fastrand::Rng::with_seed(1),
        }
    }

    pub(super) fn start_publisher(&mut self, url: &str) {
        self.stop_publisher();
        let streams = Streams::open(settings(url)).unwrap();
        let publisher = streams.publisher("usage").unwrap();
        self.client = Some((streams, publisher));
    }

    pub(super) fn stop_publisher(&mut self) {
        if let Some((streams, _)) = self.client.take() {
            streams.stop().unwrap();
        }
    }

    /// Publishes an entry, and retries until that is acknowledged.
    pub(super) fn publish(&self, entry: &Entry) {
        let (_, publisher) = self.client.as_ref().unwrap();
        let record = Record::json(entry.message_type, &entry.usage)
            .unwrap()
            .key(entry.account)
            .dedupe(entry.usage.id.to_string(), Duration::from_hours(1));
        let send = || publisher.send(&record).inspect_err(|e| println!("{e}"));
        assert!(eventually(TIMEOUT, || send().is_ok()));
    }

    fn add(&mut self, account: &'static str, message_type: &'static str, is_summed: bool) {
        let entry = Entry {
            account,
            message_type,
            usage: Usage {
                id: self.entries.len(),
                units: self.rng.i64(1..100),
            },
            is_summed,
        };
        self.publish(&entry);
        self.entries.push(entry);
    }

    /// Publishes a message for each account.
    pub(super) fn add_usage(&mut self) {
        self.add_usage_of(&ACCOUNTS);
    }

    /// Keeps the credit near zero, so that alerts are frequent.
    fn add_usage_of(&mut self, accounts: &[&'static str]) {
        let balances = self.expected().balances;
        for &account in accounts {
            let message_type = match balances.get(account) {
                Some(balance) if balance.credit > 0 => "RequestServed",
                _ => "CreditAdded",
            };
            self.add(account, message_type, false);
        }
    }

    pub(super) fn add_refunds(&mut self, is_summed: bool) {
        for account in ACCOUNTS {
            self.add(account, "Refunded", is_summed);
        }
    }

    /// Publishes before, during and after `change`.
    pub(super) fn under_load(&mut self, change: impl FnOnce()) {
        self.add_usage();
        thread::scope(|scope| {
            let (_running, ended) = mpsc::channel::<()>();
            scope.spawn(move || {
                // The rate falls, so that a slow machine does not get much more work.
                let start = Instant::now();
                let interval = || Duration::from_millis(20) + start.elapsed() / 20;
                while ended.recv_timeout(interval()) == Err(RecvTimeoutError::Timeout) {
                    let account = ACCOUNTS[self.entries.len() % ACCOUNTS.len()];
                    self.add_usage_of(&[account]);
                }
                self.add_usage();
            });
            change();
        });
    }

    pub(super) fn expected(&self) -> Effects {
        let mut effects = Effects::default();
        for entry in &self.entries {
            let Usage { id, units } = entry.usage;
            let balance = effects.balances.entry(entry.account).or_default();
            if entry.message_type == "RequestServed" {
                if (1..=units).contains(&balance.credit) {
                    effects.alerts.insert(id);
                }
                balance.credit -= units;
            } else {
                balance.credit += units;
            }

            if entry.message_type == "Refunded" && entry.is_summed {
                balance.refunded += units;
            }
            effects.archived.push(id);
        }

        effects.archived.extend(&self.also_archived);
        effects.archived.sort_unstable();
        effects
    }
}
