//! By default, a write is acknowledged once every replica that is in sync has it.
//!
//! - `losses`: a failover loses no acknowledged write.
//! - `availability`: publishing continues when a replica fails, joins or is promoted.
//! - `moved_name`: every connection follows a name that moves to the promoted replica.
//! - `deployment`, `writers` and `table`: the servers, the load, and the runner for a table of cases.
//!
//! Each table runs a sample of its cases. `STREAMLANE_ALL_FAILOVERS=1` runs them all.
#![allow(clippy::print_stdout)]

mod availability;
mod deployment;
mod losses;
mod moved_name;
mod table;
mod writers;

/// A topic in the lowest third of the slots, which the first node of a cluster serves.
const TOPIC: &str = "b";
