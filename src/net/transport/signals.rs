//! Every bit of an [`Interrupt`](super::Interrupt).
//!
//! Each signal has its own bit and one meaning, so a thread cannot mistake it for another one. Add new signals here.

// Any thread or task.

/// Requests thread shutdown.
pub(crate) const STOP: u32 = 1;
/// Ends a wait or an idle read, because there is work. Set it after the work is visible to the receiver.
pub(crate) const WAKE: u32 = 1 << 1;

// Lanes.

/// Set while the application has paused the lane.
pub(crate) const LOCAL_PAUSE: u32 = 1 << 2;
/// Set while an operator has paused the lane.
pub(crate) const STORED_PAUSE: u32 = 1 << 3;
/// Set until the lane has rebuilt its source, after an operator's reset, a failover or `Control::interrupt`.
pub(crate) const REBUILD: u32 = 1 << 4;
/// Set with [`REBUILD`] by an operator's reset. In-flight results are still recorded in memory, because a forward reset
/// keeps them.
pub(crate) const BY_OPERATOR: u32 = 1 << 5;
/// Set with [`STOP`] when this instance lost the partition. In-flight results are discarded.
pub(crate) const LOST: u32 = 1 << 6;
/// Set by a drain that waits only for retries. The lane of a queue reads no more jobs, but its retries continue.
pub(crate) const DRAINED: u32 = 1 << 18;

// The background tasks of a consumer.

/// The consumer is stopping. Its tasks continue until the lanes have exited.
pub(crate) const CLOSING: u32 = 1 << 7;
/// Requests an immediate commit of all positions from the flusher.
pub(crate) const FLUSH: u32 = 1 << 8;
/// Signals the flusher that a lane has exited.
pub(crate) const LANE_EXITED: u32 = 1 << 9;
/// Signals the reclaimer that a member has left the work queue.
pub(crate) const MEMBER_LEFT: u32 = 1 << 10;
/// Requests an immediate renewal from the assignment task.
pub(crate) const RENEW_NOW: u32 = 1 << 11;
/// The mailbox of the assignment task has new events.
pub(crate) const NOTIFY: u32 = 1 << 12;
/// Makes every renewal list all members. Set by a drain, until the consumer stops.
pub(crate) const WATCH_MEMBERS: u32 = 1 << 13;
/// Signals a listener for wakeups that its subscribers have changed.
pub(crate) const RESUBSCRIBE: u32 = 1 << 14;

// Connections.

/// Restarts a connection attempt after a failover.
pub(in crate::net) const REROUTE: u32 = 1 << 15;
/// Signals a monitor thread to poll its host immediately.
pub(in crate::net) const POLL_NOW: u32 = 1 << 16;
/// Set when a connection attempt needs credentials.
pub(in crate::net) const FETCH_CREDENTIALS: u32 = 1 << 17;
