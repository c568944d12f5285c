//! Fills chunks and overlaps them, for a batch and for the buffered sender. Each of those decides on its own retries.

use std::ops::ControlFlow;

use super::{
    chunk::CHUNK_BYTES, encoder::Encoder, pipeline::Pipeline, send_result::RoutedResult,
    timeouts::Timeouts, topic_connection::TopicConnection,
};
use crate::{base::Deadline, error::Error, trace::OpenSpan};

/// Only a chunk with a large message exceeds this size. Its write can block for long, so earlier messages complete first.
const LARGE_CHUNK_BYTES: usize = 4 * CHUNK_BYTES;

/// Whether another message can follow in the chunk. The error has the partition of a message that cannot be sent.
pub(super) type Added = Result<ControlFlow<()>, (u32, Error)>;

/// The messages that are not completed yet. The first have a result, and the next are in the pipeline.
pub(super) trait ChunkSource {
    /// Under a backlog, this many chunks share one wait for durability.
    const CHUNKS_PER_WAIT: usize;

    fn parts(&mut self) -> (&mut Pipeline, &mut TopicConnection, &mut Vec<RoutedResult>);

    /// Returns the size of a message, if there is one at `index`. `is_ahead` is whether a chunk is in flight.
    fn size(&mut self, index: usize, is_ahead: bool) -> Option<usize>;

    /// Adds the message at `index` to the next chunk. Without a `deadline`, it breaks instead of blocking.
    fn add(&mut self, index: usize, encoder: &Encoder, deadline: Option<Deadline>) -> Added;

    /// Returns whether another chunk can be filled while one is in flight.
    fn has_backlog(&mut self) -> bool;

    /// Returns whether such a chunk may still be sent.
    fn may_continue(&self, encoder: &Encoder) -> bool;

    /// Called before a chunk is sent. Returns its time limits, and its span if it has one.
    fn start_chunk(
        &mut self,
        encoder: &Encoder,
        deadline: Deadline,
    ) -> (Timeouts, Option<OpenSpan>);

    /// Completes the messages that have a result, none of which needs a retry.
    fn complete_settled(&mut self);

    /// Fills the next chunk. Without a `deadline`, ends it before a message that would fail or block.
    #[inline(always)]
    fn fill(&mut self, encoder: &Encoder, deadline: Option<Deadline>) {
        let mut index = self.parts().0.len();
        while let Some(size) = self.size(index, deadline.is_none())
            && !self.parts().0.next.is_full(size)
        {
            match self.add(index, encoder, deadline) {
                Ok(ControlFlow::Continue(())) => {}
                Err((partition, e)) if deadline.is_some() => {
                    self.parts().0.next.push_rejected(partition, e);
                }
                Ok(ControlFlow::Break(())) | Err(_) => break,
            }
            index += 1;
        }
        self.parts().0.next.seal(encoder);
    }

    /// Sends the chunk that was filled, and further ones for as long as there is a backlog and all messages succeed. Renews
    /// `deadline` after each success.
    ///
    /// Leaves the results of the last attempt, and returns whether they are all successes.
    fn send_chunks(&mut self, encoder: &Encoder, deadline: &mut Deadline) -> bool {
        let is_valid = |source: &Self| !encoder.is_stale() && source.may_continue(encoder);
        let mut unconfirmed_chunks = 0;
        loop {
            unconfirmed_chunks += 1;
            let shares_wait = unconfirmed_chunks < Self::CHUNKS_PER_WAIT
                && self.parts().1.needs_wait()
                && self.has_backlog();

            let (timeouts, span) = self.start_chunk(encoder, *deadline);
            let (pipeline, connection, _) = self.parts();
            let in_flight = pipeline.send(connection, encoder, timeouts, !shares_wait);

            // After a failed write, buffered messages stay in the queue, where `reclaim` and `drop_oldest` can remove them.
            let is_written = connection.connection().is_ok();
            self.complete_settled();
            // Filling counts towards the timeout of the chunk in flight.
            if is_written && !deadline.is_short() && self.has_backlog() {
                self.fill(encoder, None);
            }

            let (pipeline, connection, _) = self.parts();
            let received = pipeline.receive(in_flight, connection, encoder);
            let has_next = pipeline.next.len() > 0;
            if shares_wait && received.is_stored && has_next && is_valid(self) {
                if let Some(span) = span {
                    span.end(None);
                }
                continue;
            }

            let (pipeline, connection, results) = self.parts();
            let has_succeeded = pipeline.finish(received, connection, encoder, results);
            if let Some(span) = span {
                let failed = results.iter().find_map(|routed| routed.result.error());
                span.end(failed.map(|e| e as _));
            }

            let is_large = pipeline.next.bytes() > LARGE_CHUNK_BYTES;
            if !has_succeeded || !has_next || !is_valid(self) {
                return has_succeeded;
            }
            if is_large {
                self.complete_settled();
            }
            unconfirmed_chunks = 0;
            *deadline = Deadline::after(deadline.timeout());
        }
    }
}
