//! Assignment by leases. `scripts/renew_leases.lua` decides which instance gets which partition.
//!
//! - `lease`: the state that lanes use to fence their writes.
//! - `renewer`: renews and releases leases. `renewal_reply` parses the reply.
//! - `rebalance`: turns a renewal into lane starts and stops.
//! - `faults`: gives up partitions that this instance cannot read.
//! - `local_members`: detects members on this host whose process has exited.
//! - `takeover_delay`: waits for RedisEvents members to finish a released partition.

mod faults;
mod lease;
mod local_members;
mod rebalance;
mod renewal_reply;
mod renewer;
mod takeover_delay;
#[cfg(all(test, not(loom)))]
mod tests;

pub(crate) use self::lease::Lease;
pub(super) use self::renewer::Renewer;
