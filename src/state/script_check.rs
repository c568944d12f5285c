//! Checks the scripts of a transaction before `MULTI`.
//!
//! Redis refuses a whole transaction if a queued command is denied. It checks the commands inside a script only during
//! `EXEC`, when the other commands take effect in any case.

use std::ptr;

use crate::{
    error::Error,
    publisher::{Encoder, QueueUpdate, RoutedMessage},
};

/// A command that fails if a script would fail. That script's keys are not watched, because every publisher writes them.
pub(super) enum ScriptCheck<'a> {
    Delays(&'a QueueUpdate),
    /// For the messages of a partition that a script appends, and the partition count with which they were routed.
    Append(&'a Encoder, u32, u32),
}

impl<'a> ScriptCheck<'a> {
    /// Returns a check for each update, and for each distinct partition to which a script appends one of `messages`.
    pub(super) fn list(
        updates: &'a [QueueUpdate],
        messages: impl Iterator<Item = (&'a Encoder, RoutedMessage)>,
    ) -> Vec<Self> {
        let mut checks: Vec<_> = updates.iter().map(Self::Delays).collect();
        let appends = messages.filter_map(|(e, m)| Some((e, m.partition, m.script_count?)));
        for (encoder, partition, count) in appends {
            let is_same = |check: &Self| match *check {
                Self::Delays(_) => false,
                Self::Append(other, p, n) => {
                    ptr::eq(other, encoder) && (p, n) == (partition, count)
                }
            };
            if !checks.iter().any(is_same) {
                checks.push(Self::Append(encoder, partition, count));
            }
        }
        checks
    }

    /// Returns the key whose `WATCH` aborts the transaction if its topic grows after this check.
    pub(super) fn watched_key(&self) -> Option<String> {
        match *self {
            Self::Delays(_) => None,
            Self::Append(encoder, _, count) => encoder.growth_key(count),
        }
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Self::Delays(update) => update.encode_check(out),
            Self::Append(encoder, partition, count) => {
                encoder.encode_script_check(out, partition, count);
            }
        }
    }

    /// Adds the remedy to an error of the check.
    #[cold]
    pub(super) fn explain(&self, e: Error) -> Error {
        match *self {
            Self::Delays(update) => update.explain(e),
            Self::Append(encoder, partition, _) => encoder.explain_script_check(e, partition),
        }
    }
}
