//! Loads and saves aggregates.

use std::{fmt, marker::PhantomData, ops::Deref, thread, time::Duration};

use super::{
    error::{StoreError, check_id},
    event::Event,
};
use crate::{
    error::{Error, ErrorKind},
    publisher::Record,
    state::{AppendResult, EventStore},
    wire::StreamId,
};

const PAGE_SIZE: usize = 1000;
const DEFAULT_MAX_RETRIES: u32 = 32;

/// State that is rebuilt by applying events to its default value.
pub trait Aggregate: Default {
    /// Part of the Redis key of every entity, so it must never change.
    const NAME: &'static str;

    /// The events of this aggregate, usually an enum.
    type Event: Event;

    /// Updates the state. Runs again on every load, so it must be deterministic and have no side
    /// effects.
    fn apply(&mut self, event: &Self::Event);
}

/// An instance of an aggregate, with its ID, version and unsaved events.
///
/// Dereferences to the state, which only [`raise`](Self::raise) can change.
pub struct Entity<A: Aggregate> {
    id: String,
    state: A,
    version: u64,
    last_event: StreamId,
    unsaved: Vec<A::Event>,
    correlation_id: Vec<u8>,
    headers: Vec<(Vec<u8>, Vec<u8>)>,
}

impl<A: Aggregate> Entity<A> {
    /// Creates an entity at version 0.
    pub fn new(id: impl Into<String>) -> Self {
        Self {
            id: id.into(),
            state: A::default(),
            version: 0,
            last_event: StreamId::MIN,
            unsaved: Vec::new(),
            correlation_id: Vec::new(),
            headers: Vec::new(),
        }
    }

    /// Returns the ID, which is also the key of the published events.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the number of saved events.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Applies an event and records it for the next save.
    pub fn raise(&mut self, event: A::Event) {
        self.state.apply(&event);
        self.unsaved.push(event);
    }

    /// Returns the events raised since the last load or save.
    pub fn unsaved_events(&self) -> &[A::Event] {
        &self.unsaved
    }

    /// Sets the correlation ID of the events in the next save.
    pub fn set_correlation_id(&mut self, id: impl AsRef<[u8]>) {
        self.correlation_id = id.as_ref().into();
    }

    /// Adds a header to the events in the next save.
    pub fn add_header(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.headers
            .push((name.as_ref().into(), value.as_ref().into()));
    }

    fn conflict(&self) -> StoreError {
        StoreError::Conflict {
            aggregate: A::NAME,
            id: self.id.clone(),
            expected: self.version,
        }
    }

    fn state_name(&self) -> Result<String, StoreError> {
        Ok(format!("es:{}:{}", A::NAME, check_id(&self.id)?))
    }

    /// Also decodes each event, because one unreadable event would fail every later load.
    fn encode_unsaved(&self) -> Result<Vec<(String, Vec<u8>)>, StoreError> {
        let encoded = self.unsaved.iter().map(|event| {
            let (message_type, body) = event.to_parts()?;
            A::Event::from_parts(message_type.as_bytes(), &body)?.ok_or("unknown event type")?;
            Ok((message_type, body))
        });

        encoded
            .collect::<Result<_, _>>()
            .map_err(|source| StoreError::Codec {
                subject: format!("new event of {} {:?}", A::NAME, self.id),
                source,
            })
    }

    fn records<'a>(&'a self, events: &'a [(String, Vec<u8>)]) -> Vec<Record<'a>> {
        let records = events.iter().map(|(message_type, body)| {
            let mut record = Record::new(message_type, body)
                .key(&self.id)
                .correlation_id(&self.correlation_id);
            for (name, value) in &self.headers {
                record = record.header(name, value);
            }
            record
        });
        records.collect()
    }
}

/// Decodes a stored event.
fn decode<E: Event>(message_type: &[u8], body: &[u8]) -> Result<E, Error> {
    let event = E::from_parts(message_type, body).map_err(Error::undecodable_state)?;
    event.ok_or_else(|| {
        let reason = "unknown event type; deploy a version of this service that has the type";
        Error::new(ErrorKind::MalformedState, "read state", reason)
    })
}

impl<A: Aggregate> Deref for Entity<A> {
    type Target = A;

    fn deref(&self) -> &A {
        &self.state
    }
}

impl<A: Aggregate> fmt::Debug for Entity<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Entity")
            .field("id", &self.id)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

/// Loads and saves the entities of one aggregate, with optimistic concurrency control.
///
/// Each request blocks for at most `publish_timeout` (default 5 s). Clones share the connections of
/// the [`EventStore`].
pub struct Repository<A> {
    store: EventStore,
    max_retries: u32,
    aggregate: PhantomData<fn() -> A>,
}

impl<A: Aggregate> Repository<A> {
    /// Creates a repository that publishes to the topic of `store`.
    pub fn new(store: EventStore) -> Self {
        Self {
            store,
            max_retries: DEFAULT_MAX_RETRIES,
            aggregate: PhantomData,
        }
    }

    /// Sets how many times [`execute`](Self::execute) retries after a conflict. Default: 32.
    #[must_use]
    pub fn max_retries(mut self, retries: u32) -> Self {
        self.max_retries = retries;
        self
    }

    /// Replays the events of an entity, 1,000 per round trip. Returns `None` if it has none.
    ///
    /// # Errors
    ///
    /// Fails if `id` is blank, a request fails, or an event has an unknown type or an invalid body.
    pub fn load(&self, id: &str) -> Result<Option<Entity<A>>, StoreError> {
        let entity = self.catch_up(Entity::new(id))?;
        Ok((entity.version > 0).then_some(entity))
    }

    /// Stores and publishes the unsaved events in one transaction, and returns the new version.
    /// If there are none, only [waits](EventStore::wait_until_durable) until the loaded events are durable.
    ///
    /// The version check compares only the number of events. After a crash or failover of Redis has lost events,
    /// load the entity again instead of saving an older copy.
    ///
    /// # Errors
    ///
    /// Returns [`StoreError::Conflict`] if the stored version has changed. Also fails like
    /// [`EventStore::append`], or if the ID is blank or an event cannot be encoded and decoded
    /// again. The entity is then unchanged, and saving it again cannot duplicate its events.
    pub fn save(&self, entity: &mut Entity<A>) -> Result<u64, StoreError> {
        let events = entity.encode_unsaved()?;
        if events.is_empty() {
            let is_current = self
                .store
                .wait_until_durable(entity.state_name()?, entity.version)?;
            if !is_current {
                return Err(entity.conflict());
            }
        } else {
            let result = self.store.append(
                entity.state_name()?,
                entity.version,
                &entity.records(&events),
            )?;
            let AppendResult::Appended(ids) = result else {
                return Err(entity.conflict());
            };

            for id in ids {
                entity.version += 1;
                entity.last_event = id;
            }
        }

        entity.unsaved.clear();
        entity.correlation_id.clear();
        entity.headers.clear();
        Ok(entity.version)
    }

    /// Like [`save`](Self::save), but without the version check. Consumes the entity, because its
    /// state may lack the events of other writers.
    ///
    /// # Errors
    ///
    /// Fails like [`save`](Self::save), but never with a conflict. Raising the events again after
    /// [`Outcome::Unknown`](crate::Outcome::Unknown) may duplicate them.
    #[expect(
        clippy::needless_pass_by_value,
        reason = "the version is unknown afterwards"
    )]
    pub fn save_always(&self, entity: Entity<A>) -> Result<(), StoreError> {
        let events = entity.encode_unsaved()?;
        if !events.is_empty() {
            self.store
                .append_always(entity.state_name()?, &entity.records(&events))?;
        }
        Ok(())
    }

    /// Loads or creates an entity, calls `decide`, and saves the events that it raised.
    ///
    /// After a conflict, sleeps for up to 64 ms and starts again. `decide` can therefore run several
    /// times and should have no side effects.
    ///
    /// # Errors
    ///
    /// Returns an error from `decide` without saving. Otherwise fails like [`load`](Self::load) and
    /// [`save`](Self::save). Only conflicts are retried, up to [`max_retries`](Self::max_retries)
    /// times. After [`Outcome::Unknown`](crate::Outcome::Unknown), call this again only if `decide`
    /// recognizes a command that was already applied.
    pub fn execute<T, E: From<StoreError>>(
        &self,
        id: &str,
        decide: impl FnMut(&mut Entity<A>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.execute_cached(id, &mut None, decide)
    }

    /// Like [`execute`](Self::execute), but keeps the entity in `cache`. The next call with the same
    /// ID reads only the last cached event and newer ones, unless Redis has lost that event. Use each cache
    /// with only one repository.
    ///
    /// # Errors
    ///
    /// See [`execute`](Self::execute). Any error empties the cache.
    pub fn execute_cached<T, E: From<StoreError>>(
        &self,
        id: &str,
        cache: &mut Option<Entity<A>>,
        mut decide: impl FnMut(&mut Entity<A>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut retries = 0;
        loop {
            let cached = cache.take().filter(|e| e.id == id && e.unsaved.is_empty());
            let mut entity = self.catch_up(cached.unwrap_or_else(|| Entity::new(id)))?;
            let output = decide(&mut entity)?;
            match self.save(&mut entity) {
                Ok(_) => {
                    *cache = Some(entity);
                    return Ok(output);
                }
                Err(StoreError::Conflict { .. }) if retries < self.max_retries => retries += 1,
                Err(error) => return Err(error.into()),
            }

            #[expect(
                clippy::disallowed_methods,
                reason = "a short wait on the caller's thread"
            )]
            thread::sleep(Duration::from_micros(fastrand::u64(
                ..500 << retries.min(7),
            )));
        }
    }

    /// Applies the stored events that are newer than the entity. Starts again from the first event if Redis has
    /// lost the entity's last one.
    fn catch_up(&self, mut entity: Entity<A>) -> Result<Entity<A>, StoreError> {
        let name = entity.state_name()?;
        loop {
            // The page includes the last applied event, to check that it still exists.
            let page = self
                .store
                .read(&name, entity.last_event.before(), PAGE_SIZE)?;
            let applied = page.partition_point(|stored| stored.id <= entity.last_event);
            if entity.version > 0 && applied == 0 {
                entity.state = A::default();
                entity.version = 0;
                entity.last_event = StreamId::MIN;
                continue;
            }

            for stored in &page[applied..] {
                let event = decode(&stored.message_type, &stored.body).map_err(|source| {
                    let id = stored.id;
                    let message_type = stored.message_type.escape_ascii();
                    let subject =
                        format!("event {id} ({message_type}) of {} {:?}", A::NAME, entity.id);
                    let source = source.into();
                    StoreError::Codec { subject, source }
                })?;
                entity.state.apply(&event);
                entity.version += 1;
                entity.last_event = stored.id;
            }

            if page.len() < PAGE_SIZE {
                return Ok(entity);
            }
        }
    }
}

impl<A> Clone for Repository<A> {
    fn clone(&self) -> Self {
        Self {
            store: self.store.clone(),
            ..*self
        }
    }
}

impl<A> fmt::Debug for Repository<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Repository")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}
