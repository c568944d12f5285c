//! Checks the lines that the instances have printed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, bail, ensure};

use crate::instance::{CONSUMERS, KINDS, ORDERED, PACKED_KINDS, UNPACKER, packed_size};

#[derive(Default)]
pub(crate) struct Ledger<'a> {
    /// The publishing instance of each message.
    publishers: BTreeMap<&'a str, &'a str>,
    /// The instance that stored a retry or dead letter, by consumer and message.
    failures: BTreeMap<(&'a str, &'a str), &'a str>,
    /// The instances that processed a message, by consumer and message.
    calls: BTreeMap<(&'a str, &'a str), Vec<&'a str>>,
    /// The numbers of the messages that must stay in order, by consumer and key, in the order of their first calls.
    order: BTreeMap<(&'a str, &'a str), Vec<u64>>,
}

impl<'a> Ledger<'a> {
    pub(crate) fn parse(text: &'a str) -> anyhow::Result<Self> {
        let mut ledger = Self::default();
        for line in text.lines() {
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["published", instance, name] => _ = ledger.publishers.insert(name, instance),
                ["failed", instance, name, consumer] => {
                    ledger.failures.insert((consumer, name), instance);
                }
                ["processed", instance, name, consumer, key] => {
                    let calls = ledger.calls.entry((consumer, name)).or_default();
                    calls.push(instance);
                    let is_ordered =
                        consumer == UNPACKER || (consumer == ORDERED && name.starts_with("plain"));
                    if calls.len() == 1 && is_ordered {
                        let (_, number) = name.rsplit_once('/').context("no number")?;
                        let numbers = ledger.order.entry((consumer, key)).or_default();
                        numbers.push(number.parse()?);
                    }
                }
                ["quiet", _] => {}
                _ => bail!("unknown ledger line {line:?}"),
            }
        }
        Ok(ledger)
    }

    /// Returns the messages that were published to the topic of `consumer`.
    pub(crate) fn published(&self, consumer: &str) -> impl Iterator<Item = &'a str> {
        let names = self.publishers.keys().copied();
        names.filter(move |name| packed_size(name).is_some() == (consumer == UNPACKER))
    }

    /// Returns each consumer and message without a successful call.
    pub(crate) fn missing(&self) -> Vec<(&'a str, &'a str)> {
        let of_consumer = |consumer| self.published(consumer).map(move |name| (consumer, name));
        let expected = consumers().flat_map(of_consumer);
        expected.filter(|id| !self.calls.contains_key(id)).collect()
    }

    /// Prints a summary. Fails if a message is lost or out of order, or if the builds shared too little work to tell.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        let missing = self.missing();
        let examples = &missing[..missing.len().min(10)];
        ensure!(missing.is_empty(), "{} lost: {examples:?}", missing.len());
        for (id, numbers) in &self.order {
            ensure!(numbers.is_sorted(), "{id:?} is out of order: {numbers:?}");
        }

        for consumer in consumers() {
            let published = self.published(consumer).count();
            let calls = |name| self.calls[&(consumer, name)].len();
            let repeated = self.published(consumer).map(calls).sum::<usize>() - published;
            println!("{consumer}: {published} messages, none lost, {repeated} repeated calls");
        }

        let handovers = self.handovers();
        for kind in KINDS.into_iter().chain(PACKED_KINDS.map(|(kind, ..)| kind)) {
            for (from, to) in [("old", "new"), ("new", "old")] {
                let is_covered = handovers.contains(&(kind, from, to));
                ensure!(is_covered, "no {kind} message went from {from} to {to}");
            }
        }
        Ok(())
    }

    /// Returns the kinds of messages, each with a build that stored one and the build that then processed it.
    fn handovers(&self) -> BTreeSet<(&'a str, &'a str, &'a str)> {
        let prefix = |name: &'a str| name.split(['/', '-']).next().unwrap_or(name);
        let handover = |(id, calls): (&(&'a str, &'a str), &Vec<&'a str>)| {
            let (_, name) = *id;
            let writer = self.failures.get(id).or(self.publishers.get(name))?;
            Some((prefix(name), prefix(writer), prefix(calls[0])))
        };
        self.calls.iter().filter_map(handover).collect()
    }
}

fn consumers<'a>() -> impl Iterator<Item = &'a str> {
    let plain = CONSUMERS.into_iter().map(|(name, _)| name);
    plain.chain([UNPACKER])
}
