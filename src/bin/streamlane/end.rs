//! Command results and exit statuses.

use std::{error, fmt, io, process::ExitCode};

use streamlane::ErrorKind;

pub(crate) const EXIT_STATUS: &str = "\
Exit status:
  0   success
  1   a check failed, or the requested item was not found
  2   the server is unreachable or the operation failed
  3   aborted without confirmation
  64  invalid arguments or settings
  130 interrupted; partial results were printed";

/// Library options that appear in error messages, and the flags that set them.
const FLAGS: [(&str, &str); 5] = [
    ("`PendingPolicy::Keep`", "--pending keep"),
    ("`PendingPolicy::Drop`", "--pending drop"),
    ("`ReplayTo::EveryConsumerOfTheTopic`", "--to everyone"),
    ("`force`", "--force"),
    ("increase the timeout", "increase --timeout"),
];

/// The status of a command that ran without an error.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum End {
    Done,
    /// A check failed or an item was not found. The details were already printed.
    Wrong,
    /// Cancelled by Ctrl-C. The partial results were already printed.
    Interrupted,
}

impl End {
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

/// An error that stops a command.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Invalid arguments or settings.
    Usage(String),
    /// The user did not confirm a destructive action.
    Unconfirmed(String),
    NotThere(String),
    Failed(Box<dyn error::Error>),
    /// Stdout was closed, as with `| head`. Exits successfully.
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
        Self::NotThere(format!("topic {topic:?} does not exist"))
    }

    pub(crate) fn no_consumer(topic: &str, consumer: &str) -> Self {
        Self::NotThere(format!(
            "consumer {consumer:?} not found; run `streamlane consumers list {topic}` to \
             list consumers"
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
            Self::Failed(e) => {
                let mut text = e.to_string();
                for (option, flag) in FLAGS {
                    text = text.replace(option, flag);
                }
                f.write_str(&text)
            }
            Self::NobodyReads => f.write_str("broken pipe"),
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
