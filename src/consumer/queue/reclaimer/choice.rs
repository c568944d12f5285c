//! Chooses the pending entries to claim, without I/O. `orphans` reads the facts and sends the requests.

use super::election::Role;

/// How this member regards a member of the group.
#[derive(Clone, Copy, Debug)]
pub(super) enum Standing {
    /// This member. The flag is set if its oldest pending entry is not being kept alive.
    Own { has_idle_entry: bool },
    /// Holds the retries that a former leased queue has left to the owner of a partition. A work queue has no owners.
    RetryHolder,
    /// Has a heartbeat, or belongs to another library, which sends none.
    Live,
    /// Has no heartbeat. `may_be_running` if a process with the same pod name may have overwritten it.
    Missing { may_be_running: bool },
    /// Has been missing for `lease_ttl`. Without pending entries, it is enough to have been idle for that long.
    Dead,
}

/// What to do about one member of the group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum MemberAction {
    Leave,
    /// Claims its pending entries.
    Claim,
    /// Makes the lane claim them, because only the lane may do that in a leased partition.
    SignalLane,
    /// Deletes it from the group.
    Remove,
}

/// `is_shared` is `false` for a partition that this instance leases.
pub(super) fn choose_for_member(
    standing: Standing,
    has_pending: bool,
    is_shared: bool,
) -> MemberAction {
    if !has_pending {
        // Removing a member also deletes its pending entries, and one that is only missing may still read.
        return match standing {
            Standing::Dead => MemberAction::Remove,
            _ => MemberAction::Leave,
        };
    }

    if !is_shared {
        // A read on a lost connection, of a previous owner or of this member, can still receive entries.
        return match standing {
            Standing::Own { has_idle_entry } if !has_idle_entry => MemberAction::Leave,
            _ => MemberAction::SignalLane,
        };
    }

    match standing {
        Standing::Own { .. }
        | Standing::Live
        | Standing::Missing {
            may_be_running: true,
        } => MemberAction::Leave,
        Standing::RetryHolder
        | Standing::Missing {
            may_be_running: false,
        }
        | Standing::Dead => MemberAction::Claim,
    }
}

/// The next step of the search for idle entries in a shared stream.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ScanAction {
    Wait,
    Start,
    Continue,
    /// Checks for idle entries without claiming them.
    Probe,
}

pub(super) fn choose_scan(
    role: Role,
    can_take_more: bool,
    is_incomplete: bool,
    is_due: bool,
) -> ScanAction {
    match (role, can_take_more) {
        // A scan that found entries has cost its member the lock.
        (_, true) if is_incomplete => ScanAction::Continue,
        (Role::Elected | Role::Independent, true) if is_due => ScanAction::Start,
        // The holder of the lock must resign if there are entries, so that another member takes them.
        (Role::Elected, false) if is_due => ScanAction::Probe,
        _ => ScanAction::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claims_only_entries_that_no_running_member_has() {
        use {MemberAction::*, Standing::*};

        let own = |has_idle_entry| Own { has_idle_entry };
        let missing = |may_be_running| Missing { may_be_running };

        // Without pending entries, with some in a shared stream, and with some in a leased partition.
        for (standing, empty, shared, leased) in [
            (own(false), Leave, Leave, Leave),
            (own(true), Leave, Leave, SignalLane),
            (RetryHolder, Leave, Claim, SignalLane),
            (Live, Leave, Leave, SignalLane),
            (missing(true), Leave, Leave, SignalLane),
            (missing(false), Leave, Claim, SignalLane),
            (Dead, Remove, Claim, SignalLane),
        ] {
            let choose =
                |has_pending, is_shared| choose_for_member(standing, has_pending, is_shared);
            assert_eq!(
                [choose(false, true), choose(false, false)],
                [empty; 2],
                "{standing:?}"
            );
            assert_eq!(choose(true, true), shared, "{standing:?}");
            assert_eq!(choose(true, false), leased, "{standing:?}");
        }
    }

    #[test]
    fn scans_only_for_a_lane_that_can_take_entries() {
        use {Role::*, ScanAction::*};

        // The columns are: can take more, is incomplete, is due.
        for (role, facts, expected) in [
            (Elected, (true, false, true), Start),
            (Independent, (true, false, true), Start),
            (Follower, (true, false, true), Wait),
            (Elected, (true, false, false), Wait),
            (Elected, (true, true, true), Continue),
            (Follower, (true, true, false), Continue),
            (Elected, (false, false, true), Probe),
            (Elected, (false, true, true), Probe),
            (Elected, (false, true, false), Wait),
            (Independent, (false, false, true), Wait),
            (Follower, (false, true, true), Wait),
        ] {
            let action = choose_scan(role, facts.0, facts.1, facts.2);
            assert_eq!(action, expected, "{role:?} {facts:?}");
        }
    }
}
