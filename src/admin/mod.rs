//! What an operator does from outside: to look at a consumer that may run anywhere, and to move it.

mod alter;
mod consumers;
mod dead_letters;
mod delete;
mod entries;
mod follow;
mod groups;
mod layout;
mod ownership;
mod payloads;
mod pending;
mod preview;
mod progress;
mod regroup;
mod replay;
mod reset;
mod session;
mod stored;
mod stream;
mod sweep;
mod topics;
mod trim;

use std::{fmt, sync::Arc, time::Duration};

use crate::{
    Result, Settings,
    monitor::Letters,
    net::{Connection, Deadline, Target},
    trims::AllTrims,
    wire::{Keys, slot_of},
};

pub use alter::{AlterPreview, AlterTopic};
pub use consumers::{ConsumerInfo, ConsumerKind, Forget, Forgotten};
pub use dead_letters::{DeadLetter, DeadLetterPage, DeadLetters, ReplayedAll};
pub use delete::{DeletePreview, DeleteTopic};
pub use entries::{Entries, EntryPage};
pub use follow::Follow;
pub use payloads::PayloadState;
pub use pending::{
    GroupDescription, GroupMember, GroupPartition, PendingMessage, PendingMessages, PendingOrder,
    PendingPage,
};
pub use preview::{PartitionPreview, ResetDirection, ResetPreview};
pub use progress::{ConsumerProgress, PartitionProgress, ProgressState};
pub use regroup::Pending;
pub use replay::{Replay, ReplayTo, Replayed};
pub use reset::{Reset, ResetTo};
pub use session::Session;
pub use stored::StoredEntry;
pub use topics::{PartitionDescription, TopicConsumer, TopicDescription, TopicPage};
pub use trim::{PartitionTrim, TrimTo, TrimTopic};

/// Looks at and moves consumers, which may run in this process, elsewhere or not at all.
///
/// Made by [`Streams::admin`](crate::Streams::admin). Cheap to clone; every call connects for itself.
#[derive(Clone)]
pub struct Admin {
    shared: Arc<Shared>,
}

/// What every call needs.
#[derive(Clone)]
struct Shared {
    /// The server that has the list of topics.
    target: Arc<Target>,
    keys: Keys,
    settings: Settings,
    client_name: String,
    trims: Arc<AllTrims>,
    /// What was done with dead letters.
    counts: Arc<Letters>,
    /// Whether bodies that are kept apart are fetched with their entries.
    fetches: bool,
    /// Who is told how far a long call is.
    watcher: Option<Arc<Watcher>>,
}

type Watcher = dyn Fn(u64) -> bool + Send + Sync;

/// How long a call may take unless it is told otherwise.
const TIMEOUT: Duration = Duration::from_secs(30);

impl Admin {
    pub(crate) fn new(
        target: Arc<Target>,
        keys: Keys,
        settings: Settings,
        client_name: String,
        trims: Arc<AllTrims>,
        counts: Arc<Letters>,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                target,
                keys,
                settings,
                client_name,
                trims,
                counts,
                fetches: true,
                watcher: None,
            }),
        }
    }

    /// The same, but calls that change much tell how far they are: [`DeadLetters::replay_all`] and
    /// [`delete_all`](DeadLetters::delete_all), [`Reset::apply`], [`TrimTopic::apply`] and [`DeleteTopic::apply`].
    /// `told` is given how many dead letters, partitions, messages or keys are done with, 0 before the first. It is
    /// called between two steps, on the thread that made the call, so it should be quick. Where it returns false the
    /// call ends there, and returns what was done until then.
    ///
    /// ```no_run
    /// use streamlane::{ReplayTo, Streams};
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let admin = streams.admin().on_progress(|letters| {
    ///     println!("{letters}");
    ///     letters < 1000 // enough for today
    /// });
    /// let letters = admin.dead_letters("orders", "billing");
    /// println!("{:?}", letters.replay_all(ReplayTo::EveryConsumerOfTheTopic, 50)?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn on_progress(&self, told: impl Fn(u64) -> bool + Send + Sync + 'static) -> Self {
        self.with(|shared| shared.watcher = Some(Arc::new(told)))
    }

    /// The same with another setting.
    fn with(&self, change: impl FnOnce(&mut Shared)) -> Self {
        let mut shared = Shared::clone(&self.shared);
        change(&mut shared);
        Self {
            shared: Arc::new(shared),
        }
    }

    /// Begins to describe where a consumer of a topic is to go on; nothing is done before
    /// [`preview`](Reset::preview) or [`apply`](Reset::apply).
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

impl Shared {
    /// Tells how far a call is. False where it is to end.
    fn goes_on(&self, done: u64) -> bool {
        self.watcher.as_ref().is_none_or(|told| told(done))
    }

    /// Connects to the server that has a topic.
    fn connect(&self, topic: &str, by: Deadline) -> Result<Connection> {
        self.connect_beside(self.keys.topic_meta(topic).as_bytes(), by)
    }

    /// Connects to the server that has a key. Of a cluster another may have it since this process last used it, which
    /// is asked first.
    fn connect_beside(&self, key: &[u8], by: Deadline) -> Result<Connection> {
        let target = self.target.for_slot(slot_of(key));
        target.follow(by, || {
            let mut c = self.connect_to(&target, by)?;
            let is_there = redis::cmd("EXISTS").arg(key).take();
            match c.is_in_cluster().then(|| c.call(&is_there, by.left())) {
                Some(Err(e)) if e.server_code() == Some("MOVED") => Err(e),
                _ => Ok(c),
            }
        })
    }

    /// Connects to the server that has the list of topics.
    fn connect_to_list(&self, by: Deadline) -> Result<Connection> {
        self.connect_beside(self.keys.topics().as_bytes(), by)
    }

    fn connect_to(&self, target: &Target, by: Deadline) -> Result<Connection> {
        let timeout = by.left().min(self.settings.connect_timeout);
        Connection::dial(target, &self.client_name, None, timeout)
    }
}
