//! A worker's side of the window.

use std::{ops::Range, sync::Arc, time::Duration};

use super::{look_ahead::MessageHandle, shared::Shared};
use crate::{
    base::{clock, lock::Mutex},
    config::ResolvedSettings,
    consumer::{
        lane::{
            CallPlan, CommitPoint, Control, Dispatcher, FailedMessage, FailureReport, FetchedBatch,
            Interruption, LaneContext, LaneWork, PooledLane, RETRY_DELAY, RetryState, Step,
            StoredDeadLetter, Tracker, Transactor, Wait, connect,
        },
        ordered::replays::{self, ReplayLane},
        positions::{
            CrashCounts, PositionCommit, PositionStore, commit_error, wait_for_dead_letter,
        },
        transactional::Transactions,
    },
    error::Result,
    message::IndexEntry,
    metrics::LaneState,
    wire::StreamId,
};

/// Spreads the retries of dead letters that do not fit, so that each waiting message adds up to this delay.
const DEAD_LETTER_SPACING_MS: u64 = 5;

/// Each run delivers one message once.
pub(super) struct KeyedWork {
    shared: Arc<Mutex<Shared>>,
    store: PositionStore,
    crashes: CrashCounts,
    /// The message that is being delivered.
    taken: Option<MessageHandle>,
    is_processed: bool,
}

impl LaneWork for KeyedWork {
    fn run(
        &mut self,
        lane: &Arc<PooledLane>,
        dispatcher: &mut Dispatcher,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) {
        let control = cx.control;
        let Some((message, replay, mut retry)) = self.take(lane, batch, control) else {
            return;
        };

        self.taken = Some(message);
        self.is_processed = false;
        let result = match replay {
            None => dispatcher.resume(&mut retry, self, cx, batch),
            Some(entry) => replays::deliver(self, entry, &mut retry, dispatcher, cx, batch)
                .inspect(|()| self.is_processed = true),
        };

        let has_expired = matches!(result, Err(Interruption::LeaseExpired));
        let is_trimmed = matches!(result, Err(Interruption::Dropped));
        let mut retry_delay = None;
        match result {
            Err(Interruption::RetryAfter(delay)) => retry_delay = Some(delay),
            Err(Interruption::Exit(exit)) => lane.stop(exit),
            _ => {}
        }

        let stats = control.stats();
        let mut shared = self.shared.lock();
        self.taken = None;
        shared.has_expired |= has_expired;
        if is_trimmed {
            shared.add_trimmed(control.spec(), batch.records()[0].id);
            self.is_processed = true;
        }
        if self.is_processed {
            shared.messages.finish(message);
            shared.set_blocked(message, None);
        } else if let Some(delay) = retry_delay {
            let blocked_since = retry.blocked_since;
            shared
                .messages
                .put_back(message, retry, clock::after(delay));
            let is_blocked = stats.state() == LaneState::Blocked;
            shared.set_blocked(message, is_blocked.then_some(stats));
            if let Some(since) = blocked_since {
                shared.backdate_block(message, since);
            }
        } else {
            // A worker abandons its message if the lane's server is unreachable.
            let delay = if control.has_stale_ids() {
                RETRY_DELAY
            } else {
                Duration::ZERO
            };
            shared
                .messages
                .put_back(message, retry, clock::after(delay));
        }

        shared.offer(lane, control);
        drop(shared);
        stats.set_state(LaneState::Running, "");
        stats.set_failed_calls(0);

        if self.is_processed || has_expired {
            control.spec().interrupt.wake();
        }
    }
}

impl KeyedWork {
    pub(super) fn new(
        shared: &Arc<Mutex<Shared>>,
        store: &PositionStore,
        crashes: &CrashCounts,
    ) -> Self {
        Self {
            shared: Arc::clone(shared),
            store: store.clone(),
            crashes: crashes.clone(),
            taken: None,
            is_processed: false,
        }
    }

    /// Loads the next message into `batch`. Also returns its ID in the retry stream, if it is a replay.
    fn take(
        &self,
        lane: &Arc<PooledLane>,
        batch: &mut FetchedBatch,
        control: &Control,
    ) -> Option<(MessageHandle, Option<StreamId>, RetryState)> {
        let mut shared = self.shared.lock();
        let mut next = None;
        if shared.may_dispatch(control)
            && let Some((message, taken)) = shared.messages.take(clock::now())
        {
            batch.copy_reply(taken.bytes);
            batch.load_records(&[taken.record]);
            // The lane clears the window before it starts a new generation.
            control.set_worker_generation(control.history().generation());
            next = Some((message, taken.replay, taken.retry));
        }

        shared.offer(lane, control);
        next
    }

    /// Returns the delay before a dead letter that did not fit is stored again.
    fn dead_letter_delay(&self) -> Duration {
        let spread = DEAD_LETTER_SPACING_MS * self.shared.lock().blocked.len() as u64;
        RETRY_DELAY + Duration::from_millis(fastrand::u64(..=spread))
    }
}

impl ReplayLane for KeyedWork {
    fn store(&mut self) -> &PositionStore {
        &self.store
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        None
    }
}

impl Drop for KeyedWork {
    fn drop(&mut self) {
        // The worker has panicked outside the handler.
        if let Some(message) = self.taken {
            let retry = RetryState::default();
            let at = clock::after(RETRY_DELAY);
            self.shared.lock().messages.put_back(message, retry, at);
        }
    }
}

impl Tracker for KeyedWork {
    fn connect(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        connect(cx).map(drop)
    }

    fn unfinished(&self, batch: &FetchedBatch, index: usize) -> Option<u32> {
        self.crashes.counted(batch.records()[index].id)
    }

    fn set_counted(
        &mut self,
        cx: &mut LaneContext<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        is_counted: bool,
    ) -> Result<()> {
        let records = &batch.records()[range];
        self.crashes.count_call(cx, records, is_counted)
    }

    fn plan_call(&self, _: &ResolvedSettings, _: usize) -> CallPlan {
        CallPlan::FIRST
    }

    fn reports_trimmed(&self) -> bool {
        true
    }

    fn record_done(&mut self, _: &IndexEntry) {
        self.is_processed = true;
    }

    fn record_processed(&mut self, _: &FetchedBatch, end: usize) {
        self.is_processed |= end > 0;
    }

    /// The lane commits.
    fn commit(&mut self, _: &mut LaneContext<'_>, _: CommitPoint) -> Step {
        Ok(())
    }

    /// A worker returns its message instead.
    fn on_pause(&mut self, _: &mut LaneContext<'_>) {}

    fn error_state(&self) -> Option<LaneState> {
        None
    }

    fn retry_id(&self, _: usize) -> Option<StreamId> {
        None
    }

    /// The lane waits for all calls before it abandons the window.
    fn has_dropped_messages(&self) -> bool {
        false
    }

    fn transactor(&mut self) -> Option<&mut dyn Transactor> {
        None
    }

    /// Only a reader of the latest messages observes failures, and it cannot have workers.
    fn on_failure(&mut self, _: &FetchedBatch, _: &FailureReport<'_>) {}

    fn remove_obsolete(
        &mut self,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
        _: Range<usize>,
    ) -> bool {
        false
    }

    /// Every message waits in the window.
    fn begin_wait(&mut self, _: &Control, wait: Wait) -> Step<Duration> {
        Err(Interruption::RetryAfter(match wait {
            Wait::Retry(_) | Wait::Suspect => wait.delay(),
            Wait::DeadLetter => self.dead_letter_delay(),
        }))
    }

    /// Stores the dead letter without a position, because earlier messages may be unprocessed.
    fn try_reject(
        &mut self,
        cx: &mut LaneContext<'_>,
        _: &FetchedBatch,
        message: &FailedMessage<'_>,
        _: bool,
    ) -> Result<Option<StoredDeadLetter>> {
        const OPERATION: &str = "store a dead letter";

        let control = cx.control;
        let store = &self.store;
        let unfinished = self.crashes.unfinished(message.record.id);
        let letter = message.dead_letter(control).after_crashes(unfinished);
        let timeout = control.env().reply_timeout();
        let stored = store.dead_letter(cx.io.connection(OPERATION)?, &letter, None, None, timeout);
        let stored = stored.and_then(|(result, stored)| match result {
            PositionCommit::NoLease | PositionCommit::NotOwner => {
                store.lease().mailbox().request_renewal();
                Err(commit_error(result))
            }
            PositionCommit::Stored => Ok(stored),
            _ => Err(commit_error(result)),
        });

        let key = store.dead_letters_key();
        let stored = stored.map_err(|e| control.error_at(key, e.with_operation(OPERATION)))?;
        wait_for_dead_letter(cx)?;
        Ok(stored)
    }
}
