//! Schedules and cancels delayed messages over an exclusive connection.

use std::{mem, slice, sync::Arc};

use super::{ExclusiveConnection, MAX_RETAINED_BYTES, error_of, requires_reconnect};
use crate::{
    error::{Outcome, Result},
    producer::{
        delayed::{DeliveryTime, ScheduleRequest, ScheduledMessage},
        encoder::Encoder,
        message::Record,
    },
    resp::Head,
    runtime::Deadline,
    scripts::with_eval_fallback,
};

impl ExclusiveConnection {
    /// Adds a message to its delay queue.
    pub(crate) fn delay(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let delayed = if self.config.trace.has_spans() {
            let config = Arc::clone(&self.config);
            let delay = || {
                self.follow_redirects(deadline, |exclusive| exclusive.try_delay(m, when, deadline))
            };
            config.with_span(slice::from_ref(m), delay, error_of)
        } else {
            self.follow_redirects(deadline, |exclusive| exclusive.try_delay(m, when, deadline))
        };
        self.mark_idle();
        delayed.inspect_err(|e| self.config.counts.count_failure(e))
    }

    fn try_delay(
        &mut self,
        m: &Record<'_>,
        when: DeliveryTime,
        deadline: Deadline,
    ) -> Result<ScheduledMessage> {
        let when = when.encode().map_err(|e| self.config.add_context(e))?;
        let mut encode_buffers = mem::take(&mut self.encode_buffers);
        let (entry, dedupe) = self.config.entry_with_dedupe(m, &mut encode_buffers)?;
        let encoder = self.ensure_ready(deadline)?;
        let partition = encoder.route(m, || encoder.next_partition())?;
        let request = ScheduleRequest {
            entry: &entry,
            dedupe,
            partition,
            when,
        };
        let mut scratch = mem::take(&mut self.item);
        let delayed = with_eval_fallback(|mode| {
            self.out.clear();
            encoder.encode_schedule(&mut self.out, &mut scratch, request, mode);
            self.round_trip(&encoder, partition, deadline, Encoder::parse_schedule_reply)
        });
        if scratch.capacity() <= MAX_RETAINED_BYTES {
            self.item = scratch;
        }
        self.encode_buffers = encode_buffers;
        delayed.inspect_err(|e| {
            if requires_reconnect(e) {
                self.disconnect();
            }
        })
    }

    /// Removes a message from its delay queue and returns whether it was present.
    pub(crate) fn cancel(
        &mut self,
        delayed: &ScheduledMessage,
        deadline: Deadline,
    ) -> Result<bool> {
        let cancelled = self.follow_redirects(deadline, |exclusive| {
            exclusive.try_cancel(delayed, deadline)
        });
        self.mark_idle();
        cancelled.map_err(|e| e.with_operation("cancel"))
    }

    fn try_cancel(&mut self, delayed: &ScheduledMessage, deadline: Deadline) -> Result<bool> {
        let encoder = self.ensure_ready(deadline)?;
        let partition = encoder.check_partition(delayed.partition())?;
        let cancelled = with_eval_fallback(|mode| {
            self.out.clear();
            encoder.encode_cancel(&mut self.out, delayed, mode);
            self.round_trip(&encoder, partition, deadline, Encoder::parse_cancel_reply)
        });
        cancelled.inspect_err(|e| {
            if requires_reconnect(e) {
                self.disconnect();
            }
        })
    }

    /// Sends the buffered command and parses its reply with `read`.
    fn round_trip<T>(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
        read: fn(&Encoder, Head, &[u8], u32) -> Result<T>,
    ) -> Result<T> {
        // Redis never executes a partially written command.
        self.send(deadline)
            .map_err(|e| encoder.add_context(e.with_outcome(Outcome::NotApplied), partition))?;
        let (head, text) = self
            .receive_raw(deadline)
            .map_err(|e| encoder.add_context(e.with_outcome(Outcome::Unknown), partition))?;
        read(encoder, head, text, partition)
    }
}
