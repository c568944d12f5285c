//! The interface through which the lane loop reads a stream, after a position or as a member of a consumer group.

use super::{
    context::LaneContext,
    control::Control,
    deliver::{dispatcher::Dispatcher, tracker::Tracker},
    fetcher::Fetcher,
    interruption::{Interruption, Step},
    read::batch::FetchedBatch,
};
use crate::{
    error::{Error, Result},
    message::Prefix,
    metrics::LaneState,
    wire::StreamId,
};

/// Decides what a lane reads next, and who delivers it. Its [`Tracker`] commits the messages.
///
/// A source keeps all state that an [`Interruption`] invalidates in a *session*, which [`rebuild`](Self::rebuild)
/// replaces with an empty one. The next [`fetch`](Self::fetch) loads it from Redis, as when the lane starts.
///
/// No method has a default, so that a new source must answer each.
pub(crate) trait Source {
    fn tracker(&mut self) -> &mut impl Tracker;

    fn fetcher(&mut self) -> &mut Fetcher;

    /// Blocks until more messages can be processed. Returns `false` if it has done other work instead of that read.
    fn prepare(&mut self, cx: &mut LaneContext<'_>, dispatcher: &mut Dispatcher) -> Step<bool>;

    /// Sends pending commits and the next read, in one write where possible. Blocks for the duration of the read.
    fn fetch(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch) -> Result<Fetched>;

    /// Called after a failed fetch. Returns the state to report, if it does not follow from the error.
    fn on_fetch_error(&mut self, control: &Control, error: &Error) -> Option<LaneState>;

    /// Called as soon as entries were read. The lane can pause or be interrupted before it delivers them.
    fn on_read(&mut self, cx: &mut LaneContext<'_>, batch: &mut FetchedBatch);

    /// Keeps only the first entries of a batch after [`on_read`](Self::on_read). The others are read again.
    fn shorten_batch(&mut self, batch: &mut FetchedBatch, kept: Prefix);

    /// Delivers the batch with the lane's dispatcher, or passes it to the workers.
    fn deliver(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        dispatcher: &mut Dispatcher,
    ) -> Step;

    /// Called before the lane blocks between two batches: in a pause, or in a long wait for replicas.
    fn before_pause(&mut self, cx: &mut LaneContext<'_>);

    /// Ends the session: abandons the unprocessed messages, and makes the last writes that `cause` allows.
    fn close(&mut self, cx: &mut LaneContext<'_>, batch: &FetchedBatch, cause: &Interruption);

    /// Replaces the closed session. After a failover, the old and the new stream appear to agree up to `common`.
    fn rebuild(&mut self, cx: &LaneContext<'_>, batch: &FetchedBatch, common: Option<StreamId>);

    /// Makes the last writes of a lane that has exited after a failover. They are valid only after the [`rebuild`](Self::rebuild).
    fn close_rebuilt(&mut self, cx: &LaneContext<'_>, batch: &FetchedBatch);
}

/// The result of [`Source::fetch`].
#[derive(Clone, Copy)]
pub(crate) enum Fetched {
    /// Entries were read.
    Batch {
        /// Whether to send the next read before they are delivered.
        prefetch: bool,
    },
    Empty {
        /// Whether all earlier messages are processed.
        is_caught_up: bool,
        /// Whether the source has other work, so that the lane must not back off.
        is_busy: bool,
    },
}
