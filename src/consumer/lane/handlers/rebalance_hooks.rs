//! Calls the `on_assigned` and `on_revoked` hooks.

use std::sync::Arc;

use crate::{
    base::{clock, log, unwind},
    consumer::lane::spec::LaneSpec,
};

/// Why an instance stopped reading a partition. See
/// [`on_revoked`](crate::consumer::ConsumerBuilder::on_revoked).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum RevokeCause {
    /// A rebalance, a shutdown or the error policy stopped the lane. The instance still owns the partition.
    Released,
    /// The lease expired, was taken over or was given up during a hung call, or the lane stopped while the lease had
    /// not been renewed within [`takeover_timeout`](crate::consumer::ConsumerBuilder::takeover_timeout). Another
    /// instance may already be reading the partition.
    Lost,
}

#[derive(Clone, Default)]
pub(crate) struct RebalanceHooks {
    pub(crate) on_assigned: Option<Arc<dyn Fn(u32) + Send + Sync>>,
    pub(crate) on_revoked: Option<Arc<dyn Fn(u32, RevokeCause) + Send + Sync>>,
}

/// Calls a lane's hooks alternately, starting with `on_assigned`. A running hook counts as a handler call, so that
/// health checks report a hook that hangs.
pub(crate) struct RebalanceNotifier {
    hooks: RebalanceHooks,
    /// Whether the partition's call lock keeps its retries between the two hooks.
    locks_calls: bool,
    is_assigned: bool,
}

impl RebalanceNotifier {
    pub(crate) fn new(hooks: RebalanceHooks, locks_calls: bool) -> Self {
        Self {
            hooks,
            locks_calls,
            is_assigned: false,
        }
    }

    #[inline]
    pub(crate) fn is_assigned(&self) -> bool {
        self.is_assigned
    }

    /// A panic restarts the lane, so that no message is delivered without the state that the hook loads.
    pub(crate) fn assign(&mut self, spec: &LaneSpec) {
        if let Some(hook) = &self.hooks.on_assigned
            && let Some(partition) = spec.id.partition()
        {
            spec.stats.start_call(clock::coarse_ms());
            hook(partition);
            spec.stats.end_call();
        }
        if self.locks_calls && spec.id.partition().is_some() {
            spec.partition.calls.assign(&spec.interrupt);
        }
        self.is_assigned = true;
    }

    /// Waits for a running retry before it asks for the `cause`, because the partition can be lost meanwhile.
    pub(crate) fn revoke(&mut self, spec: &LaneSpec, cause: impl FnOnce() -> RevokeCause) {
        spec.partition.calls.revoke();

        let was_assigned = std::mem::take(&mut self.is_assigned);
        if was_assigned
            && let Some(hook) = &self.hooks.on_revoked
            && let Some(partition) = spec.id.partition()
        {
            spec.stats.start_call(clock::coarse_ms());
            if let Err(reason) = unwind::catch(|| hook(partition, cause())) {
                log::error!("on_revoked hook panicked: {reason} (event=panicked {spec})");
            }
        }
        spec.stats.end_call(); // Also after a panic in `assign`.
    }
}
