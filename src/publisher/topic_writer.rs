//! The blocking calls of a publisher that are not multiplexed: routing, chunking, and resending until the deadline.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::ControlFlow::{Break, Continue},
    slice,
    sync::Arc,
};

use super::{
    call_slots::CallSlot,
    chunk_source::{Added, ChunkSource},
    context::{EncodeBuffers, PublishContext},
    dedupe::PublishAck,
    encoder::Encoder,
    pipeline::Pipeline,
    record::Record,
    recovery::resolve,
    send_result::{RoutedResult, SendResult, merge_errors},
    timeouts::Timeouts,
    topic_connection::TopicConnection,
};
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{RedirectState, retry_until},
    trace::OpenSpan,
};

/// Publishes to one topic, for one caller at a time.
#[derive(Debug)]
pub(super) struct TopicWriter {
    pub(super) connection: TopicConnection,
    pub(super) pipeline: Pipeline,
    /// The partition and result of each message of the current chunk.
    results: Vec<RoutedResult>,
    /// The partitions in which a message of the current batch has failed, and the error for the later ones.
    blocked: BTreeMap<u32, Error>,
    /// The partitions whose server is refused for dedupe IDs, so that a batch does not check it for each message.
    without_dedupe: BTreeMap<u32, Error>,
    pub(super) encode_buffers: EncodeBuffers,
    /// Scratch buffer for delay queue items.
    pub(super) item: Vec<u8>,
}

impl CallSlot for TopicWriter {
    fn check_out(&mut self) {
        self.connection.check_out();
    }

    fn check_in(&mut self) {
        self.connection.check_in();
    }
}

impl TopicWriter {
    pub(super) fn new(connection: TopicConnection) -> Self {
        Self {
            connection,
            pipeline: Pipeline::default(),
            results: Vec::new(),
            blocked: BTreeMap::new(),
            without_dedupe: BTreeMap::new(),
            encode_buffers: EncodeBuffers::default(),
            item: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn context(&self) -> &Arc<PublishContext> {
        self.connection.context()
    }

    pub(super) fn publish(
        &mut self,
        record: &Record<'_>,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        if self.context().trace.has_spans() {
            let context = Arc::clone(self.context());
            return context.with_span(
                slice::from_ref(record),
                || self.publish_one(record, deadline),
                error_of,
            );
        }
        self.publish_one(record, deadline)
    }

    #[inline]
    fn publish_one(&mut self, record: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let published = match self.try_publish(record, deadline) {
            Ok(RoutedResult {
                result: SendResult::Stored(ack),
                ..
            }) => Ok(ack),
            Ok(failed) => self.recover_one(failed, record, deadline),
            Err(e) => self.recover_one(RoutedResult::unsent(0, e), record, deadline),
        };
        self.connection.mark_idle();
        published.inspect_err(|e| self.context().counts.count_failure(e))
    }

    /// Makes the first attempt. An error means that nothing was sent.
    #[inline]
    fn try_publish(&mut self, record: &Record<'_>, deadline: Deadline) -> Result<RoutedResult> {
        let connection = &mut self.connection;
        let pipeline = &mut self.pipeline;
        let (entry, dedupe) = connection
            .context()
            .entry_with_dedupe(record, &mut self.encode_buffers)?;
        let encoder = connection.ensure_ready(deadline)?;
        let partition = encoder.route(record, || encoder.next_partition())?;
        if dedupe.is_some() {
            connection.check_dedupe(&encoder, partition, deadline)?;
        }
        encoder.admit(partition, deadline)?;

        pipeline.begin(&encoder);
        pipeline.next.push(&encoder, partition, &entry, dedupe);
        self.results.clear();
        self.run_pipeline(&encoder, deadline);
        Ok(self.results.swap_remove(0))
    }

    /// Continues a call whose first attempt has `failed`.
    #[cold]
    pub(super) fn recover_one(
        &mut self,
        failed: RoutedResult,
        record: &Record<'_>,
        deadline: Deadline,
    ) -> Result<PublishAck> {
        self.begin_batch();
        self.results.push(failed);
        self.recover(slice::from_ref(record), deadline);
        self.connection.mark_idle();
        self.results.swap_remove(0).result.into_result()
    }

    /// Repeats an idempotent operation during an outage, until the deadline.
    #[inline]
    pub(super) fn repeat<T>(
        &mut self,
        deadline: Deadline,
        mut attempt: impl FnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let merge = |earlier, later| merge_errors(earlier, later, deadline);
        retry_until(deadline, Error::is_outage, merge, || attempt(self))
    }

    /// Publishes messages in order and appends one result for each to `results`.
    pub(super) fn publish_batch(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<PublishAck>>,
    ) {
        let context = self
            .context()
            .trace
            .has_spans()
            .then(|| Arc::clone(self.context()));
        let mut batch = Batch {
            writer: self,
            rest: messages,
            results,
        };
        if let Some(context) = context {
            context.with_span(messages, || batch.publish(deadline), Option::clone);
        } else {
            batch.publish(deadline);
        }
    }

    fn begin_batch(&mut self) {
        self.pipeline.begin_batch();
        self.results.clear(); // An earlier call may have panicked.
        self.blocked.clear();
        self.without_dedupe.clear();
    }

    /// See [`ChunkSource::add`].
    #[inline(always)]
    fn add(&mut self, encoder: &Encoder, record: &Record<'_>, deadline: Option<Deadline>) -> Added {
        let routed = encoder.route(record, || encoder.next_partition());
        let partition = routed.map_err(|e| (0, e))?;
        let reject = |e| (partition, e);
        if record.dedupe_marker().is_some() {
            let Some(deadline) = deadline else {
                return Ok(Break(()));
            };
            self.check_dedupe(encoder, partition, deadline)
                .map_err(reject)?;
        }

        let entry = encoder
            .context()
            .entry_with_dedupe(record, &mut self.encode_buffers);
        let (entry, dedupe) = entry.map_err(reject)?;
        if let Some(e) = self.blocked.get(&partition) {
            return Err(reject(e.clone()));
        }
        if !self
            .pipeline
            .admit(encoder, partition, deadline, None)
            .map_err(reject)?
        {
            return Ok(Break(()));
        }
        self.pipeline.next.push(encoder, partition, &entry, dedupe);
        Ok(Continue(()))
    }

    /// Fails if the partition's server would lose dedupe markers. A batch checks each partition at most once.
    #[inline(never)]
    fn check_dedupe(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
    ) -> Result<()> {
        let earlier = self.blocked.get(&partition);
        if let Some(e) = earlier.or(self.without_dedupe.get(&partition)) {
            return Err(e.clone());
        }

        let checked = self.connection.check_dedupe(encoder, partition, deadline);
        checked.inspect_err(|e| {
            // No message may overtake one that the caller can retry.
            let failed = if e.is_retryable() {
                &mut self.blocked
            } else {
                &mut self.without_dedupe
            };
            failed.insert(partition, e.clone());
        })
    }

    /// Sends the chunk and appends to `self.results`.
    fn run_pipeline(&mut self, encoder: &Encoder, deadline: Deadline) {
        let timeouts = Timeouts::of_call(self.pipeline.next.bytes(), deadline);
        self.pipeline
            .run(&mut self.connection, encoder, timeouts, &mut self.results);
    }

    /// Resolves and resends the messages of a chunk that an outage has affected, until the deadline.
    #[cold]
    fn recover(&mut self, chunk: &[Record<'_>], deadline: Deadline) {
        let mut results = mem::take(&mut self.results);
        let mut retries = RedirectState::default();
        let mut failed_sends = vec![0; chunk.len()];
        let mut is_first = !deadline.remaining().is_zero();
        while let Some(cause) = results.iter().find_map(|result| self.retry_cause(result)) {
            // The first retry after a lost connection is immediate.
            let is_immediate = is_first && cause.kind() == ErrorKind::Io;
            is_first = false;
            if !is_immediate {
                let may_retry = retries.back_off(cause, deadline);
                if !may_retry {
                    break;
                }
            }

            let encoder = match self.connection.ensure_ready(deadline) {
                Ok(encoder) => encoder,
                Err(e) => {
                    for routed in &mut results {
                        if self.retry_cause(routed).is_some() {
                            routed.result.set_error(&e);
                        }
                    }
                    continue;
                }
            };

            for routed in &mut results {
                routed.follow_server(|partition| self.connection.server(&encoder, partition));
            }
            let timeouts = || Timeouts::of_call(0, deadline);
            resolve(&mut self.connection, &encoder, &mut results, &timeouts);
            self.resend(&encoder, chunk, &mut results, &mut failed_sends, deadline);
        }
        self.results = results;
    }

    /// Resends the retryable messages whose partitions are not in doubt, and replaces their results.
    fn resend(
        &mut self,
        encoder: &Encoder,
        chunk: &[Record<'_>],
        results: &mut [RoutedResult],
        failed_sends: &mut [u32],
        deadline: Deadline,
    ) {
        self.pipeline.begin_retry();
        self.pipeline.begin(encoder);

        let in_doubt: BTreeSet<_> = results
            .iter()
            .filter(|routed| matches!(routed.result, SendResult::InDoubt(_)))
            .map(|routed| routed.partition)
            .collect();
        let mut resent = Vec::new();
        for (i, (routed, record)) in results.iter_mut().zip(chunk).enumerate() {
            // A keyless message is routed again, and must not join a partition that is in doubt either.
            let is_keyless = record.key.is_empty() && record.partition.is_none();
            if in_doubt.contains(&routed.partition) || is_keyless && !in_doubt.is_empty() {
                continue;
            }
            routed
                .result
                .limit_sends(record.size(), &mut failed_sends[i]);
            if self.retry_cause(routed).is_some() {
                if let Err((partition, e)) = self.add(encoder, record, Some(deadline)) {
                    self.pipeline.next.push_rejected(partition, e);
                }
                resent.push(i);
            }
        }

        self.run_pipeline(encoder, deadline);
        for (i, mut routed) in resent.into_iter().zip(self.results.drain(..)) {
            routed.result.follow(&results[i].result, deadline);
            results[i] = routed;
        }
    }

    /// Returns the error of a message if another attempt can end it.
    fn retry_cause<'a>(&self, routed: &'a RoutedResult) -> Option<&'a Error> {
        let RoutedResult { partition, result } = routed;
        result.error().filter(|e| match result {
            SendResult::Unsent(..) => e.is_outage() && !self.blocked.contains_key(partition),
            SendResult::InDoubt(_) => e.is_retryable(),
            SendResult::Stored(_) | SendResult::Undecided(_) => false,
        })
    }

    /// Keeps the later messages of the batch from overtaking those that the caller may retry. Returns their error
    /// if the outage affects all partitions.
    #[cold]
    fn block_failed_partitions(&mut self, encoder: &Encoder) -> Option<Error> {
        let mut outage = None;
        for RoutedResult { partition, result } in &self.results {
            let Some(cause) = result.error().filter(|e| e.is_retryable()) else {
                continue;
            };

            let e = self
                .blocked
                .entry(*partition)
                .or_insert_with(|| match result {
                    SendResult::Unsent(e, _) if e.outcome() == Outcome::NotApplied => e.clone(),
                    _ => encoder.add_context(not_sent_error(cause), *partition),
                });
            if !encoder.is_spread() && cause.is_outage() {
                outage.get_or_insert_with(|| e.clone());
            }
        }

        outage
    }
}

/// One call that publishes several messages.
struct Batch<'a, 'r> {
    writer: &'a mut TopicWriter,
    /// The messages that are not in `results` yet.
    rest: &'a [Record<'r>],
    results: &'a mut Vec<Result<PublishAck>>,
}

impl Batch<'_, '_> {
    /// Appends a result for each message, and returns the first error.
    fn publish(&mut self, deadline: Deadline) -> Option<Error> {
        let first = self.results.len();
        self.writer.begin_batch();
        if let Err(e) = self.send_all(deadline) {
            self.results
                .extend(self.rest.iter().map(|_| Err(e.clone())));
        }

        self.writer.connection.mark_idle();
        let errors = self.results[first..]
            .iter()
            .filter_map(|r| r.as_ref().err());
        errors
            .clone()
            .for_each(|e| self.writer.context().counts.count_failure(e));
        errors.clone().next().cloned()
    }

    /// An error applies to all remaining messages.
    fn send_all(&mut self, mut deadline: Deadline) -> Result<()> {
        let mut count = None;
        while !self.rest.is_empty() {
            let writer = &mut *self.writer;
            let encoder = writer.repeat(deadline, |w| w.connection.ensure_ready(deadline))?;

            // A key that has moved could overtake its message that the caller may retry.
            let has_grown = count
                .replace(encoder.partitions())
                .is_some_and(|n| n != encoder.partitions());
            if let Some(e) = writer.blocked.values().next().filter(|_| has_grown) {
                return Err(e.clone());
            }

            writer.pipeline.begin(&encoder);
            self.fill(&encoder, Some(deadline));
            let mut outage = None;
            if !self.send_chunks(&encoder, &mut deadline) {
                self.writer
                    .recover(&self.rest[..self.writer.results.len()], deadline);
                outage = self.writer.block_failed_partitions(&encoder);
            }

            self.complete_settled();
            outage.map_or(Ok(()), Err)?;
            deadline = Deadline::after(deadline.timeout());
        }
        Ok(())
    }
}

impl ChunkSource for Batch<'_, '_> {
    const CHUNKS_PER_WAIT: usize = 1;

    fn parts(&mut self) -> (&mut Pipeline, &mut TopicConnection, &mut Vec<RoutedResult>) {
        let writer = &mut *self.writer;
        (
            &mut writer.pipeline,
            &mut writer.connection,
            &mut writer.results,
        )
    }

    fn size(&mut self, index: usize, _: bool) -> Option<usize> {
        self.rest.get(index).map(Record::size)
    }

    #[inline(always)]
    fn add(&mut self, index: usize, encoder: &Encoder, deadline: Option<Deadline>) -> Added {
        self.writer.add(encoder, &self.rest[index], deadline)
    }

    fn has_backlog(&mut self) -> bool {
        self.writer.blocked.is_empty()
    }

    fn may_continue(&self, _: &Encoder) -> bool {
        true // A partition that has any room accepts the whole batch.
    }

    fn start_chunk(&mut self, _: &Encoder, deadline: Deadline) -> (Timeouts, Option<OpenSpan>) {
        let bytes = self.writer.pipeline.next.bytes_without_growth();
        (Timeouts::of_call(bytes, deadline), None)
    }

    fn complete_settled(&mut self) {
        self.rest = &self.rest[self.writer.results.len()..];
        let results = self.writer.results.drain(..);
        self.results
            .extend(results.map(|routed| routed.result.into_result()));
    }
}

/// Returns the error of a message that must not overtake an earlier one, whose outcome does not apply to it.
pub(crate) fn not_sent_error(earlier: &Error) -> Error {
    let message = "not sent, because an earlier message may not be stored";
    Error::new(ErrorKind::Io, "publish", message)
        .with_source(earlier.clone())
        .with_reason(format!("{message}: {}", earlier.reason()))
}

pub(crate) fn error_of<T>(result: &Result<T>) -> Option<Error> {
    result.as_ref().err().cloned()
}
