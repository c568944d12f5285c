//! The mode in which the lane calls the handler, and the position is the only progress.

use std::{ops::Range, time::Duration};

use super::{core::Core, mode::Mode, workers::WindowSender};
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

pub(crate) struct Plain;

impl Mode for Plain {
    fn open(&mut self, core: &mut Core, cx: &mut LaneContext<'_>) -> Result<()> {
        core.open(cx, false, |core, cx, _| core.disown_mark(cx))
    }

    fn workers(&self) -> Option<&WindowSender> {
        None
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        None
    }

    fn follow_workers(&mut self, _: &mut Core, _: &Control) {}

    fn check_capacity(&self, _: &Control) -> Step<Option<Duration>> {
        Ok(None)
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

    fn max_block(&self) -> Duration {
        Duration::MAX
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

    fn end_fetch(&mut self, _: &mut Core, _: &Control) -> bool {
        true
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

    fn close(&mut self, _: &mut Core, _: &Control, _: &Interruption) {}
}
