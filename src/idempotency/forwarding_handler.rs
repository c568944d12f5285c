//! Collects the outputs of a lane's consecutive calls, so that they share a request.

use std::{mem, sync::Arc};

use super::{
    forward_call::{Forward, MAX_BYTES, MAX_OUTPUTS},
    forwarder::Forwarder,
    outputs::Outputs,
};
use crate::{
    handler::{HandlerResult, MessageHandler},
    message::{Message, Unstored},
};

type HandleFn = dyn Fn(&Message<'_>, &mut Outputs) -> HandlerResult + Send + Sync;

/// The forwarding handler of one lane. Its calls only collect outputs, so [`Self::flush`] must follow them.
///
/// Lanes use it through this trait, so that a program without a forwarder links none of its code.
pub(crate) trait ForwardingHandler: MessageHandler {
    /// Returns whether there are outputs to send, and those of another call can join them.
    fn wants_more(&self) -> bool;

    /// Forwards the outputs of the calls so far, in order. Blocks for their requests.
    ///
    /// An error has the index of its call. The outputs of all earlier calls are then forwarded, and those of the later ones
    /// are discarded.
    fn flush(&mut self) -> Result<(), Unstored>;
}

struct Collector {
    forwarder: Forwarder,
    handle: Arc<HandleFn>,
    pending: Pending,
    /// The most calls before a flush. It is 1 after a failure and then doubles, because each failure repeats the calls
    /// that have followed it.
    max_calls: usize,
}

/// The calls since the last flush.
#[derive(Default)]
struct Pending {
    calls: usize,
    forwards: Vec<Forward<'static>>,
    /// The index of the call of each forward.
    indexes: Vec<usize>,
    outputs: usize,
    bytes: usize,
}

pub(crate) fn forwarding_handler(
    forwarder: Forwarder,
    handle: Arc<HandleFn>,
) -> Box<dyn ForwardingHandler> {
    Box::new(Collector {
        forwarder,
        handle,
        pending: Pending::default(),
        max_calls: usize::MAX,
    })
}

impl ForwardingHandler for Collector {
    fn wants_more(&self) -> bool {
        let pending = &self.pending;
        (1..MAX_OUTPUTS).contains(&pending.outputs)
            && pending.bytes < MAX_BYTES
            && pending.calls < self.max_calls
    }

    fn flush(&mut self) -> Result<(), Unstored> {
        let Pending {
            forwards, indexes, ..
        } = mem::take(&mut self.pending);
        // Each replay has its own call, because replays have another mark.
        debug_assert!(forwards.is_sorted_by(|a, b| a.source.position < b.source.position));
        let mut done = 0;
        let mut max = forwards.len();
        while done < forwards.len() {
            match self
                .forwarder
                .forward(&forwards[done..forwards.len().min(done + max)])
            {
                Ok(results) if results.is_empty() => max = 1, // Find the message that has caused the failure.
                Ok(results) => done += results.len(),
                Err(error) => {
                    self.max_calls = 1;
                    return Err(Unstored {
                        index: indexes[done],
                        error,
                    });
                }
            }
        }
        self.max_calls = self.max_calls.saturating_mul(2);
        Ok(())
    }
}

impl MessageHandler for Collector {
    fn handle(&mut self, message: &Message<'_>) -> HandlerResult {
        let forward = self.forwarder.collect(message, &*self.handle)?;
        let pending = &mut self.pending;
        if let Some(forward) = forward {
            pending.outputs += forward.records.len();
            pending.bytes += forward
                .records
                .iter()
                .map(|r| r.body().len())
                .sum::<usize>();
            pending.indexes.push(pending.calls);
            pending.forwards.push(forward);
        }
        pending.calls += 1;
        Ok(())
    }
}
