//! Runs a bank from a buffered publisher to its receipts, and checks that each transfer takes effect exactly once.
//!
//! Nothing waits for replicas, and every other fault is a failover that loses writes. Each test injects
//! `STREAMLANE_BANK_FAULTS` faults, or runs for `STREAMLANE_FAULT_SECONDS`.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use serde::de::DeserializeOwned;
use streamlane::{
    config::{TopicSettings, WhenFull},
    state::{Command, HandlerTransaction, KeyedState},
    testing::PrivateServer,
    *,
};

use super::serial_guard;
use super::{
    deployment::{Deployment, Topology},
    faults::Schedule,
    workload::{last_logged, retry, wait_for_none},
};
use crate::support::{rng::Rng, *};

const DEFAULT_FAULTS: u64 = 2;
const PARTITIONS: u32 = 3;
const ACCOUNTS: u64 = 7;
const MAX_TRANSFERS: u64 = 10_000_000;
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
        Self {
            from: (n % ACCOUNTS).to_string(),
            to: (n / 3 % ACCOUNTS).to_string(),
            cents: i64::try_from(n % 1000).unwrap(),
        }
    }
}

/// Books a transfer, and publishes its number with the receiver's new balance. Some transfers need a replay.
fn book(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    let n: u64 = m.json()?;
    let Transfer { from, to, cents } = Transfer::numbered(n);
    let mut balance = 0;
    for (account, change) in [(&from, -cents), (&to, cents)] {
        balance = tx.get(BALANCES, account)?.unwrap_or(0) + change;
        tx.set(BALANCES, account, &balance)?;
    }

    let latest = tx.get(LATEST, &from)?.unwrap_or(0);
    tx.set(LATEST, &from, &latest.max(n))?;
    tx.send("receipts", &Record::json("Receipt", &(n, balance))?)?;
    if n.is_multiple_of(23) && m.replay_id().is_none() {
        return Err("needs approval").or_dead_letter();
    }
    Ok(())
}

/// Two instances with one key prefix.
struct Bank {
    /// The consumer's name, which is unique so that it identifies the bank's log lines.
    name: String,
    instances: [Streams; 2],
    sent: AtomicU64,
    /// The highest number that a handler has received from each partition.
    received: Arc<[AtomicU64; PARTITIONS as usize]>,
    consumers: [Consumer; 2],
}

impl Bank {
    fn open(url: &str, tag: &str) -> Self {
        let name = format!("bank-{tag}");

        // The check needs all messages, also after the server was out of memory.
        let topic = TopicSettings::default()
            .when_full(WhenFull::DropOldest)
            .max_len(MAX_TRANSFERS);
        let settings = Settings::default()
            .url(url)
            .key_prefix(format!("{{{tag}}}re:"))
            .with_topic("transfers", topic.clone().partitions(PARTITIONS))
            .with_topic("receipts", topic.partitions(1))
            .publish_timeout(3 * SECOND);
        let instances =
            ["a", "b"].map(|pod| retry(|| Streams::open(settings.clone().instance_name(pod))));
        let received = Arc::<[AtomicU64; PARTITIONS as usize]>::default();

        let start = |streams: &Streams| {
            let builder = streams
                .consumer("transfers")
                .name(&*name)
                .dead_letters_max_len(MAX_TRANSFERS)
                .lease_ttl(4 * SECOND)
                .lease_renew(ms(1500));
            let received = Arc::clone(&received);
            let builder = builder.transactional_handler(move |m, tx| {
                received[m.partition() as usize].fetch_max(m.json()?, Relaxed);
                book(m, tx)
            });
            builder.start()
        };

        Self {
            consumers: instances.each_ref().map(|s| retry(|| start(s))),
            name,
            instances,
            sent: AtomicU64::new(0),
            received,
        }
    }

    /// Returns the instance that also publishes, replays and audits.
    fn streams(&self) -> &Streams {
        &self.instances[0]
    }

    fn publish(&self, stop: &Switch) {
        let publisher = retry(|| self.streams().buffered("transfers"));
        while !stop.is_on() {
            // A busy machine must be able to catch up on every partition.
            let sent = self.sent.load(Relaxed);
            let is_behind = self.received.iter().any(|n| sent > n.load(Relaxed) + 20);
            let burst = if is_behind { 1 } else { 8 };
            for _ in 0..burst {
                let n = self.sent.fetch_add(1, Relaxed);
                let record = Record::json("Transfer", &n).unwrap();
                // Only the transfers that Redis holds at the end are checked.
                let _ = publisher.enqueue(&record.key(Transfer::numbered(n).from));
            }
            thread::sleep(ms(100));
        }
        let _ = publisher.close(WAIT_TIMEOUT);
    }

    fn replay(&self) -> Result<()> {
        let letters = self.streams().admin().dead_letters("transfers", &self.name);
        letters.unreplayed().replay_all(1000).map(drop)
    }

    /// Describes the senders without a booked transfer from number `first` on.
    fn find_stalled(&self, first: u64) -> Option<String> {
        let reader = self.streams().state_reader(LATEST);
        let latest: Vec<_> = (0..ACCOUNTS).map(|n| reader.get(n.to_string())).collect();
        let has_progressed = |n: &Result<Option<u64>>| matches!(n, Ok(Some(n)) if *n >= first);
        let is_stalled = !latest.iter().all(has_progressed);
        is_stalled.then(|| format!("{} is at {latest:?}, not at {first}", self.name))
    }

    /// Waits until there is no problem. Panics with the state of both instances after the timeout.
    fn wait_or_fail(&self, find_problem: impl Fn() -> Option<String>) {
        let Err(problem) = wait_for_none(find_problem) else {
            return;
        };

        eprintln!("sent {:?}, received {:?}", self.sent, self.received);
        for (streams, consumer) in self.instances.iter().zip(&self.consumers) {
            eprintln!("{}\n{:?}", streams.health(), consumer.partitions());
        }
        eprintln!("{}", last_logged(&self.name));
        panic!("{problem}");
    }

    fn bodies<T: DeserializeOwned>(&self, topic: &str, partition: u32) -> Vec<T> {
        let prefix = &self.streams().settings().key_prefix;
        let range = Command::new("XRANGE").key(format!("{prefix}s:{{{topic}}}:{partition}"));
        let range = range.arg("-").arg("+");
        let entries = retry(|| self.streams().admin().session()?.call(&range, WAIT_TIMEOUT));
        let bodies = entries
            .items()
            .iter()
            .map(|e| e.items()[1].items()[1].text());

        bodies
            .map(|body| serde_json::from_slice(body.unwrap()).unwrap())
            .collect()
    }

    /// Waits for the receipts of the stored transfers, and checks them. Returns their number.
    fn audit(&self) -> usize {
        let transfers = sorted(
            (0..PARTITIONS)
                .flat_map(|p| self.bodies::<u64>("transfers", p))
                .collect(),
        );
        assert!(
            transfers.is_sorted_by(|a, b| a < b),
            "a transfer is stored twice"
        );

        let find_mismatch = || {
            retry(|| self.replay());
            let mut surplus: BTreeMap<_, _> = transfers.iter().map(|n| (*n, -1)).collect();
            for (n, _) in self.bodies::<(u64, i64)>("receipts", 0) {
                *surplus.entry(n).or_default() += 1;
            }

            surplus.retain(|_, receipts| *receipts != 0);
            assert!(
                surplus.values().all(|receipts| *receipts < 0),
                "{surplus:?}"
            );
            (!surplus.is_empty()).then(|| format!("missing receipts: {surplus:?}"))
        };
        self.wait_or_fail(find_mismatch);

        // The receipts are a serial history that ends with the stored balances.
        let mut balances = BTreeMap::<_, i64>::new();
        for (n, balance) in self.bodies::<(u64, i64)>("receipts", 0) {
            let Transfer { from, to, cents } = Transfer::numbered(n);
            *balances.entry(from).or_default() -= cents;
            *balances.entry(to.clone()).or_default() += cents;
            assert_eq!(balances[&to], balance, "after transfer {n}");
        }

        let stored = self.streams().state_reader(BALANCES);
        for (account, balance) in balances {
            assert_eq!(retry(|| stored.get(&account)), Some(balance));
        }
        transfers.len()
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
    let banks: Vec<_> = tags
        .iter()
        .map(|tag| Bank::open(&deployment.url(), tag))
        .collect();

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
            s.spawn(|| {
                while !stop.is_on() {
                    let _ = bank.replay(); // The audit repeats it.
                    thread::sleep(ms(300));
                }
            });
        }
        wait_for_progress();
        deployment.wait_until_stable();

        while run_time.map_or(n < count, |time| start.elapsed() < time) {
            let fault = if n % 2 == 0 {
                schedule.lagging_failover()
            } else {
                schedule.next_fault()
            };
            n += 1;
            eprintln!("{topology:?} bank {n}: {fault:?}");
            thread::sleep(fault.delay);
            let _dropped = fault.inject(&deployment, wait_for_progress);
            deployment.wait_until_stable();
            wait_for_progress();
        }
    });

    let sent: u64 = banks.iter().map(|bank| bank.sent.load(Relaxed)).sum();
    let held: usize = banks.iter().map(Bank::audit).sum();
    eprintln!(
        "{topology:?} bank: {n} faults, {sent} transfers sent, {held} stored and booked once"
    );
}

#[test]
fn transfers_take_effect_once_on_one_primary() {
    let _serial = serial_guard();
    run(Topology::Standalone, &["s"]);
}

#[test]
fn transfers_take_effect_once_on_a_cluster_with_lagging_replicas() {
    let _serial = serial_guard();
    run(Topology::Cluster, &["a", "b", "c"]); // One for each shard.
}
