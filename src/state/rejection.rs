//! Describes a handler's command that failed inside `EXEC`, so that an operator can run it again.

use std::fmt;

use crate::{
    base::command_line::quote_for_redis_cli,
    wire::{
        StreamId,
        resp::{Cursor, Head},
    },
};

/// A longer command is not recorded, because nobody could copy it from a terminal.
const MAX_COMMAND_BYTES: usize = 1024;

/// A missing effect of a message. Displays as one line: the ID, followed by the command.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
#[cfg_attr(not(feature = "admin"), allow(unreachable_pub))]
pub struct Rejection {
    /// The consumed message.
    pub message: StreamId,
    /// The command as a line of input for `redis-cli`. `None` for timers and long commands.
    pub command: Option<String>,
}

impl Rejection {
    pub(super) fn new(message: StreamId, encoded: &[u8]) -> Self {
        let is_short = encoded.len() <= MAX_COMMAND_BYTES;
        let command = is_short.then(|| decode(encoded)).flatten();
        Self { message, command }
    }

    #[cfg(feature = "admin")]
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut parts = line.splitn(2, ' ');
        Some(Self {
            message: parts.next()?.parse().ok()?,
            command: parts.next().map(String::from),
        })
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.command {
            Some(command) => write!(f, "{} {command}", self.message),
            None => write!(f, "{}", self.message),
        }
    }
}

fn decode(encoded: &[u8]) -> Option<String> {
    let mut cursor = Cursor::new(encoded, 0);
    let Ok(Head::Array(count)) = cursor.aggregate() else {
        return None;
    };

    let args = (0..count).map(|_| Some(quote_for_redis_cli(cursor.text().ok()??.of(encoded))));
    Some(args.collect::<Option<Vec<_>>>()?.join(" "))
}
