//! Parses the replies of the commit scripts.

use crate::{
    consumer::lane::StoredDeadLetter,
    error::{Error, Result},
};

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

/// Parses the result of a single commit.
pub(super) fn parse_single_result(reply: &[u8]) -> Result<PositionCommit> {
    match reply {
        [code] => PositionCommit::from_code(*code).ok_or_else(invalid_script_reply),
        _ => Err(invalid_script_reply()),
    }
}

pub(super) fn invalid_script_reply() -> Error {
    Error::script_reply("store positions")
}

pub(super) fn parse_dead_letter_reply(
    reply: &[u8],
) -> Result<(PositionCommit, Option<StoredDeadLetter>)> {
    let (code, written) = reply.split_first().ok_or_else(invalid_script_reply)?;
    let commit = PositionCommit::from_code(*code).ok_or_else(invalid_script_reply)?;
    let written = match commit {
        PositionCommit::Stored => {
            Some(StoredDeadLetter::parse(written).ok_or_else(invalid_script_reply)?)
        }
        _ => None,
    };
    Ok((commit, written))
}
