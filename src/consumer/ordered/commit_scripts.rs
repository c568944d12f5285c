//! The reply of the scripts that commit positions.

/// The result of committing one position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PositionCommit {
    Stored,
    /// No instance holds the lease. It must be reacquired.
    NoLease,
    /// Another instance holds the lease.
    NotOwner,
    /// A reset is pending.
    ResetPending,
    /// The stored position is already further ahead.
    Stale,
}

impl PositionCommit {
    pub(crate) fn from_code(code: u8) -> Option<Self> {
        Some(match code {
            b'd' => Self::Stored,
            b'm' => Self::NoLease,
            b'o' => Self::NotOwner,
            b'r' => Self::ResetPending,
            b'b' => Self::Stale,
            _ => return None,
        })
    }

    /// Returns a description for logs and errors.
    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Stored => "committed",
            Self::NoLease => "the lease is missing on the server and will be reacquired",
            Self::NotOwner => "another instance owns the partition",
            Self::ResetPending => "a reset is pending",
            Self::Stale => "the stored position is further ahead",
        }
    }
}
