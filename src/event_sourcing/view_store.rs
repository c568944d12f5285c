//! Stores the read models that projections build.

use std::{
    collections::BTreeMap, error::Error as StdError, marker::PhantomData, sync::Arc, time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};

use super::error::{StoreError, check_id};
use crate::{
    base::{
        lock::{Mutex, SlowMutex},
        random,
    },
    error::Error,
    message::{Message, Scratch, encode::JsonEncoder},
    state::{Command, CommitResult, Condition, Outbox},
};

/// A collection of views (read models) by ID.
///
/// # Errors
///
/// Each method fails if the ID is blank, a request fails, or a view cannot be encoded or decoded.
#[expect(clippy::missing_errors_doc, reason = "documented on the trait")]
pub trait ViewStore<V>: Send + Sync {
    /// Returns a view, or `None` if it does not exist.
    fn get(&self, id: &str) -> Result<Option<V>, StoreError>;

    /// Creates or replaces a view.
    fn set(&self, id: &str, view: &V) -> Result<(), StoreError>;

    /// Deletes a view, if it exists.
    fn delete(&self, id: &str) -> Result<(), StoreError>;

    /// Like [`set`](Self::set), but fails with [`StoreError::Fenced`] if `message` is
    /// [cancelled](Message::check_cancelled). Use it in projections, so that a former owner of the partition
    /// cannot overwrite newer views.
    ///
    /// The default implementation checks only before the write. [`RedisViewStore`] also rejects a write
    /// that is delayed until after a fenced write of the next owner.
    fn set_fenced(&self, message: &Message<'_>, id: &str, view: &V) -> Result<(), StoreError> {
        check_fence(message)?;
        self.set(id, view)
    }

    /// Like [`delete`](Self::delete), with the check of [`set_fenced`](Self::set_fenced).
    fn delete_fenced(&self, message: &Message<'_>, id: &str) -> Result<(), StoreError> {
        check_fence(message)?;
        self.delete(id)
    }

    /// Loads all views into memory. The result may or may not reflect concurrent writes.
    fn list(&self) -> Result<BTreeMap<String, V>, StoreError>;
}

fn check_fence(message: &Message<'_>) -> Result<(), StoreError> {
    message.check_cancelled().map_err(|_| StoreError::Fenced)
}

/// Stores views as JSON in one Redis hash.
///
/// A read takes one round trip, a write two, and a fenced write three. Each request blocks for at most
/// `publish_timeout` (default 5 s). Clones share the connections of the [`Outbox`]. Calls run concurrently,
/// except for the fenced writes of one partition.
///
/// # Limits
///
/// A view is not committed together with the consumer's progress. **To accumulate values, such as a total, use a
/// [transactional handler](crate::event_sourcing#projections) instead.**
///
/// - A write waits for replicas like a publish to the outbox's topic. If Redis [loses it](crate::guide::guarantees#durability)
///   anyway, its event is not redelivered, and the view is outdated until it is replaced.
/// - After a topic has grown, or when a dead letter is replayed, an older event can arrive after a newer one and
///   overwrite its view. A view that ignores older message IDs misses that event instead.
#[derive(Debug)]
pub struct RedisViewStore<V> {
    outbox: Outbox,
    key: String,
    /// By fence key. Concurrent fenced writes for one partition would replace each other's token.
    fence_locks: Arc<Mutex<BTreeMap<String, Arc<SlowMutex<()>>>>>,
    view: PhantomData<fn() -> V>,
}

impl<V> RedisViewStore<V> {
    /// Opens the views called `name` of the service `owner`.
    ///
    /// # Errors
    ///
    /// See [`Outbox::view_key`].
    pub fn new(outbox: Outbox, owner: &str, name: &str) -> Result<Self, StoreError> {
        Ok(Self {
            key: outbox.view_key(owner, name)?,
            outbox,
            fence_locks: Arc::default(),
            view: PhantomData,
        })
    }

    fn command(&self, name: &str) -> Command {
        Command::new(name).key(&self.key)
    }

    fn write(&self, command: Command) -> Result<(), StoreError> {
        // There is no condition that could fail.
        let _ = self.outbox.transaction().command(command).commit()?;
        Ok(())
    }

    /// Each write replaces the partition's token. The token is read before the lease check, so it differs
    /// if a later owner has written.
    fn write_fenced(&self, message: &Message<'_>, command: Command) -> Result<(), StoreError> {
        let key = format!(
            "{}:fence:{}:{}:{}",
            self.key,
            message.topic(),
            message.consumer(),
            message.partition()
        );
        let token = |name| Command::new(name).key(&key).arg("token");

        let lock = Arc::clone(self.fence_locks.lock().entry(key.clone()).or_default());
        let _turn = loop {
            match lock.try_lock_for(Duration::from_millis(100)) {
                Some(turn) => break turn,
                None => check_fence(message)?,
            }
        };

        let before = self.outbox.read(&token("HGET"))?;
        check_fence(message)?;
        let result = self
            .outbox
            .transaction()
            .when(Condition::check(token("HGET"), move |now| *now == before))
            .command(token("HSET").arg(u64::from_ne_bytes(random::bytes())))
            .command(command)
            .commit()?;
        match result {
            CommitResult::Committed(_) => Ok(()),
            CommitResult::ConditionFailed => Err(StoreError::Fenced),
        }
    }

    fn set_command(&self, id: &str, view: &impl Serialize) -> Result<Command, StoreError> {
        let mut scratch = Scratch::default();
        let json = scratch.encode(&JsonEncoder, view);
        let json = json.map_err(|e| self.invalid(id, e))?;
        Ok(self.command("HSET").arg(check_id(id)?).arg(json))
    }

    fn invalid(&self, id: &str, source: impl Into<Box<dyn StdError + Send + Sync>>) -> StoreError {
        StoreError::Codec {
            subject: format!("view {id:?} in {}", self.key),
            source: source.into(),
        }
    }
}

impl<V: Serialize + DeserializeOwned> ViewStore<V> for RedisViewStore<V> {
    fn get(&self, id: &str) -> Result<Option<V>, StoreError> {
        let reply = self.outbox.read(&self.command("HGET").arg(check_id(id)?))?;
        let view = reply.text().map(|json| Scratch::default().decode(json));
        view.transpose()
            .map_err(|e| self.invalid(id, Error::undecodable_state(e)))
    }

    fn set(&self, id: &str, view: &V) -> Result<(), StoreError> {
        self.write(self.set_command(id, view)?)
    }

    fn set_fenced(&self, message: &Message<'_>, id: &str, view: &V) -> Result<(), StoreError> {
        self.write_fenced(message, self.set_command(id, view)?)
    }

    fn delete_fenced(&self, message: &Message<'_>, id: &str) -> Result<(), StoreError> {
        self.write_fenced(message, self.command("HDEL").arg(check_id(id)?))
    }

    fn delete(&self, id: &str) -> Result<(), StoreError> {
        self.write(self.command("HDEL").arg(check_id(id)?))
    }

    fn list(&self) -> Result<BTreeMap<String, V>, StoreError> {
        let mut views = BTreeMap::new();
        let mut cursor = b"0".to_vec();
        let mut scratch = Scratch::default();
        loop {
            let scan = self.command("HSCAN").arg(&cursor).arg("COUNT").arg(500);
            let page = self.outbox.read(&scan)?;
            let [next, pairs] = page.items() else {
                return Err(self.invalid("*", "unexpected HSCAN reply"));
            };

            for [id, json] in pairs.items().as_chunks().0 {
                let id = String::from_utf8_lossy(id.text().unwrap_or_default());
                let view = scratch.decode(json.text().unwrap_or_default());
                let view = view.map_err(|e| self.invalid(&id, Error::undecodable_state(e)))?;
                views.insert(id.into_owned(), view);
            }

            match next.text() {
                Some(b"0") | None => return Ok(views),
                Some(next) => cursor = next.into(),
            }
        }
    }
}

impl<V> Clone for RedisViewStore<V> {
    fn clone(&self) -> Self {
        Self {
            outbox: self.outbox.clone(),
            key: self.key.clone(),
            fence_locks: Arc::clone(&self.fence_locks),
            view: PhantomData,
        }
    }
}

/// Stores views in memory, for unit tests. Clones share the same views.
#[derive(Clone, Debug)]
pub struct MemoryViewStore<V>(Arc<Mutex<BTreeMap<String, V>>>);

impl<V> Default for MemoryViewStore<V> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<V: Clone + Send> ViewStore<V> for MemoryViewStore<V> {
    fn get(&self, id: &str) -> Result<Option<V>, StoreError> {
        Ok(self.0.lock().get(check_id(id)?).cloned())
    }

    fn set(&self, id: &str, view: &V) -> Result<(), StoreError> {
        self.0.lock().insert(check_id(id)?.into(), view.clone());
        Ok(())
    }

    fn delete(&self, id: &str) -> Result<(), StoreError> {
        self.0.lock().remove(check_id(id)?);
        Ok(())
    }

    fn list(&self) -> Result<BTreeMap<String, V>, StoreError> {
        Ok(self.0.lock().clone())
    }
}
