//! The rule for messages that may crash the process or hang their handler (`max_deliveries`).
//!
//! A delivery is counted in Redis before the handler call, so a crash leaves it *unfinished*. The first two crashes count
//! for all messages that were read, so one crash costs no request per message. From then on, each of them is
//! [counted](counting_threshold) only while its own call runs. After a crash in such a call, a message is a
//! [*suspect*](suspicion_threshold): its call has no other message, and waits for the calls of other suspects.
//!
//! A [`Tracker`] only loads and stores the counts.

use std::ops::Range;

use super::{
    delivery::Delivery,
    tracker::{CommitPoint, Tracker, Wait, retry},
};
use crate::{
    base::log,
    config::ResolvedSettings,
    consumer::lane::{
        context::LaneContext,
        gates::isolation::{Isolation, IsolationGuard},
        interruption::Step,
        read::batch::FetchedBatch,
    },
    error::{Error, ErrorKind},
    handler::Failure,
    net::{commands, scripts::write_despite_oom},
    wire::StreamId,
};

/// The number of crashes that count for a whole read, if `max_deliveries` allows it.
const SHARED_CRASHES: u32 = 2;

/// Returns the number of unfinished deliveries from which a message is a suspect. Its last delivery is always isolated.
pub(crate) fn suspicion_threshold(settings: &ResolvedSettings) -> u32 {
    let last = settings.max_deliveries.wrapping_sub(1); // 0 means no limit.

    // An ordered lane may not count the first crash, so the messages beside its poison message need one spare delivery.
    if last > SHARED_CRASHES + 1 {
        SHARED_CRASHES + 1
    } else {
        last.min(SHARED_CRASHES)
    }
}

/// Returns the number of unfinished deliveries from which each call of a message is counted, instead of its read.
pub(crate) fn counting_threshold(settings: &ResolvedSettings) -> u32 {
    match suspicion_threshold(settings) {
        // The limit leaves no delivery in which to find the running calls.
        threshold @ (0 | 1) => threshold,
        threshold => threshold - 1,
    }
}

/// What earlier crashes mean for a message. The numbers are its unfinished deliveries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Suspicion {
    None,
    /// Its call is counted.
    Counted,
    /// Its call is counted and isolated.
    Suspect(u32),
    /// It fails without a call.
    Refused(u32),
}

/// Applies the rule to the next message. `resumed` keeps an operator's permission for the retries of that message.
pub(super) fn assess(
    d: &mut Delivery<'_, impl Tracker>,
    resumed: &mut Option<StreamId>,
) -> Step<Suspicion> {
    let Some(unfinished) = d.tracker.unfinished(d.batch, d.next) else {
        return Ok(Suspicion::None);
    };
    d.stop_timer();
    let env = d.cx.control.env();
    if unfinished < suspicion_threshold(&env.settings) {
        return Ok(Suspicion::Counted);
    }

    let message = d.message_ref(d.next);
    if (1..=unfinished).contains(&env.settings.max_deliveries) && *resumed != Some(message.id) {
        if !d.request(&message.is_resumed(&env.keys.pauses))? {
            return Ok(Suspicion::Refused(unfinished));
        }

        // A crash must not leave the permission for the next start.
        d.check_signals()?;
        d.request(&commands::hdel(&env.keys.pauses, message.refusal_field()))?;
        *resumed = Some(message.id);
    }
    Ok(Suspicion::Suspect(unfinished))
}

/// Waits until no other suspect is running. Returns `None` if the wait times out.
#[cold]
pub(super) fn isolate(
    d: &mut Delivery<'_, impl Tracker>,
    unfinished: u32,
) -> Step<Option<IsolationGuard>> {
    loop {
        d.check_signals()?;
        match d.cx.control.resources().isolation.poll(unfinished) {
            Isolation::Acquired(guard) => return Ok(Some(guard)),
            Isolation::TimedOut => return Ok(None),
            Isolation::Waiting => {
                d.tracker.commit(&mut d.cx, CommitPoint::BeforeWait)?;
                d.wait(Wait::Suspect, |_| false)?;
            }
        }
    }
}

/// Counts the next call, and returns how many messages it may have. They all have had the same number of crashes.
#[cold]
pub(super) fn count_call(d: &mut Delivery<'_, impl Tracker>, max_messages: usize) -> usize {
    let first = d.tracker.unfinished(d.batch, d.next);
    let others = (d.next..d.batch.records().len()).take(max_messages).skip(1);
    let alike = others.take_while(|&index| d.tracker.unfinished(d.batch, index) == first);
    let len = 1 + alike.count();

    set_counted(d.tracker, &mut d.cx, d.batch, d.next..d.next + len, true);
    len
}

/// Undoes a [`count_call`] that returned `len`.
#[cold]
#[inline(never)]
pub(super) fn uncount_call(d: &mut Delivery<'_, impl Tracker>, len: usize) {
    set_counted(d.tracker, &mut d.cx, d.batch, d.next..d.next + len, false);
}

/// Counts or uncounts the delivery of the messages in `range`. A failure does not hold up the handler.
#[cold]
pub(crate) fn set_counted(
    tracker: &mut impl Tracker,
    cx: &mut LaneContext<'_>,
    batch: &FetchedBatch,
    range: Range<usize>,
    is_counted: bool,
) {
    let control = cx.control;
    cx.io.cancel_read();
    if control.is_worker() {
        cx.io.disconnect_if_closed();
    }

    // Even without a connection, the tracker must record that a call has ended.
    let connected = tracker.connect(cx);
    let stored = tracker.set_counted(cx, batch, range, is_counted);
    if let Err(e) = connected.and(stored) {
        log::debug!("cannot store a delivery count: {e} ({control})");
        cx.io.disconnect_if_broken(&e);
    }
}

/// Records that the next message is refused and holds its partition, so that an operator can resume it. Returns the
/// instructions for that, to append to the error.
pub(super) fn store_refusal(d: &mut Delivery<'_, impl Tracker>) -> Step<String> {
    let env = d.cx.control.env();
    let key = &env.keys.pauses;
    let message = d.message_ref(d.next);
    let write = [message.store_refusal(key).into_cmd()];
    retry(d.tracker, &mut d.cx, |_, cx| {
        write_despite_oom(
            cx.io.connection("deliver")?,
            key.as_bytes(),
            &write,
            env.timeout,
        )
    })?;

    let template = format!("resume {{T}} {{C}} --partition {}", message.partition);
    let resume = env
        .key_names
        .commands
        .build(&template, &env.topic, &env.name);
    Ok(format!(
        "; to allow one more call, run `{resume}` and restart with a fixed handler"
    ))
}

/// Builds the failure of a [refused](Suspicion::Refused) message.
pub(super) fn refusal(unfinished: u32, remedy: &str) -> Failure {
    let description = format!(
        "the message was delivered {unfinished} times without a result and may be crashing the \
         process; it is not delivered again (max_deliveries){remedy}"
    );
    Error::new(ErrorKind::Handler, "deliver", description).into()
}
