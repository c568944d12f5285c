//! The interface through which the lane loop reads a stream, after a position or as a member of a consumer group.

use super::{
    batch::FetchedBatch,
    control::{Control, Step},
    dispatcher::Dispatcher,
    fetcher::Fetcher,
    io::LaneIo,
    tracker::Tracker,
};
use crate::{error::Result, metrics::LaneState, wire::StreamId};

/// Decides what a lane reads next. Its [`Tracker`] commits the messages.
pub(crate) trait Reader {
    fn tracker(&mut self) -> &mut impl Tracker;

    /// Blocks until more messages can be processed. `takes_batches` describes the lane's handler.
    fn wait_for_capacity(&mut self, _: &mut LaneIo, _: &Control, _takes_batches: bool) -> Step {
        Ok(())
    }

    /// Sends pending commits and the next read, in one write where possible. Blocks for the duration of the read.
    fn fetch(
        &mut self,
        fetcher: &mut Fetcher,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Result<Fetched>;

    /// Returns `true` if [`deliver_replay`](Self::deliver_replay) should replace the next read.
    fn has_replays(&self) -> bool {
        false
    }

    /// Searches for a replayed dead letter of this lane, and delivers it. No read may be outstanding.
    fn deliver_replay(
        &mut self,
        _: &mut Dispatcher,
        _: &mut LaneIo,
        _: &mut FetchedBatch,
        _: &Control,
    ) -> Step {
        Ok(())
    }

    /// Passes the batch to the worker pool. Returns `false` if the lane must deliver it itself.
    fn offer_to_workers(&mut self, _: &mut LaneIo, _: &FetchedBatch, _: &Control) -> Step<bool> {
        Ok(false)
    }

    fn on_event(
        &mut self,
        fetcher: &mut Fetcher,
        batch: &mut FetchedBatch,
        control: &Control,
        event: LaneEvent,
    );

    /// Returns the state to report after a failed fetch, if it does not follow from the error.
    fn fetch_error_state(&self) -> Option<LaneState>;
}

/// The result of [`Reader::fetch`].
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
    /// The lane is about to block in a pause, between two batches.
    Paused,
    /// A reset is pending. The reader must clear the signal.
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
