//! How a command ends, and what the shell is told of it.

use std::{error, fmt, io, process::ExitCode};

use streamlane::ErrorKind;

/// What `--help` and the documentation say about it.
pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0   done, and nothing is wrong
  1   something is wrong, or what was asked for is not there
  2   it failed: the server was not reached, or refused
  3   nothing was done, since nobody said yes
  64  the arguments or the settings are wrong
  130 interrupted, and what was done until then was told";

/// A command that did its work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    /// Nothing is wrong.
    Done,
    /// Something is wrong, or what was asked for is not there. What it is has been said.
    Wrong,
    /// Somebody has ended it on the way. What was done until then has been said.
    Interrupted,
}

impl End {
    /// `Wrong` unless all is well.
    pub(crate) fn well(all_is_well: bool) -> Self {
        if all_is_well { Self::Done } else { Self::Wrong }
    }

    pub(crate) fn code(self) -> ExitCode {
        match self {
            Self::Done => ExitCode::SUCCESS,
            Self::Wrong => ExitCode::from(1),
            Self::Interrupted => ExitCode::from(130),
        }
    }
}

/// Why a command did not do its work.
#[derive(Debug)]
pub(crate) enum Failure {
    /// It was asked for in a way that cannot be meant.
    Usage(String),
    /// Somebody has to say yes, and nobody did.
    Unconfirmed(String),
    /// What it is about is not there.
    NotThere(String),
    /// It was tried.
    Failed(Box<dyn error::Error>),
    /// Whoever read what it writes has gone away, which is no failure.
    NobodyReads,
}

impl Failure {
    pub(crate) fn usage(what: impl Into<String>) -> Self {
        Self::Usage(what.into())
    }

    pub(crate) fn failed(what: impl Into<String>) -> Self {
        Self::Failed(what.into().into())
    }

    /// The command would discard unprocessed messages.
    pub(crate) fn needs_force(what: impl fmt::Display) -> Self {
        Self::failed(format!(
            "this would discard {what}; nothing was changed, pass --force to proceed"
        ))
    }

    pub(crate) fn no_topic(topic: &str) -> Self {
        Self::NotThere(format!("there is no topic {topic:?}"))
    }

    pub(crate) fn no_consumer(topic: &str, consumer: &str) -> Self {
        Self::NotThere(format!(
            "nothing is known of a consumer {consumer:?}: `streamlane consumers list {topic}` has those there are"
        ))
    }

    pub(crate) fn code(&self) -> ExitCode {
        match self {
            Self::NobodyReads => ExitCode::SUCCESS,
            Self::NotThere(_) => End::Wrong.code(),
            Self::Failed(_) => ExitCode::from(2),
            Self::Unconfirmed(_) => ExitCode::from(3),
            Self::Usage(_) => ExitCode::from(64),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Usage(what) | Self::Unconfirmed(what) | Self::NotThere(what) => f.write_str(what),
            Self::Failed(e) => write!(f, "{e}"),
            Self::NobodyReads => f.write_str("nobody reads what is written"),
        }
    }
}

impl From<streamlane::Error> for Failure {
    fn from(e: streamlane::Error) -> Self {
        match e.kind() {
            ErrorKind::NotFound => Self::NotThere(e.to_string()),
            _ => Self::Failed(Box::new(e)),
        }
    }
}

impl From<io::Error> for Failure {
    fn from(e: io::Error) -> Self {
        match e.kind() {
            io::ErrorKind::BrokenPipe => Self::NobodyReads,
            _ => Self::Failed(Box::new(e)),
        }
    }
}

impl From<serde_json::Error> for Failure {
    fn from(e: serde_json::Error) -> Self {
        io::Error::from(e).into()
    }
}

pub(crate) type Result<T = End> = std::result::Result<T, Failure>;
