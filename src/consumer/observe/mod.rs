//! Measures a consumer for its health reports. Nothing here changes a delivery.
//!
//! - `sampler`: the service that feeds each lane's `lag_tracker`. It parses `group_replies` for queues.
//! - `failure_rate`: detects that many calls of a lane fail.
//! - `filter_check`: finds instances of one consumer that have different filters.

mod failure_rate;
mod filter_check;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod group_replies;
mod lag_tracker;
mod sampler;

pub(crate) use self::{
    failure_rate::FailureRate,
    filter_check::FilterCheck,
    lag_tracker::LagTracker,
    sampler::{SampleTarget, Sampler},
};
