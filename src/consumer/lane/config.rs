//! Settings and user hooks shared by a consumer's lanes.

use std::{sync::Arc, time::Duration};

use super::{
    backoff::RetryConfig, fetcher::ReadConfig, handlers::HandlerFactory,
    partition_lock::PartitionLocks, rebalance_hooks::RebalanceHooks, semaphore::Semaphore,
};
use crate::{
    config::{OnError, Persist, PositionAhead},
    context::IsolationLock,
    handler::{Action, Failure},
    message::ArenaPool,
    metrics::{ConsumerCounters, gap::Gap},
    net::Target,
    runtime::fence::Fence,
};

/// The user's `on_gap` hook.
pub(crate) type GapHook = Arc<dyn Fn(&Gap) + Send + Sync>;

/// The user hook that maps an error to an action.
pub(crate) type Classify = Arc<dyn Fn(&Failure) -> Option<Action> + Send + Sync>;

/// Immutable configuration shared by a consumer's lanes.
pub(crate) struct LaneConfig {
    pub(crate) read: Arc<ReadConfig>,
    pub(crate) read_ahead: bool,
    pub(crate) idle_cap: Duration,
    pub(crate) persist: Persist,
    pub(crate) position_ahead: PositionAhead,
    pub(crate) on_error: OnError,
    pub(crate) classify: Option<Classify>,
    pub(crate) retry: RetryConfig,
    /// Deliveries without a result after which a message fails; 0 means no limit.
    pub(crate) max_deliveries: u32,
    /// Whether messages may be retried out of order.
    pub(crate) out_of_order: bool,
    /// Limits concurrent handler calls. `None` allows one per lane.
    pub(crate) permits: Option<Arc<Semaphore>>,
    /// Set for a leased queue.
    pub(crate) partition_locks: Option<Arc<PartitionLocks>>,
    pub(crate) isolation: Arc<IsolationLock>,
    pub(crate) counters: Arc<ConsumerCounters>,
    pub(crate) factory: HandlerFactory,
    pub(crate) on_start: Option<Arc<dyn Fn(u32) + Send + Sync>>,
    pub(crate) on_gap: Option<GapHook>,
    pub(crate) rebalance: RebalanceHooks,
    /// Whether a worker pool calls the handlers instead of the lanes.
    pub(crate) has_workers: bool,
    pub(crate) pool: ArenaPool,
    pub(crate) target: Arc<Target>,
    /// Messages are delivered only while the fence is valid.
    pub(crate) fence: Arc<Fence>,
}
