//! Command results and exit statuses.

use std::{fmt, io, process::ExitCode};

use streamlane::{__private::Escaped, ErrorKind, Outcome, ServerErrorKind};

use crate::suggestion::command_line;

pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0   success
  1   a check failed, or the requested item was not found
  2   the server is unreachable or the operation failed
  3   aborted without confirmation
  4   `request` only: the handler rejected the request
  5   `request` only: the handler failed
  6   `request` only: no reply, but the request may have been executed
  64  invalid arguments or settings
  130 interrupted by Ctrl-C; any partial results were printed";

/// The status of a command that ran without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Exit {
    Success = 0,
    /// A check failed or an item was not found. The details were already printed.
    CheckFailed = 1,
    /// Some items could not be read. The errors and the other items were already printed.
    Incomplete = 2,
    /// Cancelled by Ctrl-C. The partial results were already printed.
    Interrupted = 130,
}

impl Exit {
    pub(crate) fn success_if(ok: bool) -> Self {
        if ok { Self::Success } else { Self::CheckFailed }
    }

    pub(crate) fn code(self) -> ExitCode {
        ExitCode::from(self as u8)
    }
}

/// An error that stops a command.
#[derive(Debug)]
pub(crate) enum CliError {
    /// Invalid arguments or settings.
    Usage(String),
    /// The user did not confirm a destructive action.
    Unconfirmed(String),
    NotFound(String),
    Failed(String),
    /// A request failed because its cluster slot is migrating.
    Migrating(String),
    /// A reply handler has rejected the request.
    Rejected(String),
    /// A reply handler has failed.
    HandlerFailed(String),
    /// No reply was printed, but a reply handler may have executed the request.
    NoReply(String),
}

impl CliError {
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::Usage(message.into())
    }

    pub(crate) fn failed(message: impl Into<String>) -> Self {
        Self::Failed(message.into())
    }

    /// Converts the error of a call that has no safety check, so that [`ErrorKind::Argument`] means an invalid argument.
    pub(crate) fn from_argument(e: streamlane::Error) -> Self {
        match (e.kind(), e.outcome()) {
            (ErrorKind::Argument | ErrorKind::TooLarge, Outcome::NotApplied) => {
                Self::Usage(Escaped(e).to_string())
            }
            _ => e.into(),
        }
    }

    /// Converts the error of a call that validates settings before it uses the server.
    pub(crate) fn from_settings(e: streamlane::Error) -> Self {
        match (e.kind(), e.operation()) {
            (ErrorKind::Config, "settings") => Self::Usage(e.to_string()),
            _ => e.into(),
        }
    }

    /// The command would discard unprocessed messages.
    pub(crate) fn needs_discard(message: impl fmt::Display) -> Self {
        Self::failed(format!(
            "nothing was changed, because this would discard {message} (needs --discard)"
        ))
    }

    pub(crate) fn no_topic(topic: &str) -> Self {
        Self::NotFound(format!("topic {topic:?} does not exist"))
    }

    pub(crate) fn no_consumer(topic: &str, consumer: &str) -> Self {
        Self::NotFound(format!(
            "consumer {consumer:?} not found; run `{}`",
            command_line("consumers list {T}", topic, consumer)
        ))
    }

    pub(crate) fn code(&self) -> ExitCode {
        match self {
            Self::NotFound(_) => Exit::CheckFailed.code(),
            Self::Failed(_) | Self::Migrating(_) => ExitCode::from(2),
            Self::Unconfirmed(_) => ExitCode::from(3),
            Self::Rejected(_) => ExitCode::from(4),
            Self::HandlerFailed(_) => ExitCode::from(5),
            Self::NoReply(_) => ExitCode::from(6),
            Self::Usage(_) => ExitCode::from(64),
        }
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(message)
            | Self::Unconfirmed(message)
            | Self::NotFound(message)
            | Self::Migrating(message)
            | Self::Rejected(message)
            | Self::HandlerFailed(message)
            | Self::NoReply(message)
            | Self::Failed(message) => f.write_str(message),
        }
    }
}

impl From<streamlane::Error> for CliError {
    fn from(e: streamlane::Error) -> Self {
        match e.kind() {
            ErrorKind::NotFound => Self::NotFound(Escaped(e).to_string()),
            ErrorKind::Argument if e.operation() == "check a name" => {
                Self::Usage(Escaped(e).to_string())
            }
            // These have one line for each problem.
            ErrorKind::Config => Self::Failed(e.to_string()),
            _ if e.server_error_kind() == Some(ServerErrorKind::Migrating) => {
                Self::Migrating(Escaped(e).to_string())
            }
            _ => Self::Failed(Escaped(e).to_string()),
        }
    }
}

impl From<io::Error> for CliError {
    fn from(e: io::Error) -> Self {
        Self::Failed(e.to_string())
    }
}

impl From<serde_json::Error> for CliError {
    fn from(e: serde_json::Error) -> Self {
        io::Error::from(e).into()
    }
}

pub(crate) type Result<T = Exit> = std::result::Result<T, CliError>;
