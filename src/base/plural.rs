//! Formats counts for messages.

/// Formats a number with the singular or the plural of the words that follow it.
pub(crate) fn counted(n: u64, one: &str, many: &str) -> String {
    format!("{n} {}", if n == 1 { one } else { many })
}
