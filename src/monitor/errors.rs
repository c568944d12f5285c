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
pub(crate) enum Remedy {
    /// The message was skipped.
    BestEffort,
    /// The partition stopped.
    StopPartition,
    /// Every consumer stopped.
    Fail,
    /// The message is redelivered until it succeeds.
    Block,
    /// The message was retried in place or dead-lettered.
    Park,
    /// The message was scheduled for a later retry.
    Retry,
    /// A read failed and is retried.
    Transport,
    /// The failure was ignored because the partition had been reset or reassigned.
    Void,
}

const REMEDIES: usize = 8;

impl Remedy {
    const ALL: [Self; REMEDIES] = [
        Self::BestEffort,
        Self::StopPartition,
        Self::Fail,
        Self::Block,
        Self::Park,
        Self::Retry,
        Self::Transport,
        Self::Void,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::BestEffort => "best_effort",
            Self::StopPartition => "stop_partition",
            Self::Fail => "fail",
            Self::Block => "block",
            Self::Park => "park",
            Self::Retry => "retry",
            Self::Transport => "transport",
            Self::Void => "none",
        }
    }
}

/// The number of error types that get their own counters.
const TYPES: usize = 32;
/// The label for all further error types.
const OTHER: &str = "other";

/// A consumer's failure counters. Thread-safe, with a fixed size that bounds label cardinality.
#[derive(Debug)]
pub(crate) struct Errors {
    types: [OnceLock<&'static str>; TYPES],
    /// Indexed by error type and then by action. The last row is `other`.
    counts: [[AtomicU64; REMEDIES]; TYPES + 1],
}

impl Default for Errors {
    fn default() -> Self {
        Self {
            types: array::from_fn(|_| OnceLock::new()),
            counts: array::from_fn(|_| array::from_fn(|_| AtomicU64::new(0))),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Counts {
    pub(crate) remedy: &'static str,
    pub(crate) type_name: &'static str,
    pub(crate) many: u64,
}

impl Errors {
    /// Counts a failure without allocating.
    #[cold]
    pub(crate) fn count(&self, remedy: Remedy, type_name: &'static str) {
        let is_it = |t: &OnceLock<&'static str>| *t.get_or_init(|| type_name) == type_name;
        let at = self.types.iter().position(is_it).unwrap_or(TYPES);
        self.counts[at][remedy as usize].fetch_add(1, Relaxed);
    }

    /// Returns the nonzero counters, ordered by the first occurrence of their error type.
    pub(crate) fn look(&self) -> Vec<Counts> {
        let mut found = Vec::new();
        for (at, counts) in self.counts.iter().enumerate() {
            let seen = self.types.get(at).map_or(Some(&OTHER), OnceLock::get);
            let Some(type_name) = seen else { continue };
            for (remedy, many) in Remedy::ALL.iter().zip(counts) {
                let many = many.load(Relaxed);
                if many > 0 {
                    let remedy = remedy.name();
                    found.push(Counts {
                        remedy,
                        type_name,
                        many,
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
        let errors = Errors::default();
        assert_eq!(errors.look(), []);
        let name = |n: usize| &*format!("E{n}").leak();
        let last = name(TYPES - 1);
        for n in 0..100 {
            errors.count(Remedy::Block, name(n));
        }
        errors.count(Remedy::Transport, last);
        let found = errors.look();
        assert_eq!(found.len(), TYPES + 2);
        let of = |type_name, remedy| {
            let mut of = found.iter().filter(|c| c.type_name == type_name);
            of.find(|c| c.remedy == remedy).map(|c| c.many)
        };
        assert_eq!(
            (of("E0", "block"), of(last, "transport")),
            (Some(1), Some(1))
        );
        assert_eq!((of(OTHER, "block"), of("E32", "block")), (Some(68), None));
    }

    #[test]
    fn every_action_has_its_own_counter() {
        for (at, remedy) in Remedy::ALL.into_iter().enumerate() {
            assert_eq!(remedy as usize, at);
            let errors = Errors::default();
            errors.count(remedy, "E");
            assert_eq!(errors.look()[0].remedy, remedy.name());
        }
    }
}
