//! Holds a batch back until the replicas have it. Usually the wait that follows the read has already confirmed that.

use std::time::Duration;

use super::{
    control::Control, deliver::tracker::Tracker, fetcher::Fetcher, interruption::Step,
    read::batch::FetchedBatch, reader::Reader, signals::PAUSE,
};
use crate::{
    base::clock,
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
    reader: &mut impl Reader,
    fetcher: &mut Fetcher,
    batch: &mut FetchedBatch,
    control: &Control,
) -> Step {
    // Without `INFO`, only its entries can show that a new connection has reached the same server.
    if !matches!(fetcher.source(), Some(HistoryId::Known(_))) {
        control.spec().history.record_read(batch);
    }

    let started = clock::now();
    loop {
        if control.has_signal(PAUSE) {
            control.mark_recovered(); // Nothing would end the reported problem during the pause.
        }
        control.poll(|| reader.before_pause(&mut fetcher.io, control))?;

        let time = started.elapsed().clamp(FIRST_WAIT, MAX_STEP);
        let connected = reader.tracker().connect(&mut fetcher.io, control);
        let Err(e) = connected.and_then(|()| fetcher.wait_for_replicas(batch, time)) else {
            break;
        };
        if e.kind() != ErrorKind::NotDurable {
            control.back_off(&mut fetcher.io, &e, None);
            continue;
        }

        let confirmed = batch.index().prefix(fetcher.confirmed());
        if confirmed.entries > 0 {
            reader.shorten_batch(fetcher, batch, confirmed, control);
            break;
        }
        control.report_wait(&e);
        reader.before_pause(&mut fetcher.io, control);
    }

    control.mark_recovered();
    Ok(())
}
