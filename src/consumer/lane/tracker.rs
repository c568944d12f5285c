//! The interface between the lane loop and its commit strategy: positions or consumer group
//! acknowledgements.

use std::time::Duration;

use super::{
    config::LaneConfig,
    control::{Control, Step},
    dead_letter::{FailedMessage, StoredDeadLetter},
    fetcher::Fetcher,
};
use crate::{
    error::Result,
    handler::{Failure, NextAction},
    message::IndexEntry,
    metrics::LaneState,
    wire::StreamId,
};

/// Tracks and commits processed messages. Indexes refer to [`Fetcher::records`].
pub(crate) trait Tracker {
    /// Connects if needed, and then discards state that belongs to the previous connection.
    fn connect(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<()>;

    /// Blocks until more messages can be processed. `takes_batches` describes the lane's handler.
    fn wait_for_capacity(&mut self, _: &mut Fetcher, _: &Control, _takes_batches: bool) -> Step {
        Ok(())
    }

    /// Passes the fetched messages to the worker pool. Returns `false` if the lane must deliver them itself.
    fn offer_to_workers(&mut self, _: &mut Fetcher, _: &Control) -> Step<bool> {
        Ok(false)
    }

    /// Sends pending commits and the next read, in one write where possible. Blocks for the duration of the read.
    fn fetch(&mut self, fetcher: &mut Fetcher, control: &Control) -> Result<Fetched>;

    /// Returns `true` if [`admit`](Self::admit) must be called before the next delivery.
    fn needs_admission(&self) -> bool;

    /// If the message at `index` may have crashed the process repeatedly, returns its deliveries without a result.
    fn suspicion(&self, _: &Fetcher, _: &LaneConfig, _index: usize) -> Option<u32> {
        None
    }

    /// Counts the delivery of the message at `index` in Redis.
    fn admit(&mut self, fetcher: &mut Fetcher, control: &Control, index: usize) -> Step;

    /// Describes the handler call that starts with the message at `index`.
    fn delivery(&self, config: &LaneConfig, index: usize) -> Delivery;

    /// Records that a running batch handler has marked all messages up to `record` as done.
    fn mark_done(&mut self, record: &IndexEntry);

    /// Marks the messages before `end` as processed, in memory. The end of the batch includes filtered entries.
    fn mark_processed(&mut self, fetcher: &Fetcher, end: usize);

    /// Commits between two handler calls of one batch, if a commit is due.
    fn commit(&mut self, fetcher: &mut Fetcher, control: &Control) -> Step;

    /// Observes the error policy's decision for the `failed` messages, before it is applied.
    fn on_failure(&mut self, _failed: &[IndexEntry], _: &Failure, _: NextAction) {}

    /// Waits before an in-place retry.
    fn wait_for_retry(&mut self, control: &Control, delay: Duration) {
        control.sleep(delay);
    }

    /// Atomically commits a failed message and stores its dead letter or delayed retry. Retries until it succeeds or
    /// is interrupted. Returns the dead letter, if this lane stored one.
    fn reject(
        &mut self,
        fetcher: &mut Fetcher,
        control: &Control,
        message: &FailedMessage<'_>,
    ) -> Step<Option<StoredDeadLetter>>;

    fn on_event(&mut self, fetcher: &mut Fetcher, control: &Control, event: LaneEvent);

    /// Returns the state to report after a failed request, if it does not follow from the error.
    fn error_state(&self) -> Option<LaneState> {
        None
    }
}

/// The result of [`Tracker::fetch`].
#[derive(Clone, Copy)]
pub(crate) enum Fetched {
    /// Entries were read. With `prefetch`, the next read is sent before they are delivered.
    Batch { prefetch: bool },
    /// Nothing was read. With `caught_up`, this proves that the stream has no unread entries.
    Empty { caught_up: bool },
}

/// A change in a lane's activity.
#[derive(Clone, Copy)]
pub(crate) enum LaneEvent {
    /// The lane has started and has not read yet.
    Started,
    /// Fetched entries are about to be delivered.
    BatchStarted,
    /// All fetched entries are processed, except retries of partitions that are unavailable in this instance.
    BatchDone,
    /// A long retry delay begins, during which no handler runs.
    LongDelay,
    Paused,
    /// A reset is pending. The tracker must clear the signal.
    Reset,
    /// Fetched messages must be discarded, because another instance may process them.
    LeaseExpired,
    /// The server has changed, so fetched messages and uncommitted progress must be discarded. The old and the new
    /// stream appear to agree up to this ID.
    HistoryChanged(StreamId),
    /// The lane exits after losing its partition. Only the new owner may commit.
    Lost,
    /// The lane exits because of a stop request or its error policy.
    Stopped,
}

/// The size limit of a handler call and the history of its first message.
#[derive(Clone, Copy)]
pub(crate) struct Delivery {
    pub(crate) max_messages: usize,
    /// The partition that the messages were published to, if it can differ from the lane's.
    pub(crate) partition: Option<u32>,
    /// Added to the attempt number that the handler sees.
    pub(crate) attempt_offset: u32,
    /// Earlier deliveries that ended without a result.
    pub(crate) unfinished: u32,
    /// Out-of-order retries made by the error policy.
    pub(crate) retries: u32,
}

impl Delivery {
    /// A first delivery, with no size limit.
    pub(crate) const FIRST: Self = Self {
        max_messages: usize::MAX,
        partition: None,
        attempt_offset: 0,
        unfinished: 0,
        retries: 0,
    };
}

/// Checks the signals and the fence, and blocks while the lane is paused. Call after every wait.
pub(crate) fn poll_signals(
    tracker: &mut impl Tracker,
    fetcher: &mut Fetcher,
    control: &Control,
) -> Step {
    control.poll(|| tracker.on_event(fetcher, control, LaneEvent::Paused))
}

/// Repeats `request` until it succeeds or the lane is interrupted. Each attempt follows a fence check and has a
/// connection with no outstanding read.
pub(crate) fn retry<T: Tracker, R>(
    tracker: &mut T,
    fetcher: &mut Fetcher,
    control: &Control,
    mut request: impl FnMut(&mut T, &mut Fetcher) -> Result<R>,
) -> Step<R> {
    loop {
        poll_signals(tracker, fetcher, control)?;
        fetcher.cancel_read();
        let connected = tracker.connect(fetcher, control);
        match connected.and_then(|()| request(tracker, fetcher)) {
            Ok(reply) => return Ok(reply),
            Err(e) => control.back_off(fetcher, &e, tracker.error_state()),
        }
    }
}
