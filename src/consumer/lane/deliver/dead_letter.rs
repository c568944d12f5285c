//! Builds dead letters. `Delivery::reject` stores them, with the script of its tracker. The `XADD` is in
//! `prelude/dead_letter.lua`.

use std::time::{Duration, Instant};

use crate::{
    base::clock,
    consumer::lane::{control::Control, read::batch::FetchedBatch},
    message::{BodyLocation, IndexEntry, Message, MessageContext},
    wire::{
        DeadLetterMetadata, DeadLetterReason, FIRST_ID, MAX_FIELDS, PayloadRef, REFERENCE, StreamId,
    },
};

/// The result of writing a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredDeadLetter {
    pub(crate) id: StreamId,
    /// The number of older dead letters trimmed to make room.
    pub(crate) trimmed: u64,
}

impl StoredDeadLetter {
    /// Returns `true` if the message was committed without a dead letter. See [`WhenLettersFull::Drop`].
    pub(crate) fn is_dropped(self) -> bool {
        self.id == StreamId::MIN
    }

    /// Parses a script reply: `<id>` or `<id> <trimmed>`.
    pub(crate) fn parse(reply: &[u8]) -> Option<Self> {
        let text = str::from_utf8(reply).ok()?;
        let (id, trimmed) = text.split_once(' ').unwrap_or((text, "0"));
        Some(Self {
            id: StreamId::parse(id.as_bytes())?,
            trimmed: trimmed.parse().ok()?,
        })
    }
}

/// What happens to a dead letter for which there is no room. The numbers are those of `prelude/dead_letter.lua`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WhenLettersFull {
    /// The script fails, so the message blocks its partition.
    Reject = 0,
    /// The oldest dead letters are deleted.
    Evict = 1,
    /// The message is committed without it. Such dead letters may use less than half of the room, so they alone neither
    /// degrade health nor block another message.
    Drop = 2,
}

impl WhenLettersFull {
    /// The caller of a request has its failure or has timed out, so a block would only fail the next callers too.
    pub(crate) fn new(evicts: bool, is_request: bool) -> Self {
        match (evicts, is_request) {
            (true, _) => Self::Evict,
            (false, true) => Self::Drop,
            (false, false) => Self::Reject,
        }
    }
}

/// A message's failures so far, as stored in its dead letter.
pub(crate) struct FailureSummary {
    /// Retries made by the error policy.
    pub(crate) attempts: u32,
    /// Whether the handler requested the retry, which then uses no attempt.
    pub(crate) is_deferred: bool,
    /// Total deliveries.
    pub(crate) deliveries: u32,
    pub(crate) since: Instant,
    pub(crate) until: Instant,
    pub(crate) error: String,
    /// The reason to store, unless the entry is malformed or lacks its payload.
    pub(crate) reason: DeadLetterReason,
}

impl FailureSummary {
    /// Returns the attempts that a scheduled retry adds to those of earlier ones.
    pub(crate) fn used_attempts(&self) -> u32 {
        self.attempts.saturating_add((!self.is_deferred).into())
    }
}

/// Name and value.
pub(crate) type Field = (Vec<u8>, Vec<u8>);

/// A message to dead-letter or to retry later, copied out of the arena.
pub(crate) struct FailedMessage<'a> {
    /// The message's index in the fetched batch.
    pub(crate) index: usize,
    pub(crate) record: IndexEntry,
    /// The message's fields in order, up to the field limit.
    pub(crate) fields: Vec<Field>,
    pub(crate) failures: &'a FailureSummary,
    /// The delay of an out-of-order retry; `None` to dead-letter the message.
    pub(crate) retry_after: Option<Duration>,
    /// The message's ID before any replay.
    first_id: StreamId,
    /// The reference of an external payload that was copied into `fields`.
    payload: Option<Vec<u8>>,
    /// Whether it is a request, and the consumer has a reply handler.
    is_request: bool,
}

impl<'a> FailedMessage<'a> {
    pub(crate) fn new(
        batch: &FetchedBatch,
        control: &Control,
        context: &MessageContext,
        index: usize,
        failures: &'a FailureSummary,
        retry_after: Option<Duration>,
    ) -> Self {
        let record = batch.records()[index];
        let message = Message::new(batch.bytes(), &record, context);

        // A retry must keep all fields, whereas a dead letter can record that some were omitted.
        let can_retry = record.pairs as usize <= MAX_FIELDS;
        let retry_after = retry_after.filter(|_| can_retry);
        let copy = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
        let mut fields: Vec<_> = message.fields().take(MAX_FIELDS).map(copy).collect();

        let mut payload = None;
        if record.location == BodyLocation::InArena && !record.is_mapped {
            payload = inline_payload(&message, &mut fields);
        }

        // A retry keeps the unused reference, so that its dead letter can record it.
        if payload.is_some() && retry_after.is_none() {
            fields.retain(|(name, _)| name != REFERENCE);
        }

        let header = message.headers().get(FIRST_ID).ok().flatten();
        let first_id = header.and_then(StreamId::parse).unwrap_or(record.id);
        Self {
            index,
            record,
            fields,
            failures,
            retry_after,
            first_id,
            payload,
            is_request: control.resources().replies_to(&message),
        }
    }

    pub(crate) fn reason(&self) -> DeadLetterReason {
        match self.record.malformed {
            Some(_) => DeadLetterReason::Malformed,
            None if self.record.location == BodyLocation::Missing => {
                DeadLetterReason::PayloadMissing
            }
            None => self.failures.reason,
        }
    }

    /// Builds the dead letter from the failures in this lane. The tracker adds any earlier failures.
    pub(crate) fn dead_letter(&'a self, control: &'a Control) -> PendingDeadLetter<'a> {
        let failures = self.failures;
        let settings = control.settings();
        PendingDeadLetter {
            metadata: DeadLetterMetadata {
                topic: &control.spec().topic,
                partition: control.partition(),
                first: self.first_id,
                last: self.record.id,
                attempts: failures.attempts,
                deliveries: failures.deliveries,
                error: &failures.error,
                consumer: &control.spec().consumer,
                reason: self.reason(),
                omitted: (self.record.pairs as usize).saturating_sub(MAX_FIELDS),
                payload: self.payload.as_deref(),
            },
            fields: &self.fields,
            since_first_failure: clock::now().duration_since(failures.since),
            since_last_failure: clock::now().duration_since(failures.until),
            max_len: settings.dead_letters_max_len,
            when_full: WhenLettersFull::new(settings.dead_letters_evict, self.is_request),
        }
    }
}

/// A dead letter that is ready to be stored.
pub(crate) struct PendingDeadLetter<'a> {
    pub(crate) metadata: DeadLetterMetadata<'a>,
    pub(crate) fields: &'a [Field],
    pub(crate) since_first_failure: Duration,
    pub(crate) since_last_failure: Duration,
    /// The maximum number of dead letters.
    pub(crate) max_len: u64,
    pub(crate) when_full: WhenLettersFull,
}

impl PendingDeadLetter<'_> {
    /// Adds the earlier deliveries that ended without a result.
    pub(crate) fn after_crashes(mut self, unfinished: u32) -> Self {
        self.metadata.deliveries = self.metadata.deliveries.saturating_add(unfinished);
        self
    }

    /// Returns the arguments with which each dead-letter script ends.
    pub(crate) fn script_args(&self) -> Vec<Vec<u8>> {
        let mut args = self.append_args();
        args.insert(0, self.metadata.last.to_string().into());
        args
    }

    /// Returns the arguments of `prelude/dead_letter.lua`.
    pub(crate) fn append_args(&self) -> Vec<Vec<u8>> {
        let mut args = vec![
            self.max_len.to_string(),
            (self.when_full as u8).to_string(),
            self.since_first_failure.as_millis().to_string(),
            self.since_last_failure.as_millis().to_string(),
            self.metadata.metadata_count().to_string(),
        ];
        for (name, value) in self.metadata.pairs() {
            args.extend([name.into(), value]);
        }

        let args = args.into_iter().map(String::into_bytes);
        let fields = self.fields.iter().cloned().flat_map(<[_; 2]>::from);
        args.chain(fields).collect()
    }
}

/// Copies a fetched external payload into `fields`, because it is deleted with its entry. Returns its reference, also if an
/// earlier retry has made the copy.
fn inline_payload(message: &Message<'_>, fields: &mut [Field]) -> Option<Vec<u8>> {
    let reference = payload_reference(message)?;
    if PayloadRef::parse(reference)?.len() != message.body().len() {
        return None;
    }

    let (_, body) = fields.iter_mut().rfind(|(name, _)| name == b"b")?;
    if body.is_empty() {
        *body = message.body().to_vec();
    }
    Some(reference.to_vec())
}

/// Returns the message's last payload reference field, without validating it.
pub(crate) fn payload_reference<'a>(message: &Message<'a>) -> Option<&'a [u8]> {
    let found = message.fields().filter(|(name, _)| name == REFERENCE);
    found.last().map(|(_, value)| value)
}
