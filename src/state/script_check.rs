//! Checks the scripts of a transaction before `MULTI`.
//!
//! Redis refuses a whole transaction if a queued command is denied. It checks the commands inside a script only during
//! `EXEC`, when the other commands take effect in any case.

use std::ptr;

use crate::{
    error::Error,
    publisher::{Encoder, QueueUpdate},
};

/// A command that fails if a script would fail. Its keys are not watched, because every publisher writes them.
pub(super) enum ScriptCheck<'a> {
    Delays(&'a QueueUpdate),
    /// For the messages of a partition that a script appends.
    Append(&'a Encoder, u32),
}

impl<'a> ScriptCheck<'a> {
    /// Returns a check for each update, and for each distinct partition of `appends`.
    pub(super) fn list(
        updates: &'a [QueueUpdate],
        appends: impl Iterator<Item = (&'a Encoder, u32)>,
    ) -> Vec<Self> {
        let mut checks: Vec<_> = updates.iter().map(Self::Delays).collect();
        for (encoder, partition) in appends {
            let is_same = |check: &Self| match *check {
                Self::Delays(_) => false,
                Self::Append(other, p) => ptr::eq(other, encoder) && p == partition,
            };
            if !checks.iter().any(is_same) {
                checks.push(Self::Append(encoder, partition));
            }
        }
        checks
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Delays(update) => update.encode_check(out),
            Self::Append(encoder, partition) => encoder.encode_script_check(out, partition),
        }
    }

    /// Adds the remedy to an error of the check.
    #[cold]
    pub(super) fn explain(&self, e: Error) -> Error {
        match *self {
            Self::Delays(update) => update.explain(e),
            Self::Append(encoder, partition) => encoder.explain_script_check(e, partition),
        }
    }
}
