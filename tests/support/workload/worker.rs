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
    Batch, Consumer, HandlerResult, Message, OrAction, Streams,
    config::{Assignment, Commit, Delivery, OnError},
    consumer::ConsumerBuilder,
    testing::{PrivateServer, eventually},
};

use super::{CONSUMER, TOPIC, WAIT_TIMEOUT, settings};
use crate::support::{
    event_logs::Logs,
    harness::{Event, Kind, Recorder, now_ns},
    mark_each,
    process::Process,
};

/// Environment variable that holds the [`WorkerConfig`] as JSON.
pub const JOB: &str = "STREAMLANE_WORKER_JOB";
/// The test that calls the entry point in a child process.
const HOST: &str = "crash::consumer_kills::kill_redelivers_only_messages_since_last_commit";

/// Configuration of a worker.
#[derive(Clone, Serialize, Deserialize)]
pub struct WorkerConfig {
    pub url: String,
    pub log: PathBuf,
    /// File that the worker creates once it owns enough partitions.
    pub ready: PathBuf,
    /// File that receives the library's log output.
    pub log_output: PathBuf,
    /// Unique name of this process.
    pub instance: String,
    /// Pod name, which a restarted process may reuse.
    pub pod: String,
    /// Number of partitions of the topic.
    pub partitions: u32,
    /// Number of partitions to acquire before reporting ready.
    pub min_partitions: u32,
    /// Lease TTL and renewal interval.
    pub lease: (Duration, Duration),
    /// `(index, count)` for static assignment.
    pub static_slot: Option<(u32, u32)>,
    pub commit_policy: CommitPolicy,
    /// Uses a batch handler instead of a message handler.
    pub batches: bool,
    /// Processing time per message.
    pub work: Duration,
    /// Fails and dead-letters the messages selected by [`fails`].
    pub dead_letters: bool,
    /// Message body on which the handler hangs.
    pub hangs_at: Option<String>,
    /// Message body on which the handler waits for cancellation and then fails.
    pub cancels_at: Option<String>,
    /// Message body on which the process aborts, and the delay before it does.
    pub aborts_at: Option<(String, Duration)>,
    /// Message body that is slow to process, and its processing time.
    pub slow_at: Option<(String, Duration)>,
    /// Overrides `max_deliveries`.
    pub max_deliveries: Option<u32>,
    /// Releases a partition after its handler has stalled for this long.
    pub release_degraded_stalled: Option<Duration>,
    pub shutdown_timeout: Duration,
    /// Uses a consumer group instead of positions.
    pub queue: Option<QueueMode>,
}

/// Delivery mode of a consumer group.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum QueueMode {
    /// One owner per partition. [`WorkerConfig::dead_letters`] controls failures.
    Leased,
    /// Any member can receive any message. [`HandlerOutcome`] controls failures.
    Work,
}

/// The handler's result for a work queue message, derived from its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HandlerOutcome {
    Succeeds,
    AlwaysFails,
    FailsOnce,
    /// The handler requests dead-lettering.
    DeadLetters,
}

impl HandlerOutcome {
    pub fn of(key: &[u8]) -> Self {
        match key.last() {
            Some(b'0') => Self::AlwaysFails,
            Some(b'1') => Self::FailsOnce,
            Some(b'2') => Self::DeadLetters,
            _ => Self::Succeeds,
        }
    }
}

/// Retry limit of the work queue.
pub const RETRIES: u32 = 2;

/// When positions are committed.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub enum CommitPolicy {
    /// The library default.
    Default,
    Within(Duration),
    EachMessage,
}

impl WorkerConfig {
    /// Configures a single worker that owns all partitions.
    pub fn new(
        server: &PrivateServer,
        logs: &Logs,
        instance: impl Into<String>,
        partitions: u32,
    ) -> Self {
        let instance = instance.into();
        Self {
            url: server.url(),
            log: logs.handled.clone(),
            ready: server.dir().join(format!("ready-{instance}")),
            log_output: server.dir().join(format!("lines-{instance}")),
            pod: instance.clone(),
            instance,
            partitions,
            min_partitions: partitions,
            lease: (Duration::from_millis(2500), Duration::from_millis(150)),
            static_slot: None,
            commit_policy: CommitPolicy::Default,
            batches: false,
            work: Duration::ZERO,
            dead_letters: false,
            hangs_at: None,
            cancels_at: None,
            aborts_at: None,
            slow_at: None,
            max_deliveries: None,
            release_degraded_stalled: None,
            shutdown_timeout: Duration::from_secs(10),
            queue: None,
        }
    }

    /// Copies the configuration for a replacement process that does not hang.
    pub fn replacement(&self, instance: &str) -> Self {
        Self {
            instance: instance.into(),
            pod: instance.into(),
            ready: self.ready.with_file_name(format!("ready-{instance}")),
            log_output: self.log_output.with_file_name(format!("lines-{instance}")),
            hangs_at: None,
            ..self.clone()
        }
    }

    /// Applies everything except the handler.
    fn configure(&self, builder: ConsumerBuilder) -> ConsumerBuilder {
        let (ttl, renew) = self.lease;
        let mut builder = builder
            .name(CONSUMER)
            .lease_ttl(ttl)
            .lease_renew(renew)
            .shutdown_timeout(self.shutdown_timeout);
        if let Some((index, count)) = self.static_slot {
            builder = builder.assignment(Assignment::Static { index, count });
        }
        builder = match self.commit_policy {
            CommitPolicy::Default => builder,
            CommitPolicy::Within(interval) => builder.commit_interval(interval),
            CommitPolicy::EachMessage => builder.commit(Commit::Message),
        };

        if self.dead_letters {
            builder = builder
                .on_error(OnError::DeadLetter)
                .retries(1)
                .retry_backoff(Duration::ZERO)
                .retry_backoff_max(Duration::ZERO);
        }
        if let Some(limit) = self.max_deliveries {
            builder = builder.max_deliveries(limit);
        }
        if let Some(after) = self.release_degraded_stalled {
            builder = builder.degraded_stalled(after).release_stalled(true);
        }

        match self.queue {
            None => builder,
            Some(QueueMode::Leased) => builder.delivery(Delivery::LeasedQueue),
            Some(QueueMode::Work) => {
                let backoff = Duration::from_millis(30);
                builder
                    .delivery(Delivery::WorkQueue)
                    .on_error(OnError::Retry)
                    .retries(RETRIES)
                    .retry_backoff(backoff)
                    .retry_backoff_max(2 * backoff)
            }
        }
    }

    fn start(self) -> Consumer {
        let streams =
            Streams::open(settings(&self.url, self.partitions).instance_name(&*self.pod)).unwrap();
        let consumer = self.configure(streams.consumer(TOPIC));

        let batches = self.batches;
        let log = Recorder::append(&self.log).unwrap();
        let shared = Arc::new((self, log));
        let handler = move |_| PartitionHandler {
            shared: Arc::clone(&shared),
            epoch: now_ns(),
        };
        let consumer = if batches {
            consumer.batch_handler_factory(move |p| {
                let handler = handler(p);
                move |b: &Batch<'_>| mark_each(b, |m| handler.handle(m))
            })
        } else {
            consumer.handler_factory(move |p| {
                let handler = handler(p);
                move |m: &Message<'_>| handler.handle(m)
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
struct PartitionHandler {
    shared: Arc<(WorkerConfig, Recorder)>,
    /// Creation time. Handlers are created after the lease is acquired, so this orders the owners.
    /// The lease order itself is checked against the AOF.
    epoch: u64,
}

impl PartitionHandler {
    fn handle(&self, m: &Message<'_>) -> HandlerResult {
        let (job, _) = &*self.shared;
        self.record(Kind::Started, m);
        while job.hangs_at.as_deref().map(str::as_bytes) == Some(m.body()) {
            thread::park();
        }

        if job.cancels_at.as_deref().map(str::as_bytes) == Some(m.body()) {
            assert!(eventually(WAIT_TIMEOUT, || m.check_cancelled().is_err()));
            return Err("stopping".into());
        }

        let delay_for = |at: &Option<(String, Duration)>| {
            let (body, after) = at.as_ref()?;
            (body.as_bytes() == m.body()).then_some(*after)
        };
        if let Some(after) = delay_for(&job.slow_at) {
            thread::sleep(after);
        }
        if let Some(after) = delay_for(&job.aborts_at) {
            thread::sleep(after);
            process::abort();
        }

        if !job.work.is_zero() {
            thread::sleep(job.work);
        }
        if job.queue.is_some() && m.check_cancelled().is_err() {
            return Err("cancelled".into());
        }

        if job.queue == Some(QueueMode::Work) {
            match HandlerOutcome::of(m.key().as_bytes()) {
                HandlerOutcome::AlwaysFails => return Err("permanent failure".into()),
                HandlerOutcome::FailsOnce if m.attempt() == 1 => {
                    return Err("transient failure".into());
                }
                HandlerOutcome::DeadLetters => return Err("permanent failure").or_dead_letter(),
                HandlerOutcome::Succeeds | HandlerOutcome::FailsOnce => {}
            }
        }

        if job.dead_letters && fails(m.key().as_bytes()) {
            // Cover both explicit dead-lettering and exhausted retries.
            let explicit = m.id().ms().is_multiple_of(2);
            if explicit || m.attempt() > 1 {
                self.record(Kind::DeadLettered, m);
            }
            return if explicit {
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
        let id = (m.id().ms(), m.id().seq());
        let key = m.key();
        let event = Event {
            instance: job.instance.as_str().into(),
            epoch: self.epoch,
            ..Event::now(kind, TOPIC, m.partition(), id, key.as_bytes())
        };
        log.record(&event).unwrap();
    }
}

/// Writes the library's log to a file.
struct FileLogger(File);

impl log::Log for FileLogger {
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

/// Entry point of the child process.
#[allow(
    clippy::disallowed_macros,
    reason = "tests cannot use the library's log macros"
)]
pub fn entry() {
    let job = env::var(JOB).unwrap();
    let job: WorkerConfig = serde_json::from_str(&job).unwrap();
    let log_output = File::options()
        .create(true)
        .append(true)
        .open(&job.log_output);
    log::set_logger(Box::leak(Box::new(FileLogger(log_output.unwrap())))).unwrap();
    log::set_max_level(log::LevelFilter::Debug);
    log::debug!("worker started");

    let ready = job.ready.clone();
    let min_partitions = job.min_partitions as usize;
    let consumer = job.start();
    let owns = || consumer.owned().len() >= min_partitions;
    assert!(
        eventually(WAIT_TIMEOUT, owns),
        "the worker should acquire its partitions"
    );

    fs::write(ready, "").unwrap();
    let mut command = String::new();
    io::stdin().read_line(&mut command).unwrap();
    match command.trim_end() {
        "stop" => {
            let _ = consumer.stop();
        }
        "drain" => {
            consumer.drain(WAIT_TIMEOUT).unwrap();
        }
        _ => process::exit(2), // The parent has exited.
    }
}

/// The parent's handle to a worker process.
pub struct Worker {
    pub job: WorkerConfig,
    process: Process,
}

impl Worker {
    pub fn start(job: WorkerConfig) -> Self {
        let text = serde_json::to_string(&job).unwrap();
        let process = Process::start(HOST, &[(JOB, &text)]);
        Self { job, process }
    }

    /// Waits until the worker has acquired its partitions.
    #[track_caller]
    pub fn await_ready(&self) {
        let ready = || self.job.ready.exists();
        assert!(
            eventually(WAIT_TIMEOUT, ready),
            "{} starts",
            self.job.instance
        );
    }

    /// Sends SIGKILL. Records the kill before and after, to cover messages processed in between.
    #[track_caller]
    pub fn kill(self) {
        let Self { job, process } = self;
        record_kill(&job);
        process.kill();
        record_kill(&job);
    }

    /// Waits until the worker exits or `done` returns true. Returns whether it exited.
    #[track_caller]
    pub fn await_death(&mut self, mut done: impl FnMut() -> bool) -> bool {
        let mut died = false;
        let either = eventually(WAIT_TIMEOUT, || {
            died = self.process.exit_status().is_some();
            died || done()
        });
        assert!(either, "{} should abort or finish", self.job.instance);
        if died {
            record_kill(&self.job);
        }
        died
    }

    /// Sends SIGSTOP and records it like a kill.
    pub fn freeze(&self) {
        record_kill(&self.job);
        self.process.freeze();
        record_kill(&self.job);
    }

    pub fn thaw(&self) {
        self.process.thaw();
    }

    /// Returns the worker's log output so far.
    pub fn log_output(&self) -> String {
        fs::read_to_string(&self.job.log_output).unwrap_or_default()
    }

    /// Sends the command `stop` or `drain`.
    pub fn send_command(&mut self, command: &str) {
        let stdin = self.process.0.stdin.as_mut().unwrap();
        writeln!(stdin, "{command}").unwrap();
    }

    /// Waits for a successful exit.
    #[track_caller]
    pub fn await_exit(&mut self) {
        let mut ended = None;
        let in_time = eventually(WAIT_TIMEOUT + WAIT_TIMEOUT, || {
            ended = self.process.exit_status();
            ended.is_some()
        });
        assert!(in_time, "{} should exit", self.job.instance);
        assert!(ended.as_ref().is_some_and(ExitStatus::success), "{ended:?}");
    }

    /// Drains the worker and waits for it to exit.
    #[track_caller]
    pub fn drain(mut self) {
        self.await_ready();
        self.send_command("drain");
        self.await_exit();
    }
}

/// Records a kill event for the worker.
fn record_kill(job: &WorkerConfig) {
    let log = Recorder::append(&job.log).unwrap();
    log.record(&Event::killed(&job.instance)).unwrap();
}
