//! The error type of repositories and view stores.

use std::{error::Error as StdError, fmt, sync::LazyLock};

use crate::error::{Error, ErrorKind};

/// The source of a conflict. It is retryable, so a handler that returns it is called again.
static CONFLICT: LazyLock<Error> = LazyLock::new(|| {
    Error::new(
        ErrorKind::Conflict,
        "save",
        "another writer has added events",
    )
});

/// An error from a [`Repository`](super::Repository) or [`ViewStore`](super::ViewStore).
#[derive(Debug)]
#[non_exhaustive]
pub enum StoreError {
    /// The request failed. Check [`Error::outcome`] before repeating a write.
    Request(Error),
    /// The stored version differs from the entity's. This call saved nothing.
    ///
    /// A handler that returns it is called again. If the entity was new, the error policy applies instead.
    Conflict {
        /// The name of the aggregate.
        aggregate: &'static str,
        /// The ID of the entity.
        id: String,
        /// The version of the entity.
        expected: u64,
    },
    /// An event or view cannot be encoded or decoded. Nothing was saved.
    Codec {
        /// Identifies the event or view.
        subject: String,
        /// The cause.
        source: Box<dyn StdError + Send + Sync>,
    },
    /// The ID is empty or contains only whitespace.
    BlankId,
    /// The handler call is cancelled, or another instance owns the partition. The view was not changed.
    Fenced,
}

pub(super) fn check_id(id: &str) -> Result<&str, StoreError> {
    if id.trim().is_empty() {
        Err(StoreError::BlankId)
    } else {
        Ok(id)
    }
}

impl From<Error> for StoreError {
    fn from(error: Error) -> Self {
        Self::Request(error)
    }
}

impl fmt::Display for StoreError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Request(error) => error.fmt(f),
            Self::Conflict {
                aggregate,
                id,
                expected,
            } => {
                write!(
                    f,
                    "{aggregate} {id:?} is not at version {expected}; load it again"
                )
            }
            Self::Codec { subject, source } => write!(f, "invalid {subject}: {source}"),
            Self::Fenced => {
                f.write_str("the call is cancelled, or another instance processes the partition")
            }
            Self::BlankId => f.write_str("the ID is blank"),
        }
    }
}

impl StdError for StoreError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            Self::Request(error) => Some(error),
            Self::Codec { source, .. } => Some(&**source),
            // Creating an entity that exists fails every time, as after a redelivery.
            Self::Conflict { expected: 0, .. } | Self::BlankId | Self::Fenced => None,
            Self::Conflict { .. } => Some(&*CONFLICT),
        }
    }
}
