//! The state that an ordered lane shares with its workers.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use super::look_ahead::{LookAhead, MessageHandle};
use crate::{
    consumer::lane::{Control, Gap, GapCause, LaneSpec, PooledLane},
    metrics::{Fault, LaneState, LaneStats},
    wire::StreamId,
};

#[derive(Default)]
pub(super) struct Shared {
    pub(super) messages: LookAhead,
    /// When to list the processed ranges, if they have changed. Listing visits every message, so it is delayed.
    pub(super) list_at: Option<Instant>,
    /// The lane needs all calls to end.
    pub(super) is_suspended: bool,
    /// A worker saw the fence expire. The lane must reload the position, even if the lease was renewed since.
    pub(super) has_expired: bool,
    /// The reason and number of failed calls of each blocked message.
    pub(super) blocked: BTreeMap<MessageHandle, (Fault, u32)>,
    /// The messages that were trimmed with their external payloads after the read, until the lane reports them.
    pub(super) trimmed: Option<Gap>,
    /// Reports the oldest blocked message.
    pub(super) stats: Arc<LaneStats>,
}

impl Shared {
    pub(super) fn may_dispatch(&self, control: &Control) -> bool {
        !self.is_suspended && !self.has_expired && control.may_deliver()
    }

    /// Updates the lane's offer. If it is withdrawn because of a signal, the lane renews it later.
    pub(super) fn offer(&self, lane: &Arc<PooledLane>, control: &Control) {
        match self.messages.availability() {
            Some(at) if self.may_dispatch(control) => lane.offer(at),
            _ => {
                lane.withdraw();
                lane.wake_next_worker();
            }
        }
    }

    /// Records whether a message is blocked, from the stats of the worker that has delivered it.
    pub(super) fn set_blocked(&mut self, message: MessageHandle, by: Option<&LaneStats>) {
        let oldest = self.blocked.keys().next().copied();
        match by {
            Some(stats) => self
                .blocked
                .insert(message, (stats.fault(), stats.attempt())),
            None if oldest.is_none() => return,
            None => self.blocked.remove(&message),
        };

        if oldest != self.blocked.keys().next().copied() {
            self.clear_report(); // Restarts the time in the state.
        }
        if let Some((fault, failed_calls)) = self.blocked.values().next() {
            self.stats.block(fault.clone());
            self.stats.set_failed_calls(*failed_calls);
        }
    }

    /// Counts the reported time from the first block of `message`, if it is the oldest blocked one.
    pub(super) fn backdate_block(&self, message: MessageHandle, since: Instant) {
        if self.blocked.keys().next() == Some(&message) {
            self.stats.backdate(since);
        }
    }

    /// Adds a message to [`Self::trimmed`]. Workers find them in any order.
    #[cold]
    pub(super) fn add_trimmed(&mut self, spec: &LaneSpec, id: StreamId) {
        let gap = self.trimmed.get_or_insert_with(|| Gap {
            topic: Arc::clone(&spec.topic),
            consumer: Arc::clone(&spec.consumer),
            partition: spec.id,
            position: id.before(),
            first: None,
            lost: Some(0),
            cause: GapCause::Removed,
            resumes_after: id,
        });
        gap.position = gap.position.min(id.before());
        gap.resumes_after = gap.resumes_after.max(id);
        gap.lost = gap.lost.map(|lost| lost + 1);
    }

    pub(super) fn clear_report(&self) {
        self.stats.set_state(LaneState::Running, "");
        self.stats.set_failed_calls(0);
    }
}
