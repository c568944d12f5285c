//! Collects and formats settings errors.

use std::{collections::HashSet, mem};

use super::{secret::MASK, section::SettingKey};
use crate::error::{Error, Result};

/// Validation errors, one per line.
#[derive(Default)]
pub(super) struct Problems {
    lines: Vec<String>,
    /// Paths with invalid values. Conflicts that involve them are suppressed as follow-on errors.
    pub(super) failed: HashSet<String>,
    /// Paths already set by the current source.
    pub(super) seen: HashSet<String>,
}

impl Problems {
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn reject(&mut self, path: String, text: &str) {
        self.lines.push(format!("{path}: {text}"));
        self.failed.insert(path);
    }

    /// Records a conflict between `keys`, under the path of the first.
    pub(super) fn conflict(&mut self, section: &str, keys: &[&str], text: &str) {
        let path = |key: &&str| format!("{section}:{key}");
        if !keys.iter().any(|key| self.failed.contains(&path(key))) {
            self.lines.push(format!("{section}:{}: {text}", keys[0]));
        }
    }

    pub(super) fn into_result(self) -> Result<()> {
        if self.lines.is_empty() {
            return Ok(());
        }
        Err(Error::config(self.lines.join("\n")))
    }
}

/// Formats the error for an invalid value, including the allowed values.
pub(super) fn not_allowed<S>(key: &SettingKey<S>, value: &str) -> String {
    let value = if key.is_secret {
        MASK.into()
    } else {
        printable(value)
    };
    let unit = match (key.unit)() {
        "" => String::new(),
        unit => format!(" ({unit})"),
    };
    format!(
        "\"{value}\" is not allowed; expected {}{unit}",
        (key.allowed)()
    )
}

/// Returns the case-insensitive Levenshtein distance.
pub(super) fn edit_distance(a: &str, b: &str) -> usize {
    const MAX_LEN: usize = 64;
    let (a, b) = (a.to_ascii_lowercase(), b.to_ascii_lowercase());
    if a.len() > MAX_LEN {
        return a.len();
    }
    let mut row: Vec<usize> = (0..=b.chars().count()).collect();
    for (i, x) in a.chars().enumerate() {
        let mut diagonal = mem::replace(&mut row[0], i + 1);
        for (j, y) in b.chars().enumerate() {
            let change = diagonal + usize::from(x != y);
            diagonal = row[j + 1];
            row[j + 1] = change.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[row.len() - 1]
}

/// Escapes and truncates user input for a single-line message.
pub(super) fn printable(text: &str) -> String {
    const MAX_CHARS: usize = 100;
    let mut shown: String = text
        .chars()
        .take(MAX_CHARS)
        .flat_map(char::escape_debug)
        .collect();
    if text.chars().nth(MAX_CHARS).is_some() {
        shown.push_str("...");
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edit_distance_ignores_case() {
        for (a, b, d) in [
            ("BatchSise", "BatchSize", 1),
            ("batchsize", "BatchSize", 0),
            ("BatcSize", "BatchSize", 1),
            ("", "abc", 3),
            ("kitten", "sitting", 3),
        ] {
            assert_eq!(edit_distance(a, b), d, "{a} {b}");
        }
        assert_eq!(edit_distance(&"x".repeat(1000), "abc"), 1000);
    }

    #[test]
    fn user_input_is_escaped_and_truncated() {
        assert_eq!(printable("a\nb"), "a\\nb");
        assert_eq!(printable(&"x".repeat(500)).len(), 103);
    }
}
