//! The mode of a live reader, which knows when it is loaded, and can start with the latest message per key.

use std::{ops::Range, time::Duration};

use super::{core::Core, mode::Mode, workers::WindowSender};
use crate::{
    base::log,
    consumer::{
        lane::{
            Control, FailureReport, FetchResult, FetchedBatch, Interruption, LaneContext, Step,
        },
        live::{LiveLane, LiveStep},
        partition::{INTERRUPTS, ReadPosition},
        positions::GapDetector,
        transactional::Transactions,
    },
    error::{Error, Result},
    handler::NextAction,
};

pub(crate) struct Live {
    /// Decides who calls the handler.
    pub(crate) inner: Box<dyn Mode>,
    pub(crate) load: LiveLane,
}

impl Mode for Live {
    fn open(&mut self, core: &mut Core, cx: &mut LaneContext<'_>) -> Result<()> {
        self.inner.open(core, cx)
    }

    fn workers(&self) -> Option<&WindowSender> {
        self.inner.workers()
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        None
    }

    fn follow_workers(&mut self, core: &mut Core, control: &Control) {
        self.inner.follow_workers(core, control);
        self.load.update(control, &core.offsets);
    }

    fn check_capacity(&self, control: &Control) -> Step<Option<Duration>> {
        let wait = self.inner.check_capacity(control)?;
        Ok(wait.map(|wait| self.load.workers_poll_interval().unwrap_or(wait)))
    }

    fn prepare_read(
        &mut self,
        core: &mut Core,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
    ) -> Result<bool> {
        self.load.update(cx.control, &core.offsets);
        if !self.load.has_step() || cx.io.is_outstanding() && !self.load.awaits_page(cx.io) {
            return Ok(false);
        }

        let step = self.load.step(cx, batch, &mut core.offsets)?;
        if matches!(step, LiveStep::ReadAfterSeek) {
            core.session.gaps = GapDetector::default();
        }
        self.load.update(cx.control, &core.offsets);
        Ok(matches!(step, LiveStep::DeliverPage))
    }

    fn follow_position(
        &mut self,
        core: &mut Core,
        control: &Control,
        is_rewound: bool,
    ) -> Result<()> {
        self.inner.follow_position(core, control, is_rewound)?;
        self.load.update(control, &core.offsets);
        Ok(())
    }

    fn max_block(&self) -> Duration {
        self.inner.max_block().min(self.load.max_block())
    }

    fn on_fetched(
        &mut self,
        core: &mut Core,
        cx: &LaneContext<'_>,
        batch: &mut FetchedBatch,
        from: ReadPosition,
        fetched: FetchResult,
    ) -> FetchResult {
        self.load.update(cx.control, &core.offsets); // The gaps of the check precede this read.

        // Without an ordinal, only a check can find that the next messages were trimmed.
        if from.ordinal.is_none() && self.load.is_reading_backlog() {
            core.session.gaps.check_with_next_read();
        }

        let is_truncated = !cx.io.is_connected();
        let cursor = &mut core.offsets.fetcher.cursor;
        self.load
            .on_read(fetched, cursor, is_truncated, batch, from)
    }

    fn end_fetch(&mut self, core: &mut Core, control: &Control) -> bool {
        self.load.update(control, &core.offsets);
        self.inner.end_fetch(core, control) && !self.load.has_step()
    }

    fn on_fetch_error(&mut self, _: &Control, error: &Error) {
        self.load.on_fetch_error(error);
    }

    fn filter(&mut self, core: &Core, control: &Control, batch: &mut FetchedBatch) {
        self.load
            .filter(batch, control, core.offsets.cursor().base());
    }

    fn on_failure(&mut self, batch: &FetchedBatch, report: &FailureReport<'_>) {
        if let Some(range) = report.unprocessed.clone() {
            let is_skipped = report.next == NextAction::Continue;
            self.load
                .on_unhandled(batch, range, report.failure, is_skipped);
        }
    }

    fn on_progress(&mut self, end: usize) {
        self.load.on_processed(end);
    }

    fn remove_obsolete(
        &mut self,
        core: &mut Core,
        cx: &mut LaneContext<'_>,
        batch: &mut FetchedBatch,
        range: Range<usize>,
    ) -> bool {
        let control = cx.control;
        if !core.session.has_page || range.is_empty() || control.has_signal(INTERRUPTS) {
            return false;
        }

        cx.io.cancel_read();
        let connected = core.connect(cx);
        let removed = connected.and_then(|()| self.load.remove_obsolete(cx, batch, range));

        // The next retry repeats the request.
        removed.unwrap_or_else(|e| {
            log::debug!("cannot check for a newer message: {e} ({control})");
            cx.io.disconnect_if_broken(&e);
            false
        })
    }

    fn end_batch(&mut self, core: &mut Core, control: &Control, batch: &FetchedBatch) {
        self.load.on_processed(usize::MAX);
        self.load.end_batch(batch);
        self.load.update(control, &core.offsets);
    }

    fn close(&mut self, core: &mut Core, control: &Control, cause: &Interruption) {
        self.inner.close(core, control, cause);
        self.load.close(cause);
    }
}
