//! An event store that keeps one stream per entity and also publishes the events to a topic.

use std::fmt;

use super::{
    command::Command,
    commit_result::CommitResult,
    condition::Condition,
    outbox::{Outbox, Transaction},
};
use crate::{
    client::Context,
    error::{Error, ErrorKind, Outcome, Result},
    net::commands::{self, StreamEntry},
    publisher::{EncodeBuffers, PublishContext, Record},
    wire::{DecodeError, Entry, Headers, StreamId},
};

/// An event store that appends to a per-entity stream and publishes to a topic in one transaction.
///
/// Each entity, such as an order or account, has a *state* stream that is never trimmed and from
/// which it can be rebuilt. Other services read the topic. As with [`Outbox`], Redis does not roll
/// back if a command fails during `EXEC`.
///
/// The topic keeps its events too, so that a projection can be added later: opening the store records `trim = "none"`,
/// also for a topic that exists. It does not if the topic was created or altered with `max_len`, `trim`, `retention` or
/// `when_full = "drop_oldest"`, which is the default of imported RedisEvents settings. Each event therefore uses memory
/// twice, and appends fail when the server is full. To limit the topic later, run `streamlane topics alter --max-len`.
/// A later setting only logs `retention_setting_ignored`.
///
/// A state's *version* is its number of events. Pass the version you read to
/// [`append`](Self::append) for optimistic concurrency control.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use streamlane::{StreamId, Streams};
/// use streamlane::state::AppendResult;
/// use streamlane::Record;
///
/// # let server = streamlane::testing::PrivateServer::start()?;
/// # let streams = Streams::connect(server.url())?;
/// let accounts = streams.event_store("accounts")?;
/// # let _ = accounts.append("account-7", 0, &vec![Record::new("Deposited", b"1"); 501])?;
/// let mut version = 0;
/// let mut after = StreamId::MIN;
/// loop {
///     let page = accounts.read("account-7", after, 500)?;
///     let Some(last) = page.last() else { break };
///     version += page.len() as u64;
///     after = last.id;
///     // apply the events of the page to the account
/// }
/// match accounts.append("account-7", version, &[Record::new("Deposited", b"100")])? {
///     AppendResult::Appended(ids) => println!("{} is its last event", ids[0]),
///     AppendResult::Conflict => println!("concurrent append: read the new events and retry"),
/// }
/// # assert_eq!((version, accounts.read("account-7", after, 500)?.len()), (501, 1));
/// # Ok(()) }
/// ```
///
/// The state stream's key is given by [`Outbox::state_key`], as in other RedisEvents clients. Do
/// not write to it, trim it or delete from it by other means. Its bodies are always stored inline,
/// regardless of `claim_check_above`, because only the entries of a partition can own an external payload.
///
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
#[derive(Clone, Debug)]
pub struct EventStore {
    outbox: Outbox,
}

impl EventStore {
    /// Fails if the topic's partitions are not co-located.
    pub(crate) fn new(client: &Context, context: PublishContext) -> Result<Self> {
        if !context.topic.settings.co_locate_partitions {
            let reason = format!(
                "topic {:?} is set to co_locate_partitions=false, and an event store needs its state and \
                 all partitions in one slot: remove the setting, or keep the state on another topic",
                context.topic.name
            );
            return Err(Error::config(reason));
        }

        context.topic.limits.note_events();
        Ok(Self {
            outbox: Outbox::new(client, context)?,
        })
    }

    /// Returns the name of the topic that events are published to.
    pub fn topic(&self) -> &str {
        self.outbox.topic()
    }

    /// Appends events to the named state and publishes them, if its version is `expected`. Use 0
    /// for a new state.
    ///
    /// Events without a key are published with `name` as their key, which keeps them in order. The
    /// state stream stores only the type and body, unless the topic sets `state_metadata`.
    ///
    /// Blocks like [`Transaction::commit`](crate::state::Transaction::commit).
    ///
    /// # Errors
    ///
    /// Fails like [`Transaction::commit`](crate::state::Transaction::commit), or if `name` is blank or
    /// `events` is empty.
    ///
    /// It is safe to retry after [`Outcome::Unknown`]. If the retry returns [`AppendResult::Conflict`],
    /// read the new events to see whether the first attempt or another writer appended them.
    pub fn append(
        &self,
        name: impl AsRef<str>,
        expected: u64,
        events: &[Record<'_>],
    ) -> Result<AppendResult> {
        self.try_append(name.as_ref(), Some(expected), events)
            .map_err(|e| e.with_operation("append"))
    }

    /// Like [`append`](Self::append), but without a version check. Returns the events' IDs in the
    /// state stream.
    ///
    /// # Errors
    ///
    /// See [`append`](Self::append). Retrying after [`Outcome::Unknown`] may append duplicates.
    pub fn append_always(
        &self,
        name: impl AsRef<str>,
        events: &[Record<'_>],
    ) -> Result<Vec<StreamId>> {
        self.try_append(name.as_ref(), None, events)
            .and_then(|appended| match appended {
                AppendResult::Appended(ids) => Ok(ids),
                AppendResult::Conflict => Err(mismatched_replies()),
            })
            .map_err(|e| e.with_operation("append"))
    }

    /// Waits until the named state is as durable as `wait_for_replicas` and `wait_for_fsync` require. Call it
    /// before you report success for events that an earlier, failed attempt appended.
    ///
    /// Returns `false` if the version is no longer `expected`. If it is known that there is neither a replica nor
    /// a disk to wait for, sends nothing and returns `true`.
    ///
    /// # Errors
    ///
    /// Blocks and fails like [`Transaction::commit`](crate::state::Transaction::commit). Also fails if
    /// `name` is blank.
    pub fn wait_until_durable(&self, name: impl AsRef<str>, expected: u64) -> Result<bool> {
        let key = self.outbox.state_key(name)?;
        let context = self.outbox.context();
        let durability = context.topic.settings.durability();
        let may_have_replicas = || {
            let primaries = context.target.tracked_primaries();
            primaries.is_empty() || primaries.iter().any(|(_, set)| set.required() > 0)
        };
        if !durability.needs_wait(may_have_replicas) {
            return Ok(true);
        }
        let check = self
            .outbox
            .transaction()
            .when(Condition::stream_len(key, expected));
        Ok(check.commit()? != CommitResult::ConditionFailed)
    }

    fn try_append(
        &self,
        name: &str,
        expected: Option<u64>,
        events: &[Record<'_>],
    ) -> Result<AppendResult> {
        let transaction = self.transaction(name, expected, events).inspect_err(|e| {
            // `commit` counts later failures itself.
            let counts = &self.outbox.context().counts;
            for _ in events {
                counts.count_failure(e);
            }
        })?;

        Ok(match transaction.commit_in_any_handler()? {
            CommitResult::ConditionFailed => AppendResult::Conflict,
            CommitResult::Committed(done) => {
                let ids = done.replies.iter().map(|r| StreamId::parse(r.text()?));
                AppendResult::Appended(ids.collect::<Option<_>>().ok_or_else(mismatched_replies)?)
            }
        })
    }

    fn transaction(
        &self,
        name: &str,
        expected: Option<u64>,
        events: &[Record<'_>],
    ) -> Result<Transaction> {
        let key = self.outbox.state_key(name)?;
        if events.is_empty() {
            let reason = "there are no events to append";
            return Err(Error::new(ErrorKind::Argument, "append", reason).with_key(key));
        }

        let mut transaction = self.outbox.transaction();
        if let Some(expected) = expected {
            transaction = transaction.when(Condition::stream_len(&key, expected));
        }

        let mut encode_buffers = EncodeBuffers::default();
        for event in events {
            let append = self.append_command(&key, event, &mut encode_buffers)?;
            let mut record = event.clone();
            if record.key.is_empty() {
                record = record.key(name);
            }
            transaction = transaction.command(append).send(&record);
        }

        Ok(transaction)
    }

    /// Builds the untrimmed `XADD` for the state stream.
    fn append_command(
        &self,
        key: &str,
        event: &Record<'_>,
        encode_buffers: &mut EncodeBuffers,
    ) -> Result<Command> {
        let context = self.outbox.context();
        let entry = if context.topic.settings.state_metadata {
            context.entry(event, encode_buffers)?
        } else {
            Entry {
                body: &event.body,
                message_type: &event.message_type,
                ..Entry::default()
            }
        };

        let mut append = Command::new("XADD").key(key).arg("*");
        for (name, value) in entry.state_pairs() {
            append = append.arg(name).arg(value);
        }
        Ok(append)
    }

    /// Reads up to `max` events of the named state with IDs greater than `after`.
    ///
    /// Pass [`StreamId::MIN`] to start at the first event. Returns an empty vector at the end or if
    /// the state does not exist. Blocks for one round trip, at most `publish_timeout`.
    ///
    /// # Errors
    ///
    /// Fails if `name` is blank, `max` is 0, an entry is malformed, or the Redis request fails.
    pub fn read(
        &self,
        name: impl AsRef<str>,
        after: StreamId,
        max: usize,
    ) -> Result<Vec<StoredEvent>> {
        let key = self.outbox.state_key(name)?;
        if max == 0 {
            let reason = "max must be 1 or more";
            return Err(Error::new(ErrorKind::Argument, "read state", reason).with_key(key));
        }
        if after == StreamId::MAX {
            return Ok(Vec::new());
        }

        // Redis parses the count as a signed integer.
        let count = max.min(isize::MAX.unsigned_abs());
        let cmd = commands::xrange(&key, after.next(), StreamId::MAX, count);
        let page = self
            .outbox
            .with_connection(|c, deadline| cmd.run(c, deadline.io_timeout()));
        let page = page.and_then(|page| page.into_iter().map(StoredEvent::parse).collect());
        page.map_err(|e| e.with_operation("read state").with_key(&key))
    }

    /// Returns the number of events in the named state, or 0 if it does not exist.
    ///
    /// Blocks for one round trip, at most `publish_timeout`.
    ///
    /// # Errors
    ///
    /// Fails if `name` is blank or the Redis request fails.
    pub fn version(&self, name: impl AsRef<str>) -> Result<u64> {
        let key = self.outbox.state_key(name)?;
        let version = self
            .outbox
            .with_connection(|c, deadline| commands::xlen(&key).run(c, deadline.io_timeout()));
        version.map_err(|e| e.with_operation("version").with_key(&key))
    }
}

#[cold]
fn mismatched_replies() -> Error {
    let reason = "the replies do not match the commands in the transaction";
    Error::new(ErrorKind::Protocol, "append", reason).with_outcome(Outcome::Unknown)
}

/// The result of [`EventStore::append`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use = "the events may not have been appended"]
pub enum AppendResult {
    /// The events were appended and published. Contains their IDs in the state stream.
    Appended(Vec<StreamId>),
    /// The state's version was not the expected one. Nothing was changed or published.
    Conflict,
}

/// An event read from a state stream.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEvent {
    /// The ID in the state stream, which is independent of the published message's ID.
    pub id: StreamId,
    /// The event type.
    pub message_type: Box<[u8]>,
    /// The payload.
    pub body: Box<[u8]>,
    /// The correlation ID. Empty if there was none or `state_metadata` was off.
    pub correlation_id: Box<[u8]>,
    /// The publisher's W3C trace context, if stored.
    pub traceparent: Option<Box<[u8]>>,
    /// The headers, if stored.
    pub headers: Vec<Header>,
}

impl fmt::Debug for StoredEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredEvent")
            .field("id", &self.id)
            .field(
                "message_type",
                &self.message_type.escape_ascii().to_string(),
            )
            .field("body_len", &self.body.len())
            .finish_non_exhaustive()
    }
}

/// Name and value.
type Header = (Box<[u8]>, Box<[u8]>);

impl StoredEvent {
    /// Parses one entry of an `XRANGE` reply.
    pub(super) fn parse(entry: StreamEntry) -> Result<Self> {
        let (id, fields) = entry;
        Self::decode(id, &fields).map_err(|e| {
            let description = format!("the entry {id}: {e}");
            Error::new(ErrorKind::MalformedState, "read state", description)
        })
    }

    fn decode(id: StreamId, fields: &[(Vec<u8>, Vec<u8>)]) -> Result<Self, DecodeError> {
        let entry = Entry::from_pairs(fields.iter().map(|(n, v)| (&n[..], &v[..])))?;
        let headers = Headers::new(entry.headers).iter();
        Ok(Self {
            id,
            message_type: entry.message_type.into(),
            body: entry.body.into(),
            correlation_id: entry.correlation_id.into(),
            traceparent: entry.traceparent.map(Into::into),
            headers: headers
                .map(|header| header.map(|(name, value)| (name.into(), value.into())))
                .collect::<Result<_, _>>()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(fields: &[(&str, &str)]) -> Result<StoredEvent> {
        let fields = fields.iter().map(|&(n, v)| (n.into(), v.into()));
        StoredEvent::parse((StreamId::new(5, 1), fields.collect()))
    }

    #[test]
    fn valid_entries_parse_and_invalid_ones_report_the_cause() {
        let event = parse(&[("t", "T"), ("z", "?"), ("k", "key"), ("b", "")]).unwrap();
        assert_eq!(
            (event.id, &*event.message_type),
            (StreamId::new(5, 1), &b"T"[..])
        );
        assert!(event.body.is_empty() && event.traceparent.is_none());

        for (fields, expected) in [
            (&[("t", "T")][..], "5-1"),
            (&[("t", "T"), ("b", "B"), ("h", "x")], "header"),
        ] {
            let e = parse(fields).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::MalformedState, "{e}");
            assert!(e.to_string().contains(expected), "{expected} in {e}");
        }
    }
}
