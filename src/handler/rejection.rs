//! The reason for which a handler has refused a request.

use std::{error::Error as StdError, fmt};

use crate::error::{Error, ErrorKind};

/// The reason that a handler has passed to [`Failure::reject`](crate::Failure::reject). A caller receives its first 1 KiB.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rejection(String);

impl Rejection {
    pub(crate) fn new(reason: String) -> Self {
        Self(reason)
    }

    /// Returns the rejection that `error` reports, or `None` unless its kind is [`ErrorKind::Rejected`].
    pub fn of(error: &Error) -> Option<&Self> {
        let source = error
            .source()
            .filter(|_| error.kind() == ErrorKind::Rejected);
        source?.downcast_ref()
    }

    /// Returns the handler's text.
    pub fn reason(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl StdError for Rejection {}
