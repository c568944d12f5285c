//! Reads the latest message of some keys from a topic with `keep_latest`.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use super::{keyed_state::collect_keys, prefix_client::PrefixClient};
use crate::{
    base::Deadline,
    client::Context,
    config::{AclRole, AclRules, TopicSettings},
    error::{Error, ErrorKind, Result},
    message::OwnedMessage,
    net::{
        Connection, Repeat,
        commands::{self, RequestTuple},
    },
    topic::{
        TopicRef, inspect_topic,
        latest::{LOOKUP, Latest, Lookup, MAX_LOOKUP_KEYS, not_kept_error},
        read_metadata,
    },
    wire::{
        Entry, FieldMap, Headers, Keys, PayloadRef, REFERENCE,
        topic::{TopicRecord, check_version},
    },
};

/// The bytes of an external payload to request per round trip.
const CHUNK_BYTES: usize = 1 << 20;

/// Reads the latest message of a key from a topic with `keep_latest`, without a consumer.
///
/// Created by [`Streams::latest_reader`](crate::Streams::latest_reader). It writes nothing to Redis.
/// Cloning is cheap. Clones run [up to 64 calls](crate::guide::publishing#sharing-a-handle) at the same time.
///
/// ```no_run
/// # fn main() -> Result<(), streamlane::Error> {
/// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
/// let prices = streams.latest_reader("prices")?;
/// if let Some(message) = prices.get("sku-7")? {
///     println!("{} cents", message.json::<u64>()?);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LatestReader {
    topic: Arc<str>,
    settings: Arc<TopicSettings>,
    keys: Keys,
    client: Arc<PrefixClient>,
    /// The partition count at the last call, or 0. Each call checks it, so it synchronizes no other memory.
    partitions: Arc<AtomicU32>,
}

impl LatestReader {
    pub(crate) fn new(context: &Context, topic: &str) -> Result<Self> {
        context.settings.check_topic(topic)?;
        let settings = context.settings.topic(topic);
        let keys = context.keys.clone();
        let acl = AclRules::of(AclRole::LiveReader)
            .with(AclRole::LatestReader, true)
            .topic(keys.prefix(), topic, &settings);
        let meta = keys.topic_meta(topic);

        Ok(Self {
            client: PrefixClient::with_target(
                context,
                "streams-latest",
                topic,
                &context.target.with_acl(acl),
                meta,
                Vec::new(),
            ),
            topic: topic.into(),
            settings: Arc::new(settings),
            keys,
            partitions: Arc::default(),
        })
    }

    /// Returns the latest message with `key`, or `None` if the key is unknown or was deleted.
    ///
    /// Blocks for one round trip per 64 partitions, or per 16 if they are not co-located, at most `publish_timeout`
    /// (default 5 s). The first call takes one more. So do large messages, and those that another client has just added.
    /// The server's time grows with the partitions, so a cache is better for frequent reads.
    ///
    /// # Errors
    ///
    /// - [`ErrorKind::NotFound`] if the topic does not exist, and [`ErrorKind::Config`] if it lacks `keep_latest`.
    /// - [`ErrorKind::Incomplete`] if messages were trimmed before they were recorded as the latest of their key.
    /// - [`ErrorKind::Malformed`] if the latest entry is not a valid message, or its external payload is missing.
    ///
    /// Also fails if `key` is empty or a Redis request fails. Safe to retry.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<OwnedMessage>> {
        Ok(self.get_all(&[key.as_ref()])?.remove(0))
    }

    /// Returns the result of [`get`](Self::get) for each of `keys`, in their order. The messages need not be from the same
    /// moment.
    ///
    /// Blocks for at most `publish_timeout` (default 5 s) in total. 100 keys take one round trip per 16 partitions. The
    /// first call takes more. So do further keys, large messages, and those that another client has just added.
    ///
    /// # Errors
    ///
    /// Fails like `get` if that would fail for any key, and with [`ErrorKind::Argument`] for more than 10,000 keys.
    pub fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<OwnedMessage>>> {
        let keys = collect_keys(keys, LOOKUP)?;
        self.get_all(&Vec::from_iter(keys.iter().map(AsRef::as_ref)))
    }

    fn get_all(&self, keys: &[&[u8]]) -> Result<Vec<Option<OwnedMessage>>> {
        use ErrorKind::{Argument, Incomplete, Malformed, NotFound};

        let read = |c: &mut Connection, by| match self.read(c, keys, by) {
            // These errors must not close the connections.
            Err(e) if matches!(e.kind(), Argument | Incomplete | Malformed | NotFound) => {
                Ok(Err(e))
            }
            result => result.map(Ok),
        };
        let result = self
            .client
            .request(Repeat::Always, self.client.deadline(), read);
        result
            .and_then(|found| found)
            .map_err(|e| e.with_operation(LOOKUP))
    }

    /// Reads the metadata together with the partitions of the last call. Repeats that if their count has changed.
    fn find(
        &self,
        c: &mut Connection,
        topic: TopicRef<'_>,
        keys: &[&[u8]],
        by: Deadline,
    ) -> Result<Vec<Option<Latest>>> {
        let mut assumed = self.partitions.load(Relaxed);
        loop {
            let lookup = Lookup::new(topic, assumed, keys)?;
            let metadata = vec![read_metadata(topic.keys, topic.name)];
            let (mut records, replies) =
                (metadata, Vec::from_iter(lookup.requests())).run(c, by)?;

            let partitions = check_record(c, topic, &records.remove(0)?, by)?;
            if partitions == assumed {
                return lookup.finish(c, replies.into_iter().collect::<Result<_>>()?, by);
            }
            self.partitions.store(partitions, Relaxed);
            assumed = partitions;
        }
    }

    fn read(
        &self,
        c: &mut Connection,
        keys: &[&[u8]],
        by: Deadline,
    ) -> Result<Vec<Option<OwnedMessage>>> {
        let topic = TopicRef::new(&self.keys, &self.topic, &self.settings);
        let mut messages = Vec::with_capacity(keys.len());
        for keys in keys.chunks(MAX_LOOKUP_KEYS) {
            for found in self.find(c, topic, keys, by)? {
                let found = found.filter(|found| !found.is_deletion);
                messages.push(found.map(|found| load(c, topic, found, by)).transpose()?);
            }
        }
        Ok(messages)
    }
}

/// Decodes a message, and reads its body if that is external.
fn load(
    c: &mut Connection,
    topic: TopicRef<'_>,
    found: Latest,
    by: Deadline,
) -> Result<OwnedMessage> {
    let name = topic.name;
    let (partition, (id, fields)) = (found.partition, found.entry);
    let malformed = |reason: &dyn fmt::Display| {
        let message = format!(
            "{reason} (topic={name} partition={partition} id={id}); publish the key's current value again"
        );
        Error::new(ErrorKind::Malformed, LOOKUP, message)
    };
    let pairs = fields.iter().map(|(name, value)| (&name[..], &value[..]));
    let entry = Entry::from_pairs(pairs).map_err(|e| malformed(&e))?;

    // Only a publisher that has not seen the setting stores a body externally.
    let body = match FieldMap::find(None, &fields, REFERENCE).filter(|_| entry.body.is_empty()) {
        Some(reference) => read_payload(c, topic, partition, reference, by)?
            .ok_or_else(|| malformed(&"the externally stored body is missing"))?,
        None => entry.body.to_vec(),
    };

    let headers = Headers::new(entry.headers).iter().map_while(Result::ok);
    Ok(OwnedMessage {
        id,
        partition,
        key: entry.key.into(),
        message_type: entry.message_type.into(),
        body: body.into(),
        correlation_id: entry.correlation_id.into(),
        traceparent: entry.traceparent.map(Into::into),
        headers: headers.map(|(n, v)| (n.into(), v.into())).collect(),
    })
}

/// Returns the partition count. Fails unless the topic exists with `keep_latest` and the configured layout.
fn check_record(
    c: &mut Connection,
    topic: TopicRef<'_>,
    record: &TopicRecord,
    by: Deadline,
) -> Result<u32> {
    let name = topic.name;
    check_version(name, record)?;
    let Some(partitions) = record.partitions else {
        let message = format!("topic {name:?} does not exist");
        return Err(Error::new(ErrorKind::NotFound, LOOKUP, message));
    };
    if !record.keeps_latest() {
        return Err(not_kept_error(topic.keys, name));
    }

    if record.co_located != Some(topic.settings.co_locate_partitions) {
        inspect_topic(&mut topic.client(c, by), topic)?; // Fails if the topic has the other layout.
    }
    Ok(partitions)
}

/// Returns `None` if the reference is invalid or the payload is missing.
fn read_payload(
    c: &mut Connection,
    topic: TopicRef<'_>,
    partition: u32,
    reference: &[u8],
    by: Deadline,
) -> Result<Option<Vec<u8>>> {
    let Some(reference) = PayloadRef::parse(reference) else {
        return Ok(None);
    };
    let prefix = if topic.settings.co_locate_partitions {
        topic.keys.payload(topic.name)
    } else {
        topic.keys.payload(&topic.stream(partition))
    };
    let key = [prefix.as_bytes(), reference.id()].concat();

    let mut body = Vec::new();
    while body.len() < reference.len() {
        let chunk =
            commands::getrange(&key, body.len(), body.len() + CHUNK_BYTES - 1).run(c, by)?;
        if chunk.is_empty() {
            break;
        }
        body.extend(chunk);
    }
    Ok((body.len() == reference.len()).then_some(body))
}

impl fmt::Debug for LatestReader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LatestReader").field(&self.client).finish()
    }
}
