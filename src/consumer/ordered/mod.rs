//! Ordered delivery: positions, their storage, resets and gap detection.

mod acquire;
mod commit_scripts;
mod flusher;
mod gap;
mod gap_detector;
mod poison_detector;
mod positions;
mod resets;
mod start;
mod store;

pub use self::gap::{Gap, GapCause};
pub(crate) use self::{
    commit_scripts::PositionCommit,
    flusher::{FLUSH, FlushSchedule, FlushState, Flusher},
    gap_detector::GapHook,
    poison_detector::PoisonConfig,
    positions::PositionTracker,
    resets::{RESET, Resets},
    start::{StartContext, StartPoint, extend, resolve},
    store::{CommittedPosition, DeadLetterRequest, KNOWN_PARTITIONS_FIELD, PositionStore},
};
