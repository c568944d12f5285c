//! The operator API: inspects and manages topics, consumers, dead letters and keyed state (Cargo feature `admin`).
//!
//! Get an [`Admin`] from [`Streams::admin`](crate::Streams::admin). It reads its data from Redis,
//! so it also covers consumers in other processes. The submodules hold its builders and results.
//!
//! The builders that change a topic or consumer have `preview`, which modifies nothing, and
//! `apply`. A preview is named after its builder: [`DeleteTopic`](topics::DeleteTopic) returns a
//! [`DeleteTopicPreview`](topics::DeleteTopicPreview). A [`Skip`](consumers::Skip) returns the state of its message instead.
//! See the [runbooks](crate::guide::runbooks).

// Shared by the public modules:
// - `context`: settings and connections. `cache`: results that calls share.
// - `operation`: the options that all builders have, and `run`.
// - `client`: queries about one topic.
// - `latest`: measures, updates and removes the indexes of a topic with `keep_latest`.
// - `members`, `unprocessed`: find running instances and messages that a deletion would discard.
// - `consumer_state`: loads the stored progress and leases of a consumer.
// - `session` runs arbitrary commands, `diagnosis` checks a server, and `status` and `write_rejection` sample many
//   topics. Only the tool uses them.
// - `paging`: reply and page sizes.

mod cache;
mod client;
mod consumer_state;
pub mod consumers;
mod context;
pub mod dead_letters;
pub(crate) mod diagnosis;
pub mod entries;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
pub mod groups;
mod latest;
mod members;
mod operation;
mod paging;
pub mod reset;
pub mod scheduled;
pub(crate) mod session;
pub mod state;
pub(crate) mod status;
pub mod topics;
pub mod trim;
mod unprocessed;
pub(crate) mod write_rejection;

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use self::{
    cache::Cache,
    client::MAX_SCAN_AGE,
    context::{AdminContext, DEFAULT_TIMEOUT, MonitoringCache},
};
use crate::{client::Context, net::Pool, wire::client_name};

pub use self::paging::Page;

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
    context: Arc<AdminContext>,
}

impl Admin {
    pub(crate) fn new(client: &Context) -> Self {
        Self {
            context: Arc::new(AdminContext {
                target: Arc::clone(&client.target),
                // Admin calls use the recorded streams, which may differ from the configured ones.
                keys: client.keys.clone().with_existing(HashMap::new()),
                settings: client.settings.clone(),
                client_name: client_name(&["streams-admin", &client.pod]),
                trims: Arc::clone(&client.counters.trims),
                durability: Arc::clone(&client.durability),
                dead_letters: Arc::clone(&client.counters.dead_letters),
                timeout: DEFAULT_TIMEOUT,
                fetch_payloads: true,
                require_complete_scan: false,
                cache: None,
                on_progress: None,
                _watcher: Arc::clone(&client.watcher),
            }),
        }
    }

    /// Returns an `Admin` with another time limit for its calls. Default: 30 s.
    ///
    /// Calls that read pages or scan the keyspace can take any number of round trips. Where documented, the
    /// limit applies to each round trip. A preview stops counting entries after half of this time.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        self.with(|context| context.timeout = timeout)
    }

    /// Returns an `Admin` for reading many topics repeatedly, as a dashboard does.
    ///
    /// It keeps its connections open. [`consumers`](Self::consumers) and [`backlogs`](Self::backlogs) share one keyspace
    /// scan per server and minute, so a new `RedisEvents` consumer can be missing for that long.
    #[must_use]
    #[doc(hidden)]
    pub fn for_monitoring(&self) -> Self {
        let cache = MonitoringCache {
            pool: Pool::new(&self.context.client_name),
            scans: Cache::new(MAX_SCAN_AGE),
        };
        self.with(|context| context.cache = Some(Arc::new(cache)))
    }

    /// Returns an `Admin` that reports the progress of long operations and can cancel them.
    ///
    /// Applies to replays, [`DeadLetters::delete_all`](dead_letters::DeadLetters::delete_all),
    /// [`Reset::apply`](reset::Reset::apply), [`TrimTopic::apply`](trim::TrimTopic::apply),
    /// [`DeleteTopic::apply`](topics::DeleteTopic::apply), [`DeleteState::apply`](state::DeleteState::apply),
    /// [`ChangeState::apply`](state::ChangeState::apply) and the changes to a [`Schedule`](scheduled::Schedule). The callback receives the number of dead
    /// letters, partitions, messages or keys processed so far, starting at 0. It runs between steps
    /// on the calling thread, so it should be fast. If it returns `false`, the operation stops and
    /// returns its partial result.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let admin = streams.admin().on_progress(|letters| {
    ///     println!("{letters}");
    ///     letters < 1000 // stop after 1000
    /// });
    /// let letters = admin.dead_letters("orders", "billing");
    /// println!("{:?}", letters.replay_all(50)?);
    /// # Ok(()) }
    /// ```
    #[must_use]
    #[doc(hidden)]
    pub fn on_progress(&self, callback: impl Fn(u64) -> bool + Send + Sync + 'static) -> Self {
        self.with(|context| context.on_progress = Some(Arc::new(callback)))
    }

    /// Returns a modified copy.
    fn with(&self, change: impl FnOnce(&mut AdminContext)) -> Self {
        let mut context = AdminContext::clone(&self.context);
        change(&mut context);
        Self {
            context: Arc::new(context),
        }
    }
}

impl fmt::Debug for Admin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Admin")
            .field("endpoint", &self.context.target.endpoint())
            .finish_non_exhaustive()
    }
}
