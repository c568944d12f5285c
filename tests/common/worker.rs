//! A consumer in a child process, configured through an environment variable.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
    process::{self, ExitStatus},
    sync::Arc,
    thread,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use streamlane::{
    Batch, Consumer, Delivery, HandlerResult, Message, OrAction, Persist, Streams,
    testing::{Event, Kind, PrivateServer, Recorder, eventually, now_ns},
};

use super::{CONSUMER, PATIENCE, TOPIC, process::Process, proof::Logs, settings};
use crate::PARTITIONS;

/// Environment variable that holds the [`Job`] as JSON.
const JOB: &str = "STREAMLANE_WORKER_JOB";

/// Configuration of a worker.
#[derive(Clone, Serialize, Deserialize)]
pub struct Job {
    pub url: String,
    pub log: PathBuf,
    /// File that the worker creates once it owns enough partitions.
    pub ready: PathBuf,
    /// File that receives the library's log output.
    pub lines: PathBuf,
    /// Unique name of this process.
    pub instance: String,
    /// Pod name, which a restarted process may reuse.
    pub pod: String,
    /// Number of partitions to acquire before reporting ready.
    pub waits_for: u32,
    /// Lease TTL and renewal interval.
    pub lease: (Duration, Duration),
    /// `(index, count)` for static assignment.
    pub place: Option<(u32, u32)>,
    pub keeps: Keeps,
    /// Uses a batch handler instead of a message handler.
    pub batches: bool,
    /// Processing time per message.
    pub work: Duration,
    /// Fails and dead-letters the messages selected by [`fails`].
    pub parks: bool,
    /// Message body on which the handler hangs.
    pub hangs_at: Option<String>,
    /// Message body on which the handler waits for cancellation and then fails.
    pub gives_up_at: Option<String>,
    /// Message body on which the process aborts, and the delay before it does.
    pub aborts_at: Option<(String, Duration)>,
    /// Message body that is slow to process, and its processing time.
    pub slow_at: Option<(String, Duration)>,
    /// Overrides `MaxDeliveries`.
    pub max_deliveries: Option<u32>,
    /// Releases a partition after its handler has stalled for this long.
    pub hands_over_after: Option<Duration>,
    pub shutdown_timeout: Duration,
    /// Uses a consumer group instead of positions.
    pub queue: Option<Queue>,
}

/// Delivery mode of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Queue {
    /// One owner per partition. [`Job::parks`] controls failures.
    Leased,
    /// Any member can receive any message. [`Lot`] controls failures.
    Work,
}

/// The handler's result for a work queue message, derived from its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lot {
    Good,
    Bad,
    GoodLater,
    /// The handler requests dead-lettering.
    Hopeless,
}

impl Lot {
    pub fn of(key: &[u8]) -> Self {
        match key.last() {
            Some(b'0') => Self::Bad,
            Some(b'1') => Self::GoodLater,
            Some(b'2') => Self::Hopeless,
            _ => Self::Good,
        }
    }
}

/// Retry limit of the work queue.
pub const RETRIES: u32 = 2;

/// When positions are committed.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum Keeps {
    /// The library default.
    Default,
    Within(Duration),
    EachMessage,
}

impl Job {
    /// Configures a single worker that owns all partitions.
    pub fn new(server: &PrivateServer, logs: &Logs, instance: impl Into<String>) -> Self {
        let instance = instance.into();
        Self {
            url: server.url(),
            log: logs.handled.clone(),
            ready: server.dir().join(format!("ready-{instance}")),
            lines: server.dir().join(format!("lines-{instance}")),
            pod: instance.clone(),
            instance,
            waits_for: PARTITIONS,
            lease: (Duration::from_millis(2500), Duration::from_millis(150)),
            place: None,
            keeps: Keeps::Default,
            batches: false,
            work: Duration::ZERO,
            parks: false,
            hangs_at: None,
            gives_up_at: None,
            aborts_at: None,
            slow_at: None,
            max_deliveries: None,
            hands_over_after: None,
            shutdown_timeout: Duration::from_secs(10),
            queue: None,
        }
    }

    /// Copies the configuration for a replacement process that does not hang.
    pub fn again(&self, instance: &str) -> Self {
        Self {
            instance: instance.into(),
            pod: instance.into(),
            ready: self.ready.with_file_name(format!("ready-{instance}")),
            lines: self.lines.with_file_name(format!("lines-{instance}")),
            hangs_at: None,
            ..self.clone()
        }
    }

    fn start(self) -> Consumer {
        let streams = Streams::open(settings(&self.url).pod_name(&*self.pod)).unwrap();
        let (ttl, renew) = self.lease;
        let consumer = streams.consumer(TOPIC).name(CONSUMER);
        let consumer = consumer.lease_ttl(ttl).lease_renew(renew);
        let consumer = consumer.shutdown_timeout(self.shutdown_timeout);
        let consumer = match self.place {
            None => consumer,
            Some((index, count)) => consumer.instance_of(index, count),
        };
        let consumer = match self.keeps {
            Keeps::Default => consumer,
            Keeps::Within(interval) => consumer.persist_interval(interval),
            Keeps::EachMessage => consumer.persist(Persist::SyncMessage),
        };
        let consumer = if self.parks {
            consumer.park(1).park_pauses(Duration::ZERO, Duration::ZERO)
        } else {
            consumer
        };
        let consumer = match self.max_deliveries {
            None => consumer,
            Some(most) => consumer.max_deliveries(most),
        };
        let consumer = match self.hands_over_after {
            None => consumer,
            Some(after) => consumer.stalled(after).hand_over_when_stalled(true),
        };
        let consumer = match self.queue {
            None => consumer,
            Some(Queue::Leased) => consumer.delivery(Delivery::LeasedQueue),
            Some(Queue::Work) => {
                let pause = Duration::from_millis(30);
                let consumer = consumer.delivery(Delivery::WorkQueue).retry(RETRIES);
                consumer.retry_pauses(pause, 2 * pause)
            }
        };
        let batches = self.batches;
        let log = Recorder::append(&self.log).unwrap();
        let shared = Arc::new((self, log));
        let tenure = move |_| Tenure {
            shared: Arc::clone(&shared),
            epoch: now_ns(),
        };
        let consumer = if batches {
            consumer.batches(move |p| {
                let tenure = tenure(p);
                move |b: &Batch<'_>| b.each(|m| tenure.handle(m))
            })
        } else {
            consumer.messages(move |p| {
                let tenure = tenure(p);
                move |m: &Message<'_>| tenure.handle(m)
            })
        };
        consumer.start().unwrap()
    }
}

/// Returns whether messages with this key always fail.
pub fn fails(key: &[u8]) -> bool {
    key.ends_with(b"-0")
}

/// The handler for one partition during one lease.
struct Tenure {
    shared: Arc<(Job, Recorder)>,
    /// Creation time. Handlers are created after the lease is acquired, so this orders the owners.
    /// The lease order itself is checked against the AOF.
    epoch: u64,
}

impl Tenure {
    fn handle(&self, m: &Message<'_>) -> HandlerResult {
        let (job, _) = &*self.shared;
        self.record(Kind::Started, m);
        while job.hangs_at.as_deref().map(str::as_bytes) == Some(m.body()) {
            thread::park();
        }
        if job.gives_up_at.as_deref().map(str::as_bytes) == Some(m.body()) {
            assert!(eventually(PATIENCE, || m.is_cancelled()));
            return Err("stopping".into());
        }
        let about = |at: &Option<(String, Duration)>| {
            let (body, after) = at.as_ref()?;
            (body.as_bytes() == m.body()).then_some(*after)
        };
        if let Some(after) = about(&job.slow_at) {
            thread::sleep(after);
        }
        if let Some(after) = about(&job.aborts_at) {
            thread::sleep(after);
            process::abort();
        }
        if !job.work.is_zero() {
            thread::sleep(job.work);
        }
        if job.queue.is_some() && m.is_cancelled() {
            return Err("cancelled".into());
        }
        if job.queue == Some(Queue::Work) {
            match Lot::of(m.key().as_bytes()) {
                Lot::Bad => return Err("permanent failure".into()),
                Lot::GoodLater if m.attempt() == 1 => return Err("transient failure".into()),
                Lot::Hopeless => return Err("permanent failure").or_dead_letter(),
                Lot::Good | Lot::GoodLater => {}
            }
        }
        if job.parks && fails(m.key().as_bytes()) {
            // Cover both explicit dead-lettering and exhausted retries.
            let asks = m.id().ms().is_multiple_of(2);
            if asks || m.attempt() > 1 {
                self.record(Kind::Parked, m);
            }
            return if asks {
                Err("permanent failure").or_dead_letter()
            } else {
                Err("permanent failure".into())
            };
        }
        self.record(Kind::Handled, m);
        Ok(())
    }

    fn record(&self, kind: Kind, m: &Message<'_>) {
        let (job, log) = &*self.shared;
        let (id, key) = ((m.id().ms(), m.id().seq()), m.key());
        let event = Event {
            instance: job.instance.as_str().into(),
            epoch: self.epoch,
            ..Event::now(kind, TOPIC, m.partition(), id, key.as_bytes())
        };
        log.record(&event).unwrap();
    }
}

/// Writes the library's log to a file.
struct Lines(File);

impl log::Log for Lines {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let ms = now_ns() / 1_000_000;
        let line = format!("{ms} {} {}\n", record.level(), record.args());
        let _ = (&self.0).write_all(line.as_bytes());
    }

    fn flush(&self) {}
}

/// Entry point of the child process. Does nothing in a normal test run.
#[test]
fn entry() {
    let Ok(job) = env::var(JOB) else { return };
    let job: Job = serde_json::from_str(&job).unwrap();
    let lines = File::options().create(true).append(true).open(&job.lines);
    log::set_logger(Box::leak(Box::new(Lines(lines.unwrap())))).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    let (ready, waits_for) = (job.ready.clone(), job.waits_for as usize);
    let consumer = job.start();
    let owns = || consumer.owned().len() >= waits_for;
    assert!(
        eventually(PATIENCE, owns),
        "the worker should acquire its partitions"
    );
    fs::write(ready, "").unwrap();
    let mut order = String::new();
    io::stdin().read_line(&mut order).unwrap();
    match order.trim_end() {
        "stop" => drop(consumer.stop()),
        "drain" => drop(consumer.drain(PATIENCE).unwrap()),
        _ => process::exit(2), // The parent has exited.
    }
}

/// The parent's handle to a worker process.
pub struct Worker {
    pub job: Job,
    process: Process,
}

impl Worker {
    pub fn start(job: Job) -> Self {
        let text = serde_json::to_string(&job).unwrap();
        let process = Process::start("common::worker::entry", &[(JOB, &text)]);
        Self { job, process }
    }

    /// Waits until the worker has acquired its partitions.
    #[track_caller]
    pub fn await_ready(&self) {
        let ready = || self.job.ready.exists();
        assert!(eventually(PATIENCE, ready), "{} starts", self.job.instance);
    }

    /// Sends SIGKILL. Records the kill before and after, to cover messages processed in between.
    #[track_caller]
    pub fn kill(self) {
        let Self { job, process } = self;
        mark(&job);
        process.kill();
        mark(&job);
    }

    /// Waits until the worker exits or `done` returns true. Returns whether it exited.
    #[track_caller]
    pub fn await_death(&mut self, mut done: impl FnMut() -> bool) -> bool {
        let mut died = false;
        let either = eventually(PATIENCE, || {
            died = self.process.ended().is_some();
            died || done()
        });
        assert!(either, "{} should abort or finish", self.job.instance);
        if died {
            mark(&self.job);
        }
        died
    }

    /// Sends SIGSTOP and records it like a kill.
    pub fn freeze(&self) {
        mark(&self.job);
        self.process.freeze();
        mark(&self.job);
    }

    pub fn thaw(&self) {
        self.process.thaw();
    }

    /// Returns the worker's log output so far.
    pub fn lines(&self) -> String {
        fs::read_to_string(&self.job.lines).unwrap_or_default()
    }

    /// Sends the command `stop` or `drain`.
    pub fn tell(&mut self, order: &str) {
        let stdin = self.process.0.stdin.as_mut().unwrap();
        writeln!(stdin, "{order}").unwrap();
    }

    /// Waits for a successful exit.
    #[track_caller]
    pub fn await_end(&mut self) {
        let mut ended = None;
        let in_time = eventually(PATIENCE + PATIENCE, || {
            ended = self.process.ended();
            ended.is_some()
        });
        assert!(in_time, "{} should exit", self.job.instance);
        assert!(ended.as_ref().is_some_and(ExitStatus::success), "{ended:?}");
    }

    /// Drains the worker and waits for it to exit.
    #[track_caller]
    pub fn drain(mut self) {
        self.await_ready();
        self.tell("drain");
        self.await_end();
    }
}

/// Records a kill event for the worker.
fn mark(job: &Job) {
    let log = Recorder::append(&job.log).unwrap();
    log.record(&Event::killed(&job.instance)).unwrap();
}
