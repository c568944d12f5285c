//! Runs a bank from a buffered publisher to its receipts, and checks that each transfer takes effect exactly once.
//!
//! Nothing waits for replicas, and every other fault is a failover that loses writes. Each test injects
//! `STREAMLANE_BANK_FAULTS` faults, or runs for `STREAMLANE_FAULT_SECONDS`. The topic grows before each of the first faults,
//! alternately without and with `force`.
//! `crashes` adds the crash of an instance to each fault, and `timers` schedules, replaces and cancels further transfers.
//! The audit checks that the timers from before a growth stay in order with the messages of their keys.

mod crashes;
mod timers;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;
use streamlane::{
    config::{TopicSettings, WhenFull},
    consumer::ConsumerBuilder,
    state::{Command, HandlerTransaction, KeyedState},
    testing::PrivateServer,
    *,
};

use self::{
    crashes::CrashingInstance,
    timers::{History, JOURNAL},
};
use super::serial_guard;
use super::{
    deployment::{Deployment, Topology},
    faults::Schedule,
    workload::{last_logged, retry, wait_for_none},
};
use crate::support::process::is_child;
use crate::support::{rng::Rng, *};

const DEFAULT_FAULTS: u64 = 2;
const TRANSFERS: &str = "transfers";
const FIRST_PARTITIONS: u32 = 3;
const MAX_PARTITIONS: u32 = 8;
const ACCOUNTS: u64 = 7;
const TIMER_ACCOUNTS: u64 = 100;
const MAX_TRANSFERS: u64 = 10_000_000;
/// The number of the first transfer that the audit sends with the key of a timer.
const FIRST_PROBE: u64 = 2 * MAX_TRANSFERS;
const MAX_PROBES: usize = 100;
const BALANCES: KeyedState<i64> = KeyedState::new("balances");
/// The highest transfer number of each sender.
const LATEST: KeyedState<u64> = KeyedState::new("latest");

struct Transfer {
    from: String,
    to: String,
    cents: i64,
}

impl Transfer {
    fn numbered(n: u64) -> Self {
        // Timers and probes reach every partition, so their conflicts on the few accounts would overload a busy machine.
        let (first, count) = if n >= FIRST_PROBE {
            (ACCOUNTS, TIMER_ACCOUNTS)
        } else {
            (0, ACCOUNTS)
        };
        let account = |n| first + n % count;
        Self {
            from: account(n).to_string(),
            to: account(n / 3).to_string(),
            cents: i64::try_from(n % 1000).unwrap(),
        }
    }
}

/// Excludes timers and probes, because the audit would wait seconds for their replays.
fn needs_approval(n: u64) -> bool {
    n < FIRST_PROBE && n.is_multiple_of(23)
}

fn needs_retry(n: u64) -> bool {
    n.is_multiple_of(29)
}

/// Books a transfer, and publishes its number with the receiver's new balance. Some calls fail after all their writes.
fn book(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let n: u64 = m.json()?;
    let Transfer { from, to, cents } = Transfer::numbered(n);
    let mut balance = 0;
    for (account, change) in [(&from, -cents), (&to, cents)] {
        balance = tx.get(BALANCES, account)?.unwrap_or(0) + change;
        tx.set(BALANCES, account, &balance)?;
    }

    if n < FIRST_PROBE {
        let latest = tx.get(LATEST, &from)?.unwrap_or(0);
        tx.set(LATEST, &from, &latest.max(n))?;
        timers::change_in_handler(n, tx)?;
    }
    tx.send("receipts", &Record::json("Receipt", &(n, balance))?)?;

    if needs_retry(n) && m.attempt() == 1 {
        return Err("try again").or_retry_after(ms(1));
    }
    if needs_approval(n) && m.replay_id().is_none() {
        return Err("needs approval").or_dead_letter();
    }
    Ok(())
}

fn settings(url: &str, tag: &str) -> Settings {
    // The check needs all messages, also after the server was out of memory.
    let topic = TopicSettings::default()
        .wait_for_replicas(0) // Failovers must lose inputs too.
        .when_full(WhenFull::DropOldest)
        .max_len(MAX_TRANSFERS);
    Settings::default()
        .url(url)
        .key_prefix(format!("{{{tag}}}re:"))
        .with_topic(TRANSFERS, topic.clone().partitions(FIRST_PARTITIONS))
        .with_topic("receipts", topic.partitions(1))
        .publish_timeout(3 * SECOND)
}

/// The name is unique, so that it identifies the bank's log lines.
fn consumer_name(tag: &str) -> String {
    format!("bank-{tag}")
}

fn consumer(streams: &Streams, tag: &str) -> ConsumerBuilder {
    streams
        .consumer(TRANSFERS)
        .name(consumer_name(tag))
        .dead_letters_max_len(MAX_TRANSFERS)
        .lease_ttl(4 * SECOND)
        .lease_renew(ms(1500))
}

/// An entry of a stream.
#[derive(Debug)]
struct Stored<T> {
    partition: u32,
    time_ms: u64,
    body: T,
}

/// Two instances with one key prefix, and a third that crashes.
struct Bank {
    /// The consumer's name.
    name: String,
    instances: [Streams; 2],
    sent: AtomicU64,
    /// Each sender has a booked transfer with at least this number.
    booked: AtomicU64,
    /// Stops the publisher, so that the consumer can catch up.
    is_growing: AtomicBool,
    third: Mutex<CrashingInstance>,
    consumers: [Consumer; 2],
}

impl Bank {
    fn open(url: &str, tag: &str) -> Self {
        let open = |pod| retry(|| Streams::open(settings(url, tag).instance_name(pod)));
        let instances = ["a", "b"].map(open);
        let start = |streams| retry(|| consumer(streams, tag).transactional_handler(book).start());

        Self {
            consumers: instances.each_ref().map(start),
            name: consumer_name(tag),
            instances,
            sent: AtomicU64::new(0),
            booked: AtomicU64::new(0),
            is_growing: AtomicBool::new(false),
            third: Mutex::new(CrashingInstance::new(url, tag)),
        }
    }

    /// Returns the instance that also publishes, replays and audits.
    fn streams(&self) -> &Streams {
        &self.instances[0]
    }

    fn publish(&self, stop: &Switch) {
        let publisher = retry(|| self.streams().buffered(TRANSFERS));
        while !stop.is_on() {
            // A busy machine must be able to catch up on every partition.
            let booked = self.booked.load(Relaxed);
            let (burst, pause) = match self.sent.load(Relaxed).saturating_sub(booked) {
                _ if self.is_growing.load(Relaxed) => (0, ms(100)),
                ..40 => (8, ms(100)),
                40..150 => (1, ms(100)),
                150.. => (1, ms(300)),
            };
            for _ in 0..burst {
                let n = self.sent.fetch_add(1, Relaxed);
                let record = Record::json("Transfer", &n).unwrap();
                // Only the transfers that Redis holds at the end are checked.
                let _ = publisher.enqueue(&record.key(Transfer::numbered(n).from));
            }
            thread::sleep(pause);
        }
        let _ = publisher.close(WAIT_TIMEOUT);
    }

    /// Replays dead letters, changes timers through the outbox, and measures the progress.
    fn operate(&self, stop: &Switch) {
        let outbox = retry(|| self.streams().outbox(TRANSFERS));
        while !stop.is_on() {
            let _ = self.replay(); // The audit repeats it.
            let _ = timers::change_in_outbox(self.sent.load(Relaxed), &outbox); // The journal has the outcome.

            let latest = self.latest().into_iter();
            let booked = latest.map(|n| n.ok().flatten().unwrap_or(0)).min();
            self.booked.store(booked.unwrap(), Relaxed);
            thread::sleep(ms(300));
        }
    }

    fn replay(&self) -> Result<()> {
        let letters = self.streams().admin().dead_letters(TRANSFERS, &self.name);
        letters.unreplayed().replay_all(1000).map(drop)
    }

    fn grow(&self, partitions: u32) {
        let grow = self.streams().admin().grow(TRANSFERS, partitions);
        if (partitions - FIRST_PARTITIONS).is_multiple_of(2) {
            retry(|| grow.clone().force().apply());
            return;
        }

        // Only a topic with timers is held.
        self.wait_or_fail(|| (retry(|| grow.preview()).delayed == 0).then(|| "no timer".into()));

        let start = Instant::now();
        self.is_growing.store(true, Relaxed);
        self.wait_or_fail(|| grow.apply().err().map(|e| e.to_string()));
        self.is_growing.store(false, Relaxed);
        eprintln!("{} grew without force in {:?}", self.name, start.elapsed());
    }

    fn crashes(&self) -> u64 {
        self.third.lock().unwrap().count_crashes()
    }

    fn latest(&self) -> Vec<Result<Option<u64>>> {
        let reader = self.streams().state_reader(LATEST);
        (0..ACCOUNTS).map(|n| reader.get(n.to_string())).collect()
    }

    /// Describes the senders without a booked transfer from number `first` on.
    fn find_stalled(&self, first: u64) -> Option<String> {
        let latest = self.latest();
        let has_progressed = |n: &Result<Option<u64>>| matches!(n, Ok(Some(n)) if *n >= first);
        let is_stalled = !latest.iter().all(has_progressed);
        is_stalled.then(|| format!("{} is at {latest:?}, not at {first}", self.name))
    }

    /// Waits until there is no problem. Panics with the state of both instances after the timeout.
    fn wait_or_fail(&self, find_problem: impl Fn() -> Option<String>) {
        let Err(problem) = wait_for_none(find_problem) else {
            return;
        };

        eprintln!("sent {:?}, booked {:?}", self.sent, self.booked);
        for (streams, consumer) in self.instances.iter().zip(&self.consumers) {
            eprintln!("{}\n{:?}", streams.health(), consumer.partitions());
        }
        eprintln!("{}", last_logged(&self.name));
        panic!("{problem}");
    }

    fn call(&self, command: &Command) -> state::Reply {
        retry(|| {
            self.streams()
                .admin()
                .session()?
                .call(command, WAIT_TIMEOUT)
        })
    }

    /// Returns the key with this bank's prefix.
    fn key(&self, rest: &str) -> String {
        format!("{}{rest}", self.streams().settings().key_prefix)
    }

    fn read<T: DeserializeOwned>(&self, key: &str, partition: u32) -> Vec<Stored<T>> {
        let entries = self.call(&Command::new("XRANGE").key(key).arg("-").arg("+"));
        let parse = |entry: &state::Reply| {
            let id = str::from_utf8(entry.items()[0].text().unwrap()).unwrap();
            let body = entry.items()[1].items()[1].text().unwrap();
            Stored {
                partition,
                time_ms: id.parse::<StreamId>().unwrap().ms(),
                body: serde_json::from_slice(body).unwrap(),
            }
        };
        entries.items().iter().map(parse).collect()
    }

    fn transfers(&self) -> Vec<Stored<u64>> {
        let read = |p| self.read(&self.key(&format!("s:{{{TRANSFERS}}}:{p}")), p);
        (0..MAX_PARTITIONS).flat_map(read).collect()
    }

    fn receipts(&self) -> Vec<(u64, i64)> {
        let receipts = self.read(&self.key("s:{receipts}:0"), 0);
        receipts.into_iter().map(|receipt| receipt.body).collect()
    }

    fn check_timers(&self) -> History {
        let transfers = self.transfers();
        let journal = self.read(&self.key(&format!("{{{TRANSFERS}}}:state:{JOURNAL}")), 0);
        History::check(&transfers, journal)
    }

    /// Describes something that the run has yet to exercise.
    fn find_missing_case(&self) -> Option<String> {
        if self.crashes() == 0 {
            return Some(format!("no instance of {} has crashed", self.name));
        }
        self.check_timers().find_missing_case()
    }

    /// Describes the stored transfers without a receipt. Panics if there is any other mismatch.
    fn find_unbooked(&self) -> Option<String> {
        retry(|| self.replay());

        // A timer can add a transfer between the two reads.
        let receipts = self.receipts();
        let mut surplus = BTreeMap::new();
        for Stored { body: n, .. } in self.transfers() {
            assert_eq!(surplus.insert(n, -1), None, "transfer {n} is stored twice");
        }
        for (n, _) in receipts {
            *surplus.entry(n).or_default() += 1;
        }

        surplus.retain(|_, receipts| *receipts != 0);
        assert!(
            surplus.values().all(|receipts| *receipts < 0),
            "{surplus:?}"
        );
        (!surplus.is_empty()).then(|| format!("missing receipts: {surplus:?}"))
    }

    /// Makes all timers due, which exposes those that should not exist. Describes what is left of them.
    fn drain_timers(&self) -> Option<String> {
        let delayed = self.streams().admin().delayed(TRANSFERS);
        retry(|| delayed.run_now(&delayed.ids()?));

        let keys = ["dl", "di"].map(|kind| self.key(&format!("{kind}:{{{TRANSFERS}}}")));
        let exists = |key: &String| self.call(&Command::new("EXISTS").key(key)).int() != Some(0);
        let left = keys.into_iter().find(exists)?;
        Some(format!("{left} is not empty"))
    }

    /// Sends a transfer with the key of each of the oldest waiting timers. Returns the numbers of both.
    fn send_probes(&self) -> Vec<[u64; 2]> {
        // A new client knows the final partition count.
        let streams = retry(|| Streams::open(self.streams().settings().clone()));
        let publisher = retry(|| streams.publisher(TRANSFERS));
        let waiting = self.check_timers().waiting().into_iter().take(MAX_PROBES);

        let mut pairs = Vec::new();
        for (probe, (timer, key)) in (FIRST_PROBE..).zip(waiting) {
            let record = Record::json("Transfer", &probe).unwrap().key(key);
            let record = record.dedupe(probe.to_string(), HOUR);
            retry(|| publisher.send(&record));
            pairs.push([probe, timer]);
        }
        pairs
    }

    /// Checks that each timer has followed its probe, in the same partition.
    fn check_key_order(&self, pairs: &[[u64; 2]]) {
        let transfers = self.transfers();
        let receipts = self.receipts();
        let partition = |n| transfers.iter().find(|t| t.body == n).unwrap().partition;
        let turn = |n| receipts.iter().position(|r| r.0 == n).unwrap();

        assert!(!pairs.is_empty(), "no timer was waiting");
        for &[probe, timer] in pairs {
            assert_eq!(partition(timer), partition(probe), "timer {timer}");
            assert!(turn(probe) < turn(timer), "{timer} has overtaken {probe}");
        }
    }

    /// Waits until all transfers and timers are booked, and checks them.
    fn audit(&self) {
        self.wait_or_fail(|| self.find_unbooked());
        self.wait_or_fail(|| self.check_timers().find_overdue());
        let probes = self.send_probes();
        self.wait_or_fail(|| self.drain_timers());
        let timers = self.check_timers();
        assert_eq!(timers.find_unpublished(), None);
        self.wait_or_fail(|| self.find_unbooked());
        self.check_key_order(&probes);

        // The receipts are a serial history that ends with the stored balances.
        let mut balances = BTreeMap::<_, i64>::new();
        let receipts = self.receipts();
        for &(n, balance) in &receipts {
            let Transfer { from, to, cents } = Transfer::numbered(n);
            *balances.entry(from).or_default() -= cents;
            *balances.entry(to.clone()).or_default() += cents;
            assert_eq!(balances[&to], balance, "after transfer {n}");
        }

        let stored = self.streams().state_reader(BALANCES);
        for (account, balance) in balances {
            assert_eq!(retry(|| stored.get(&account)), Some(balance));
        }

        eprintln!(
            "{}: {} crashes, {:?} transfers sent, {} stored and booked once; {}",
            self.name,
            self.crashes(),
            self.sent,
            receipts.iter().filter(|(n, _)| *n < FIRST_PROBE).count(),
            timers.summary()
        );
    }
}

/// Ends the threads of the banks, also after a panic.
struct StopOnDrop<'a>(&'a Switch);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.turn_on();
    }
}

fn run(topology: Topology, tags: &[&str]) {
    capture_logs();
    let deployment = Deployment::start(topology, &PrivateServer::builder(), false, 1);
    let url = &deployment.url();
    let banks: Vec<_> = tags.iter().map(|tag| Bank::open(url, tag)).collect();

    let wait_for_progress = || {
        let firsts: Vec<_> = banks.iter().map(|bank| bank.sent.load(Relaxed)).collect();
        for (bank, first) in banks.iter().zip(firsts) {
            bank.wait_or_fail(|| bank.find_stalled(first));
        }
    };

    let count = number_from_env("STREAMLANE_BANK_FAULTS").unwrap_or(DEFAULT_FAULTS);
    let run_time = number_from_env("STREAMLANE_FAULT_SECONDS").map(Duration::from_secs);
    let mut schedule = Schedule::new(Rng::new(&format!("{topology:?} bank")), topology);
    let stop = &Switch::default();
    let start = Instant::now();
    let mut n = 0;
    thread::scope(|s| {
        let _stop = StopOnDrop(stop);
        for bank in &banks {
            s.spawn(|| bank.publish(stop));
            s.spawn(|| bank.operate(stop));
        }
        wait_for_progress();

        let mut sizes = FIRST_PARTITIONS + 1..=MAX_PARTITIONS;
        while run_time.map_or(n < count, |time| start.elapsed() < time) {
            // The instances follow within seconds, so during the fault.
            if let Some(partitions) = sizes.next() {
                thread::scope(|s| {
                    for bank in &banks {
                        s.spawn(move || bank.grow(partitions));
                    }
                });
                deployment.wait_until_stable();
            }

            for bank in &banks {
                bank.third.lock().unwrap().start();
            }

            let mut fault = if n % 2 == 0 {
                schedule.lagging_failover()
            } else {
                schedule.next_fault()
            };
            if topology == Topology::Cluster && banks.len() == 1 {
                fault.aim_at_first_shard();
            }
            n += 1;
            eprintln!("{topology:?} bank {n}: {fault:?}");
            thread::sleep(fault.delay);
            let _dropped = fault.inject(&deployment, wait_for_progress);
            deployment.wait_until_stable();
            wait_for_progress();
        }

        for bank in &banks {
            bank.wait_or_fail(|| bank.find_missing_case());
        }
    });

    eprintln!("{topology:?} bank: {n} faults");
    thread::scope(|s| {
        for bank in &banks {
            s.spawn(|| bank.audit());
        }
    });
}

#[test]
fn transfers_take_effect_once_on_one_primary() {
    if is_child(crashes::URL) {
        return crashes::entry();
    }

    let _serial = serial_guard();
    run(Topology::Standalone, &["s"]);
}

#[test]
fn transfers_take_effect_once_on_a_cluster_with_lagging_replicas() {
    let _serial = serial_guard();
    let tags = ["b", "c", "a"]; // One for each shard, in order.
    let is_long = ["STREAMLANE_BANK_FAULTS", "STREAMLANE_FAULT_SECONDS"]
        .into_iter()
        .any(|name| number_from_env(name).is_some());
    run(Topology::Cluster, if is_long { &tags } else { &tags[..1] });
}
