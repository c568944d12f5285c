//! Retry backoff and dead-lettering.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    Message, Persist, Result, StreamId,
    backoff::exponential,
    batch::{Body, Record},
    clock,
    error::{Error, ErrorKind},
    foreign, log,
    monitor::count,
    position::Snapshot,
    quiet::HeldBack,
    wire::{DeadLetterReason, FIRST_ID, Letter, MOST_FIELDS},
};

use super::{
    fenced::Fate,
    lane::{Flow, Lane},
    payloads::letter_fields,
    positions::Positions,
    progress::Progress,
    store::Parked,
};

/// A user function that maps the retry number (from 1) to a delay.
pub(crate) type Backoff = Arc<dyn Fn(u32) -> Duration + Send + Sync>;

/// Retry and dead-letter settings.
pub(crate) struct Parking {
    /// The maximum number of retries.
    pub(crate) attempts: u32,
    pub(crate) base: Duration,
    pub(crate) most: Duration,
    /// In percent.
    pub(crate) jitter: u32,
    /// Replaces the built-in exponential backoff.
    pub(crate) backoff: Option<Backoff>,
    /// Maximum number and age of dead letters. A zero age means no age limit.
    pub(crate) keep: (u64, Duration),
}

impl Parking {
    fn pause(&self, nth: u32) -> Duration {
        exponential(nth, self.base, self.most, self.jitter)
    }
}

/// The result of writing a dead letter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Written {
    pub(crate) id: StreamId,
    /// The number of older dead letters trimmed to make room.
    pub(crate) trimmed: u64,
}

impl Written {
    /// Parses a script reply: `<id>` or `<id> <trimmed>`.
    pub(crate) fn parse(answer: &[u8]) -> Option<Self> {
        let text = str::from_utf8(answer).ok()?;
        let (id, trimmed) = text.split_once(' ').unwrap_or((text, "0"));
        Some(Self {
            id: StreamId::parse(id.as_bytes())?,
            trimmed: trimmed.parse().ok()?,
        })
    }
}

/// A message's failure history, stored in its dead letter.
pub(crate) struct Failures<'a> {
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

impl Failures<'_> {
    pub(crate) fn reason_for(&self, record: &Record) -> DeadLetterReason {
        match record.malformed {
            Some(_) => DeadLetterReason::Malformed,
            None if record.kept == Body::Missing => DeadLetterReason::PayloadMissing,
            None => self.reason,
        }
    }
}

impl<P: Progress> Lane<P> {
    /// Returns the delay before retry number `nth`, counted from 1.
    pub(super) fn pause_before(&self, nth: u32) -> Duration {
        let parking = &self.plan.parking;
        let Some(backoff) = &parking.backoff else {
            return parking.pause(nth);
        };
        foreign::call(|| backoff(nth)).unwrap_or_else(|why| {
            log::error!(
                "backoff function panicked, using the built-in backoff: {why} \
             (event=backoff_panicked {self})"
            );
            parking.pause(nth)
        })
    }

    /// Counts and logs a stored dead letter. Throttled records are logged at debug level.
    pub(crate) fn parked(
        &mut self,
        record: &Record,
        reason: DeadLetterReason,
        failures: &Failures<'_>,
        letter: Option<Written>,
    ) {
        let Some(Written {
            id: letter,
            trimmed,
        }) = letter
        else {
            return; // Another instance already handled the message.
        };
        count(&self.monitor.parked, 1);
        count(&self.monitor.displaced, trimmed);
        if trimmed > 0
            && let Some(more) = self.quiet_trimmed.permit_of(trimmed)
        {
            log::error!(
                "oldest dead letters were permanently deleted to make room \
                 (event=dead_letters_evicted {self} count={}); replay or delete the \
                 remaining ones, or raise DeadLetters:MaxLen",
                trimmed + more
            );
        }
        let held_back = self.quiet_parked.permit();
        let level = match held_back {
            Some(_) => log::Level::Error,
            None => log::Level::Debug,
        };
        let of_type = record.message_type.of(self.reader.bytes()).escape_ascii();
        let (topic, consumer) = (&self.context.topic, &self.context.consumer);
        log::log!(
            level,
            "message dead-lettered: {} (event=message_dead_lettered {self} id={} type={of_type} \
             dead_letter={letter} reason={reason} deliveries={}){}; inspect it with streamlane \
             dead-letters show {topic} {consumer} {letter}, then replay or delete it",
            failures.error,
            record.id,
            failures.deliveries,
            HeldBack(held_back.unwrap_or(0)),
        );
    }
}

impl Lane<Positions> {
    /// Dead-letters a fetched message and commits its position. Retries until it succeeds or is
    /// interrupted.
    pub(super) fn park(&mut self, index: usize, failures: &Failures<'_>) -> Flow {
        let record = self.reader.records()[index];
        let reason = failures.reason_for(&record);
        loop {
            match self.heed_signals() {
                Flow::On => {}
                away => return away,
            }
            match self.try_park(&record, reason, failures) {
                Ok(letter) => {
                    self.reads_again();
                    self.parked(&record, reason, failures, letter);
                    return Flow::On;
                }
                Err(e) => self.wait_out(&e),
            }
        }
    }

    /// Makes one attempt. Returns `None` if another writer already committed past the message.
    fn try_park(
        &mut self,
        record: &Record,
        reason: DeadLetterReason,
        failures: &Failures<'_>,
    ) -> Result<Option<Written>> {
        if self.reader.is_outstanding() {
            // The prefetch reply would arrive first and overwrite the current messages.
            self.reader.disconnect();
        }
        self.connect()?;
        let keeps_positions = self.plan.persist != Persist::None;
        let position = Snapshot {
            id: record.id,
            ordinal: self.progress.base.map(|n| n + u64::from(record.nth)),
            version: 0,
        };
        // Copy the fields so that the connection can be borrowed mutably.
        let (fields, payload, first) = {
            let message = Message::new(self.reader.bytes(), record, &self.context);
            let (fields, payload) = letter_fields(&message, record);
            let header = message.headers().get(FIRST_ID).ok().flatten();
            (fields, payload, header.and_then(StreamId::parse))
        };
        let fields: Vec<_> = fields.iter().map(|(n, v)| (&n[..], &v[..])).collect();
        let parked = Parked {
            letter: Letter {
                topic: &self.context.topic,
                partition: self.context.partition,
                first: first.unwrap_or(record.id),
                last: record.id,
                attempts: failures.attempts,
                deliveries: self.progress.deliveries.of(record.id) + failures.deliveries,
                error: failures.error,
                consumer: &self.context.consumer,
                reason,
                omitted: (record.pairs as usize).saturating_sub(MOST_FIELDS),
                payload: payload.as_deref(),
            },
            fields: &fields,
            position: keeps_positions.then_some(position),
            ago: [failures.since, failures.until].map(|t| clock::now().duration_since(t)),
            keep: self.plan.parking.keep,
        };
        let patience = self.plan.read.patience();
        let Some(connection) = self.reader.connection() else {
            return Err(Error::new(
                ErrorKind::Io,
                "store a dead letter",
                "not connected",
            ));
        };
        self.progress.resets.stores(record.id);
        let done = self
            .progress
            .store
            .park(connection, &mut self.inbox, &parked, patience);
        let (fate, letter) = done.map_err(|e| {
            let e = e.during("store a dead letter");
            let e = e.on_key(self.progress.store.letters_key());
            self.plan.target.about(e)
        })?;
        match fate {
            Fate::Stored | Fate::Behind => {
                self.heed_fate(fate);
                self.store_position(record.id, record.nth);
                self.saved(); // The script committed the position.
                Ok(letter)
            }
            fate => Err(self.unstored(fate)),
        }
    }
}
