//! Republishes dead letters.

use std::{borrow::Cow, collections::BTreeMap};

use super::{DeadLetter, DeadLetters, ReplaySummary};
use crate::{
    admin::{
        client::{AdminClient, StoredLayout},
        operation::Effects,
        unprocessed,
    },
    base::{Escaped, clock},
    config::{Durability, Settings},
    consumer::RetryMetadata,
    error::{Error, ErrorKind, Result},
    metrics::{DURATION_BOUNDS, DeadLetterCounts},
    net::{commands, scripts::scripts},
    publisher::{Barrier, DurableWait, PUBLISH_DEDUPED, needs_wait, not_durable},
    server::WriteKind,
    topic::{CommitMode, Size, require_time_ids},
    wire::{
        FIRST_ID, Headers, Keys, MAX_REFERENCE_BYTES, PAYLOAD_MISSING, PayloadRef, REFERENCE,
        StreamId, TOKEN, hash_tag, pack_one, packed, resp, slot_of, write_strings,
    },
};

scripts! {
    REPLAY_DEAD_LETTER = "replay_dead_letter", "allow-oom", [
        clock, map, "../../net/commands/prelude/packed", "../../publisher/prelude/packed_id",
        "../../publisher/prelude/entry_id", "../../consumer/positions/prelude/prune_records", permission,
        "../../publisher/prelude/payload"
    ];
}

/// The name and value of a stream entry's field.
type BorrowedField<'a> = (&'a [u8], &'a [u8]);

/// How long an interrupted replay to a spread topic can be retried without a duplicate.
/// A loose bound, because an operator may retry hours later.
const REPLAY_MARKER_TTL_MS: u64 = 24 * 60 * 60 * 1000;
/// Publishers also add to the backlog, so a long replay checks it repeatedly.
const MAX_UNCHECKED_REPLAYS: u64 = 1000;

/// The entry that a replay appends.
struct NewEntry<'a> {
    stream: &'a str,
    payload: Option<&'a ReplayPayload<'a>>,
    /// How the script chooses the ID; see `replay_dead_letter.lua`.
    id_mode: &'a str,
    fields: &'a [BorrowedField<'a>],
}

impl NewEntry<'_> {
    /// Returns the last keys of both scripts that can append the entry.
    fn payload_keys(&self) -> impl redis::ToRedisArgs {
        self.payload.map(|p| &p.keys)
    }

    fn body(&self) -> impl redis::ToRedisArgs {
        self.payload.map(|p| (p.ttl_ms, &*p.body))
    }

    /// Returns the last arguments of `replay_dead_letter.lua`.
    fn args(&self) -> impl redis::ToRedisArgs {
        (self.body(), self.id_mode, self.fields)
    }

    /// Appends the entry unless `marker` exists. Returns the ID of the new or the earlier entry.
    fn publish_once(&self, client: &mut AdminClient<'_>, marker: &str) -> Result<String> {
        let keys = (self.stream, marker, self.payload_keys());
        let mut entry = Vec::new();
        write_strings(
            &mut entry,
            self.fields.iter().flat_map(|(name, value)| [*name, *value]),
        );
        let untrimmed = (0, "", 0);
        let args = (
            untrimmed,
            REPLAY_MARKER_TTL_MS,
            self.id_mode,
            self.body(),
            entry,
        );
        let id: String = client.invoke(&PUBLISH_DEDUPED, keys, args)?;
        Ok(id.trim_start_matches('=').to_owned())
    }
}

/// What the script does with a dead letter that has not been replayed.
#[derive(Clone, Copy)]
enum ReplayStep<'a> {
    Check,
    /// Records the ID of an entry that the caller has published.
    Record(&'a str),
    PublishAndRecord(&'a NewEntry<'a>),
}

/// The recipients of a replayed dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ReplayTo {
    #[default]
    ThisConsumer,
    AllConsumers,
}

/// The result of replaying one dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplayResult {
    Replayed,
    /// It was replayed before, or deleted since it was read.
    AlreadyReplayed,
    Malformed,
    PayloadMissing,
    Expired,
}

/// Checks that partitions can accept replays, and caches the results for one call.
#[derive(Default)]
pub(super) struct ReplayBudget {
    /// The replays that each partition accepts before its backlog is checked again.
    left: BTreeMap<u32, Size>,
    layout: Option<StoredLayout>,
}

impl ReplayBudget {
    /// Returns the topic's layout. Only the first call queries the server.
    fn layout(&mut self, client: &mut AdminClient<'_>) -> Result<&StoredLayout> {
        let layout = self.layout.take().map_or_else(|| client.layout(), Ok)?;
        Ok(self.layout.insert(layout))
    }

    /// Fails if no lane would read the replay. Dead letters can outlive their topic.
    fn require_partition(
        &mut self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
    ) -> Result<()> {
        let count = self.layout(client)?.partitions;
        if letter.partition < count || letter.replayed.is_some() {
            return Ok(());
        }

        let message = format!(
            "dead letter {} belongs to partition {}, which no longer exists (topic={} partitions={count}); \
             publish its message again, and then delete it",
            letter.id, letter.partition, client.topic
        );
        Err(Error::new(ErrorKind::NotFound, "replay", message))
    }

    /// Reserves one replay. Fails if the partition's backlog is too long.
    fn reserve(
        &mut self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
        stream: &str,
        scan: &unprocessed::ScanCache,
    ) -> Result<()> {
        let left = self.left.entry(letter.partition).or_default();
        if left.messages == 0 || left.bytes == 0 {
            *left = unprocessed::replay_allowance(client, letter.partition, stream, scan)?;
            left.messages = left.messages.min(MAX_UNCHECKED_REPLAYS);
        }

        let bytes = letter.fields.iter().map(|(_, value)| value.len()).sum();
        let size = Size::of_messages(1, bytes);
        left.messages -= size.messages;
        left.bytes = left.bytes.saturating_sub(size.bytes);
        Ok(())
    }
}

impl DeadLetters {
    /// Replays by publishing a new message to the original partition.
    ///
    /// Every consumer receives it, including those that already processed the original. If one of them is
    /// transactional or forwards, the replay needs [`repeat`](Self::repeat). It fails on an
    /// [existing stream](crate::guide::consuming#existing-streams) whose IDs are not times, because the new ID could collide with
    /// the owner's next one. It also fails on a topic with `keep_latest`, where the old message would become the latest.
    pub fn to_all_consumers(mut self) -> Self {
        self.replay_to = ReplayTo::AllConsumers;
        self
    }

    /// Allows a replay [to all consumers](Self::to_all_consumers) although another consumer of the topic is
    /// [transactional](crate::guide::state#transactional-handlers) or uses a [`Forwarder`](crate::idempotency::Forwarder). That consumer
    /// applies the effects of each message again.
    ///
    /// The check misses a forwarder whose target has another server or key prefix.
    pub fn repeat(mut self) -> Self {
        self.operation.repeat = true;
        self
    }

    /// Checks whether a replay is allowed, without replaying. Blocks for a few round trips.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorKind::Argument`] if the replay needs [`repeat`](Self::repeat). Also fails if Redis is unreachable.
    pub fn check_replay(&self) -> Result<()> {
        self.operation
            .run("replay dead letters", |client| self.check_repeats(client))
    }

    /// Returns `false` if a replay would skip `letter`: it was already replayed, is malformed,
    /// [lacks its payload](Self::allow_missing_payload) or is an [expired request](Self::without_deadline). Ignores
    /// filters, and does not block.
    pub fn is_replayable(&self, letter: &DeadLetter) -> bool {
        letter.replayed.is_none()
            && !self.skips_as_expired(letter)
            && !self.lacks_payload(letter)
            && self.new_fields(letter).is_some()
    }

    fn lacks_payload(&self, letter: &DeadLetter) -> bool {
        letter.lost_body().is_some() && !self.allow_missing_payload
    }

    /// Builds the fields of the replay. Returns `None` if the message is malformed.
    fn new_fields<'a>(&self, letter: &'a DeadLetter) -> Option<Vec<Field<'a>>> {
        match self.replay_to {
            ReplayTo::AllConsumers => topic_fields(letter),
            ReplayTo::ThisConsumer => retry_fields(letter),
        }
    }

    pub(super) fn check_repeats(&self, client: &mut AdminClient<'_>) -> Result<()> {
        if self.replay_to != ReplayTo::AllConsumers {
            return Ok(());
        }

        let layout = client.layout()?;
        if layout.keeps_latest {
            let message = format!(
                "nothing was changed ({}), because a replay to all consumers would make each old message the latest \
                 of its key (keep_latest); replay only to the consumer that failed",
                self.operation
            );
            return Err(Error::new(ErrorKind::Argument, "safety check", message));
        }
        if self.operation.repeat {
            return Ok(());
        }

        // The consumer that failed has not applied these messages.
        let mut others = client.registered()?;
        others.remove(self.operation.consumer());
        if others.is_empty() {
            return Ok(());
        }

        let keys = client.keys;
        let partitions: Vec<_> = (0..layout.partitions).collect();
        let mut repeated = Vec::new();
        for name in others.keys() {
            let has_mark = |p: &u32| commands::exists(keys.mark(&self.operation.topic, name, *p));
            if client
                .run_all(partitions.iter().map(has_mark))?
                .contains(&true)
            {
                repeated.push(format!("the effects of transactional consumer {name}"));
            }
        }
        repeated.extend(find_forwarders(client, &others)?);

        self.operation.check(Effects {
            repeated: &repeated,
            ..Effects::default()
        })
    }

    /// Also replays messages whose external payload was lost. By default they are skipped.
    ///
    /// They are published with an empty body, and the `streamlane-payload-missing` header holds the
    /// original size in bytes.
    pub fn allow_missing_payload(mut self) -> Self {
        self.allow_missing_payload = true;
        self
    }

    /// Updates this process's dead-letter metrics.
    pub(super) fn update_metrics(&self, change: impl FnOnce(&mut DeadLetterCounts)) {
        let counts = &self.operation.admin.context.dead_letters;
        counts.count(&self.operation.topic, self.operation.consumer(), change);
    }

    /// Runs `replay` after the checks, and then waits until the replicas have its result.
    pub(super) fn run_replays(
        &self,
        name: &'static str,
        replay: impl FnOnce(&mut AdminClient<'_>, &mut ReplayBudget) -> Result<ReplaySummary>,
    ) -> Result<ReplaySummary> {
        let durability = replay_durability(
            &self.operation.admin.context.settings,
            &self.operation.topic,
        );
        let operation = match durability {
            Some(durability) => self.operation.for_waits(durability),
            None => self.operation.clone(),
        };

        operation.run(name, |client| {
            self.check_repeats(client)?;
            check_wait(client)?;
            let done = replay(client, &mut ReplayBudget::default())?;
            if done.replayed + done.already_replayed > 0 {
                wait_for_replicas(client, &self.stream_key())?;
            }
            Ok(done)
        })
    }

    pub(super) fn replay_counted(
        &self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
        budget: &mut ReplayBudget,
    ) -> Result<ReplayResult> {
        let since = clock::now();
        let done = self.replay_one(client, letter, budget);
        match done {
            Ok(ReplayResult::Replayed) => {
                let took = since.elapsed().as_nanos() as u64;
                self.update_metrics(|counts| counts.replayed.add(&DURATION_BOUNDS, took));
            }
            Ok(ReplayResult::AlreadyReplayed) => {}
            Ok(ReplayResult::Malformed | ReplayResult::PayloadMissing | ReplayResult::Expired)
            | Err(_) => {
                self.update_metrics(|counts| counts.replay_failures += 1);
            }
        }

        done
    }

    /// Returns `None` if the dead letter still needs a replay: after a check, or because the target stream is missing.
    fn run_step(
        &self,
        client: &mut AdminClient<'_>,
        id: StreamId,
        step: ReplayStep<'_>,
    ) -> Result<Option<ReplayResult>> {
        let (new_id, entry) = match step {
            ReplayStep::Check => (None, None),
            ReplayStep::Record(new_id) => (Some(new_id), None),
            ReplayStep::PublishAndRecord(entry) => (None, Some(entry)),
        };
        let keys = (self.keys(), entry.map(|e| (e.stream, e.payload_keys())));
        let args = (id.to_string(), new_id, entry.map(NewEntry::args));

        let reply: Vec<u8> = client.invoke(&REPLAY_DEAD_LETTER, keys, args)?;
        match reply.first() {
            Some(b'd') => Ok(Some(ReplayResult::Replayed)),
            Some(b'a' | b'g') => Ok(Some(ReplayResult::AlreadyReplayed)),
            Some(b'n') => Ok(None),
            _ => Err(Error::script_reply("replay a dead letter")),
        }
    }

    /// Checks, publishes and records in separate steps. Returns `None` if the target stream is missing.
    fn replay_across_slots(
        &self,
        client: &mut AdminClient<'_>,
        id: StreamId,
        entry: &NewEntry<'_>,
    ) -> Result<Option<ReplayResult>> {
        let stream = entry.stream;
        let result = self.run_step(client, id, ReplayStep::Check)?;
        if result.is_some() || !client.run(&commands::exists(stream))? {
            return Ok(result);
        }

        let prefix = marker_prefix(client.keys, stream);
        let marker = format!(
            "{prefix}streamlane-replay:{{{}}}:{}:{id}",
            client.topic,
            self.operation.consumer()
        );
        let new_id = entry.publish_once(client, &marker)?;

        // Otherwise a failover could lose the message and keep the record. One server replicates them in order.
        if client.connection.is_in_cluster() {
            wait_for_replicas(client, stream)?;
        }

        self.run_step(client, id, ReplayStep::Record(&new_id))
    }

    fn replay_one(
        &self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
        budget: &mut ReplayBudget,
    ) -> Result<ReplayResult> {
        if self.check_expiry(client, letter)? {
            return Ok(ReplayResult::Expired);
        }
        if self.lacks_payload(letter) {
            return Ok(ReplayResult::PayloadMissing);
        }

        if !self.removes_deadlines || !letter.is_request() {
            return self.republish(client, letter, budget);
        }
        match letter.without_request_header() {
            Some(ordinary) => self.republish(client, &ordinary, budget),
            None => Ok(ReplayResult::Malformed),
        }
    }

    fn republish(
        &self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
        budget: &mut ReplayBudget,
    ) -> Result<ReplayResult> {
        let keys = client.keys;
        let to = self.replay_to;
        let existing = letter
            .existing
            .as_ref()
            .and_then(|e| e.keys.get(letter.partition as usize).cloned());
        let is_spread = match (to, &existing) {
            (ReplayTo::ThisConsumer, _) => false,
            (_, Some(key)) => {
                client.connection.is_in_cluster()
                    && slot_of(key.as_bytes()) != keys.slot(client.topic)
            }
            (_, None) => !client.is_co_located()?,
        };

        let stream = match to {
            ReplayTo::AllConsumers => {
                existing.unwrap_or_else(|| keys.stream(client.topic, letter.partition, !is_spread))
            }
            ReplayTo::ThisConsumer => {
                self.operation.require_registered(client)?;
                keys.retries(client.topic, self.operation.consumer())
            }
        };

        let Some(mut fields) = self.new_fields(letter) else {
            return Ok(ReplayResult::Malformed);
        };
        budget.require_partition(client, letter)?;

        // Publishers do not trim retry streams or existing streams.
        if to == ReplayTo::AllConsumers && letter.existing.is_none() && letter.replayed.is_none() {
            budget.reserve(client, letter, &stream, &self.scan)?;
        }

        let mut new_id = if to == ReplayTo::ThisConsumer {
            "create"
        } else {
            "*"
        };
        if to == ReplayTo::AllConsumers && letter.existing.is_some() {
            let info = client.stream_info(&stream)?;
            require_time_ids(keys, stream.as_bytes(), &info)?;
            if info.last > StreamId::MIN {
                new_id = "last";
            }
        }

        if to == ReplayTo::AllConsumers && budget.layout(client)?.format.is_packed() {
            new_id = "packed";
            fields = pack_fields(&fields);
        }

        // Only the entries of a partition can own a payload.
        let payload = match to {
            ReplayTo::ThisConsumer => None,
            ReplayTo::AllConsumers => externalize_body(client, !is_spread, letter, &mut fields)?,
        };

        let fields: Vec<_> = fields
            .iter()
            .map(|(name, value)| (*name, &**value))
            .collect();
        let entry = NewEntry {
            stream: &stream,
            payload: payload.as_ref(),
            id_mode: new_id,
            fields: &fields,
        };
        let result = if is_spread {
            self.replay_across_slots(client, letter.id, &entry)
        } else {
            self.run_step(client, letter.id, ReplayStep::PublishAndRecord(&entry))
        };

        let missing = || Error::config("the partition has no stream under this key");
        result
            .and_then(|done| done.ok_or_else(missing))
            .map_err(|e| e.with_key(&stream))
    }
}

/// Returns the prefix of the dedupe markers in the slot of `key`.
fn marker_prefix(keys: &Keys, key: &str) -> String {
    keys.dedupe_marker_prefix(&String::from_utf8_lossy(hash_tag(key.as_bytes())))
}

/// Returns which replicas must have a replay, or `None` if it need not wait.
fn replay_durability(settings: &Settings, topic: &str) -> Option<Durability> {
    settings.topic(topic).durability().for_read()
}

/// Fails before the first write if [`wait_for_replicas`] would be refused, or would not know the replicas in sync.
fn check_wait(client: &mut AdminClient<'_>) -> Result<()> {
    let Some(durability) = replay_durability(&client.context.settings, client.topic) else {
        return Ok(());
    };
    let are_known = client
        .connection
        .replicas()
        .is_some_and(|set| !set.hides_replicas());
    if are_known && !needs_wait(durability, client.connection) {
        return Ok(());
    }

    let kind = WriteKind::of_wait(durability);
    let slot = client.keys.slot(client.topic);
    let deadline = client.deadline();
    client
        .context
        .durability
        .require_now(kind, slot, client.connection, deadline)
}

/// Waits until the replicas have all writes to `key`, including those of an earlier attempt.
fn wait_for_replicas(client: &mut AdminClient<'_>, key: &str) -> Result<()> {
    let durability = replay_durability(&client.context.settings, client.topic);
    let Some(durability) = durability.filter(|d| needs_wait(*d, client.connection)) else {
        return Ok(());
    };

    let deadline = client.deadline();
    let unused = marker_prefix(client.keys, key);
    let barrier = Barrier {
        key: unused.as_bytes(),
        covered: key.as_bytes(),
    };
    client.connection.forget_writes();
    DurableWait::new(durability, client.connection)
        .confirm(None, Some(barrier), deadline)
        .map_err(|e| not_durable(&e, &[], None))
}

/// Describes those of a topic's `consumers` that have forwarded to a registered topic with the same key prefix.
fn find_forwarders(
    client: &mut AdminClient<'_>,
    consumers: &BTreeMap<String, CommitMode>,
) -> Result<Vec<String>> {
    let keys = client.keys;
    let source = |consumer: &String| Keys::forward_source(client.topic, consumer);
    let sources: Vec<_> = consumers.keys().map(source).collect();
    let all = commands::zrange_by_lex(&keys.topics(), None, i32::MAX as usize);
    let targets = commands::if_available(client.run_on_registry(&all))?.unwrap_or_default();
    let targets: Vec<_> = targets.iter().map(|t| String::from_utf8_lossy(t)).collect();

    let read = |target: &Cow<'_, str>| commands::hmget(keys.forward_sources(target), &sources);
    let mut found = Vec::new();
    for (target, reply) in targets
        .iter()
        .zip(client.run_each(targets.iter().map(read))?)
    {
        // An operator's permissions may cover only some topics.
        let source_ids = commands::if_available(reply)?.unwrap_or_default();
        for (name, source_id) in consumers.keys().zip(source_ids) {
            if source_id.is_some() {
                let target = Escaped(target);
                found.push(format!("the forwards of consumer {name} to topic {target}"));
            }
        }
    }
    Ok(found)
}

impl DeadLetter {
    /// Returns the payload reference. A dead letter keeps it only if the payload was lost.
    pub(super) fn reference(&self) -> Option<&[u8]> {
        let is_empty = self.field(b"b").is_some_and(<[u8]>::is_empty);
        self.field(REFERENCE).filter(|_| is_empty)
    }

    /// Parses the reference of a lost payload.
    pub(super) fn lost_body(&self) -> Option<PayloadRef> {
        PayloadRef::parse(self.reference()?)
    }
}

/// A body to store externally.
struct ReplayPayload<'a> {
    /// The payload and its index.
    keys: (Vec<u8>, String),
    /// 0 for none.
    ttl_ms: u64,
    body: Cow<'a, [u8]>,
}

/// Replaces the body with a reference if it was external before or exceeds the inline limit.
fn externalize_body<'a>(
    client: &mut AdminClient<'_>,
    is_co_located: bool,
    letter: &DeadLetter,
    fields: &mut Vec<Field<'a>>,
) -> Result<Option<ReplayPayload<'a>>> {
    if letter.existing.is_some() {
        return Ok(None);
    }

    let topic = client.context.settings.topic(client.topic);
    let Some((_, body)) = fields.iter_mut().rfind(|(name, _)| *name == b"b") else {
        return Ok(None);
    };
    if body.is_empty() || !letter.had_external_payload && body.len() <= topic.max_inline() {
        return Ok(None);
    }

    // As in a publish, the body must not expire before its message does.
    let mut ttl = topic.claim_check_ttl;
    if ttl.is_some() {
        ttl = ttl.max(client.retention()?.limits().retention);
    }

    let reference = PayloadRef::generate(body.len());
    let keys = client
        .keys
        .payloads(client.topic, letter.partition, is_co_located);
    let payload = ReplayPayload {
        keys: (
            [keys.prefix.as_bytes(), reference.id()].concat(),
            keys.index,
        ),
        ttl_ms: ttl.map_or(0, clock::ceil_ms),
        body: std::mem::take(body),
    };
    let reference = reference.encode(&mut [0; MAX_REFERENCE_BYTES]).to_vec();
    fields.push((REFERENCE, reference.into()));
    Ok(Some(payload))
}

/// Name and value.
type Field<'a> = (&'a [u8], Cow<'a, [u8]>);

/// Builds the fields of a packed entry that holds one message.
fn pack_fields(fields: &[Field<'_>]) -> Vec<Field<'static>> {
    let args: Vec<_> = fields
        .iter()
        .flat_map(|(name, value)| [*name, &**value])
        .collect();
    let mut block = Vec::new();
    resp::encode_command(&mut block, &args);
    vec![
        (packed::COUNT, b"1".into()),
        (packed::MESSAGES, block.into()),
    ]
}

/// Builds the fields of a retry stream entry. Returns `None` if the message is malformed.
fn retry_fields(letter: &DeadLetter) -> Option<Vec<Field<'_>>> {
    let metadata = RetryMetadata::new(letter.partition, letter.first_id)
        .pairs(&letter.error)
        .into_iter()
        .map(|(name, value)| (name.as_bytes(), value.into_bytes().into()));
    Some(metadata.chain(copy_fields(letter, Vec::new())?).collect())
}

/// Builds the fields of the new message, adding the original ID as a header. Returns `None` if the
/// message is malformed.
fn topic_fields(letter: &DeadLetter) -> Option<Vec<Field<'_>>> {
    let mut added = Vec::new();
    // A message that is replayed repeatedly keeps its earliest ID.
    let block = letter.field(b"h").unwrap_or_default();
    if Headers::new(block).get(FIRST_ID).ok()?.is_none() {
        added.push((FIRST_ID, letter.first_id.to_string()));
    }
    copy_fields(letter, added)
}

/// Copies the message fields, appending the `added` headers and a header for a lost payload.
/// Returns `None` if the message is malformed.
fn copy_fields<'a>(
    letter: &'a DeadLetter,
    mut added: Vec<(&str, String)>,
) -> Option<Vec<Field<'a>>> {
    let mut fields: Vec<_> = letter
        .fields
        .iter()
        .map(|(name, value)| (&name[..], Cow::from(&value[..])))
        .collect();
    if letter.existing.is_some() {
        // Other applications read the stream, so the entry must be an exact copy.
        return (letter.omitted == 0).then_some(fields);
    }

    fields.retain(|(name, _)| name != TOKEN);
    letter.message_type()?;
    let lost = letter.lost_body();
    if lost.is_none() && (letter.body().is_none() || letter.reference().is_some()) {
        return None;
    }

    // If a field is duplicated, consumers use the last value.
    let at = fields.iter().rposition(|(name, _)| *name == b"h");
    let block = at.map_or(&b""[..], |at| &letter.fields[at].1);
    Headers::new(block).check().ok()?;
    if let Some(lost) = lost {
        added.push((PAYLOAD_MISSING, lost.len().to_string()));
    }
    if added.is_empty() {
        return Some(fields);
    }

    let mut block = block.to_vec();
    for (name, value) in &added {
        pack_one(&mut block, name.as_bytes());
        pack_one(&mut block, value.as_bytes());
    }

    match at {
        Some(at) => fields[at].1 = block.into(),
        None => fields.push((b"h", block.into())),
    }

    if lost.is_some() {
        fields.retain(|(name, _)| name != REFERENCE);
    }
    Some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::PrivateServer;

    #[test]
    fn stale_replay_records_are_pruned_incrementally() {
        const STALE: i64 = 2000;

        let server = PrivateServer::start().unwrap();
        server.command(&["XADD", "s", "1-1", "b", ""]).unwrap();
        let stale = (0..STALE).map(|n| [format!("7-{n}"), "1 1-0".to_owned()]);
        let stale: Vec<String> = stale.flatten().collect();
        let head = ["HSET", "marks", "p0", "8-0 9-0"].map(str::to_owned);
        server.command(&[&head[..], &stale].concat()).unwrap();

        let records = || server.command(&["HLEN", "marks"]).unwrap().int().unwrap();
        for n in 1..=5 {
            let id = format!("9-{n}");
            let before = records();
            server.command(&["XADD", "letters", &id, "!", "1"]).unwrap();
            let replay = [
                "EVAL",
                REPLAY_DEAD_LETTER.text,
                "3",
                "letters",
                "marks",
                "s",
                &id,
            ];
            let replay = [&replay[..], &["*", "b", "body"]].concat();
            assert!(server.command(&replay).unwrap().text().starts_with('d'));
            assert!((before - 99..before).contains(&records()), "{}", records());

            // The second replay is detected as a duplicate.
            assert!(server.command(&replay).unwrap().text().starts_with('a'));
        }

        // Partition fields and the records of existing dead letters are kept.
        let kept = ["HMGET", "marks", "p0", "9-1", "9-5"];
        let kept = server.command(&kept).unwrap();
        assert!(kept.items().iter().all(|n| !n.text().is_empty()));
    }
}
