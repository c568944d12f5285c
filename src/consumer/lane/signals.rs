//! The signals that a lane reacts to, besides [`STOP`].

use std::time::Duration;

use crate::net::STOP;
pub(crate) use crate::net::signals::{BY_OPERATOR, LOCAL_PAUSE, LOST, RESET, STORED_PAUSE, WAKE};

/// How often a lane that waits for workers checks for a pause or an expired lease.
/// It limits how late the lane reacts to them.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The signals that pause a lane.
pub(crate) const PAUSE: u32 = LOCAL_PAUSE | STORED_PAUSE;

/// The signals that interrupt a lane's waits.
pub(crate) const INTERRUPTS: u32 = STOP | RESET;
