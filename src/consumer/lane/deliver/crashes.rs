//! The rule for messages that may crash the process or hang their handler (`max_deliveries`).
//!
//! A delivery is counted in Redis before the handler call, so a crash leaves it *unfinished*. All messages of a read
//! are counted together. From the [threshold](suspicion_threshold), a message is a *suspect*: it runs alone, and its
//! delivery is counted only while its own call runs. The threshold is below `max_deliveries`, so only a message that
//! has crashed alone can reach the limit.
//!
//! A [`Tracker`] only loads and stores the counts.

use std::time::Duration;

use super::tracker::{Tracker, poll_signals};
use crate::consumer::lane::{
    control::{Control, Step},
    read::{batch::FetchedBatch, io::LaneIo},
};
use crate::{
    base::log,
    config::ResolvedSettings,
    error::{Error, ErrorKind},
    handler::Failure,
    services::{ISOLATION_THRESHOLD, Isolation, IsolationGuard},
};

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Returns the number of unfinished deliveries from which a message is a suspect.
pub(crate) fn suspicion_threshold(settings: &ResolvedSettings) -> u32 {
    ISOLATION_THRESHOLD.min(settings.max_deliveries.wrapping_sub(1)) // 0 means no limit.
}

/// How a message may be delivered.
pub(crate) enum Admission {
    Together,
    /// The call has only this message, because a whole batch has just failed.
    Single,
    /// The message is a suspect. Holds the isolation lock, unless the wait for it timed out.
    Alone(Option<IsolationGuard>),
    /// The message had this many unfinished deliveries, and fails without a call.
    Refused(u32),
}

impl Admission {
    pub(crate) fn new(unfinished: u32, settings: &ResolvedSettings) -> Self {
        if (1..=unfinished).contains(&settings.max_deliveries) {
            Self::Refused(unfinished)
        } else if unfinished >= suspicion_threshold(settings) {
            Self::Alone(None)
        } else {
            Self::Together
        }
    }
}

/// Blocks until no other suspect is running. Returns `None` if the wait times out.
#[cold]
pub(crate) fn isolate(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    control: &Control,
    unfinished: u32,
) -> Step<Option<IsolationGuard>> {
    loop {
        match control.resources().isolation.poll(unfinished) {
            Isolation::Acquired(guard) => return Ok(Some(guard)),
            Isolation::TimedOut => return Ok(None),
            Isolation::Waiting => control.sleep(LOCK_POLL_INTERVAL),
        }
        poll_signals(tracker, io, control)?;
        control.leave_if_paused()?;
    }
}

/// Counts or uncounts the delivery of the message at `index`. A failure does not hold up the handler.
#[cold]
pub(crate) fn set_counted(
    tracker: &mut impl Tracker,
    io: &mut LaneIo,
    batch: &FetchedBatch,
    control: &Control,
    index: usize,
    is_counted: bool,
) {
    io.cancel_read();
    if control.is_worker() {
        io.disconnect_if_closed();
    }

    let stored = tracker
        .connect(io, control)
        .and_then(|()| tracker.set_counted(io, batch, control, index, is_counted));
    if let Err(e) = stored {
        log::debug!("cannot store a delivery count: {e} ({control})");
        io.disconnect_if_broken(&e);
    }
}

/// Builds the failure of a [refused](Admission::Refused) message.
#[cold]
pub(crate) fn refusal(unfinished: u32) -> Failure {
    let description = format!(
        "the message was delivered {unfinished} times without a result and may be crashing the \
         process; it is not delivered again (max_deliveries)"
    );
    Error::new(ErrorKind::Handler, "deliver", description).into()
}
