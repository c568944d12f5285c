//! The mode of a transactional handler. Each commit writes the high-water mark, and the position follows it.

use std::{ops::Range, time::Duration};

use super::{core::Core, mode::Mode, workers::WindowSender};
use crate::{
    client::MAX_BRIEF_BLOCK,
    consumer::{
        lane::{
            Control, FailureReport, FetchResult, FetchedBatch, Interruption, LaneContext, Step,
        },
        partition::ReadPosition,
        transactional::Transactions,
    },
    error::{Error, ErrorKind, Result},
    net::signals::LOST,
};

pub(crate) struct Transactional(pub(crate) Transactions);

impl Mode for Transactional {
    fn open(&mut self, core: &mut Core, cx: &mut LaneContext<'_>) -> Result<()> {
        core.open(cx, true, |core, cx, _| {
            let marks = &mut self.0.marks;
            marks.claim(cx, &mut core.offsets)?;
            marks.transaction().map(drop) // Fails if the partition stops.
        })
    }

    fn workers(&self) -> Option<&WindowSender> {
        None
    }

    fn transactions(&mut self) -> Option<&mut Transactions> {
        Some(&mut self.0)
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

    fn follow_position(
        &mut self,
        core: &mut Core,
        control: &Control,
        is_rewound: bool,
    ) -> Result<()> {
        self.0.marks.follow(control, &core.offsets, is_rewound)
    }

    /// The mark is checked between reads, which keeps its connection open.
    fn max_block(&self) -> Duration {
        MAX_BRIEF_BLOCK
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

    fn on_fetch_error(&mut self, control: &Control, error: &Error) {
        // The mark's connection is probably silent too, and finding that out would take a second timeout.
        if error.kind() == ErrorKind::Timeout && self.0.marks.is_claimed() {
            self.0.marks.interrupt(control, error);
        }
    }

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

    fn close(&mut self, core: &mut Core, control: &Control, cause: &Interruption) {
        if matches!(cause, Interruption::Exit(_)) && !control.has_signal(LOST) {
            // Otherwise the next owner skips the same messages again.
            let _ = self.0.marks.follow(control, &core.offsets, false);
        }
        self.0.marks.release();
    }
}
