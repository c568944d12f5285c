//! The bits of a lane's `Interrupt`, besides [`STOP`].

use std::time::Duration;

use crate::net::STOP;

/// How often a lane that waits for workers checks for a pause or an expired lease.
/// It limits how late the lane reacts to them.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Set while the application has paused the lane.
pub(crate) const LOCAL_PAUSE: u32 = 1 << 1;

/// Set while an operator has paused the lane.
pub(crate) const STORED_PAUSE: u32 = 1 << 2;

/// The signals that pause a lane.
pub(crate) const PAUSE: u32 = LOCAL_PAUSE | STORED_PAUSE;

/// Set until the lane has rebuilt its reader, after an operator's reset or `Control::interrupt`.
pub(crate) const RESET: u32 = 1 << 3;

/// Set with [`STOP`] when this instance lost the partition. In-flight results are discarded.
pub(crate) const LOST: u32 = 1 << 4;

/// Ends an idle read, because the lane has other work. Set it after the work is visible to the lane.
pub(crate) const WAKE: u32 = 1 << 5;

/// Set with [`RESET`] by an operator's reset. In-flight results are still recorded in memory, because a forward reset
/// keeps them.
pub(crate) const BY_OPERATOR: u32 = 1 << 6;

/// The signals that interrupt a lane's waits.
pub(crate) const INTERRUPTS: u32 = STOP | RESET;
