//! The limit on the work of one background or admin round trip.
//!
//! Redis runs a script or a pipeline without a break, so all its other clients wait, and `SLOWLOG` does not show a long
//! pipeline. Each round trip is therefore limited to about a millisecond, even if that takes more of them. Pipelines of
//! [requests](super::Request) are split automatically, and the size of each page derives from the same limit. Scripts
//! that read messages also stop at the size in `net/scripts/prelude/work.lua`.

use std::iter;

/// An estimate of the server's time in microseconds. The values were measured with Redis 7.0 on a slow core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Work(usize);

impl Work {
    /// All the work of one round trip.
    pub(crate) const MAX: Self = Self(1000);
    /// Keeps a request in the round trip of the one before it.
    pub(crate) const NONE: Self = Self(0);
    /// A key that `SCAN` visits or `EXISTS` looks up.
    pub(crate) const KEY: Self = Self(2);
    /// A simple command, or an entry that a command returns or changes.
    pub(crate) const COMMAND: Self = Self(4);
    /// An entry that a script reads.
    pub(crate) const SCRIPT_READ: Self = Self(12);
    /// An item that a script moves or deletes, with several commands.
    pub(crate) const SCRIPT_WRITE: Self = Self(30);
    /// A script that runs a few commands.
    pub(crate) const SCRIPT: Self = Self(60);
    /// Estimating the size of a long stream.
    pub(crate) const LONG_STREAM: Self = Self(400);

    /// Returns the work of estimating the size of a stream. It grows with the nodes that are sampled.
    pub(crate) fn of_measuring(length: u64) -> Self {
        let sampling = (length / 3).min(Self::MAX.0 as u64) as usize;
        Self((Self::SCRIPT.0 / 2 + sampling).min(Self::LONG_STREAM.0))
    }

    /// Returns the work of deleting an external payload. The server frees about 8 KiB per microsecond.
    pub(crate) fn of_deleting(bytes: usize) -> Self {
        Self(Self::SCRIPT_WRITE.0 + bytes / 8192)
    }

    pub(crate) const fn times(self, count: usize) -> Self {
        Self(self.0.saturating_mul(count))
    }

    /// Returns how often this work fits into one round trip.
    pub(crate) const fn per_round_trip(self) -> usize {
        Self::MAX.0 / self.0
    }

    /// Splits `items` into the parts that fit into one round trip each. An item that exceeds the limit is a part of its own.
    pub(crate) fn split<T>(
        mut items: &[T],
        work: impl Fn(&T) -> Self,
    ) -> impl Iterator<Item = &[T]> {
        iter::from_fn(move || {
            let mut total = 0_usize;
            let fitting = items.iter().take_while(|item| {
                total = total.saturating_add(work(item).0);
                total <= Self::MAX.0
            });

            let (part, rest) = items.split_at_checked(fitting.count().max(1))?;
            items = rest;
            Some(part)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_as_long_as_the_limit_allows() {
        let rows: [(&[usize], &[usize]); 4] = [
            (&[], &[]),
            (&[400, 400, 400], &[2, 1]),
            (&[500, 500, 0, 1], &[3, 1]),
            (&[1, usize::MAX, 1], &[1, 1, 1]),
        ];
        for (items, expected) in rows {
            let lengths: Vec<_> = Work::split(items, |n| Work(*n)).map(<[_]>::len).collect();
            assert_eq!(lengths, expected, "{items:?}");
        }
    }
}
