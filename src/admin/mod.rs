//! The operator API: inspects and manages topics, consumers and dead letters.

#[path = "topics/alter.rs"]
mod alter;
#[path = "consumers/mod.rs"]
mod consumers;
mod count;
#[path = "dead_letters/mod.rs"]
mod dead_letters;
#[path = "topics/delete.rs"]
mod delete;
#[path = "entries/mod.rs"]
mod entries;
#[path = "reset/group.rs"]
mod group_reset;
#[path = "members.rs"]
mod groups;
#[path = "client.rs"]
mod layout;
#[path = "consumers/ownership.rs"]
mod ownership;
#[path = "entries/payloads.rs"]
mod payloads;
#[path = "groups.rs"]
mod pending;
#[path = "reset/preview.rs"]
mod preview;
#[path = "consumers/progress.rs"]
mod progress;
#[path = "dead_letters/replay.rs"]
mod replay;
#[path = "reset/mod.rs"]
mod reset;
mod session;
#[path = "entries/stored.rs"]
mod stored;
#[path = "entries/tail.rs"]
mod tail;
#[path = "topics/mod.rs"]
mod topics;
mod trim;

use std::{fmt, sync::Arc, time::Duration};

pub use self::{
    alter::{AlterPreview, AlterTopic},
    consumers::{ConsumerInfo, ConsumerKind, DeleteConsumer, DeleteConsumerReport},
    dead_letters::{DeadLetter, DeadLetterPage, DeadLetters, ReplaySummary},
    delete::{DeletePreview, DeleteTopic},
    entries::{Entries, EntryPage},
    group_reset::PendingPolicy,
    payloads::PayloadState,
    pending::{
        GroupDescription, GroupMember, GroupPartition, PendingMessage, PendingMessages,
        PendingOrder, PendingPage,
    },
    preview::{PartitionPreview, ResetDirection, ResetPreview},
    progress::{ConsumerProgress, PartitionProgress, ProgressState},
    replay::{ReplayRecord, ReplayResult, ReplayTo},
    reset::{Reset, ResetTo},
    session::Session,
    stored::StoredEntry,
    tail::Tail,
    topics::{PartitionDescription, TopicConsumer, TopicDescription, TopicPage},
    trim::{PartitionTrim, TrimTo, TrimTopic},
};
use crate::{
    config::Settings,
    error::Result,
    metrics::{DeadLetterStats, TrimCounters},
    net::{Connection, Target},
    runtime::Deadline,
    wire::{Keys, slot_of},
};
pub use crate::{retention::RetentionReport, topic::RetentionLimits, wire::DeadLetterReason};

/// Inspects and manages topics and consumers, whether or not they are running.
///
/// Created by [`Streams::admin`](crate::Streams::admin) and cheap to clone. Each call opens its own
/// connection.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
/// for consumer in streams.admin().consumers("orders")? {
///     println!("{consumer}");
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Admin {
    shared: Arc<AdminContext>,
}

#[derive(Clone)]
struct AdminContext {
    /// The server that holds the topic registry.
    target: Arc<Target>,
    keys: Keys,
    settings: Settings,
    client_name: String,
    trims: Arc<TrimCounters>,
    /// Counters of replayed and deleted dead letters.
    counts: Arc<DeadLetterStats>,
    /// Whether external payloads are fetched with their entries.
    fetch_payloads: bool,
    /// The callback set by `on_progress`.
    on_progress: Option<Arc<ProgressCallback>>,
}

type ProgressCallback = dyn Fn(u64) -> bool + Send + Sync;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

impl Admin {
    pub(crate) fn new(
        target: Arc<Target>,
        keys: Keys,
        settings: Settings,
        client_name: String,
        trims: Arc<TrimCounters>,
        counts: Arc<DeadLetterStats>,
    ) -> Self {
        Self {
            shared: Arc::new(AdminContext {
                target,
                keys,
                settings,
                client_name,
                trims,
                counts,
                fetch_payloads: true,
                on_progress: None,
            }),
        }
    }

    /// Returns an `Admin` that reports the progress of long operations and can cancel them.
    ///
    /// Applies to [`DeadLetters::replay_all`], [`DeadLetters::delete_all`], [`Reset::apply`],
    /// [`TrimTopic::apply`] and [`DeleteTopic::apply`]. The callback receives the number of dead
    /// letters, partitions, messages or keys processed so far, starting at 0. It runs between steps
    /// on the calling thread, so it should be fast. If it returns `false`, the operation stops and
    /// returns its partial result.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    /// use streamlane::admin::ReplayTo;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let admin = streams.admin().on_progress(|letters| {
    ///     println!("{letters}");
    ///     letters < 1000 // stop after 1000
    /// });
    /// let letters = admin.dead_letters("orders", "billing");
    /// println!("{:?}", letters.replay_all(ReplayTo::EveryConsumerOfTheTopic, 50)?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn on_progress(&self, callback: impl Fn(u64) -> bool + Send + Sync + 'static) -> Self {
        self.with(|shared| shared.on_progress = Some(Arc::new(callback)))
    }

    /// Returns a modified copy.
    fn with(&self, change: impl FnOnce(&mut AdminContext)) -> Self {
        let mut shared = AdminContext::clone(&self.shared);
        change(&mut shared);
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Returns a builder that resets the positions of a consumer.
    ///
    /// Call [`preview`](Reset::preview) or [`apply`](Reset::apply) to run it.
    pub fn reset(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
        to: ResetTo,
    ) -> Reset {
        let shared = Arc::clone(&self.shared);
        Reset::new(shared, topic.into(), consumer.into(), to)
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin")
            .field("endpoint", &self.shared.target.endpoint())
            .finish_non_exhaustive()
    }
}

impl AdminContext {
    /// Reports progress. Returns `false` if the operation is cancelled.
    fn report_progress(&self, done: u64) -> bool {
        self.on_progress
            .as_ref()
            .is_none_or(|callback| callback(done))
    }

    /// Connects to the server that holds a topic.
    fn connect(&self, topic: &str, deadline: Deadline) -> Result<Connection> {
        self.connect_for_key(self.keys.topic_meta(topic).as_bytes(), deadline)
    }

    /// Connects to the server that holds a key. In a cluster, probes with `EXISTS` because the slot
    /// may have moved.
    fn connect_for_key(&self, key: &[u8], deadline: Deadline) -> Result<Connection> {
        let target = self.target.for_slot(slot_of(key));
        target.follow_redirects(deadline, || {
            let mut c = self.connect_to(&target, deadline)?;
            let probe = redis::cmd("EXISTS").arg(key).take();
            match c
                .is_in_cluster()
                .then(|| c.call(&probe, deadline.remaining()))
            {
                Some(Err(e)) if e.server_code() == Some("MOVED") => Err(e),
                _ => Ok(c),
            }
        })
    }

    /// Connects to the server that holds the topic registry.
    fn connect_to_registry(&self, deadline: Deadline) -> Result<Connection> {
        self.connect_for_key(self.keys.topics().as_bytes(), deadline)
    }

    fn connect_to(&self, target: &Target, deadline: Deadline) -> Result<Connection> {
        let timeout = deadline.remaining().min(self.settings.connect_timeout);
        Connection::dial(target, &self.client_name, None, timeout)
    }
}
