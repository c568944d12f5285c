//! The results of an outbox transaction.

use std::{error, fmt};

use super::command::Reply;
use crate::{error::Error, wire::StreamId};

/// The result of [`Transaction::commit`](super::Transaction::commit).
#[derive(Clone, PartialEq, Debug)]
#[must_use = "a condition may have failed"]
pub enum CommitResult {
    /// The transaction was executed.
    Committed(Committed),
    /// A condition was false or a watched key changed. Nothing was changed or published.
    ConditionFailed,
}

impl CommitResult {
    /// Returns the replies, or `None` if a condition failed.
    #[must_use = "a condition may have failed"]
    pub fn committed(self) -> Option<Committed> {
        match self {
            Self::Committed(done) => Some(done),
            Self::ConditionFailed => None,
        }
    }
}

/// The replies to an executed transaction.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Committed {
    /// The id of each message, in the order they were added.
    pub ids: Vec<StreamId>,
    /// The reply to each command, in the order they were added.
    pub replies: Vec<Reply>,
}

/// Details of a transaction in which a command failed during `EXEC`. Redis does not roll back the
/// other commands.
///
/// Returned by [`Error::partial_failure`]. The error itself describes the failure.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartialFailure {
    /// The 0-based index of the first failed command. Publish commands are numbered after all user
    /// commands, and one command for all timers follows them.
    pub command: usize,
    /// The ID of each message in the order added, or `None` if it was not published.
    pub published: Vec<Option<StreamId>>,
}

impl fmt::Display for PartialFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the rest of the transaction was executed")?;
        for (i, id) in self.published.iter().enumerate() {
            f.write_str(if i == 0 { "; published: " } else { ", " })?;
            match id {
                Some(id) => write!(f, "{id}")?,
                None => f.write_str("nothing")?,
            }
        }
        Ok(())
    }
}

impl error::Error for PartialFailure {}

impl Error {
    /// Returns the details of a partially failed [outbox](crate::state::Outbox) transaction.
    ///
    /// In that case [`outcome`](Self::outcome) is [`Applied`](crate::Outcome::Applied), and
    /// retrying the transaction would publish duplicates.
    pub fn partial_failure(&self) -> Option<&PartialFailure> {
        error::Error::source(self)?.downcast_ref()
    }
}
