//! Collects and formats settings errors.

use std::collections::HashSet;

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
    fn user_input_is_escaped_and_truncated() {
        assert_eq!(printable("a\nb"), "a\\nb");
        assert_eq!(printable(&"x".repeat(500)).len(), 103);
    }
}
