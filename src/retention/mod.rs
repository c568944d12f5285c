//! Retention by age: deletes expired messages unless a consumer has yet to read them.
//!
//! A short-lived lock key elects one trimming process per topic. Two concurrent trimmers are
//! harmless, because decisions depend only on server state. One thread serves all topics of a
//! client and also expires dead letters.

mod clamp;
mod sweep;
mod trimmer;

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;

use crate::{
    TopicSettings, Trim, monitor,
    net::{Background, Interrupt, Target},
    publish::Partitions,
    trims::AllTrims,
    wire::Keys,
};

pub use sweep::PartitionSweep;
pub(crate) use sweep::{Cut, Place, Policy, Strangers, everybody, is_any_between, sweep};
use trimmer::Trimmer;
pub(crate) use trimmer::server_ms;

/// Signals that a topic or dead-letter stream was added.
const ADDED: u32 = 1 << 1;
/// How long the trimmer may take to release its locks at shutdown.
const GRACE: Duration = Duration::from_millis(300);

pub(crate) struct Terms {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) client_name: String,
    /// The 16-digit lock token that identifies this client.
    pub(crate) token: String,
    pub(crate) timeout: Duration,
    pub(crate) counts: Arc<AllTrims>,
    /// Dead-letter counters.
    pub(crate) letters: Arc<monitor::Letters>,
}

impl Terms {
    /// Returns the server that stores `topic`.
    fn home(&self, topic: &str) -> Arc<Target> {
        self.target.for_slot(self.keys.slot(topic))
    }
}

/// A handle to the trimmer thread, which stops on drop.
pub(crate) struct Retention {
    shared: Arc<Shared>,
    thread: Background,
}

struct Shared {
    terms: Terms,
    interrupt: Arc<Interrupt>,
    topics: Mutex<BTreeMap<String, Arc<Topic>>>,
    letters: Mutex<BTreeMap<String, Letters>>,
}

/// A topic that is trimmed by age.
struct Topic {
    name: String,
    home: Arc<Target>,
    interval: Duration,
    co_located: bool,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<Partitions>,
}

/// A dead-letter stream with a maximum age.
#[derive(Clone)]
struct Letters {
    home: Arc<Target>,
    /// Topic and consumer.
    of: [String; 2],
    age: Duration,
    /// Dropped when the topic is no longer in use.
    partitions: Weak<Partitions>,
}

impl Retention {
    pub(crate) fn new(terms: Terms) -> Self {
        let interrupt = Arc::<Interrupt>::default();
        Self {
            thread: Background::new(Arc::clone(&interrupt), GRACE),
            shared: Arc::new(Shared {
                terms,
                interrupt,
                topics: Mutex::default(),
                letters: Mutex::default(),
            }),
        }
    }

    /// Trims the topic by age, if configured, for as long as `partitions` is alive.
    pub(crate) fn watch(&self, name: &str, settings: &TopicSettings, partitions: &Arc<Partitions>) {
        if settings.background_trim_interval.is_zero() || settings.trim == Trim::None {
            return;
        }
        {
            let mut topics = self.shared.topics.lock();
            let partitions = Arc::downgrade(partitions);
            if topics
                .get(name)
                .is_some_and(|t| t.partitions.ptr_eq(&partitions))
            {
                return;
            }
            let topic = Topic {
                name: name.to_owned(),
                home: self.shared.terms.home(name),
                interval: settings.background_trim_interval,
                co_located: settings.co_locate_partitions,
                partitions,
            };
            topics.insert(name.to_owned(), Arc::new(topic));
        }
        self.start();
    }

    /// Deletes a consumer's dead letters older than `age`, for as long as `partitions` is alive.
    /// Does nothing if `age` is zero.
    pub(crate) fn watch_letters(
        &self,
        (topic, consumer): (&str, &str),
        age: Duration,
        partitions: &Arc<Partitions>,
    ) {
        if age.is_zero() {
            return;
        }
        let terms = &self.shared.terms;
        let key = terms.keys.dead_letters(topic, consumer);
        let letters = Letters {
            home: terms.home(topic),
            of: [topic, consumer].map(str::to_owned),
            age,
            partitions: Arc::downgrade(partitions),
        };
        self.shared.letters.lock().insert(key, letters);
        self.start();
    }

    fn start(&self) {
        let trim = || {
            let mut trimmer = Trimmer::new(Arc::clone(&self.shared));
            move || trimmer.run()
        };
        let without = "this process will not trim topics by age";
        if self.thread.start("retention", without, trim) {
            self.shared.interrupt.set(ADDED);
        }
    }
}

impl fmt::Debug for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Retention").finish_non_exhaustive()
    }
}
