//! Failure counters by action and error type.

use std::{
    array,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

/// The action taken after a failure. Exported as the `policy` label.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ErrorAction {
    /// The message was skipped.
    BestEffort,
    /// The partition stopped.
    StopPartition,
    /// Every consumer stopped.
    Fail,
    /// The message is redelivered until it succeeds.
    Block,
    /// The message was retried in place or dead-lettered.
    DeadLetter,
    /// The message was scheduled for a later retry.
    Retry,
    /// A read failed and is retried.
    Transport,
    /// The failure was ignored because the partition had been reset or reassigned.
    Ignored,
}

const ACTIONS: usize = 8;

impl ErrorAction {
    const ALL: [Self; ACTIONS] = [
        Self::BestEffort,
        Self::StopPartition,
        Self::Fail,
        Self::Block,
        Self::DeadLetter,
        Self::Retry,
        Self::Transport,
        Self::Ignored,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::BestEffort => "best_effort",
            Self::StopPartition => "stop_partition",
            Self::Fail => "fail",
            Self::Block => "block",
            Self::DeadLetter => "park",
            Self::Retry => "retry",
            Self::Transport => "transport",
            Self::Ignored => "none",
        }
    }
}

/// The number of error types that get their own counters.
const MAX_TYPES: usize = 32;
/// The label for all further error types.
const OTHER: &str = "other";

/// A consumer's failure counters. Thread-safe, with a fixed size that bounds label cardinality.
#[derive(Debug)]
pub(crate) struct ErrorCounters {
    types: [OnceLock<&'static str>; MAX_TYPES],
    /// Indexed by error type and then by action. The last row is `other`.
    counts: [[AtomicU64; ACTIONS]; MAX_TYPES + 1],
}

impl Default for ErrorCounters {
    fn default() -> Self {
        Self {
            types: array::from_fn(|_| OnceLock::new()),
            counts: array::from_fn(|_| array::from_fn(|_| AtomicU64::new(0))),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ErrorCount {
    pub(crate) action: &'static str,
    pub(crate) type_name: &'static str,
    pub(crate) count: u64,
}

impl ErrorCounters {
    /// Counts a failure without allocating.
    #[cold]
    pub(crate) fn count(&self, action: ErrorAction, type_name: &'static str) {
        let matches = |t: &OnceLock<&'static str>| *t.get_or_init(|| type_name) == type_name;
        let at = self.types.iter().position(matches).unwrap_or(MAX_TYPES);
        self.counts[at][action as usize].fetch_add(1, Relaxed);
    }

    /// Returns the nonzero counters, ordered by the first occurrence of their error type.
    pub(crate) fn snapshot(&self) -> Vec<ErrorCount> {
        let mut found = Vec::new();
        for (at, counts) in self.counts.iter().enumerate() {
            let seen = self.types.get(at).map_or(Some(&OTHER), OnceLock::get);
            let Some(type_name) = seen else { continue };
            for (action, count) in ErrorAction::ALL.iter().zip(counts) {
                let count = count.load(Relaxed);
                if count > 0 {
                    let action = action.name();
                    found.push(ErrorCount {
                        action,
                        type_name,
                        count,
                    });
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_beyond_the_limit_are_counted_together() {
        let errors = ErrorCounters::default();
        assert_eq!(errors.snapshot(), []);
        let name = |n: usize| &*format!("E{n}").leak();
        let last = name(MAX_TYPES - 1);
        for n in 0..100 {
            errors.count(ErrorAction::Block, name(n));
        }
        errors.count(ErrorAction::Transport, last);
        let found = errors.snapshot();
        assert_eq!(found.len(), MAX_TYPES + 2);
        let of = |type_name, action| {
            let mut of = found.iter().filter(|c| c.type_name == type_name);
            of.find(|c| c.action == action).map(|c| c.count)
        };
        assert_eq!(
            (of("E0", "block"), of(last, "transport")),
            (Some(1), Some(1))
        );
        assert_eq!((of(OTHER, "block"), of("E32", "block")), (Some(68), None));
    }

    #[test]
    fn every_action_has_its_own_counter() {
        for (at, action) in ErrorAction::ALL.into_iter().enumerate() {
            assert_eq!(action as usize, at);
            let errors = ErrorCounters::default();
            errors.count(action, "E");
            assert_eq!(errors.snapshot()[0].action, action.name());
        }
    }
}
