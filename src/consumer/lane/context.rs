//! What every step of a lane or a worker receives.

use super::{control::Control, read::io::LaneIo};

/// The control and the connection of a lane, or of a worker while it runs for that lane.
pub(crate) struct LaneContext<'a> {
    pub(crate) control: &'a Control,
    pub(crate) io: &'a mut LaneIo,
}

impl LaneContext<'_> {
    #[inline(always)]
    pub(super) fn reborrow(&mut self) -> LaneContext<'_> {
        LaneContext {
            control: self.control,
            io: self.io,
        }
    }
}
