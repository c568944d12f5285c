//! Holds a batch back until the replicas have it. Usually the wait that follows the read has already confirmed that.

use std::time::Duration;

use super::{
    context::LaneContext, deliver::tracker::Tracker, interruption::Step, read::batch::FetchedBatch,
    source::Source,
};
use crate::{
    base::clock,
    consumer::partition::PAUSE,
    error::ErrorKind,
    net::{FIRST_WAIT, HistoryId},
};

/// The longest time between two checks of the signals, other than a stop. It fits the longest part of a wait.
const MAX_STEP: Duration = Duration::from_millis(3500);

/// Blocks until the replicas have every entry of `batch`. If they are slow and have its first entries, it is shortened
/// to those instead.
///
/// A failover interrupts the lane, which has then lost nothing, because nobody has acted on these entries.
#[cold]
pub(super) fn wait_for_replicas(
    source: &mut impl Source,
    cx: &mut LaneContext<'_>,
    batch: &mut FetchedBatch,
) -> Step {
    let control = cx.control;
    // Without `INFO`, only its entries can show that a new connection has reached the same server.
    if !matches!(source.fetcher().server(), Some(HistoryId::Known(_))) {
        control.history().record_read(batch.index(), batch.bytes());
    }

    let started = clock::now();
    loop {
        if control.has_signal(PAUSE) {
            control.report_recovery(); // Nothing would end the reported problem during the pause.
        }
        control.poll(|| source.before_pause(cx))?;

        let time = started.elapsed().clamp(FIRST_WAIT, MAX_STEP);
        let connected = source.tracker().connect(cx);
        let Err(e) =
            connected.and_then(|()| source.fetcher().wait_for_replicas(cx.io, batch, time))
        else {
            break;
        };
        if e.kind() != ErrorKind::NotDurable {
            control.back_off(cx.io, &e, None);
            continue;
        }

        let confirmed = batch.index().prefix(source.fetcher().confirmed());
        if confirmed.entries > 0 {
            source.shorten_batch(batch, confirmed);
            break;
        }
        control.report_wait(&e);
        source.before_pause(cx);
    }

    control.report_recovery();
    Ok(())
}
