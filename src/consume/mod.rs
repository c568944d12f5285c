//! Lane internals: fetching, delivery and position commits.

mod acquire;
mod deliver;
mod deliveries;
mod extent;
mod fenced;
mod flusher;
mod gap;
mod lane;
mod park;
mod payloads;
mod permits;
mod positions;
mod progress;
mod reader;
mod register;
mod resets;
mod search;
mod seats;
mod sizing;
mod span;
mod start;
mod store;
mod stretch;
mod watch;

pub(crate) use deliver::{Classify, Handler, HandlerFactory};
pub(crate) use deliveries::PoisonConfig;
pub(crate) use extent::{StreamInfo, last_entry};
pub(crate) use flusher::{FLUSH, FlushSchedule, FlushState, Flusher};
pub use gap::{Gap, GapCause};
pub(crate) use lane::{
    Flow, INTERRUPTS, LOST, Lane, LaneConfig, LaneExit, LaneSpec, PAUSE, RETRIES,
};
pub(crate) use park::{BackoffFn, FailureHistory, RetryConfig, StoredDeadLetter};
pub(crate) use payloads::dead_letter_fields;
pub(crate) use permits::Semaphore;
pub(crate) use positions::PositionTracker;
pub(crate) use progress::{DeliveryHistory, Tracker};
pub(crate) use reader::{FetchResult, GroupIdentity, ReadConfig};
pub(crate) use register::{CommitMode, register, registered};
pub(crate) use resets::{RESET, Resets};
pub(crate) use search::ConsumerScan;
pub(crate) use seats::LaneSpecFactory;
pub(crate) use span::traced;
pub(crate) use start::{StartContext, StartPoint, extend, resolve};
pub(crate) use store::{CommittedPosition, KNOWN_PARTITIONS_FIELD, PositionStore};
pub(crate) use watch::GapHook;
