//! Retry backoff and dead-lettering.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use super::{
    payloads::dead_letter_fields,
    run_loop::{Flow, Lane},
    tracker::Tracker,
};
use crate::{
    config::Persist,
    consumer::ordered::{DeadLetterRequest, PositionCommit, PositionTracker},
    error::{Error, ErrorKind, Result},
    message::{BodyLocation, IndexEntry, Message},
    metrics::count,
    position::Position,
    runtime::{Suppressed, clock, exponential, log, unwind},
    wire::{DeadLetterMetadata, DeadLetterReason, FIRST_ID, MAX_FIELDS, StreamId},
};

/// A user function that maps the retry number (from 1) to a delay.
pub(crate) type BackoffFn = Arc<dyn Fn(u32) -> Duration + Send + Sync>;

/// Retry and dead-letter settings.
pub(crate) struct RetryConfig {
    /// The maximum number of retries.
    pub(crate) attempts: u32,
    pub(crate) base: Duration,
    pub(crate) max: Duration,
    /// In percent.
    pub(crate) jitter: u32,
    /// Replaces the built-in exponential backoff.
    pub(crate) backoff: Option<BackoffFn>,
    /// Maximum number and age of dead letters. A zero age means no age limit.
    pub(crate) retention: (u64, Duration),
}

impl RetryConfig {
    fn delay(&self, nth: u32) -> Duration {
        exponential(nth, self.base, self.max, self.jitter)
    }
}

/// The result of writing a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StoredDeadLetter {
    pub(crate) id: StreamId,
    /// The number of older dead letters trimmed to make room.
    pub(crate) trimmed: u64,
}

impl StoredDeadLetter {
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

/// A message's failure history, stored in its dead letter.
pub(crate) struct FailureHistory<'a> {
    /// Retries made by the error policy.
    pub(crate) attempts: u32,
    /// Total deliveries.
    pub(crate) deliveries: u32,
    pub(crate) since: Instant,
    pub(crate) until: Instant,
    pub(crate) error: &'a str,
    /// The reason to store, unless the entry is malformed or lacks its payload.
    pub(crate) reason: DeadLetterReason,
}

impl FailureHistory<'_> {
    pub(crate) fn reason_for(&self, record: &IndexEntry) -> DeadLetterReason {
        match record.malformed {
            Some(_) => DeadLetterReason::Malformed,
            None if record.location == BodyLocation::Missing => DeadLetterReason::PayloadMissing,
            None => self.reason,
        }
    }
}

impl<P: Tracker> Lane<P> {
    /// Returns the delay before retry number `nth`, counted from 1.
    pub(crate) fn retry_delay(&self, nth: u32) -> Duration {
        let retry = &self.config.retry;
        let Some(backoff) = &retry.backoff else {
            return retry.delay(nth);
        };
        unwind::catch(|| backoff(nth)).unwrap_or_else(|cause| {
            log::error!(
                "backoff function panicked, using the built-in backoff: {cause} \
             (event=backoff_panicked {self})"
            );
            retry.delay(nth)
        })
    }

    /// Counts and logs a stored dead letter. Throttled records are logged at debug level.
    pub(crate) fn report_dead_letter(
        &mut self,
        record: &IndexEntry,
        reason: DeadLetterReason,
        failures: &FailureHistory<'_>,
        letter: Option<StoredDeadLetter>,
    ) {
        let Some(StoredDeadLetter {
            id: letter,
            trimmed,
        }) = letter
        else {
            return; // Another instance already handled the message.
        };
        count(&self.stats.dead_lettered, 1);
        count(&self.stats.dead_letters_evicted, trimmed);
        if trimmed > 0
            && let Some(suppressed) = self.eviction_throttle.permit_weighted(trimmed)
        {
            log::error!(
                "oldest dead letters were permanently deleted to make room \
                 (event=dead_letters_evicted {self} count={}); replay or delete the \
                 remaining ones, or raise DeadLetters:MaxLen",
                trimmed + suppressed
            );
        }
        let permit = self.dead_letter_throttle.permit();
        let level = match permit {
            Some(_) => log::Level::Error,
            None => log::Level::Debug,
        };
        let message_type = record.message_type.of(self.reader.bytes()).escape_ascii();
        let (topic, consumer) = (&self.context.topic, &self.context.consumer);
        log::log!(
            level,
            "message dead-lettered: {} (event=message_dead_lettered {self} id={} type={message_type} \
             dead_letter={letter} reason={reason} deliveries={}){}; inspect it with streamlane \
             dead-letters show {topic} {consumer} {letter}, then replay or delete it",
            failures.error,
            record.id,
            failures.deliveries,
            Suppressed(permit.unwrap_or(0)),
        );
    }
}

impl Lane<PositionTracker> {
    /// Dead-letters a fetched message and commits its position. Retries until it succeeds or is
    /// interrupted.
    pub(crate) fn dead_letter(&mut self, index: usize, failures: &FailureHistory<'_>) -> Flow {
        let record = self.reader.records()[index];
        let reason = failures.reason_for(&record);
        loop {
            match self.poll_signals() {
                Flow::Continue => {}
                other => return other,
            }
            match self.try_dead_letter(&record, reason, failures) {
                Ok(letter) => {
                    self.mark_recovered();
                    self.report_dead_letter(&record, reason, failures, letter);
                    return Flow::Continue;
                }
                Err(e) => self.back_off(&e),
            }
        }
    }

    /// Makes one attempt. Returns `None` if another writer already committed past the message.
    fn try_dead_letter(
        &mut self,
        record: &IndexEntry,
        reason: DeadLetterReason,
        failures: &FailureHistory<'_>,
    ) -> Result<Option<StoredDeadLetter>> {
        if self.reader.is_outstanding() {
            // The prefetch reply would arrive first and overwrite the current messages.
            self.reader.disconnect();
        }
        self.connect()?;
        let persists = self.config.persist != Persist::None;
        let position = Position {
            id: record.id,
            ordinal: self.tracker.base.map(|n| n + u64::from(record.nth)),
            version: 0,
        };
        // Copy the fields so that the connection can be borrowed mutably.
        let (fields, payload, first) = {
            let message = Message::new(self.reader.bytes(), record, &self.context);
            let (fields, payload) = dead_letter_fields(&message, record);
            let header = message.headers().get(FIRST_ID).ok().flatten();
            (fields, payload, header.and_then(StreamId::parse))
        };
        let fields: Vec<_> = fields.iter().map(|(n, v)| (&n[..], &v[..])).collect();
        let request = DeadLetterRequest {
            letter: DeadLetterMetadata {
                topic: &self.context.topic,
                partition: self.context.partition,
                first: first.unwrap_or(record.id),
                last: record.id,
                attempts: failures.attempts,
                deliveries: self.tracker.poison.deliveries_of(record.id) + failures.deliveries,
                error: failures.error,
                consumer: &self.context.consumer,
                reason,
                omitted: (record.pairs as usize).saturating_sub(MAX_FIELDS),
                payload: payload.as_deref(),
            },
            fields: &fields,
            position: persists.then_some(position),
            ago: [failures.since, failures.until].map(|t| clock::now().duration_since(t)),
            retention: self.config.retry.retention,
        };
        let timeout = self.config.read.reply_timeout();
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "store a dead letter",
                "not connected",
            ));
        };
        self.tracker.resets.record_commit(record.id);
        let done = self
            .tracker
            .store
            .dead_letter(connection, &mut self.replies, &request, timeout);
        let (commit_result, letter) = done.map_err(|e| {
            let e = e.with_operation("store a dead letter");
            let e = e.with_key(self.tracker.store.dead_letters_key());
            self.config.target.add_context(e)
        })?;
        match commit_result {
            PositionCommit::Stored | PositionCommit::Stale => {
                self.on_commit_result(commit_result);
                self.advance_to(record.id, record.nth);
                self.mark_committed(); // The script committed the position.
                Ok(letter)
            }
            commit_result => Err(self.commit_rejected(commit_result)),
        }
    }
}
