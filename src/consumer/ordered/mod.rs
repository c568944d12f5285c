//! Ordered delivery: all messages up to the position are processed.
//!
//! - `core`: what every ordered lane does. `mode` is the trait for the rest, and `source` joins the two for the lane loop.
//! - `plain`, `keyed`, `transactional` and `live`: the four modes.
//! - `workers`: the window of the keyed mode.
//! - `replays`: delivers replayed dead letters.

mod core;
mod keyed;
mod live;
mod mode;
mod plain;
mod replays;
mod source;
mod transactional;
mod workers;

pub(crate) use self::{
    core::Core, keyed::Keyed, live::Live, mode::Mode, plain::Plain, replays::has_replay,
    source::run_ordered_lane, transactional::Transactional,
};
