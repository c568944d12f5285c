//! Tests of the `consumer::ordered` module.
//!
//! - `start_position`, `positions`, `resets`, `gaps`: how the position moves.
//! - `dead_letters`, `delivery_limits`, `replays`: messages that fail.
//! - `concurrency`: several workers with order per key.

mod concurrency;
mod dead_letters;
mod delivery_limits;
mod gaps;
mod positions;
mod replays;
mod resets;
mod start_position;
