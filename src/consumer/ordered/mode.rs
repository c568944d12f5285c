//! What a mode adds to the [`Core`] of an ordered lane.

use std::{ops::Range, time::Duration};

use super::{core::Core, workers::WindowSender};
use crate::{
    consumer::{
        lane::{
            Control, FailureReport, FetchResult, FetchedBatch, Interruption, LaneContext, Step,
        },
        partition::ReadPosition,
        transactional::Transactions,
    },
    error::{Error, Result},
};

/// One way to consume in order. The methods are in the order of a lane's work.
///
/// None has a default, so that a new mode does not compile until it has answered each. A plain lane whose calls succeed
/// uses them only once per batch, so their dynamic dispatch costs little.
pub(crate) trait Mode {
    /// Starts a session, with [`Core::open`].
    fn open(&mut self, core: &mut Core, cx: &mut LaneContext<'_>) -> Result<()>;

    /// Returns the window through which workers receive the messages and replays. Without one, the lane delivers them.
    fn workers(&self) -> Option<&WindowSender>;

    /// Returns the transactions that commit the effects of the handler, if it has any.
    fn transactions(&mut self) -> Option<&mut Transactions>;

    /// Moves the position past the messages that the workers have processed.
    fn follow_workers(&mut self, core: &mut Core, control: &Control);

    /// Returns `None` if the lane may read. Otherwise it waits for up to that time, and calls this again.
    fn check_capacity(&self, control: &Control) -> Step<Option<Duration>>;

    /// Makes the requests that precede a read. Returns `true` if it has filled `batch` instead, which then moves no position.
    fn prepare_read(
        &mut self,
        core: &mut Core,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Result<bool>;

    /// Called before each read is received, and after a gap check with its own round trip. `is_rewound` is set if that
    /// check has moved the cursor back.
    fn follow_position(
        &mut self,
        core: &mut Core,
        control: &Control,
        is_rewound: bool,
    ) -> Result<()>;

    /// Returns how long the next read may block.
    fn max_block(&self) -> Duration;

    /// Called with the result of a read after `from`, before its entries are counted. Can shorten it.
    fn on_fetched(
        &mut self,
        core: &mut Core,
        cx: &LaneContext<'_>,
        batch: &mut FetchedBatch,
        from: ReadPosition,
        fetched: FetchResult,
    ) -> FetchResult;

    /// Called last in each fetch that has read, which can have revealed a gap. Returns `true` if the lane may read ahead.
    fn end_fetch(&mut self, core: &mut Core, control: &Control) -> bool;

    /// Called after a failed fetch.
    fn on_fetch_error(&mut self, control: &Control, error: &Error);

    /// Removes the messages of a read that the handler does not need.
    fn filter(&mut self, core: &Core, control: &Control, batch: &mut FetchedBatch);

    /// Observes a failure of a call on the lane's thread.
    fn on_failure(&mut self, batch: &FetchedBatch, report: &FailureReport<'_>);

    /// After a failure in the batch: called when the messages before the index `end` are processed or skipped.
    fn on_progress(&mut self, end: usize);

    /// See [`Tracker::remove_obsolete`](crate::consumer::lane::Tracker::remove_obsolete).
    fn remove_obsolete(
        &mut self,
        core: &mut Core,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> bool;

    /// Called when all messages of a batch are processed or passed to the workers.
    fn end_batch(&mut self, core: &mut Core, control: &Control, batch: &FetchedBatch);

    /// Ends the session, once no worker has a call. The core then makes its last writes.
    fn close(&mut self, core: &mut Core, control: &Control, cause: &Interruption);
}
