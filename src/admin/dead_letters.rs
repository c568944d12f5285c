//! Lists, deletes and replays dead letters.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, SystemTime},
};

use crate::{
    Admin, DeadLetterReason, Error, PayloadState, Result, StreamId,
    clock::{self, RoundTrip},
    error::ErrorKind,
    net::{Connection, Deadline, Interrupt},
    wire::{ReadLetter, check_consumer, check_topic},
};

use super::{
    Shared, TIMEOUT,
    payloads::MOST_BYTES,
    replay::{Replay, ReplayTo, Replayed},
    stored::size,
};

/// Target size of one `XRANGE` reply.
const PAGE_BYTES: usize = 1 << 20;
const FIRST_PAGE: usize = 4;
const LARGEST_PAGE: usize = 500;

impl Admin {
    /// Returns a handle to the dead letters of a consumer, initially unfiltered.
    ///
    /// A message becomes a dead letter when it fails permanently under
    /// [`OnError::Park`](crate::OnError::Park), or when the handler returns
    /// [`Action::DeadLetter`](crate::Action::DeadLetter).
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use streamlane::{DeadLetterReason, ReplayTo, Streams};
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let letters = streams.admin().dead_letters("orders", "billing");
    /// let page = letters.page(None, 20)?; // oldest first; continue with page.next
    /// for letter in &page.letters {
    ///     println!("{letter}");
    /// }
    /// // After fixing the cause, republish the messages to every consumer of the topic.
    /// let fixed = letters.reason(DeadLetterReason::Retries).message_type("OrderPlaced");
    /// let replayed = fixed.replay_all(ReplayTo::EveryConsumerOfTheTopic, 50)?; // 50 per second
    /// println!("{replayed:?}");
    /// # Ok(()) }
    /// ```
    pub fn dead_letters(
        &self,
        topic: impl Into<String>,
        consumer: impl Into<String>,
    ) -> DeadLetters {
        DeadLetters {
            shared: Arc::clone(&self.shared),
            topic: topic.into(),
            consumer: consumer.into(),
            filter: Filter::default(),
            even_without_body: false,
            timeout: TIMEOUT,
        }
    }
}

/// A filtered view of a consumer's dead letters, created by [`Admin::dead_letters`].
///
/// Each call opens its own connection, and the timeout (default 30 s) applies to each round trip.
/// No call scans the keyspace.
#[derive(Clone)]
#[must_use = "this handle does nothing until one of its methods is called"]
pub struct DeadLetters {
    pub(super) shared: Arc<Shared>,
    pub(super) topic: String,
    pub(super) consumer: String,
    filter: Filter,
    pub(super) even_without_body: bool,
    pub(super) timeout: Duration,
}

#[derive(Clone, Default)]
struct Filter {
    message_type: Option<Vec<u8>>,
    reason: Option<DeadLetterReason>,
    partition: Option<u32>,
    since: Option<SystemTime>,
    until: Option<SystemTime>,
    unreplayed: bool,
}

impl Filter {
    /// Returns the inclusive ID range that corresponds to `since` and `until`.
    fn range(&self) -> (StreamId, StreamId) {
        let from = self.since.map_or(StreamId::MIN, StreamId::starting_at);
        let last = |t| StreamId::new(clock::unix_ms(t), u64::MAX);
        (from, self.until.map_or(StreamId::MAX, last))
    }

    fn is_everything(&self) -> bool {
        self.message_type.is_none()
            && self.reason.is_none()
            && self.partition.is_none()
            && self.since.is_none()
            && self.until.is_none()
            && !self.unreplayed
    }

    fn wants(&self, letter: &DeadLetter) -> bool {
        let of_type = self.message_type.as_deref();
        of_type.is_none_or(|t| letter.message_type() == Some(t))
            && self.reason.is_none_or(|r| letter.reason == Some(r))
            && self.partition.is_none_or(|p| letter.partition == p)
            && !(self.unreplayed && letter.replayed.is_some())
    }
}

/// A permanently failed message, with its original fields and the details of the failure.
#[derive(Clone, PartialEq, Eq, Debug)]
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
    /// The original message ID. Differs from `last_id` if the message is a replay.
    pub first_id: StreamId,
    /// The ID that the message had when it failed.
    pub last_id: StreamId,
    /// The server time of the first failure.
    pub first_failure: SystemTime,
    /// The server time of the last failure.
    pub last_failure: SystemTime,
    /// The number of retries made under the failure policy.
    pub attempts: u32,
    /// The total number of deliveries. For an ordered consumer, counts only retries by the process
    /// that dead-lettered the message.
    pub deliveries: u32,
    /// The last error message, truncated to 1 KiB.
    pub error: String,
    /// Why the message was dead-lettered. `None` if this version does not recognize the reason.
    pub reason: Option<DeadLetterReason>,
    /// The original fields, including unknown and duplicate ones. An external payload
    /// (`ClaimCheck`) is inlined as the body and its reference is removed.
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
    /// The number of fields dropped because the message had more than 3000.
    pub omitted: usize,
    /// The replay record, if the dead letter was replayed.
    pub replayed: Option<Replayed>,
    /// Whether the body was stored externally.
    pub(super) was_apart: bool,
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

    /// Returns whether the external payload (`ClaimCheck`) was preserved or lost. `None` if the
    /// body was stored inline.
    pub fn payload(&self) -> Option<PayloadState> {
        let lost = self.lost_body().map(|lost| PayloadState::Gone(lost.len()));
        lost.or(self.was_apart.then_some(PayloadState::Here))
    }

    /// Returns the message headers.
    pub fn headers(&self) -> crate::Headers<'_> {
        crate::Headers::new(self.field(b"h").unwrap_or_default())
    }

    /// Returns the message key, if present. An empty key is returned as `Some`.
    pub fn key(&self) -> Option<&[u8]> {
        self.field(b"k")
    }

    /// Returns the last field with this name, which is the one that consumers use.
    pub(super) fn field(&self, name: &[u8]) -> Option<&[u8]> {
        let found = self.fields.iter().rfind(|(n, _)| n == name);
        found.map(|(_, value)| &value[..])
    }

    fn of(id: StreamId, letter: ReadLetter, mark: Option<&[u8]>) -> Self {
        let moment = |ms| StreamId::new(ms, 0).timestamp();
        Self {
            id,
            topic: letter.topic,
            consumer: letter.consumer,
            partition: letter.partition,
            first_id: letter.first,
            last_id: letter.last,
            first_failure: moment(letter.since_ms),
            last_failure: moment(letter.until_ms),
            attempts: letter.attempts,
            deliveries: letter.deliveries,
            error: letter.error,
            reason: letter.reason,
            fields: letter.fields,
            omitted: letter.omitted,
            was_apart: letter.was_apart,
            replayed: mark.and_then(Replayed::parse),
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
            self.topic,
            self.partition,
            self.last_id,
            self.message_type().unwrap_or(b"(none)").escape_ascii(),
            self.deliveries,
            RoundTrip(self.last_failure),
            self.error,
        )?;
        match &self.replayed {
            Some(replayed) => write!(f, "  replayed as {}", replayed.id),
            None => Ok(()),
        }
    }
}

/// A page of dead letters.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeadLetterPage {
    /// The dead letters, oldest first.
    pub letters: Vec<DeadLetter>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<StreamId>,
}

/// The counts returned by [`DeadLetters::replay_all`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ReplayedAll {
    /// Dead letters replayed by this call.
    pub replayed: u64,
    /// Dead letters skipped because they were already replayed, or were deleted concurrently.
    pub before: u64,
    /// Dead letters skipped because the message is malformed.
    pub malformed: u64,
    /// Dead letters skipped because the external payload was lost. See
    /// [`DeadLetters::even_without_body`].
    pub payload_missing: u64,
}

impl ReplayedAll {
    fn letters(&self) -> u64 {
        self.replayed + self.before + self.malformed + self.payload_missing
    }
}

impl DeadLetters {
    /// Filters by message type.
    pub fn message_type(mut self, message_type: impl Into<Vec<u8>>) -> Self {
        self.filter.message_type = Some(message_type.into());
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
    pub fn since(mut self, moment: SystemTime) -> Self {
        self.filter.since = Some(moment);
        self
    }

    /// Selects dead letters written at or before this server time.
    pub fn until(mut self, moment: SystemTime) -> Self {
        self.filter.until = Some(moment);
        self
    }

    /// Selects dead letters that have not been replayed.
    pub fn unreplayed(mut self) -> Self {
        self.filter.unreplayed = true;
        self
    }

    /// Sets the timeout of each round trip. Default: 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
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
    pub fn page(&self, from: Option<StreamId>, most: usize) -> Result<DeadLetterPage> {
        let (mut letters, mut bytes) = (Vec::new(), 0);
        let mut walk = self.walk("list dead letters", from)?;
        while letters.len() < most && bytes < MOST_BYTES {
            match walk.next()? {
                Some(letter) => {
                    bytes += size(&letter.fields);
                    letters.push(letter);
                }
                None => {
                    return Ok(DeadLetterPage {
                        letters,
                        next: None,
                    });
                }
            }
        }
        let next = walk.next()?.map(|letter| letter.id);
        Ok(DeadLetterPage { letters, next })
    }

    /// Returns the dead letter with this ID, ignoring filters. Blocks for two round trips.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page).
    pub fn show(&self, id: StreamId) -> Result<Option<DeadLetter>> {
        let all = Self {
            filter: Filter::default(),
            ..self.clone()
        };
        let mut walk = all.walk("show a dead letter", Some(id))?;
        (walk.end, walk.page) = (id, 1);
        walk.next()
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
        let mut walk = self.walk("count dead letters", None)?;
        if self.filter.is_everything() {
            let mut cmd = redis::cmd("XLEN");
            cmd.arg(&*walk.key);
            return walk.connection.ask(&cmd, self.timeout);
        }
        let mut n = 0;
        while walk.next()?.is_some() {
            n += 1;
        }
        Ok(n)
    }

    /// Permanently deletes dead letters by ID, ignoring filters, and returns the number deleted.
    ///
    /// Blocks for two round trips per 500 IDs.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error. Safe to retry.
    pub fn delete(&self, ids: &[StreamId]) -> Result<u64> {
        let mut walk = self.walk("delete dead letters", None)?;
        let mut n = 0;
        for ids in ids.chunks(LARGEST_PAGE) {
            n += walk.delete(ids)?;
        }
        Ok(n)
    }

    /// Permanently deletes all matching dead letters and returns the number deleted.
    ///
    /// Dead letters added during the call are kept. Blocks for a few round trips per page.
    ///
    /// # Errors
    ///
    /// Same as [`page`](Self::page). The deletion may be incomplete, and is safe to retry.
    pub fn delete_all(&self) -> Result<u64> {
        let mut walk = self.walk_to_the_end_of_now("delete dead letters")?;
        let (mut n, mut ids) = (0, Vec::with_capacity(LARGEST_PAGE));
        loop {
            let letter = walk.next()?;
            if !self.shared.goes_on(n) {
                return Ok(n);
            }
            let over = letter.is_none();
            ids.extend(letter.map(|letter| letter.id));
            if ids.len() == LARGEST_PAGE || over && !ids.is_empty() {
                n += walk.delete(&ids)?;
                ids.clear();
            }
            if over {
                return Ok(n);
            }
        }
    }

    /// Republishes the message of a dead letter to the consumers selected by `to`.
    ///
    /// One script appends the message with its original fields and marks the dead letter as
    /// replayed, so retrying after a lost reply does not replay it twice. The dead letter remains
    /// until it is deleted. Blocks for a few round trips.
    ///
    /// A message replayed to the topic is ordered after newer messages with the same key, and
    /// carries its original ID in the `streamlane-first-id` header. An external payload is stored
    /// externally again, with a new `PayloadTtlSeconds` expiry.
    ///
    /// # Errors
    ///
    /// Fails if the topic's partitions are not co-located in one hash slot, or if Redis is
    /// unreachable or returns an error. Safe to retry.
    pub fn replay(&self, id: StreamId, to: ReplayTo) -> Result<Replay> {
        let Some(letter) = self.show(id)? else {
            return Ok(Replay::Gone);
        };
        self.refuse_spread()?;
        let mut walk = self.walk("replay a dead letter", Some(id))?;
        self.replay_counted(&mut walk.connection, &letter, to)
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
    pub fn replay_all(&self, to: ReplayTo, per_second: u32) -> Result<ReplayedAll> {
        if per_second == 0 {
            let what = "the replay rate must be at least 1 per second";
            return Err(Error::new(ErrorKind::Argument, "replay dead letters", what));
        }
        self.refuse_spread()?;
        let mut walk = self.walk_to_the_end_of_now("replay dead letters")?;
        let apart = Duration::from_secs(1) / per_second;
        let (pause, mut due) = (Interrupt::default(), clock::now());
        let mut done = ReplayedAll::default();
        while let Some(letter) = walk.next()? {
            let was_replayed = letter.replayed.is_some();
            if !was_replayed {
                pause.sleep(due.saturating_duration_since(clock::now()), 0);
            }
            if !self.shared.goes_on(done.letters()) {
                break;
            }
            if was_replayed {
                done.before += 1;
                continue;
            }
            match self.replay_counted(&mut walk.connection, &letter, to)? {
                Replay::Replayed(_) => {
                    done.replayed += 1;
                    due = clock::now().max(due) + apart;
                }
                Replay::Before(_) | Replay::Gone => done.before += 1,
                Replay::Malformed => done.malformed += 1,
                Replay::PayloadMissing => done.payload_missing += 1,
            }
        }
        Ok(done)
    }

    /// Opens a cursor over the matching dead letters.
    fn walk(&self, operation: &'static str, from: Option<StreamId>) -> Result<Walk<'_>> {
        check_topic(&self.topic)?;
        check_consumer(&self.consumer)?;
        let keys = &self.shared.keys;
        let (first, end) = self.filter.range();
        let connection = self
            .shared
            .connect(&self.topic, Deadline::after(self.timeout));
        Ok(Walk {
            connection: connection.map_err(|e| e.during(operation))?,
            key: keys.dead_letters(&self.topic, &self.consumer),
            marks: keys.dead_letters_meta(&self.topic, &self.consumer),
            letters: self,
            operation,
            from: Some(from.map_or(first, |from| from.max(first))),
            end,
            page: FIRST_PAGE,
            read: Vec::new().into_iter(),
        })
    }

    /// Like [`walk`](Self::walk), but stops at the current end of the stream.
    fn walk_to_the_end_of_now(&self, operation: &'static str) -> Result<Walk<'_>> {
        let mut walk = self.walk(operation, None)?;
        let mut cmd = redis::cmd("XREVRANGE");
        cmd.arg(&*walk.key).arg("+").arg("-").arg("COUNT").arg(1);
        let last: Vec<Entry> = walk.ask(&cmd)?;
        match last.first().map(|(id, _)| StreamId::parse(id)) {
            Some(Some(last)) => walk.end = walk.end.min(last),
            _ => walk.from = None,
        }
        Ok(walk)
    }
}

impl fmt::Debug for DeadLetters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DeadLetters")
            .field("topic", &self.topic)
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}

/// The ID and fields of an entry in an `XRANGE` reply.
type Entry = (Vec<u8>, Vec<(Vec<u8>, Vec<u8>)>);

/// A paging cursor over the matching dead letters, oldest first.
struct Walk<'a> {
    connection: Connection,
    key: String,
    marks: String,
    letters: &'a DeadLetters,
    operation: &'static str,
    /// The start of the next page, or `None` at the end.
    from: Option<StreamId>,
    end: StreamId,
    /// The `COUNT` of the next `XRANGE`.
    page: usize,
    read: std::vec::IntoIter<DeadLetter>,
}

impl Walk<'_> {
    fn next(&mut self) -> Result<Option<DeadLetter>> {
        loop {
            if let Some(letter) = self.read.next() {
                if self.letters.filter.wants(&letter) {
                    return Ok(Some(letter));
                }
                continue;
            }
            let Some(from) = self.from.filter(|from| *from <= self.end) else {
                return Ok(None);
            };
            self.read(from)?;
        }
    }

    fn read(&mut self, from: StreamId) -> Result<()> {
        let mut cmd = redis::cmd("XRANGE");
        cmd.arg(&*self.key).arg(from.to_string());
        cmd.arg(self.end.to_string()).arg("COUNT").arg(self.page);
        let entries: Vec<Entry> = self.ask(&cmd)?;
        self.from = None;
        if entries.is_empty() {
            return Ok(());
        }
        let mut marks = redis::cmd("HMGET");
        marks.arg(&*self.marks);
        let mut ids = Vec::with_capacity(entries.len());
        for (id, _) in &entries {
            marks.arg(id);
            ids.push(StreamId::parse(id).ok_or_else(|| self.odd("an invalid entry ID"))?);
        }
        let timeout = self.letters.timeout;
        let marks = self.connection.ask_fields(&marks, ids.len(), timeout);
        let marks = marks.map_err(|e| e.during(self.operation))?;
        if entries.len() == self.page {
            self.from = ids.last().map(|last| last.next());
        }
        let bytes: usize = entries.iter().map(|(_, fields)| size(fields)).sum();
        self.page = (PAGE_BYTES / (bytes / entries.len()).max(1)).clamp(1, LARGEST_PAGE);
        let mut letters = Vec::with_capacity(entries.len());
        for ((id, (_, fields)), mark) in ids.into_iter().zip(entries).zip(marks) {
            let Some(letter) = ReadLetter::parse(fields) else {
                return Err(self.odd("an entry that is not a dead letter"));
            };
            letters.push(DeadLetter::of(id, letter, mark.as_deref()));
        }
        self.read = letters.into_iter();
        Ok(())
    }

    /// Deletes dead letters, then their replay records.
    fn delete(&mut self, ids: &[StreamId]) -> Result<u64> {
        let ids: Vec<_> = ids.iter().map(StreamId::to_string).collect();
        if ids.is_empty() {
            return Ok(0);
        }
        let mut letters = redis::cmd("XDEL");
        letters.arg(&*self.key).arg(&ids);
        let n: u64 = self.ask(&letters)?;
        if n > 0 {
            self.letters.count_done(|counts| counts.deleted += n);
        }
        let mut marks = redis::cmd("HDEL");
        marks.arg(&*self.marks).arg(&ids);
        let _: u64 = self.ask(&marks)?;
        Ok(n)
    }

    fn ask<T: redis::FromRedisValue>(&mut self, cmd: &redis::Cmd) -> Result<T> {
        let answer = self.connection.ask(cmd, self.letters.timeout);
        answer.map_err(|e| e.during(self.operation).on_key(&*self.key))
    }

    #[cold]
    fn odd(&self, what: &str) -> Error {
        let what = format!("the reply contains {what}");
        Error::new(ErrorKind::Protocol, self.operation, what).on_key(&*self.key)
    }
}
