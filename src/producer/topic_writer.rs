//! The blocking calls of a publisher that are not multiplexed: routing, chunking and redirects.

use std::{convert::identity, slice, sync::Arc};

use super::{
    context::{EncodeBuffers, PublishContext},
    dedupe::{self, PublishAck},
    delayed::{self, DeliveryTime, ScheduleRequest, ScheduledMessage},
    durability::not_durable,
    encoder::Encoder,
    pipeline::{Pipeline, ReplyKind, parse_ack},
    record::Record,
    topic_connection::{TopicConnection, release_if_large},
};
use crate::{
    error::{Error, Outcome, Result},
    net::{RedirectState, follow_redirects, is_redirect},
    runtime::Deadline,
    scripts::with_eval_fallback,
};

/// Publishes to one topic, for one caller at a time.
#[derive(Debug)]
pub(super) struct TopicWriter {
    pub(super) connection: TopicConnection,
    pipeline: Pipeline,
    encode_buffers: EncodeBuffers,
    /// Scratch buffer for delay queue items.
    item: Vec<u8>,
}

impl TopicWriter {
    pub(super) fn new(connection: TopicConnection) -> Self {
        Self {
            connection,
            pipeline: Pipeline::default(),
            encode_buffers: EncodeBuffers::default(),
            item: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn context(&self) -> &Arc<PublishContext> {
        self.connection.context()
    }

    pub(super) fn publish(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        if self.context().trace.has_spans() {
            let context = Arc::clone(self.context());
            return context.with_span(
                slice::from_ref(m),
                || self.publish_one(m, deadline),
                error_of,
            );
        }
        self.publish_one(m, deadline)
    }

    #[inline]
    fn publish_one(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let published = match self.try_publish(m, deadline) {
            Err(e) => self.retry_if_redirected(e, m, deadline),
            published => published,
        };
        self.end_call();
        published.inspect_err(|e| self.context().counts.count_failure(e))
    }

    fn try_publish(&mut self, m: &Record<'_>, deadline: Deadline) -> Result<PublishAck> {
        let (c, pipeline) = (&mut self.connection, &mut self.pipeline);
        let (entry, dedupe) = c.context().entry_with_dedupe(m, &mut self.encode_buffers)?;
        let encoder = c.ensure_ready(deadline)?;
        let partition = encoder.route(m, || encoder.next_partition())?;
        c.admit(&encoder, partition, deadline)?;
        encoder.debit(partition, m.size());
        let add_context = |e| encoder.add_context(e, partition);
        let ack = match dedupe {
            None => pipeline.run_one(
                c,
                deadline,
                add_context,
                |out| encoder.append(out, &entry, partition),
                |reply| parse_ack(&encoder, reply, partition, ReplyKind::Entry(1)),
            ),
            Some(dedupe) => with_eval_fallback(|mode| {
                pipeline.run_one(
                    c,
                    deadline,
                    add_context,
                    |out| dedupe::encode(&encoder, out, &entry, dedupe, partition, mode),
                    |reply| parse_ack(&encoder, reply, partition, ReplyKind::Deduplicated),
                )
            }),
        }?;
        c.context().trace.record_stored(partition, ack.id);
        c.confirm(ack.repeated.then_some(partition), deadline)
            .map_err(|e| not_durable(&e, &[ack.id], None))?;
        Ok(ack)
    }

    /// Adds a message to its delay queue.
    pub(super) fn schedule(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let context = Arc::clone(self.context());
        let attempt = || self.try_schedule(m, when, deadline);
        let schedule = || follow_redirects(&context.target, deadline, attempt);
        let scheduled = context.with_span(slice::from_ref(m), schedule, error_of);
        self.end_call();
        scheduled.inspect_err(|e| context.counts.count_failure(e))
    }

    fn try_schedule(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let (c, pipeline, item) = (&mut self.connection, &mut self.pipeline, &mut self.item);
        let when = when.encode().map_err(|e| c.context().add_context(e))?;
        let (entry, dedupe) = c.context().entry_with_dedupe(m, &mut self.encode_buffers)?;
        let encoder = c.ensure_ready(deadline)?;
        encoder.require_plain("delayed messages")?;
        let partition = encoder.route(m, || encoder.next_partition())?;
        c.admit_delayed(partition, m.size(), deadline)
            .map_err(|e| encoder.add_context(e, partition))?;
        let request = ScheduleRequest {
            entry: &entry,
            dedupe,
            partition,
            when,
        };
        let scheduled = with_eval_fallback(|mode| {
            pipeline.run_one(
                c,
                deadline,
                identity,
                |out| delayed::encode_schedule(&encoder, out, item, request, mode),
                |reply| {
                    delayed::parse_schedule_reply(
                        &encoder,
                        reply.head(),
                        reply.contents(),
                        partition,
                    )
                },
            )
        });
        release_if_large(item);
        let scheduled = scheduled.map_err(|e| encoder.add_context(e, partition))?;
        c.confirm(scheduled.repeated().then_some(partition), deadline)
            .map_err(|e| not_durable(&e, &[], Some(scheduled)))?;
        Ok(scheduled)
    }

    /// Removes a message from its delay queue and returns whether it was present.
    pub(super) fn cancel(
        &mut self,
        message: &ScheduledMessage,
        deadline: Deadline,
    ) -> Result<bool> {
        let context = Arc::clone(self.context());
        let attempt = || self.try_cancel(message, deadline);
        let cancelled = follow_redirects(&context.target, deadline, attempt);
        self.end_call();
        cancelled.map_err(|e| e.with_operation("cancel"))
    }

    fn try_cancel(&mut self, message: &ScheduledMessage, deadline: Deadline) -> Result<bool> {
        let (c, pipeline) = (&mut self.connection, &mut self.pipeline);
        let encoder = c.ensure_ready(deadline)?;
        let partition = encoder.check_partition(message.partition())?;
        let cancelled = with_eval_fallback(|mode| {
            pipeline.run_one(
                c,
                deadline,
                identity,
                |out| delayed::encode_cancel(&encoder, out, message, mode),
                |reply| delayed::parse_cancel_reply(&encoder, reply.head(), reply.contents()),
            )
        });
        let cancelled = cancelled.map_err(|e| encoder.add_context(e, partition))?;
        c.confirm((!cancelled).then_some(partition), deadline)
            .map_err(|e| not_durable(&e, &[], None))?;
        Ok(cancelled)
    }

    /// Publishes messages in one pipeline and appends one result for each to `results`.
    pub(super) fn publish_batch<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        if self.context().trace.has_spans() {
            let (context, first) = (Arc::clone(self.context()), results.len());
            let publish = || {
                self.publish_all(messages, deadline, results);
                results[first..]
                    .iter()
                    .find_map(|r| r.as_ref().err())
                    .cloned()
            };
            context.with_span(messages, publish, Option::clone);
        } else {
            self.publish_all(messages, deadline, results);
        }
    }

    fn publish_all<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        let first = results.len();
        self.publish_chunks(messages, deadline, results);
        self.retry_redirected(messages, deadline, &mut results[first..]);
        self.end_call();
        for e in results[first..].iter().filter_map(|r| r.as_ref().err()) {
            self.context().counts.count_failure(e);
        }
    }

    /// Republishes a message if `e` is a cluster redirect.
    #[cold]
    pub(super) fn retry_if_redirected<R: From<PublishAck>>(
        &mut self,
        e: Error,
        m: &Record<'_>,
        deadline: Deadline,
    ) -> Result<R> {
        let mut result = [Err(e)];
        self.retry_redirected(slice::from_ref(m), deadline, &mut result);
        let [result] = result;
        result
    }

    /// Republishes redirected messages in order.
    fn retry_redirected<R: From<PublishAck>>(
        &mut self,
        messages: &[Record<'_>],
        deadline: Deadline,
        results: &mut [Result<R>],
    ) {
        let mut redirects = RedirectState::default();
        loop {
            let retries = retryable_redirects(results);
            let Some(first) = retries.first() else {
                return;
            };
            let rejection = error_of(&results[*first]);
            if let Some(e) =
                rejection.and_then(|e| redirects.on_error(e, &self.context().target, deadline))
            {
                results[*first] = Err(e);
                return;
            }
            let messages: Vec<_> = retries.iter().map(|i| messages[*i].clone()).collect();
            let mut done = Vec::with_capacity(retries.len());
            self.publish_chunks(&messages, deadline, &mut done);
            // Keep the redirect error, which is more informative than a timeout.
            let is_late = |e: &Error| {
                e.outcome() == Outcome::NotApplied
                    && !is_redirect(e)
                    && deadline.remaining().is_zero()
            };
            for (i, result) in retries.into_iter().zip(done) {
                if !result.as_ref().is_err_and(is_late) {
                    results[i] = result;
                }
            }
        }
    }

    /// Appends one result per message. After a connection error, the remaining messages fail unsent.
    fn publish_chunks<R: From<PublishAck>>(
        &mut self,
        mut rest: &[Record<'_>],
        mut deadline: Deadline,
        results: &mut Vec<Result<R>>,
    ) {
        self.pipeline.begin_batch();
        while !rest.is_empty() {
            let sent = self.connection.ensure_ready(deadline).and_then(|encoder| {
                rest = &rest[self.fill_pipeline(&encoder, rest, deadline)..];
                (self.pipeline).run(&mut self.connection, &encoder, &mut deadline, results)
            });
            let (c, pipeline) = (&mut self.connection, &mut self.pipeline);
            if let Err(e) = sent {
                c.disconnect();
                pipeline.confirm(c, deadline, results);
                let e = c.context().add_context(e).with_outcome(Outcome::NotApplied);
                return results.extend(rest.iter().map(|_| Err(e.clone())));
            }
            if rest.is_empty() || pipeline.must_reconnect() {
                pipeline.confirm(c, deadline, results);
            }
            deadline = Deadline::after(c.context().timeout);
        }
    }

    /// Encodes as many messages as fit into one chunk, and returns their number.
    fn fill_pipeline(
        &mut self,
        encoder: &Encoder,
        messages: &[Record<'_>],
        deadline: Deadline,
    ) -> usize {
        let (context, pipeline) = (encoder.context(), &mut self.pipeline);
        pipeline.begin(encoder);
        for m in messages {
            if pipeline.is_full(m.size()) {
                break;
            }
            let pushed = encoder.route(m, || encoder.next_partition()).and_then(|p| {
                let (entry, dedupe) = context.entry_with_dedupe(m, &mut self.encode_buffers)?;
                pipeline.admit(&mut self.connection, encoder, p, deadline)?;
                pipeline.push(encoder, p, &entry, dedupe);
                Ok(())
            });
            if let Err(e) = pushed {
                pipeline.push_rejected(0, e);
            }
        }
        pipeline.len()
    }

    #[inline]
    fn end_call(&mut self) {
        self.connection.mark_idle();
        self.pipeline.shrink();
    }
}

/// Returns the indexes of redirected messages that can be retried without reordering.
fn retryable_redirects<R>(results: &[Result<R>]) -> Vec<usize> {
    // A single message waits for its cluster node. A batch does not, because it serves other nodes too.
    let waits_for_node = |e: &Error| {
        results.len() == 1
            && e.is_node_failure()
            && e.is_retryable()
            && e.outcome() == Outcome::NotApplied
    };
    let refused = |i: &usize| {
        results[*i]
            .as_ref()
            .is_err_and(|e| is_redirect(e) || waits_for_node(e))
    };
    let Some(first) = (0..results.len()).find(refused) else {
        return Vec::new();
    };
    let may_be_stored = |r: &Result<R>| match r {
        Ok(_) => true,
        Err(e) => e.outcome() != Outcome::NotApplied,
    };
    let last = results.iter().rposition(may_be_stored);
    // After a partition moves, its old node rejects all later messages too. Other errors are safe
    // to retry only if no later message may have been stored.
    let keeps_order = |i: &usize| match &results[*i] {
        Err(e) if last > Some(*i) => matches!(e.server_code(), Some("MOVED" | "ASK" | "READONLY")),
        _ => true,
    };
    let refused = (first..results.len()).filter(refused);
    refused.filter(keeps_order).collect()
}

pub(crate) fn error_of<T>(result: &Result<T>) -> Option<Error> {
    result.as_ref().err().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn redirect_retries_preserve_order() {
        let of = |text: &str| match text {
            "" => Ok(()),
            "lost" => {
                Err(Error::new(ErrorKind::Io, "publish", "lost").with_outcome(Outcome::Unknown))
            }
            rejection => Err(Error::server("publish", rejection.as_bytes())),
        };
        for (results, retries) in [
            (&["", "", ""][..], &[][..]),
            (&["TRYAGAIN"], &[0]),
            (&["OOM"], &[]),
            // Only one of the partitions has moved.
            (&["MOVED 7 a:1", "", "MOVED 7 a:1", ""], &[0, 2]),
            (&["", "ASK 7 a:1", "ASK 7 a:1"], &[1, 2]),
            // A retry could land after a later message.
            (&["TRYAGAIN", "", "TRYAGAIN", "OOM", "CLUSTERDOWN"], &[2, 4]),
            (&["CLUSTERDOWN", "TRYAGAIN", "lost"], &[]),
        ] {
            let given: Vec<_> = results.iter().map(|text| of(text)).collect();
            assert_eq!(retryable_redirects(&given), retries, "{results:?}");
        }
    }
}
