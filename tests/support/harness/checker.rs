//! Checks recorded events for lost, duplicated and reordered messages.
//!
//! Events are grouped by partition and sorted, so logs from several threads or processes can be
//! added in any order.

use std::{
    borrow::Borrow,
    collections::HashMap,
    fs::File,
    hash::Hash,
    io::{self, BufRead, BufReader},
    path::Path,
    sync::Arc,
    time::Duration,
};

use super::{
    event_log::{Event, Kind, Line},
    report::{Duplicate, MessageRef, Overlap, Owner, Reorder, Report, Rules},
};

/// Collects events in any order and produces a [`Report`].
///
/// A checker covers one consumer. To check two consumers, use two checkers and add the publish
/// events to both. It uses 24 to 40 bytes per event, plus each distinct key.
#[derive(Debug, Default)]
pub struct Checker {
    report: Report,
    topics: Interner<str>,
    instances: Interner<str>,
    keys: Interner<[u8]>,
    /// Instance numbers and epochs.
    owners: Interner<[u64]>,
    /// The events by topic number and partition.
    partitions: HashMap<(u32, u32), PartitionEvents>,
    /// The number of publishes with an unknown outcome, by topic and key.
    unknown: HashMap<(u32, u32), u64>,
    /// The kill times of each instance.
    killed: HashMap<u32, Vec<u64>>,
}

/// The events of one partition.
#[derive(Debug, Default)]
struct PartitionEvents {
    topic: u32,
    partition: u32,
    published: Vec<MessageKey>,
    /// Messages that were skipped, dead-lettered or reported lost.
    settled: Vec<MessageKey>,
    handled: Vec<Handling>,
    periods: ActivePeriods,
    /// Each owner's active period according to `Started` events.
    started: ActivePeriods,
}

/// Identifies a message. The same ID with a different key is a different message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct MessageKey {
    id: (u64, u64),
    key: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Handling {
    message: MessageKey,
    ns: u64,
    owner: u32,
}

/// The times of each owner's first and last event.
type ActivePeriods = HashMap<u32, (u64, u64)>;

impl Checker {
    /// Creates an empty checker.
    pub fn new(rules: Rules) -> Self {
        let mut checker = Self::default();
        checker.report.rules = rules;
        checker
    }

    /// Adds one event.
    pub fn add(&mut self, event: &Event<'_>) {
        let counts = &mut self.report.counts;
        let instance = self.instances.intern(&*event.instance);
        if event.kind == Kind::Killed {
            counts.killed += 1;
            self.killed.entry(instance).or_default().push(event.time_ns);
            return;
        }

        let topic = self.topics.intern(&*event.topic);
        let key = self.keys.intern(&*event.key);
        if event.kind == Kind::Unknown {
            counts.unknown += 1;
            *self.unknown.entry((topic, key)).or_default() += 1;
            return;
        }

        let events = self.partitions.entry((topic, event.partition)).or_default();
        events.topic = topic;
        events.partition = event.partition;

        let mut owner = || self.owners.intern(&[instance.into(), event.epoch]);
        let message = MessageKey { id: event.id, key };
        let ns = event.time_ns;
        match event.kind {
            Kind::Published => {
                counts.published += 1;
                events.published.push(message);
            }
            Kind::Skipped => {
                counts.skipped += 1;
                events.settled.push(message);
            }
            Kind::DeadLettered => {
                counts.dead_lettered += 1;
                events.settled.push(message);
            }
            Kind::Lost => {
                counts.lost += 1;
                events.settled.push(message);
            }
            Kind::Started => {
                counts.started += 1;
                extend_period(&mut events.started, owner(), ns);
            }
            Kind::Handled => {
                counts.handled += 1;
                let owner = owner();
                extend_period(&mut events.periods, owner, ns);
                events.handled.push(Handling { message, ns, owner });
            }
            Kind::Unknown | Kind::Killed => {}
        }
    }

    /// Adds all events of a log file. Incomplete lines are counted in [`Report::torn`].
    pub fn add_file(&mut self, path: impl AsRef<Path>) -> io::Result<()> {
        let path = path.as_ref();
        let at = |n: u64, e: &io::Error| io::Error::other(format!("{}:{n}: {e}", path.display()));
        let mut file = BufReader::with_capacity(1 << 18, File::open(path).map_err(|e| at(0, &e))?);
        let mut line = Vec::new();
        let mut n = 0;
        let mut events = 0;
        while file.read_until(b'\n', &mut line).map_err(|e| at(n, &e))? > 0 {
            n += 1;
            for part in Line::parse(&line) {
                match part.map_err(|e| at(n, &e))? {
                    Line::Torn => self.report.torn += 1,
                    Line::Event(event) => {
                        self.add(&event);
                        events += 1;
                    }
                }
            }
            line.clear();
        }

        if events == 0 {
            return Err(at(n, &io::Error::other("the file contains no events")));
        }
        Ok(())
    }

    /// Runs all checks. Findings are sorted by topic, partition and ID.
    pub fn finish(mut self) -> Report {
        let mut partitions: Vec<_> = self.partitions.drain().map(|(_, h)| h).collect();
        partitions.sort_by_key(|h| (self.topics.name(h.topic), h.partition));
        for mut events in partitions {
            events.published.sort_unstable();
            events.settled.sort_unstable();
            events.handled.sort_unstable();
            self.find_losses(&events);
            self.check_deliveries(&events);
            self.find_overlaps(&events);
        }

        self.report
    }

    fn find_losses(&mut self, events: &PartitionEvents) {
        let mut handled = events.handled.iter().map(|h| h.message).peekable();
        let mut settled = events.settled.iter().copied().peekable();
        for message in &events.published {
            if !advance_to(&mut handled, *message) && !advance_to(&mut settled, *message) {
                let message_ref = self.message_ref(events, *message);
                self.report.losses.push(message_ref);
            }
        }
    }

    /// Finds unexpected, duplicated and reordered messages. Only first deliveries count for
    /// ordering.
    fn check_deliveries(&mut self, events: &PartitionEvents) {
        let mut published = events.published.iter().copied().peekable();
        // For each key, the first delivery with the latest timestamp so far.
        let mut latest: HashMap<u32, Handling> = HashMap::new();
        for same in events.handled.chunk_by(|a, b| a.message == b.message) {
            let first = same[0];
            if !advance_to(&mut published, first.message) {
                self.record_unexpected(events, first.message);
            }

            for again in &same[1..] {
                let duplicate = self.duplicate(events, &first, again);
                self.report.duplicates.push(duplicate);
            }

            let latest = latest.entry(first.message.key).or_insert(first);
            if first.ns < latest.ns {
                self.report.reorders.push(Reorder {
                    message: self.message_ref(events, first.message),
                    overtaken: latest.message.id,
                    duration: Duration::from_nanos(latest.ns - first.ns),
                });
            } else {
                *latest = first;
            }
        }
    }

    fn record_unexpected(&mut self, events: &PartitionEvents, message: MessageKey) {
        if let Some(n @ 1..) = self.unknown.get_mut(&(events.topic, message.key)) {
            *n -= 1;
            self.report.counts.unknown_handled += 1;
        } else {
            let message_ref = self.message_ref(events, message);
            self.report.unexpected.push(message_ref);
        }
    }

    fn duplicate(&self, events: &PartitionEvents, first: &Handling, again: &Handling) -> Duplicate {
        let first_by = self.owner(first.owner);
        let kills = self
            .instances
            .get(&first_by.instance)
            .and_then(|i| self.killed.get(&i));
        let end = kills
            .into_iter()
            .flatten()
            .filter(|ns| (first.ns..=again.ns).contains(ns))
            .min()
            .copied()
            .unwrap_or(again.ns);

        Duplicate {
            message: self.message_ref(events, first.message),
            first_by,
            again_by: self.owner(again.owner),
            first_ns: first.ns,
            again_ns: again.ns,
            exposure: Duration::from_nanos(end - first.ns),
        }
    }

    /// Finds owners that were active after a newer owner started. Owners are ordered by epoch, then
    /// by start time.
    fn find_overlaps(&mut self, events: &PartitionEvents) {
        let periods = if events.started.is_empty() {
            &events.periods
        } else {
            &events.started
        };
        let mut periods: Vec<_> = periods.clone().into_iter().collect();
        periods.sort_by_key(|(owner, (first, _))| (self.owner(*owner).epoch, *first, *owner));

        let mut found = Vec::new();
        let mut newer: Option<(u32, u64)> = None;
        for (owner, (first, last)) in periods.into_iter().rev() {
            if let Some((other, began)) = newer.filter(|(_, began)| last > *began) {
                found.push(Overlap {
                    topic: self.topics.name(events.topic),
                    partition: events.partition,
                    older: self.owner(owner),
                    newer: self.owner(other),
                    duration: Duration::from_nanos(last - began),
                });
            }

            if newer.is_none_or(|(_, began)| first < began) {
                newer = Some((owner, first));
            }
        }
        self.report.overlaps.extend(found.into_iter().rev());
    }

    fn owner(&self, number: u32) -> Owner {
        let owner = self.owners.name(number);
        let instance = self.instances.name(owner[0] as u32);
        let epoch = owner[1];
        Owner { instance, epoch }
    }

    fn message_ref(&self, events: &PartitionEvents, message: MessageKey) -> MessageRef {
        MessageRef {
            topic: self.topics.name(events.topic),
            partition: events.partition,
            id: message.id,
            key: self.keys.name(message.key),
        }
    }
}

/// Extends an owner's active period to include `ns`.
fn extend_period(periods: &mut ActivePeriods, owner: u32, ns: u64) {
    let (first, last) = periods.entry(owner).or_insert((ns, ns));
    *first = ns.min(*first);
    *last = ns.max(*last);
}

/// Advances a sorted iterator to the given message and returns whether it is present.
fn advance_to(
    messages: &mut std::iter::Peekable<impl Iterator<Item = MessageKey>>,
    message: MessageKey,
) -> bool {
    while messages.next_if(|m| *m < message).is_some() {}
    messages.peek() == Some(&message)
}

/// A string interner.
#[derive(Debug)]
struct Interner<T: ?Sized> {
    numbers: HashMap<Arc<T>, u32>,
    names: Vec<Arc<T>>,
}

impl<T: ?Sized> Default for Interner<T> {
    fn default() -> Self {
        Self {
            numbers: HashMap::new(),
            names: Vec::new(),
        }
    }
}

impl<T: ?Sized + Hash + Eq> Interner<T>
where
    Arc<T>: for<'a> From<&'a T> + Borrow<T>,
{
    fn intern(&mut self, name: &T) -> u32 {
        if let Some(n) = self.get(name) {
            return n;
        }
        let n = self.names.len() as u32;
        let name = Arc::<T>::from(name);
        self.names.push(Arc::clone(&name));
        self.numbers.insert(name, n);
        n
    }

    fn get(&self, name: &T) -> Option<u32> {
        self.numbers.get(name).copied()
    }

    fn name(&self, number: u32) -> Arc<T> {
        Arc::clone(&self.names[number as usize])
    }
}
