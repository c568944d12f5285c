//! Decides which checks of a server a writer must pass.

use std::iter;

use crate::{
    config::{AclRole, ConnectOptions, Durability, TopicSettings, Trim},
    topic::RetentionLimits,
};

/// A kind of write. Each depends on other settings of the server.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum WriteKind {
    /// Messages, and state without a TTL.
    Messages,
    /// Dedupe markers, idempotency claims, and state and external bodies with a TTL. The eviction of locks, barriers
    /// and other short-lived keys loses nothing.
    ExpiringKeys,
    /// The stream of a requester. It has a TTL, but is in constant use.
    Replies,
    /// Writes that wait for the replicas in sync.
    InSync,
    /// Writes that wait for a number of replicas.
    Counted,
    /// Writes that wait for no replica, and must survive a restart.
    Unconfirmed,
    /// The barrier of a consumer that waits for the replicas in sync.
    Delivery,
    /// Messages that `WAITAOF` confirms.
    Synced,
}

impl WriteKind {
    pub(crate) const ALL: [Self; 8] = [
        Self::Messages,
        Self::ExpiringKeys,
        Self::Replies,
        Self::InSync,
        Self::Counted,
        Self::Unconfirmed,
        Self::Delivery,
        Self::Synced,
    ];

    /// Returns the kind of the wait for replicas.
    pub(crate) fn of_wait(durability: Durability) -> Self {
        match durability.replicas {
            None => Self::InSync,
            Some(0) => Self::Unconfirmed,
            Some(_) => Self::Counted,
        }
    }

    /// Returns the kinds that `Idempotency` needs.
    pub(crate) fn of_claims(durability: Durability) -> [Self; 2] {
        [Self::ExpiringKeys, Self::of_wait(durability)]
    }

    /// Returns the kinds for state or a dedupe marker of this kind, which accept no loss on any topic. `durability` is
    /// that of the topic. If it counts replicas, its publishes fail unless those exist.
    #[inline]
    pub(crate) fn with_copy(self, durability: Durability) -> impl Iterator<Item = Self> {
        iter::once(self).chain((!durability.counts_replicas()).then_some(Self::Unconfirmed))
    }

    /// Returns the kinds that a handle with `role` needs for all messages of a topic.
    pub(crate) fn of_publisher(
        role: AclRole,
        settings: &TopicSettings,
        limits: &RetentionLimits,
        keeps_latest: bool,
    ) -> impl Iterator<Item = Self> + Clone + use<> {
        // The topic cannot accept the loss of an outbox's state, or of a requester's replies.
        let accepts_loss = limits.append_trim() != Trim::None
            && !keeps_latest
            && !matches!(role, AclRole::Outbox | AclRole::Requester);
        let has_expiring_bodies =
            settings.claim_check_above.is_some() && settings.claim_check_ttl.is_some();
        let wait = Self::of_wait(settings.durability());

        let kinds = [
            (!accepts_loss).then_some(Self::Messages),
            (!accepts_loss && has_expiring_bodies).then_some(Self::ExpiringKeys),
            (role == AclRole::Requester).then_some(Self::Replies),
            (!accepts_loss || wait != Self::Unconfirmed).then_some(wait),
            settings.wait_for_fsync.then_some(Self::Synced),
        ];
        kinds.into_iter().flatten()
    }

    pub(super) fn needs_wait(self) -> bool {
        matches!(self, Self::InSync | Self::Counted | Self::Delivery)
    }

    /// Returns whether `allowDataLoss` can accept any server. A confirmation that the settings ask for is never waived.
    pub(super) fn can_be_waived(self) -> bool {
        !matches!(self, Self::Counted | Self::Synced)
    }

    pub(crate) fn is_waived(self, options: &ConnectOptions) -> bool {
        options.allows_data_loss && self.can_be_waived()
    }
}
