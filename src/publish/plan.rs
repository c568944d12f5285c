//! Publisher configuration and client-side message validation.

use std::{sync::Arc, time::Duration};

use crate::{
    Result, TopicSettings, Traceparent,
    error::{Error, ErrorKind, Outcome},
    net::{Background, Connection, Deadline, Interrupt, Target},
    trace::Tracing,
    wire::{self, ATTEMPTS_MAX, Entry, Keys, XXH3},
};

use super::{
    Delays, Encoder, Outgoing, Partitions, PublishCounts, Role, Subject, ensure,
    once::{Dedupe, check_marker},
};

/// The configuration and shared services of a publisher.
#[derive(Clone, Debug)]
pub(crate) struct PublishPlan {
    pub(crate) target: Arc<Target>,
    pub(crate) keys: Keys,
    pub(crate) topic: String,
    pub(crate) settings: TopicSettings,
    pub(crate) client_name: String,
    pub(crate) connect_timeout: Duration,
    pub(crate) timeout: Duration,
    pub(crate) max_message_bytes: usize,
    /// Shared by all publishers of the topic.
    pub(crate) counts: Arc<PublishCounts>,
    /// Shared by all publishers and consumers of the topic.
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) trace: Tracing,
    /// Keeps the scheduler thread alive while a publisher exists.
    pub(crate) delays: Arc<Delays>,
    /// Keeps the topic refresh running for a publisher that outlives its `Streams`.
    pub(crate) _refresh: Arc<Background>,
}

/// Reusable storage for an entry's encoded headers and captured trace context.
#[derive(Debug, Default)]
pub(super) struct Packing {
    headers: Vec<u8>,
    trace: Option<Traceparent>,
}

impl Packing {
    pub(super) fn capacity(&self) -> usize {
        self.headers.capacity()
    }
}

impl PublishPlan {
    /// Runs `publish` inside a trace span; `error` extracts the failure from its result. Hot paths
    /// skip this call when tracing is off.
    #[cold]
    pub(super) fn under_span<R>(
        self: &Arc<Self>,
        messages: &[Outgoing<'_>],
        publish: impl FnOnce() -> R,
        error: impl FnOnce(&R) -> Option<Error>,
    ) -> R {
        let first = messages.first();
        let first = first.map_or((&[][..], None), |m| (m.message_type, m.partition));
        let span = self.trace.publishing(&self.topic, messages.len(), first);
        let done = publish();
        if let Some(span) = span {
            match error(&done) {
                None => span.end(None),
                Some(e) => span.end(Some(&e)),
            }
        }
        done
    }

    /// Builds the entry for a publisher that does not support deduplication.
    pub(super) fn entry<'a>(
        &self,
        m: &'a Outgoing<'_>,
        packing: &'a mut Packing,
    ) -> Result<Entry<'a>> {
        if m.dedupe.is_none() {
            return self.entry_of(m, packing);
        }
        let why = "a dedupe id is not supported here; publish the message directly or in a batch";
        Err(self.about(Error::new(ErrorKind::Argument, "publish", why)))
    }

    /// Builds the entry and validates its dedupe options.
    #[inline]
    pub(super) fn entry_once<'a>(
        &self,
        m: &'a Outgoing<'_>,
        packing: &'a mut Packing,
    ) -> Result<(Entry<'a>, Option<Dedupe<'a>>)> {
        if let Some(Dedupe { id, ttl }) = m.dedupe {
            check_marker("publish", id, ttl).map_err(|e| self.about(e))?;
        }
        Ok((self.entry_of(m, packing)?, m.dedupe))
    }

    /// Builds the entry and runs every check that needs no server.
    #[inline]
    fn entry_of<'a>(&self, m: &'a Outgoing<'_>, packing: &'a mut Packing) -> Result<Entry<'a>> {
        self.target.process().check()?;
        packing.headers.clear();
        match m.max_attempts {
            None => wire::pack(&mut packing.headers, m.headers.iter().copied()),
            Some(attempts) => pack_with_cap(&mut packing.headers, m, attempts),
        }
        .map_err(|e| self.about(e))?;
        packing.trace = match m.traceparent {
            Some(_) => None,
            None => self.trace.current(),
        };
        let current = packing.trace.as_ref().map(Traceparent::as_bytes);
        let entry = Entry {
            body: m.body,
            message_type: m.message_type,
            key: m.key,
            correlation_id: m.correlation_id,
            traceparent: m.traceparent.or(current),
            headers: &packing.headers,
        };
        let (size, limit) = (entry.size(), self.max_message_bytes);
        if size > limit {
            let why = format!("the message has {size} bytes; MaxMessageBytes is {limit}");
            return Err(self.about(Error::new(ErrorKind::TooLarge, "publish", why)));
        }
        match (m.partition, self.settings.partitions) {
            (Some(p), Some(set)) => self.check_partition(p, set.max(self.partitions.seen()))?,
            (None, _) if !m.key.is_empty() => self.check_routing()?,
            _ => {}
        }
        Ok(entry)
    }

    /// Fails if this client cannot route keys with the topic's partitioner.
    fn check_routing(&self) -> Result<()> {
        let partitioner = &*self.settings.partitioner;
        if partitioner == XXH3 {
            return Ok(());
        }
        let why = format!(
            "the topic's Partitioner {partitioner:?} is not supported, so a message with a \
             key needs an explicit partition"
        );
        Err(self.about(Error::new(ErrorKind::Argument, "publish", why)))
    }

    pub(super) fn check_partition(&self, p: u32, partitions: u32) -> Result<()> {
        if p < partitions {
            return Ok(());
        }
        let why =
            format!("partition {p} is out of range: the topic has {partitions} known partitions");
        Err(self.about(Error::new(ErrorKind::Argument, "publish", why)))
    }

    /// Connects to the topic's server. See [`dial`].
    pub(super) fn dial(&self, by: Deadline) -> Result<Connection> {
        self.dial_unless(None, by)
    }

    pub(super) fn dial_unless(
        &self,
        interrupt: Option<&Arc<Interrupt>>,
        by: Deadline,
    ) -> Result<Connection> {
        let (target, name) = (&self.target, &self.client_name);
        let c = dial(target, name, self.connect_timeout, interrupt, by);
        c.map_err(|e| self.about(e))
    }

    /// Creates and registers the topic if necessary.
    pub(super) fn ensure(
        self: &Arc<Self>,
        c: &mut Connection,
        by: Deadline,
    ) -> Result<Arc<Encoder>> {
        let streams = ensure(c, self.subject(), Role::Publisher, by).and_then(|streams| {
            self.partitions.limits.load(c, streams.len() as u32, by)?;
            self.partitions.list(c, &self.topic, by)?;
            Ok(streams)
        });
        let streams = streams.map_err(|e| e.with_outcome(Outcome::NotApplied))?;
        self.partitions.learn(streams.len() as u32);
        Ok(Arc::new(Encoder::new(self, streams)))
    }

    /// Whether the topic's partition count or retention limits have changed since the encoder was built.
    #[inline]
    pub(super) fn has_outgrown(&self, encoder: &Encoder) -> bool {
        encoder.partitions() < self.partitions.seen()
            || encoder.limits_generation != self.partitions.limits.generation()
    }

    pub(super) fn keep_up(self: &Arc<Self>, encoder: &mut Arc<Encoder>) {
        if self.has_outgrown(encoder) {
            let streams = self.subject().streams(0..self.partitions.seen());
            *encoder = Arc::new(Encoder::new(self, streams));
        }
    }

    fn subject(&self) -> Subject<'_> {
        Subject {
            keys: &self.keys,
            name: &self.topic,
            settings: &self.settings,
        }
    }

    /// Adds the operation, topic and server to an error.
    pub(super) fn about(&self, e: Error) -> Error {
        self.target.about(e.during("publish").on_key(&self.topic))
    }
}

/// Connects, retrying until the deadline or an interrupt. The circuit breaker limits the retry
/// rate.
pub(super) fn dial(
    target: &Target,
    client_name: &str,
    connect_timeout: Duration,
    interrupt: Option<&Arc<Interrupt>>,
    by: Deadline,
) -> Result<Connection> {
    loop {
        let wait = by.left().min(connect_timeout);
        match Connection::dial(target, client_name, interrupt, wait) {
            Err(e) if e.is_retryable() && !by.left().is_zero() => {}
            done => return done,
        }
    }
}

/// Encodes the headers with the attempt limit first, so that it overrides a user header of the same
/// name.
fn pack_with_cap(out: &mut Vec<u8>, m: &Outgoing<'_>, attempts: u32) -> Result<()> {
    let mut room = [0; ATTEMPTS_MAX];
    let cap = wire::max_attempts(attempts, &mut room);
    wire::pack(out, [cap].into_iter().chain(m.headers.iter().copied()))
}
