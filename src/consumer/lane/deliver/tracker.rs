//! The interface through which the dispatcher commits messages, as positions or as consumer group acknowledgements.

use std::{ops::Range, time::Duration};

use super::{
    dead_letter::{FailedMessage, StoredDeadLetter},
    joined::JoinPolicy,
};
use crate::{
    config::ResolvedSettings,
    consumer::lane::{
        context::LaneContext, control::Control, interruption::Step, outage::RETRY_DELAY,
        read::batch::FetchedBatch,
    },
    error::Result,
    handler::{Failure, HandlerResult, NextAction},
    message::IndexEntry,
    metrics::LaneState,
    state::TransactionBackend,
    wire::StreamId,
};

/// How often a suspect checks whether the call of another suspect has ended.
/// The check needs no request, so it can be frequent.
const SUSPECT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls a transactional handler for one message.
pub(crate) type TransactionCall<'a> =
    dyn FnMut(&IndexEntry, &mut dyn TransactionBackend) -> HandlerResult + 'a;

/// The committed messages of a transactional handler.
#[derive(Clone, Copy, Default)]
pub(crate) struct Transacted {
    pub(crate) messages: usize,
    /// How many of them were skipped or dead-lettered.
    pub(crate) failed: usize,
}

/// Tracks and commits processed messages. Indexes refer to [`FetchedBatch::records`].
///
/// No method has a default, so that a new way to consume does not compile until it has answered each rule.
pub(crate) trait Tracker {
    /// Connects if needed, and then discards state that belongs to the previous connection.
    fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()>;

    /// Returns the state to report after a failed request, if it does not follow from the error.
    fn error_state(&self) -> Option<LaneState>;

    /// Describes the handler call that starts with the message at `index`.
    fn plan_call(&self, settings: &ResolvedSettings, index: usize) -> CallPlan;

    /// Returns the entry of the message at `index` in a queue's retry stream, if it was read from there.
    fn retry_id(&self, index: usize) -> Option<StreamId>;

    /// Returns `true` if an unprocessed message of the batch no longer belongs to this instance.
    fn has_dropped_messages(&self) -> bool;

    /// Returns `true` if the messages are entries of the lane's stream, and the loss of one is reported after
    /// [`Interruption::Dropped`]. Otherwise a message without its external payload fails.
    ///
    /// [`Interruption::Dropped`]: crate::consumer::lane::Interruption::Dropped
    fn reports_trimmed(&self) -> bool;

    /// Returns the earlier deliveries of the message at `index` that ended without a result. Returns `None` if the
    /// call needs no [counting](super::crashes).
    fn unfinished(&self, batch: &FetchedBatch, index: usize) -> Option<u32>;

    /// Stores whether the current delivery of the messages in `range` is unfinished. There may be no connection.
    fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()>;

    /// Returns `None` if the start refuses a transactional handler in this mode.
    fn transactor(&mut self) -> Option<&mut dyn Transactor>;

    /// Records that a running batch handler is done with all messages up to `record`.
    fn record_done(&mut self, record: &IndexEntry);

    /// Records the messages before `end` as processed, in memory. The end of the batch includes filtered entries.
    fn record_processed(&mut self, batch: &FetchedBatch, end: usize);

    /// Commits within a batch, if a commit is due at this point.
    fn commit(&mut self, cx: &mut LaneContext<'_>, point: CommitPoint) -> Step;

    /// Called before the lane blocks in a pause.
    fn on_pause(&mut self, cx: &mut LaneContext<'_>);

    /// Observes the error policy's decision, before it is applied.
    fn on_failure(&mut self, batch: &FetchedBatch, report: &FailureReport<'_>);

    /// Returns how long the thread waits, or interrupts the delivery so that the message waits without a thread.
    fn begin_wait(&mut self, control: &Control, wait: Wait) -> Step<Duration>;

    /// Before a retry, removes those failed messages in `range` from the batch that the handler no longer needs. Returns
    /// `true` if there were any.
    fn remove_obsolete(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> bool;

    /// Makes one attempt to commit a failed message and to store its dead letter or delayed retry, atomically. Returns the
    /// dead letter, if this attempt stored one. `may_be_stored` is set if an earlier attempt has lost its reply.
    fn try_reject(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        message: &FailedMessage<'_>,
        may_be_stored: bool,
    ) -> Result<Option<StoredDeadLetter>>;
}

/// Commits the effects of a transactional handler.
pub(crate) trait Transactor {
    /// Calls the handler for the leading messages of `range`, and commits their effects. Returns their number, which can
    /// be 0, and the failure of the next message.
    fn transact(
        &mut self,
        range: Range<usize>,
        call: &mut TransactionCall<'_>,
        policy: &JoinPolicy<'_>,
    ) -> (Transacted, HandlerResult);

    /// Returns `true` if the lane's transaction has had so many conflicts that other lanes must wait for it.
    fn has_priority(&mut self) -> bool;
}

/// A point within a batch at which a tracker can commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CommitPoint {
    BetweenCalls,
    /// The next message waits, so no read will carry the commit of the earlier ones.
    BeforeWait,
}

/// Why the next message waits.
#[derive(Clone, Copy)]
pub(crate) enum Wait {
    /// For its retry in place, after this delay.
    Retry(Duration),
    /// For the call of another suspect.
    Suspect,
    /// For room in the dead letters.
    DeadLetter,
}

impl Wait {
    /// Returns the usual time until the message is tried again.
    pub(crate) fn delay(self) -> Duration {
        match self {
            Self::Retry(delay) => delay,
            Self::Suspect => SUSPECT_POLL_INTERVAL,
            Self::DeadLetter => RETRY_DELAY,
        }
    }
}

/// A failed call, and what follows it.
pub(crate) struct FailureReport<'a> {
    #[cfg_attr(not(feature = "testing"), allow(dead_code))]
    pub(crate) failed: &'a [IndexEntry],
    /// The indexes of those that stay unprocessed or are skipped, unless the call is split or has processed all. If they
    /// stay, only one of them may be the cause.
    pub(crate) unprocessed: Option<Range<usize>>,
    pub(crate) failure: &'a Failure,
    pub(crate) next: NextAction,
}

/// The size limit of a handler call and the delivery counts of its first message.
#[derive(Clone, Copy)]
pub(crate) struct CallPlan {
    pub(crate) max_messages: usize,
    /// The partition that the messages were published to, if it can differ from the lane's.
    pub(crate) partition: Option<u32>,
    /// Added to the attempt number that the handler sees.
    pub(crate) attempt_offset: u32,
    /// Out-of-order retries made by the error policy.
    pub(crate) retries: u32,
}

impl CallPlan {
    /// A first delivery, with no size limit.
    pub(crate) const FIRST: Self = Self {
        max_messages: usize::MAX,
        partition: None,
        attempt_offset: 0,
        retries: 0,
    };
}

/// Checks the signals and the fence, and blocks while the lane is paused. Call after every wait.
pub(crate) fn poll_signals(tracker: &mut impl Tracker, cx: &mut LaneContext<'_>) -> Step {
    cx.control.poll(|| tracker.on_pause(cx))
}

/// Repeats `request` until it succeeds or the lane is interrupted. Each attempt follows a fence check and has a
/// connection with no outstanding read.
pub(crate) fn retry<T: Tracker, R>(
    tracker: &mut T,
    cx: &mut LaneContext<'_>,

    mut request: impl FnMut(&mut T, &mut LaneContext<'_>) -> Result<R>,
) -> Step<R> {
    loop {
        poll_signals(tracker, cx)?;
        cx.io.cancel_read();
        if cx.control.is_worker() {
            cx.io.disconnect_if_closed(); // A worker may have been idle for longer than the server allows.
        }
        let connected = tracker.connect(cx);
        match connected.and_then(|()| request(tracker, cx)) {
            Ok(reply) => return Ok(reply),
            Err(e) => cx.control.back_off(cx.io, &e, tracker.error_state()),
        }
    }
}
