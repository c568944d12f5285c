//! Helpers shared by the integration tests.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    unreachable_pub
)]

use std::{
    cell::RefCell,
    collections::HashMap,
    fs,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    Consumer, HandlerResult, Message, Settings, StreamId, Streams,
    config::TopicSettings,
    consumer::{ConsumerBuilder, HasHandler},
    testing::{PrivateServer, eventually},
};

/// Timeout for operations that are normally fast. Generous to allow for slow machines.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub fn server() -> PrivateServer {
    capture_logs();
    PrivateServer::builder().tcp().start().unwrap()
}

/// Returns settings for one topic with trimming effectively disabled.
pub fn settings(url: &str, topic: &str, partitions: u32) -> Settings {
    capture_logs();
    Settings::default().connection_string(url).with_topic(
        topic,
        TopicSettings::default()
            .partitions(partitions)
            .max_len(1_000_000),
    )
}

pub fn open(url: &str, topic: &str, partitions: u32) -> Streams {
    Streams::open(settings(url, topic, partitions)).unwrap()
}

/// A shared list that handlers append to and tests inspect.
#[derive(Clone, Debug)]
pub struct Seen<T>(Arc<Mutex<Vec<T>>>);

impl<T> Default for Seen<T> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<T: Clone> Seen<T> {
    pub fn push(&self, item: T) {
        self.0.lock().unwrap().push(item);
    }

    pub fn all(&self) -> Vec<T> {
        self.0.lock().unwrap().clone()
    }

    pub fn len(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    /// Waits for at least `n` items and returns them all. Panics on timeout.
    #[track_caller]
    pub fn wait_for(&self, n: usize) -> Vec<T>
    where
        T: std::fmt::Debug,
    {
        let there = eventually(WAIT_TIMEOUT, || self.len() >= n);
        assert!(
            there,
            "waited for {n}, got {}: {:.300?}",
            self.len(),
            self.all()
        );
        self.all()
    }
}

/// Adds a handler that records each message body as a string.
pub fn recording(builder: ConsumerBuilder, seen: &Seen<String>) -> ConsumerBuilder<HasHandler> {
    let seen = seen.clone();
    builder.messages(move |_| {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(String::from_utf8_lossy(m.body()).into_owned());
            Ok(())
        }
    })
}

/// Publishes the numbers as message bodies, all with the same key.
pub fn publish(streams: &Streams, topic: &str, range: std::ops::Range<u32>) {
    let publisher = streams.publisher(topic).unwrap();
    for n in range {
        publisher.publish("key", "T", n.to_string()).unwrap();
    }
}

#[track_caller]
pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    // Back off during long waits, so that polling does not starve the server.
    let poll = || {
        thread::sleep((start.elapsed() / 50).min(Duration::from_millis(20)));
        condition()
    };
    assert!(
        eventually(WAIT_TIMEOUT, poll),
        "timed out waiting for: {description}"
    );
}

/// Waits until all lanes of `consumer` are running.
#[track_caller]
pub fn wait_until_running(consumer: &Consumer) {
    wait_until("all lanes to run", || {
        consumer
            .partitions()
            .iter()
            .all(|p| p.state == streamlane::consumer::LaneState::Running)
    });
}

/// Publishes bodies to one partition, in order.
pub(crate) fn publish_to(
    streams: &Streams,
    topic: &str,
    partition: u32,
    bodies: &[&str],
) -> Vec<StreamId> {
    let publisher = streams.publisher(topic).unwrap();
    bodies
        .iter()
        .map(|body| {
            let draft = publisher.message("T", *body).key("k");
            draft.partition(partition).publish().unwrap()
        })
        .collect()
}

/// Returns the committed position of a partition, if any.
pub(crate) fn stored_position(
    server: &PrivateServer,
    topic: &str,
    consumer: &str,
    partition: u32,
) -> Option<StreamId> {
    let key = format!("re:p:{{{topic}}}:{consumer}");
    let value = server
        .command(&["HGET", &key, &partition.to_string()])
        .unwrap();
    value.text().split('|').next()?.parse().ok()
}

/// Shared by all tests in the process, so filter by a unique topic or server.
static LOG: Capture = Capture(Mutex::new(Vec::new()));

/// Called for every log line, on the logging thread.
type Listener = Box<dyn Fn(&str) + Send + Sync>;

static LISTENERS: Mutex<Vec<Arc<Listener>>> = Mutex::new(Vec::new());

/// Registers a listener for all future log lines.
pub(crate) fn on_log(listener: impl Fn(&str) + Send + Sync + 'static) {
    LISTENERS.lock().unwrap().push(Arc::new(Box::new(listener)));
}

struct Capture(Mutex<Vec<Arc<str>>>);

impl log::Log for Capture {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        let line = format!("{} {}", record.level(), record.args());
        self.0.lock().unwrap().push(line.as_str().into());
        // Release the locks first, because listeners may log.
        let listeners = LISTENERS.lock().unwrap().clone();
        for listen in &listeners {
            listen(&line);
        }
    }

    fn flush(&self) {}
}

pub(crate) fn capture_logs() {
    if log::set_logger(&LOG).is_ok() {
        log::set_max_level(log::LevelFilter::Debug);
    }
}

/// Returns the log lines that contain all of `texts`. Each line starts with its level.
pub(crate) fn logged(texts: &[&str]) -> Vec<String> {
    thread_local! {
        /// The number of lines searched and the matches so far, by query.
        static SEARCHES: RefCell<HashMap<String, (usize, Vec<String>)>> = RefCell::default();
    }
    // Tests poll this function. Searching the whole log under the lock would stall every thread
    // that logs.
    SEARCHES.with_borrow_mut(|searches| {
        let (searched, matches) = searches.entry(texts.join("\0")).or_default();
        let new = LOG.0.lock().unwrap()[*searched..].to_vec();
        *searched += new.len();
        let wanted = new
            .iter()
            .filter(|line| texts.iter().all(|t| line.contains(t)));
        matches.extend(wanted.map(ToString::to_string));
        matches.clone()
    })
}

/// Returns the warnings and errors that contain `text`.
pub(crate) fn warned(text: &str) -> Vec<String> {
    let lines = logged(&[text]).into_iter();
    let is_warning = |l: &String| l.starts_with("WARN") || l.starts_with("ERROR");
    lines.filter(is_warning).collect()
}

/// Returns the sorted IDs of the clients whose name contains `name`.
pub(crate) fn connections(server: &PrivateServer, name: &str) -> Vec<u64> {
    let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
    let field = |line: &str, name: &str| -> Option<String> {
        let mut fields = line.split(' ');
        fields.find_map(|f| f.strip_prefix(name)?.strip_prefix('=').map(str::to_owned))
    };
    let mut ids: Vec<u64> = list
        .lines()
        .filter(|l| field(l, "name").is_some_and(|n| n.contains(name)))
        .filter_map(|l| field(l, "id")?.parse().ok())
        .collect();
    ids.sort_unstable();
    ids
}

/// Returns the count and total CPU time of threads whose name ends in `-{topic}`. Linux truncates
/// thread names to 15 bytes.
pub(crate) fn lane_threads(topic: &str) -> (usize, Duration) {
    let (mut n, mut used) = (0, Duration::ZERO);
    for task in fs::read_dir("/proc/self/task").unwrap().flatten() {
        // The thread may have exited since the directory was listed.
        let Ok(name) = fs::read_to_string(task.path().join("comm")) else {
            continue;
        };
        if name.trim_end().ends_with(&format!("-{topic}")) {
            let stat = fs::read_to_string(task.path().join("schedstat")).unwrap_or_default();
            let ns = stat.split(' ').next().and_then(|ns| ns.parse().ok());
            n += 1;
            used += Duration::from_nanos(ns.unwrap_or(0));
        }
    }
    (n, used)
}

/// Sets a stop flag on drop, so that helper threads also exit when a test panics.
pub(crate) struct StopOnDrop<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
