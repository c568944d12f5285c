//! The demo's handler, which records every message it receives.

use crossbeam_channel::Sender;
use indicatif::ProgressBar;
use streamlane::{HandlerResult, Message, StreamId, handler::MessageHandler};

use super::workload::{BATCH, MessageTag, PARTITIONS, Workload};
use crate::clock::now_ns;

/// The record of one handler call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerCall {
    pub(crate) id: StreamId,
    pub(crate) tag: MessageTag,
    pub(crate) sent_ns: u64,
    pub(crate) at_ns: u64,
}

/// The handler calls of one partition, in order.
pub(crate) type Log = Vec<HandlerCall>;

/// Records one lane's messages without locking, and sends the log when dropped.
#[derive(Debug)]
pub(crate) struct RecordingHandler {
    partition: u32,
    log: Log,
    to: Sender<(u32, Log)>,
    bar: ProgressBar,
}

impl RecordingHandler {
    /// Preallocates twice the expected size to avoid reallocating during the measurement.
    pub(super) fn new(
        partition: u32,
        workload: Workload,
        to: Sender<(u32, Log)>,
        bar: ProgressBar,
    ) -> Self {
        Self {
            partition,
            log: Vec::with_capacity(2 * workload.messages / PARTITIONS as usize),
            to,
            bar,
        }
    }
}

impl MessageHandler for RecordingHandler {
    fn handle(&mut self, m: &Message<'_>) -> HandlerResult {
        let at_ns = now_ns();
        let (tag, sent_ns) =
            MessageTag::read(m.key().as_bytes(), m.body()).unwrap_or((MessageTag::UNKNOWN, at_ns));
        self.log.push(HandlerCall {
            id: m.id(),
            tag,
            sent_ns,
            at_ns,
        });

        if self.log.len().is_multiple_of(BATCH) {
            self.bar.inc(BATCH as u64);
        }
        Ok(())
    }
}

impl Drop for RecordingHandler {
    fn drop(&mut self) {
        let log = std::mem::take(&mut self.log);
        // Sending fails only if the run was aborted.
        let _ = self.to.send((self.partition, log));
    }
}
