//! Tests of the `consumer::ordered` module.

mod concurrency;
mod dead_letters;
mod delivery_limits;
mod gaps;
mod positions;
mod replays;
mod resets;
mod start_position;
