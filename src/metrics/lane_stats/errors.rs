//! Failure counters by action and error type.

use std::sync::OnceLock;

use smallvec::SmallVec;

use crate::base::lock::Mutex;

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

impl ErrorAction {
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

/// A consumer's failure counters. The number of error types is limited, to bound label cardinality.
#[derive(Debug, Default)]
pub(crate) struct ErrorCounters {
    types: [OnceLock<&'static str>; MAX_TYPES],
    counts: Mutex<SmallVec<ErrorCount, MAX_TYPES>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ErrorCount {
    pub(crate) action: &'static str,
    pub(crate) type_name: &'static str,
    pub(crate) count: u64,
}

impl ErrorCounters {
    /// Counts a failure. Can allocate only to add a counter after the first 32.
    #[cold]
    pub(crate) fn count(&self, action: ErrorAction, type_name: &'static str) {
        // A new type takes the first free slot.
        let matches = |t: &OnceLock<&'static str>| *t.get_or_init(|| type_name) == type_name;
        let has_label = self.types.iter().any(matches);
        let type_name = if has_label { type_name } else { OTHER };
        let action = action.name();

        let mut counts = self.counts.lock();
        match counts
            .iter_mut()
            .find(|c| c.action == action && c.type_name == type_name)
        {
            Some(counter) => counter.count += 1,
            None => counts.push(ErrorCount {
                action,
                type_name,
                count: 1,
            }),
        }
    }

    /// Returns the nonzero counters, in order of first occurrence.
    pub(crate) fn snapshot(&self) -> Vec<ErrorCount> {
        self.counts.lock().to_vec()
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
}
