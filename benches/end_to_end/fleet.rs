//! Measures the load that many instances of one consumer put on the server.
//!
//! Each instance has its own `Streams`, threads and connections, and default settings. An ordered consumer and a work
//! queue run at the same time, each on its own server. There is one round, because counts vary little.

use std::{
    collections::VecDeque,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Consumer, Message, Publisher, Settings, Streams,
    config::{Delivery, TopicSettings},
    testing::PrivateServer,
};

use crate::{
    Bench, BenchResult, TYPE, drain,
    scale::{frequent_commands, info},
};

const TOPIC: &str = "fleet";
const PARTITIONS: u32 = 4;
const BUSY_PARTITIONS: u32 = 16;
const PUBLISH_INTERVAL: Duration = Duration::from_millis(10);
/// Small, so that every partition of the busy topic needs trimming.
const MAX_LEN: u64 = 10;
const LARGE_BODY_BYTES: usize = 1_000_000;

pub(crate) fn measure(bench: &Bench) -> BenchResult<()> {
    let options = &bench.options;
    let wants = |part| !options.tls && options.wants("fleet", part);
    let window = options.idle_window;

    if wants("idle and deployment") {
        print_header(&format!("idle and deployment, {PARTITIONS} partitions"));
        for &size in &options.fleets {
            in_each_mode(|delivery| idle_and_deployment(delivery, size, window))?;
        }
    }
    if wants("100 messages/s") {
        print_header(&format!("100 messages/s, {BUSY_PARTITIONS} partitions"));
        for size in [1, options.fleets[options.fleets.len() / 2]] {
            in_each_mode(|delivery| busy(delivery, size, window))?;
        }
    }
    if wants("1 MB messages") {
        print_header(&format!("1 MB messages, {PARTITIONS} partitions"));
        in_each_mode(|delivery| large_messages(delivery, options.fleets[0], window))?;
    }
    Ok(())
}

fn print_header(title: &str) {
    println!(
        "\n**fleet: {title}**\n\nCommands include those in scripts. Bytes are sent and received.\n"
    );
    println!(
        "| | commands/s | per instance | KB/s | per instance | server CPU, % | connections | most frequent |"
    );
    println!("|---|---|---|---|---|---|---|---|");
}

/// Prints the rows that `run` returns for each mode.
fn in_each_mode(run: impl Fn(Delivery) -> BenchResult<String> + Sync) -> BenchResult<()> {
    thread::scope(|scope| {
        let queue = scope.spawn(|| run(Delivery::WorkQueue));
        print!("{}", run(Delivery::Ordered)?);
        print!("{}", queue.join().map_err(|_| "the benchmark panicked")??);
        Ok(())
    })
}

fn idle_and_deployment(delivery: Delivery, size: usize, window: Duration) -> BenchResult<String> {
    let mut fleet = Fleet::start(delivery, size, PARTITIONS)?;
    fleet.fill(&drain::body(100))?;
    let idle = fleet.measure_idle(window)?;

    // One instance per second, oldest first, and each after its replacement has started.
    let replacements = window.as_secs().max(1) as u32;
    let label = format!("replacing {replacements}");
    let deployment = fleet.measure(&label, |fleet| {
        repeat(window / replacements, window, || {
            fleet.add_instance()?;
            if let Some(oldest) = fleet.instances.pop_front() {
                let _ = oldest.stop();
            }
            Ok(())
        })
    })?;
    Ok(idle + &deployment)
}

fn busy(delivery: Delivery, size: usize, window: Duration) -> BenchResult<String> {
    let mut fleet = Fleet::start(delivery, size, BUSY_PARTITIONS)?;
    let publisher = fleet.publisher()?;
    let body = drain::body(100);
    let publish = || Ok(publisher.publish("", TYPE, &body).map(drop)?);

    repeat(PUBLISH_INTERVAL, window / 2, publish)?;
    fleet.measure("with one publisher", |_| {
        repeat(PUBLISH_INTERVAL, window, publish)
    })
}

fn large_messages(delivery: Delivery, size: usize, window: Duration) -> BenchResult<String> {
    let mut fleet = Fleet::start(delivery, size, PARTITIONS)?;
    fleet.fill(&drain::body(LARGE_BODY_BYTES))?;
    fleet.measure_idle(window)
}

/// Calls `action` once per `interval`, for about `duration`.
fn repeat(
    interval: Duration,
    duration: Duration,
    mut action: impl FnMut() -> BenchResult<()>,
) -> BenchResult<()> {
    let start = Instant::now();
    let mut next = Duration::ZERO;
    while next < duration {
        action()?;
        next += interval;
        thread::sleep(next.saturating_sub(start.elapsed()));
    }
    Ok(())
}

struct Fleet {
    /// Oldest first.
    instances: VecDeque<Consumer>,
    /// The number of instances so far, including the stopped ones.
    started: usize,
    delivery: Delivery,
    settings: Settings,
    server: PrivateServer,
}

impl Fleet {
    fn start(delivery: Delivery, size: usize, partitions: u32) -> BenchResult<Self> {
        let server = PrivateServer::builder().start()?;
        let topic = TopicSettings::default()
            .partitions(partitions)
            .max_len(MAX_LEN);
        let mut fleet = Self {
            instances: VecDeque::new(),
            started: 0,
            delivery,
            settings: Settings::default()
                .url(server.url())
                .with_topic(TOPIC, topic),
            server,
        };

        for _ in 0..size {
            fleet.add_instance()?;
        }
        Ok(fleet)
    }

    fn add_instance(&mut self) -> BenchResult<()> {
        self.started += 1;
        let name = format!("pod-{}", self.started);
        let streams = Streams::open(self.settings.clone().instance_name(name))?;
        let builder = streams.consumer(TOPIC).name("c").delivery(self.delivery);
        let consumer = builder.handler(|_: &Message<'_>| Ok(())).start()?;
        self.instances.push_back(consumer);
        Ok(())
    }

    fn publisher(&self) -> BenchResult<Publisher> {
        Ok(Streams::open(self.settings.clone())?.publisher(TOPIC)?)
    }

    /// Publishes two messages per partition.
    fn fill(&self, body: &[u8]) -> BenchResult<()> {
        let publisher = self.publisher()?;
        for _ in 0..2 * PARTITIONS {
            publisher.publish("", TYPE, body)?;
        }
        Ok(())
    }

    /// Waits for the fleet to settle, and measures one interval of the lag sampler.
    fn measure_idle(&mut self, window: Duration) -> BenchResult<String> {
        thread::sleep(window * 3 / 4);
        self.measure("idle", |_| {
            thread::sleep(window * 3 / 2);
            Ok(())
        })
    }

    /// Returns the table row for the load during `work`.
    fn measure(
        &mut self,
        label: &str,
        work: impl FnOnce(&mut Self) -> BenchResult<()>,
    ) -> BenchResult<String> {
        let cpu_before = self.cpu_seconds()?;
        self.server.command(&["CONFIG", "RESETSTAT"])?;
        let start = Instant::now();
        work(self)?;

        let names = [
            "total_commands_processed",
            "total_net_input_bytes",
            "total_net_output_bytes",
            "connected_clients",
        ];
        let [commands, received, sent, clients] = info(&self.server, names)?;
        let seconds = start.elapsed().as_secs_f64();
        let cpu = (self.cpu_seconds()? - cpu_before) * 100.0 / seconds;
        let commands = commands / seconds;
        let kilobytes = (received + sent) / 1e3 / seconds;

        let size = self.instances.len() as f64;
        Ok(format!(
            "| {size} {:?}, {label} | {commands:.0} | {:.1} | {kilobytes:.0} | {:.1} | {cpu:.1} | {} | {} |\n",
            self.delivery,
            commands / size,
            kilobytes / size,
            clients - 1.0,
            frequent_commands(&self.server, start.elapsed())?,
        ))
    }

    fn cpu_seconds(&self) -> BenchResult<f64> {
        let [user, system] = info(&self.server, ["used_cpu_user", "used_cpu_sys"])?;
        Ok(user + system)
    }
}
