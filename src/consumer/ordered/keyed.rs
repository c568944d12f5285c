//! The mode with `concurrency`: workers call the handler, in order per key, and the position follows them.

use std::{ops::Range, sync::Arc, time::Duration};

use super::{core::Core, mode::Mode, workers::WindowSender};
use crate::{
    consumer::{
        lane::{
            Control, FailureReport, FetchResult, FetchedBatch, Interruption, LaneContext, LaneSpec,
            Step, WorkerPool,
        },
        partition::{CHECK_INTERVAL, ReadPosition},
        transactional::Transactions,
    },
    error::{Error, Result},
};

pub(crate) struct Keyed(WindowSender);

impl Keyed {
    pub(crate) fn new(pool: &Arc<WorkerPool>, spec: &LaneSpec, core: &mut Core) -> Self {
        Self(WindowSender::new(
            pool,
            spec,
            core.offsets.store(),
            &core.crashes,
        ))
    }
}

impl Mode for Keyed {
    fn open(&mut self, core: &mut Core, cx: &mut LaneContext<'_>) -> Result<()> {
        core.open(cx, false, |core, cx, mut processed| {
            if core.is_loaded.get() || core.offsets.has_kept_progress() {
                processed = cx
                    .control
                    .spec()
                    .partition
                    .processed
                    .lock()
                    .clone()
                    .unwrap_or_default();
            }
            self.0.open(cx, &core.offsets, processed)?;
            core.disown_mark(cx)
        })
    }

    fn workers(&self) -> Option<&WindowSender> {
        Some(&self.0)
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        None
    }

    fn follow_workers(&mut self, core: &mut Core, control: &Control) {
        if let Some(gap) = self.0.advance(control, &mut core.offsets) {
            core.session.gaps.report(control, &gap);
        }
    }

    fn check_capacity(&self, control: &Control) -> Step<Option<Duration>> {
        Ok((!self.0.has_room(control.settings())?).then_some(CHECK_INTERVAL))
    }

    fn prepare_read(
        &mut self,
        _: &mut Core,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
    ) -> Result<bool> {
        Ok(false)
    }

    fn follow_position(&mut self, _: &mut Core, _: &Control, _: bool) -> Result<()> {
        Ok(())
    }

    /// The lane follows its workers only between reads.
    fn max_block(&self) -> Duration {
        if self.0.is_empty() && !self.0.has_replays() {
            Duration::MAX
        } else {
            CHECK_INTERVAL
        }
    }

    fn on_fetched(
        &mut self,
        _: &mut Core,
        _: &LaneContext<'_>,
        _: &mut FetchedBatch,
        _: ReadPosition,
        fetched: FetchResult,
    ) -> FetchResult {
        fetched
    }

    /// The window is the look-ahead.
    fn end_fetch(&mut self, _: &mut Core, _: &Control) -> bool {
        false
    }

    fn on_fetch_error(&mut self, _: &Control, _: &Error) {}

    fn filter(&mut self, _: &Core, _: &Control, _: &mut FetchedBatch) {}

    fn on_failure(&mut self, _: &FetchedBatch, _: &FailureReport<'_>) {}

    fn on_progress(&mut self, _: usize) {}

    fn remove_obsolete(
        &mut self,
        _: &mut Core,
        _: &mut LaneContext<'_>,
        _: &mut FetchedBatch,
        _: Range<usize>,
    ) -> bool {
        false
    }

    fn end_batch(&mut self, _: &mut Core, _: &Control, _: &FetchedBatch) {}

    fn close(&mut self, _: &mut Core, control: &Control, _: &Interruption) {
        self.0.clear(control);
    }
}
