//! The life of a lane, from its start until its partition is released or has a new lane.

/// Where a lane is in its life. `LaneSet` changes it under its lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Life {
    Running,
    /// A stop or the error policy has ended it. It keeps its lease, and reports why it has ended.
    Ended,
    /// The plan has revoked its partition. Its position is committed, and then the lease is released.
    Revoked {
        /// Whether the partition was assigned again, so that the next lane starts when this one has ended.
        has_successor: bool,
    },
    /// Its lease is gone, or its handler is stalled. Nothing is committed.
    Lost {
        has_successor: bool,
    },
}

/// Why a lane must leave its partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Dismissal {
    Revoked,
    Lost,
}

/// What the thread of a lane does last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LastStep {
    /// Leaves the lane in the set.
    Keep,
    /// Removes the lane, commits and releases the partition.
    Release,
    /// Only removes the lane.
    Forget,
    /// Replaces the lane with a new one.
    Restart,
}

impl Life {
    /// A dismissal also cancels the successor. A lost lane stays lost, because a later lease is not its own.
    pub(super) fn dismissed(self, dismissal: Dismissal) -> Self {
        let has_successor = false;
        match (self, dismissal) {
            (Self::Lost { .. }, _) | (_, Dismissal::Lost) => Self::Lost { has_successor },
            (_, Dismissal::Revoked) => Self::Revoked { has_successor },
        }
    }

    /// The partition is assigned while the thread of this lane still runs.
    pub(super) fn assigned(self) -> Self {
        let has_successor = true;
        match self {
            Self::Running | Self::Ended => self,
            Self::Revoked { .. } => Self::Revoked { has_successor },
            Self::Lost { .. } => Self::Lost { has_successor },
        }
    }

    pub(super) fn last_step(self) -> LastStep {
        match self {
            Self::Running | Self::Ended => LastStep::Keep,
            Self::Revoked {
                has_successor: true,
            }
            | Self::Lost {
                has_successor: true,
            } => LastStep::Restart,
            Self::Revoked { .. } => LastStep::Release,
            Self::Lost { .. } => LastStep::Forget,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{LastStep::*, *};

    #[test]
    fn events_during_a_call_decide_the_last_step() {
        for (events, expected) in [
            ("", Keep),
            ("assign", Keep),
            ("revoke", Release),
            ("lose", Forget),
            ("revoke lose", Forget),
            ("revoke assign", Restart),
            ("revoke assign revoke", Release),
            ("lose assign", Restart),
            ("lose assign revoke", Forget),
            ("revoke assign lose", Forget),
        ] {
            let apply = |life: Life, event| match event {
                "assign" => life.assigned(),
                "revoke" => life.dismissed(Dismissal::Revoked),
                _ => life.dismissed(Dismissal::Lost),
            };
            let life = events.split_whitespace().fold(Life::Running, apply);
            assert_eq!(life.last_step(), expected, "{events}");
        }
    }
}
