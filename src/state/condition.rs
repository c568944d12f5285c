//! Preconditions for outbox transactions.

use std::fmt;

use super::command::{Command, Reply, ToArg};
use crate::error::Error;

/// A precondition for a transaction.
///
/// Its keys are guarded with `WATCH`. If one changes between the check and the commit, the
/// condition fails.
///
/// ```
/// use streamlane::state::{Command, Condition};
///
/// let key = "re:{orders}:state:17";
/// let unchanged = Condition::hash_equal(key, "version", 7);
/// let rich = Condition::check(Command::new("HGET").key(key).arg("balance"), |reply| {
///     reply.int().is_some_and(|balance| balance >= 100)
/// });
/// # drop((unchanged, rich));
/// ```
#[must_use = "a condition does nothing until its transaction is committed"]
pub struct Condition {
    read: Command,
    test: Box<ReplyTest>,
    /// A write that precedes the `WATCH`.
    pub(super) setup: Option<Box<Command>>,
}

/// Receives a condition's command and the reply to it.
type ReplyTest = dyn Fn(&Command, &Reply) -> bool + Send + Sync;

impl Condition {
    /// Requires the hash field to equal `value`.
    pub fn hash_equal(key: impl AsRef<[u8]>, field: impl ToArg, value: impl ToArg) -> Self {
        Self::text_equal(hget(key, field), value)
    }

    /// Requires the hash field to differ from `value` or be absent.
    pub fn hash_not_equal(key: impl AsRef<[u8]>, field: impl ToArg, value: impl ToArg) -> Self {
        let value = value.with_bytes(<[u8]>::to_vec);
        Self::check(hget(key, field), move |reply| reply.text() != Some(&value))
    }

    /// Requires the hash field, or the whole hash, to be absent.
    pub fn hash_not_exists(key: impl AsRef<[u8]>, field: impl ToArg) -> Self {
        Self::int_equal(Command::new("HEXISTS").key(key).arg(field), 0)
    }

    /// Requires the key to exist, with any type.
    pub fn key_exists(key: impl AsRef<[u8]>) -> Self {
        Self::int_equal(Command::new("EXISTS").key(key), 1)
    }

    /// Requires the key not to exist.
    pub fn key_not_exists(key: impl AsRef<[u8]>) -> Self {
        Self::int_equal(Command::new("EXISTS").key(key), 0)
    }

    /// Requires the string at `key` to equal `value`.
    pub fn string_equal(key: impl AsRef<[u8]>, value: impl ToArg) -> Self {
        Self::text_equal(Command::new("GET").key(key), value)
    }

    /// Requires the stream to have the given length. A missing stream has length 0.
    pub fn stream_len(key: impl AsRef<[u8]>, entries: u64) -> Self {
        // No stream exceeds `i64::MAX` entries, so use a length that never matches.
        let entries = i64::try_from(entries).unwrap_or(-1);
        Self::int_equal(Command::new("XLEN").key(key), entries)
    }

    /// Requires the reply to `read` to satisfy `test`.
    ///
    /// The command must be read-only and have at least one key to watch. `test` runs between the
    /// transaction's two round trips and counts towards its timeout, so keep it short. If
    /// it panics, nothing is applied and the panic propagates to the caller.
    pub fn check(read: Command, test: impl Fn(&Reply) -> bool + Send + Sync + 'static) -> Self {
        let test: Box<ReplyTest> = Box::new(move |_, reply| test(reply));
        Self {
            read,
            test,
            setup: None,
        }
    }

    /// Requires the reply to `read` to stay `expected`.
    pub(crate) fn unchanged(read: Command, expected: Reply) -> Self {
        let test: Box<ReplyTest> = Box::new(move |read, reply| {
            *reply == expected || is_only_reordered(read, expected.items(), reply.items())
        });
        Self {
            read,
            test,
            setup: None,
        }
    }

    /// Runs `setup` in the same round trip, before any key is watched.
    pub(super) fn after(mut self, setup: Command) -> Self {
        self.setup = Some(Box::new(setup));
        self
    }

    fn text_equal(read: Command, value: impl ToArg) -> Self {
        let value = value.with_bytes(<[u8]>::to_vec);
        Self::check(read, move |reply| reply.text() == Some(&value))
    }

    fn int_equal(read: Command, n: i64) -> Self {
        Self::check(read, move |reply| *reply == Reply::Int(n))
    }

    pub(super) fn read(&self) -> &Command {
        &self.read
    }

    /// Rejects a condition whose command is not allowed or has no key.
    pub(super) fn check_read(&self) -> Result<(), Error> {
        self.read.check()?;
        self.read.check_watchable()
    }

    pub(super) fn holds(&self, reply: &Reply) -> bool {
        (self.test)(&self.read, reply)
    }
}

/// Returns `true` if the replies to `read` have no defined order, and these two have the same elements.
///
/// While Redis rehashes a set or hash, even a read changes its order.
#[cold]
fn is_only_reordered(read: &Command, old: &[Reply], new: &[Reply]) -> bool {
    let name = read.name();
    let width = match &*name {
        "SMEMBERS" | "SSCAN" | "HKEYS" | "HVALS" => 1,
        "HGETALL" | "HSCAN" | "ZSCAN" => 2,
        _ => return false,
    };

    match (old, new) {
        ([old_cursor, Reply::Array(old)], [new_cursor, Reply::Array(new)]) => {
            old_cursor == new_cursor && sort_elements(old, width) == sort_elements(new, width)
        }
        _ => sort_elements(old, width) == sort_elements(new, width),
    }
}

/// Sorts elements of `width` items each by their first item.
fn sort_elements(items: &[Reply], width: usize) -> Vec<&[Reply]> {
    let mut elements: Vec<_> = items.chunks(width).collect();
    elements.sort_unstable_by_key(|&element| element[0].text());
    elements
}

fn hget(key: impl AsRef<[u8]>, field: impl ToArg) -> Command {
    Command::new("HGET").key(key).arg(field)
}

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Condition").field(&self.read).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorKind;

    #[test]
    fn conditions_match_only_expected_replies() {
        let text = |t: &str| Reply::Text(t.into());
        let nil = Reply::Nil;
        let int = Reply::Int;
        for (condition, reply, holds) in [
            (Condition::hash_equal("k", "f", "v"), text("v"), true),
            (Condition::hash_equal("k", "f", 17), text("17"), true),
            (Condition::hash_equal("k", "f", "v"), text("V"), false),
            (Condition::hash_equal("k", "f", ""), nil.clone(), false),
            (Condition::hash_not_equal("k", "f", "v"), text("w"), true),
            (Condition::hash_not_equal("k", "f", "v"), nil.clone(), true),
            (Condition::hash_not_equal("k", "f", "v"), text("v"), false),
            (Condition::hash_not_exists("k", "f"), int(0), true),
            (Condition::hash_not_exists("k", "f"), int(1), false),
            (Condition::key_exists("k"), int(1), true),
            (Condition::key_exists("k"), int(0), false),
            (Condition::key_not_exists("k"), int(0), true),
            (Condition::key_not_exists("k"), int(1), false),
            (Condition::string_equal("k", b"\0"), text("\0"), true),
            (Condition::string_equal("k", ""), nil.clone(), false),
            (Condition::stream_len("k", 3), int(3), true),
            (Condition::stream_len("k", 3), int(4), false),
            (Condition::stream_len("k", u64::MAX), int(i64::MAX), false),
            (Condition::stream_len("k", 0), nil.clone(), false),
            (
                Condition::check(Command::new("GET").key("k"), |r| *r == Reply::Nil),
                nil,
                true,
            ),
        ] {
            assert_eq!(condition.holds(&reply), holds, "{condition:?} {reply:?}");
            condition.check_read().unwrap();
        }
    }

    #[test]
    fn condition_without_key_is_rejected() {
        let c = Condition::check(Command::new("GET").arg("k"), |_| true);
        let e = c.check_read().unwrap_err();
        assert!(
            e.to_string().contains("GET") && e.to_string().contains("Command::key"),
            "{e}"
        );
        let c = Condition::check(Command::new("EXEC").key("k"), |_| true);
        assert_eq!(c.check_read().unwrap_err().kind(), ErrorKind::Argument);
    }
}
