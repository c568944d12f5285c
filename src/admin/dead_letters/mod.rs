//! Lists, deletes and replays dead letters.
//!
//! [`Admin::dead_letters`] returns a [`DeadLetters`] handle for one consumer.

// This file has the filters and the queries. `replay` republishes one dead letter, and `requests` checks its deadline.

mod replay;
mod requests;

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use self::replay::{ReplayResult, ReplayTo};
use super::{
    Admin, Page,
    client::AdminClient,
    entries::PayloadState,
    operation::Operation,
    paging::{MAX_PAGE_BYTES, fields_size, next_count},
    unprocessed::ScanCache,
};
pub use crate::wire::DeadLetterReason;
use crate::{
    base::{
        Escaped,
        clock::{self, DisplayTime},
        log,
    },
    error::{Error, ErrorKind, Result},
    net::{
        Interrupt,
        commands::{self, StreamEntry, Work},
    },
    topic::read_existing,
    wire::{ExistingStreams, FieldMap, ParsedDeadLetter, StreamId},
};

const INITIAL_COUNT: usize = 4;
/// A dead letter has about three times the fields of a message.
const MAX_COUNT: usize = Work::COMMAND.times(3).per_round_trip();
const DELETE_CHUNK: usize = Work::COMMAND.per_round_trip();

impl Admin {
    /// Returns a handle to the dead letters of a consumer, initially unfiltered.
    ///
    /// A message becomes a dead letter when it fails permanently under the default
    /// [error policy](crate::config::OnError), `dead_letter` or `retry`, or when the handler returns
    /// [`Action::DeadLetter`](crate::handler::Action::DeadLetter).
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::Streams;
    /// use streamlane::admin::dead_letters::DeadLetterReason;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let letters = streams.admin().dead_letters("orders", "billing");
    /// let page = letters.page(None, 20)?; // oldest first; continue with page.next
    /// for letter in &page.items {
    ///     println!("{letter}");
    /// }
    /// // After fixing the cause, redeliver the messages to this consumer.
    /// let fixed = letters.reason(DeadLetterReason::Retries).message_type("OrderPlaced");
    /// let replayed = fixed.replay_all(50)?; // 50 per second
    /// println!("{replayed:?}");
    /// # Ok(()) }
    /// ```
    pub fn dead_letters(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
    ) -> DeadLetters {
        let operation = Operation::new(self, topic).with_consumer(consumer);
        DeadLetters {
            operation: operation.per_round_trip(),
            filter: DeadLetterFilter::default(),
            replay_to: ReplayTo::default(),
            allow_missing_payload: false,
            removes_deadlines: false,
            scan: Arc::default(),
        }
    }
}

/// A filtered view of a consumer's dead letters, created by [`Admin::dead_letters`].
///
/// Each call opens its own connection, and the [timeout](Admin::with_timeout) applies to each round trip.
/// Only a [replay](Self::replay) to the topic can scan the keyspace.
#[derive(Clone, Debug)]
#[must_use = "this handle does nothing until one of its methods is called"]
pub struct DeadLetters {
    operation: Operation,
    filter: DeadLetterFilter,
    replay_to: ReplayTo,
    allow_missing_payload: bool,
    removes_deadlines: bool,
    scan: Arc<ScanCache>,
}

#[derive(Clone, PartialEq, Default, Debug)]
struct DeadLetterFilter {
    message_type: Option<Vec<u8>>,
    key: Option<Vec<u8>>,
    error: Option<String>,
    reason: Option<DeadLetterReason>,
    partition: Option<u32>,
    since: Option<SystemTime>,
    until: Option<SystemTime>,
    unreplayed: bool,
    /// The highest ID.
    last: Option<StreamId>,
}

impl DeadLetterFilter {
    /// Returns the inclusive ID range that corresponds to `since` and `until`.
    fn range(&self) -> (StreamId, StreamId) {
        let from = self.since.map_or(StreamId::MIN, StreamId::starting_at);
        let last = |t| StreamId::new(clock::unix_ms(t), u64::MAX);
        let end = self.until.map_or(StreamId::MAX, last);
        (from, end.min(self.last.unwrap_or(end)))
    }

    fn matches(&self, letter: &DeadLetter) -> bool {
        let of_type = self.message_type.as_deref();
        of_type.is_none_or(|t| letter.message_type() == Some(t))
            && self
                .key
                .as_deref()
                .is_none_or(|key| letter.key().unwrap_or_default() == key)
            && self
                .error
                .as_deref()
                .is_none_or(|text| letter.error.contains(text))
            && self.reason.is_none_or(|r| letter.reason == Some(r))
            && self.partition.is_none_or(|p| letter.partition == p)
            && !(self.unreplayed && letter.replayed.is_some())
    }
}

/// A permanently failed message, with its original fields and the details of the failure.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The ID in the dead-letter stream. Its timestamp is the time the message was dead-lettered.
    pub id: StreamId,
    /// The source topic.
    pub topic: String,
    /// The consumer that failed to process the message.
    pub consumer: String,
    /// The source partition.
    pub partition: u32,
    /// The original message ID. Differs from `last_id` if the message is a replay or a queue's retry.
    pub first_id: StreamId,
    /// The ID of the entry that failed. For a queue's retry or a replay to the consumer, it is in the retry stream.
    pub last_id: StreamId,
    /// The server time of the first failure.
    pub first_failure: SystemTime,
    /// The server time of the last failure.
    pub last_failure: SystemTime,
    /// The number of retries made under the failure policy.
    pub attempts: u32,
    /// The total number of deliveries. For an ordered consumer, counts only those by the process
    /// that dead-lettered the message, and the earlier ones that were recorded as crashes.
    pub deliveries: u32,
    /// The last error message, truncated to 1 KiB.
    pub error: String,
    /// Why the message was dead-lettered. `None` if this version does not recognize the reason.
    pub reason: Option<DeadLetterReason>,
    /// The original fields, including unknown and duplicate ones. An external payload
    /// (`claim_check_above`) is inlined as the body and its reference is removed.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// The number of fields dropped because the message had more than 3000.
    pub omitted: usize,
    /// The ID of the new message, if the dead letter was replayed. Its timestamp is the time of the replay.
    pub replayed: Option<StreamId>,
    /// Whether the body was stored externally.
    had_external_payload: bool,
    /// As of the time when the dead letter was read.
    is_expired_request: bool,
    /// Set if the topic consists of existing streams.
    existing: Option<Arc<ExistingStreams>>,
}

impl fmt::Debug for DeadLetter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetter")
            .field("id", &self.id)
            .field("topic", &self.topic)
            .field("consumer", &self.consumer)
            .field("partition", &self.partition)
            .field("first_id", &self.first_id)
            .field("attempts", &self.attempts)
            .field("deliveries", &self.deliveries)
            .field("reason", &self.reason)
            .field("error", &self.error)
            .finish_non_exhaustive()
    }
}

impl DeadLetter {
    /// Returns the message type, if present.
    pub fn message_type(&self) -> Option<&[u8]> {
        self.field(b"t")
    }

    /// Returns the body, or `None` if it is absent or its external payload was lost
    /// ([`DeadLetterReason::PayloadMissing`]).
    pub fn body(&self) -> Option<&[u8]> {
        self.field(b"b").filter(|_| self.lost_body().is_none())
    }

    /// Returns whether the external payload (`claim_check_above`) was preserved or lost. `None` if the
    /// body was stored inline.
    pub fn payload(&self) -> Option<PayloadState> {
        let lost = self
            .lost_body()
            .map(|lost| PayloadState::Missing(lost.len()));
        lost.or(self.had_external_payload.then_some(PayloadState::Fetched))
    }

    /// Returns the message headers.
    pub fn headers(&self) -> crate::wire::Headers<'_> {
        crate::wire::Headers::new(self.field(b"h").unwrap_or_default())
    }

    /// Returns the message key, if present. An empty key is returned as `Some`.
    pub fn key(&self) -> Option<&[u8]> {
        self.field(b"k")
    }

    /// Returns the correlation ID, if present.
    pub fn correlation_id(&self) -> Option<&[u8]> {
        self.field(b"c")
    }

    /// Returns the publisher's W3C trace context, if present.
    pub fn traceparent(&self) -> Option<&[u8]> {
        self.field(b"p")
    }

    /// Returns `true` if the topic consists of [existing streams](crate::guide::consuming#existing-streams). Returns `false`
    /// once the topic is deleted.
    pub fn is_from_existing_stream(&self) -> bool {
        self.existing.is_some()
    }

    /// Returns the value that consumers use for a standard field.
    fn field(&self, name: &[u8]) -> Option<&[u8]> {
        FieldMap::find(
            self.existing.as_ref().map(|e| &e.fields),
            &self.fields,
            name,
        )
    }

    pub(super) fn from_entry(
        id: StreamId,
        letter: ParsedDeadLetter,
        replay_record: Option<&[u8]>,
    ) -> Self {
        let time = |ms| StreamId::new(ms, 0).timestamp();
        Self {
            id,
            topic: letter.topic,
            consumer: letter.consumer,
            partition: letter.partition,
            first_id: letter.first,
            last_id: letter.last,
            first_failure: time(letter.since_ms),
            last_failure: time(letter.until_ms),
            attempts: letter.attempts,
            deliveries: letter.deliveries,
            error: letter.error,
            reason: letter.reason,
            fields: letter.fields,
            omitted: letter.omitted,
            had_external_payload: letter.had_external_payload,
            is_expired_request: false,
            existing: None,
            replayed: replay_record.and_then(replayed_id),
        }
    }
}

impl fmt::Display for DeadLetter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = self.reason.map_or("?", DeadLetterReason::as_str);
        write!(
            f,
            "{}  {}[{}] {}  type {}  {reason}, deliveries {}, {}: {}",
            self.id,
            Escaped(&self.topic),
            self.partition,
            self.last_id,
            self.message_type().unwrap_or(b"(none)").escape_ascii(),
            self.deliveries,
            DisplayTime(self.last_failure),
            Escaped(&self.error),
        )?;

        match &self.replayed {
            Some(replayed) => write!(f, "  replayed as {replayed}"),
            None => Ok(()),
        }
    }
}

/// The result of [`DeadLetters::replay`] and [`DeadLetters::replay_all`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ReplaySummary {
    /// Dead letters replayed by this call.
    pub replayed: u64,
    /// Dead letters skipped because they were already replayed.
    pub already_replayed: u64,
    /// Dead letters skipped because the message is malformed and would fail again.
    pub malformed: u64,
    /// Dead letters skipped because the external payload was lost. See
    /// [`DeadLetters::allow_missing_payload`].
    pub payload_missing: u64,
    /// Dead letters skipped because they are expired requests, which a reply handler would not execute. See
    /// [`DeadLetters::without_deadline`].
    pub expired: u64,
    /// The requested IDs that do not exist.
    pub not_found: Vec<StreamId>,
}

impl ReplaySummary {
    fn total(&self) -> u64 {
        let skipped = self.already_replayed + self.malformed + self.payload_missing + self.expired;
        self.replayed + skipped + self.not_found.len() as u64
    }

    fn add(&mut self, result: ReplayResult) {
        match result {
            ReplayResult::Replayed => self.replayed += 1,
            ReplayResult::AlreadyReplayed => self.already_replayed += 1,
            ReplayResult::Malformed => self.malformed += 1,
            ReplayResult::PayloadMissing => self.payload_missing += 1,
            ReplayResult::Expired => self.expired += 1,
        }
    }
}

impl DeadLetters {
    /// Filters by message type.
    pub fn message_type(mut self, message_type: impl Into<Vec<u8>>) -> Self {
        self.filter.message_type = Some(message_type.into());
        self
    }

    /// Filters by message key.
    pub fn key(mut self, key: impl Into<Vec<u8>>) -> Self {
        self.filter.key = Some(key.into());
        self
    }

    /// Selects dead letters whose [error](DeadLetter::error) contains this text. The comparison is case-sensitive.
    pub fn error_contains(mut self, text: impl Into<String>) -> Self {
        self.filter.error = Some(text.into());
        self
    }

    /// Filters by dead-letter reason.
    pub fn reason(mut self, reason: DeadLetterReason) -> Self {
        self.filter.reason = Some(reason);
        self
    }

    /// Filters by source partition.
    pub fn partition(mut self, partition: u32) -> Self {
        self.filter.partition = Some(partition);
        self
    }

    /// Selects dead letters written at or after this server time.
    pub fn since(mut self, time: SystemTime) -> Self {
        self.filter.since = Some(time);
        self
    }

    /// Selects dead letters written at or before this server time.
    pub fn until(mut self, time: SystemTime) -> Self {
        self.filter.until = Some(time);
        self
    }

    /// Selects dead letters that have not been replayed.
    pub fn unreplayed(mut self) -> Self {
        self.filter.unreplayed = true;
        self
    }

    /// Excludes all dead letters that are added from now on. Call it before you count dead letters for a confirmation.
    /// Blocks for one round trip.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn until_now(mut self) -> Result<Self> {
        let request = commands::last_id(self.stream_key());
        let last = self
            .operation
            .run("list dead letters", |client| client.run(&request))?;
        self.filter.last = self.filter.last.or(last).or(Some(StreamId::MIN));
        Ok(self)
    }

    /// Returns up to `limit` matching dead letters, oldest first.
    ///
    /// `from` is the previous page's `next`, or `None` for the first page. A page ends early after
    /// 16 MiB. Blocks for a few round trips, or more if the filter rejects many entries.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error, or if an entry is not a valid dead
    /// letter.
    pub fn page(&self, from: Option<StreamId>, limit: usize) -> Result<Page<DeadLetter>> {
        self.read_page(from, limit, Order::OldestFirst)
    }

    /// Like [`page`](Self::page), but returns the newest dead letters first.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn page_newest_first(
        &self,
        from: Option<StreamId>,
        limit: usize,
    ) -> Result<Page<DeadLetter>> {
        self.read_page(from, limit, Order::NewestFirst)
    }

    fn read_page(
        &self,
        from: Option<StreamId>,
        limit: usize,
        order: Order,
    ) -> Result<Page<DeadLetter>> {
        self.operation.run("list dead letters", |client| {
            let mut entries = Vec::new();
            let mut bytes = 0;
            let mut cursor = self.cursor(client, from, order)?;
            let next = loop {
                match cursor.next(client)? {
                    Some(letter) if entries.len() < limit && bytes < MAX_PAGE_BYTES => {
                        bytes += fields_size(&letter.fields);
                        entries.push(letter);
                    }
                    next => break next.map(|letter| letter.id),
                }
            };

            Ok(Page {
                items: entries,
                next,
            })
        })
    }

    /// Returns the dead letter with this ID, ignoring filters. Blocks for two round trips.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn get(&self, id: StreamId) -> Result<Option<DeadLetter>> {
        self.operation
            .run("show a dead letter", |client| self.read_one(client, id))
    }

    /// Counts the matching dead letters.
    ///
    /// Blocks for one round trip without filters. With filters, it reads every dead letter in the
    /// time range.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn count(&self) -> Result<u64> {
        self.operation.run("count dead letters", |client| {
            let key = self.stream_key();
            let last = self.filter.last;
            let unfiltered = DeadLetterFilter {
                last,
                ..DeadLetterFilter::default()
            };
            if self.filter == unfiltered {
                let n = client.run(&commands::xlen(&key))?;
                if last.is_none() || client.run(&commands::last_id(key))? <= last {
                    return Ok(n);
                }
            }

            let mut cursor = self.cursor(client, None, Order::OldestFirst)?;
            let mut n = 0;
            while cursor.next(client)?.is_some() {
                n += 1;
            }
            Ok(n)
        })
    }

    /// Permanently deletes dead letters by ID, ignoring filters, and returns the number deleted.
    ///
    /// Blocks for two round trips per 250 IDs.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. Safe to retry.
    pub fn delete(&self, ids: &[StreamId]) -> Result<u64> {
        let mut deleted = 0;
        let result = self.operation.run("delete dead letters", |client| {
            for chunk in ids.chunks(DELETE_CHUNK) {
                deleted += self.delete_chunk(client, chunk)?;
            }
            Ok(deleted)
        });

        self.log_deleted(deleted);
        result
    }

    /// Permanently deletes all matching dead letters and returns the number deleted.
    ///
    /// Dead letters added during the call are kept. Blocks for a few round trips per page.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page). The deletion may be incomplete, and is safe to retry.
    pub fn delete_all(&self) -> Result<u64> {
        let mut n = 0;
        let result = self.operation.run("delete dead letters", |client| {
            let mut cursor = self.cursor(client, None, Order::OldestFirst)?;
            let mut ids = Vec::with_capacity(DELETE_CHUNK);
            loop {
                let letter = cursor.next(client)?;
                if !client.context.report_progress(n) {
                    return Ok(n);
                }

                let at_end = letter.is_none();
                ids.extend(letter.map(|letter| letter.id));
                if ids.len() == DELETE_CHUNK || at_end && !ids.is_empty() {
                    n += self.delete_chunk(client, &ids)?;
                    ids.clear();
                }
                if at_end {
                    return Ok(n);
                }
            }
        });

        self.log_deleted(n);
        result
    }

    /// Redelivers the messages of these dead letters to the consumer that failed, or
    /// [to all consumers](Self::to_all_consumers). Ignores filters.
    ///
    /// A message keeps its ID, and its attempt count is reset. In an ordered consumer, the owner of the partition
    /// delivers it between two batches, within about 6 s by default. See
    /// [`Message::replay_id`](crate::Message::replay_id).
    ///
    /// One script appends the message with its original fields and marks the dead letter as
    /// replayed, so retrying after a lost reply does not replay it twice. The dead letter remains
    /// until it is deleted. Blocks for a few round trips per dead letter. With `co_locate_partitions = false`, a replay
    /// to the topic takes two steps, and a dedupe marker protects the retry for 24 hours.
    ///
    /// The call returns once the replicas have the replays, as the topic's `wait_for_replicas` requires.
    ///
    /// An [expired request](DeadLetter::is_expired_request) stays unreplayed, and counts in [`ReplaySummary::expired`].
    /// Any other request keeps its deadline, and can expire before its delivery. [`without_deadline`](Self::without_deadline)
    /// prevents both.
    ///
    /// A message returns to its original partition, even if the topic has grown and its key has moved.
    ///
    /// A message replayed to the topic is ordered after the newer messages of that partition, and
    /// carries its original ID in the `streamlane-first-id` header. An external payload is stored
    /// externally again if it is replayed to all consumers. An entry of an existing stream
    /// (`stream_keys`) is replayed unchanged.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error, or with [`ErrorKind::NotDurable`] if the replicas do not
    /// confirm in time. Safe to retry. Also fails like [`check_replay`](Self::check_replay).
    ///
    /// Returns [`ErrorKind::NotFound`] at the first dead letter whose partition no longer exists, because the topic was
    /// deleted or recreated with fewer partitions. To replay the others, select their [`partition`](Self::partition).
    ///
    /// A replay to the consumer returns [`ErrorKind::NotFound`] if the consumer was deleted. [`Admin::skip`] withdraws
    /// a replay.
    ///
    /// A replay to the topic returns [`ErrorKind::TopicFull`] if the partition is full. With
    /// `when_full = "drop_oldest"`, it returns [`ErrorKind::Argument`] once a consumer's backlog has
    /// reached half of `max_len`, because publishers could then trim unread messages. Either check
    /// can need `SCAN` to find RedisEvents consumers. This handle reuses the result of the scan for
    /// one minute.
    pub fn replay(&self, ids: &[StreamId]) -> Result<ReplaySummary> {
        self.run_replays("replay a dead letter", |client, budget| {
            let mut done = ReplaySummary::default();
            for id in ids {
                if !client.context.report_progress(done.total()) {
                    break;
                }
                match self.read_one(client, *id)? {
                    Some(letter) => done.add(self.replay_counted(client, &letter, budget)?),
                    None => done.not_found.push(*id),
                }
            }

            Ok(done)
        })
    }

    /// Calls [`replay`](Self::replay) for each matching dead letter, at most `per_second` times per
    /// second.
    ///
    /// Dead letters added during the call are not replayed. Blocks until done.
    ///
    /// # Errors
    ///
    /// Fails if `per_second` is 0, and otherwise like [`replay`](Self::replay). A retry skips the
    /// dead letters that were already replayed.
    pub fn replay_all(&self, per_second: u32) -> Result<ReplaySummary> {
        if per_second == 0 {
            let message = "the replay rate must be at least 1 per second";
            return Err(Error::new(
                ErrorKind::Argument,
                "replay dead letters",
                message,
            ));
        }

        self.run_replays("replay dead letters", |client, budget| {
            let mut cursor = self.cursor(client, None, Order::OldestFirst)?;
            let interval = Duration::from_secs(1) / per_second;
            let pause = Interrupt::default();
            let mut due = clock::now();
            let mut done = ReplaySummary::default();
            while let Some(letter) = cursor.next(client)? {
                let was_replayed = letter.replayed.is_some();
                if !was_replayed {
                    pause.sleep(due.saturating_duration_since(clock::now()), 0);
                }
                if !client.context.report_progress(done.total()) {
                    break;
                }
                if was_replayed {
                    done.already_replayed += 1;
                    continue;
                }

                let result = self.replay_counted(client, &letter, budget)?;
                if result == ReplayResult::Replayed {
                    due = clock::now().max(due) + interval;
                }
                done.add(result);
            }

            Ok(done)
        })
    }

    fn stream_key(&self) -> String {
        let (stream, _) = self.keys();
        stream
    }

    /// Returns the keys of the dead-letter stream and of its replay records.
    fn keys(&self) -> (String, String) {
        let keys = &self.operation.admin.context.keys;
        let topic = &self.operation.topic;
        let consumer = self.operation.consumer();
        (
            keys.dead_letters(topic, consumer),
            keys.dead_letters_meta(topic, consumer),
        )
    }

    /// Returns a cursor that ends at the newest dead letter, because a consumer can add them faster than it reads.
    fn cursor(
        &self,
        client: &mut AdminClient<'_>,
        from: Option<StreamId>,
        order: Order,
    ) -> Result<DeadLetterCursor<'_>> {
        let (first, end) = self.filter.range();
        let (first, end) = match (from, order) {
            (None, _) => (first, end),
            (Some(from), Order::OldestFirst) => (first.max(from), end),
            (Some(from), Order::NewestFirst) => (first, end.min(from)),
        };
        let last = client.run(&commands::last_id(self.stream_key()))?;
        Ok(DeadLetterCursor {
            query: self,
            range: last.map(|last| (first, end.min(last))),
            order,
            count: INITIAL_COUNT,
            buffered: Vec::new().into_iter(),
        })
    }

    fn read_one(&self, client: &mut AdminClient<'_>, id: StreamId) -> Result<Option<DeadLetter>> {
        Ok(self.read(client, (id, id), Order::OldestFirst, 1)?.pop())
    }

    /// Reads dead letters and their replay records, ignoring filters.
    fn read(
        &self,
        client: &mut AdminClient<'_>,
        (min, max): (StreamId, StreamId),
        order: Order,
        count: usize,
    ) -> Result<Vec<DeadLetter>> {
        let (stream, records) = self.keys();
        let entries = client.run(&match order {
            Order::OldestFirst => commands::xrange(&stream, min, max, count),
            Order::NewestFirst => commands::xrevrange(&stream, max, min, count),
        })?;
        if entries.is_empty() {
            return Ok(Vec::new());
        }

        let ids = entries.iter().map(|(id, _)| id.to_string());
        let existing = read_existing(client.keys, client.topic);
        let (records, existing) = client.pipeline((commands::hmget(records, ids), existing))?;
        let existing = client.verify_existing(existing)?.map(Arc::new);

        let parse = |((id, fields), record): (StreamEntry, Option<Vec<u8>>)| {
            let Some(letter) = ParsedDeadLetter::parse(fields) else {
                let message = "the reply contains an entry that is not a dead letter";
                return Err(Error::new(ErrorKind::Protocol, "XRANGE", message).with_key(&stream));
            };
            Ok(DeadLetter {
                existing: existing.clone(),
                ..DeadLetter::from_entry(id, letter, record.as_deref())
            })
        };
        let letters = entries.into_iter().zip(records).map(parse);
        let mut letters = letters.collect::<Result<Vec<_>>>()?;
        requests::mark_expired(client, &mut letters)?;
        Ok(letters)
    }

    /// Logs the audit record of a deletion, which may have failed half way.
    fn log_deleted(&self, count: u64) {
        if count > 0 {
            log::warn!(
                "dead letters deleted on request (event=admin_change {} count={count})",
                self.operation
            );
        }
    }

    /// Deletes dead letters, then their replay records.
    fn delete_chunk(&self, client: &mut AdminClient<'_>, ids: &[StreamId]) -> Result<u64> {
        let (stream, records) = self.keys();
        let n = client.run(&commands::xdel(stream, ids))?;
        if n > 0 {
            self.update_metrics(|counts| counts.deleted += n);
        }
        client.run(&commands::hdel(records, commands::id_args(ids)))?;
        Ok(n)
    }
}

/// Returns the ID in a replay record, which is `<unix ms> <id>`.
fn replayed_id(record: &[u8]) -> Option<StreamId> {
    StreamId::parse(record.split(|b| *b == b' ').nth(1)?)
}

#[derive(Clone, Copy)]
enum Order {
    OldestFirst,
    NewestFirst,
}

/// A paging cursor over the matching dead letters.
struct DeadLetterCursor<'a> {
    query: &'a DeadLetters,
    /// The lowest and the highest ID that are still to be read, or `None` at the end.
    range: Option<(StreamId, StreamId)>,
    order: Order,
    /// The `COUNT` of the next read.
    count: usize,
    buffered: std::vec::IntoIter<DeadLetter>,
}

impl DeadLetterCursor<'_> {
    fn next(&mut self, client: &mut AdminClient<'_>) -> Result<Option<DeadLetter>> {
        loop {
            if let Some(letter) = self.buffered.find(|l| self.query.filter.matches(l)) {
                return Ok(Some(letter));
            }
            let Some((min, max)) = self.range.filter(|(min, max)| min <= max) else {
                return Ok(None);
            };

            let letters = self
                .query
                .read(client, (min, max), self.order, self.count)?;
            self.range = letters.get(self.count - 1).map(|last| match self.order {
                Order::OldestFirst => (last.id.next(), max),
                Order::NewestFirst => (min, last.id.before()),
            });
            let sizes = letters
                .iter()
                .map(|l| fields_size(&l.fields) + l.error.len());
            self.count = next_count(sizes.sum(), self.count).min(MAX_COUNT);
            self.buffered = letters.into_iter();
        }
    }
}
