//! Collects and formats settings errors.

use std::collections::HashSet;

use super::{codec::SIZE_NOUN, section::SettingKey, units::has_fraction_of_byte};
use crate::error::{Error, Result};

/// Errors in settings, one per line.
#[derive(Default)]
pub(super) struct Problems {
    lines: Vec<String>,
    /// Paths with invalid values. Conflicts that involve them are suppressed as follow-on errors.
    failed: HashSet<String>,
}

impl Problems {
    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn reject(&mut self, path: String, text: &str) {
        self.lines.push(format!("{path}: {text}"));
        self.failed.insert(path);
    }

    pub(super) fn reject_value<S>(&mut self, path: String, key: &SettingKey<S>, value: &str) {
        let value = printable(value);
        let allowed = (key.allowed)();
        let hint = if value.contains(',') && !(key.is_text)() {
            ", without a comma"
        } else if allowed.starts_with(SIZE_NOUN) && has_fraction_of_byte(&value) {
            ", without a decimal point"
        } else {
            ""
        };
        self.reject(
            path,
            &format!("\"{value}\" is not allowed; expected {allowed}{hint}"),
        );
    }

    /// Rejects the key `name` of the section with the path prefix `at`, and suggests the nearest `known` key.
    pub(super) fn reject_unknown(
        &mut self,
        at: &str,
        name: &str,
        known: impl Iterator<Item = &'static str>,
    ) {
        let given = printable(name).to_ascii_lowercase();
        let distance = |key: &str| strsim::levenshtein(&given, &key.to_ascii_lowercase());
        let (edits, nearest) = known
            .map(|key| (distance(key), key))
            .min()
            .unwrap_or_default();
        let text = if edits * 2 <= nearest.len() {
            self.failed.insert(format!("{at}{nearest}"));
            format!("unknown key; did you mean {nearest}?")
        } else {
            format!("unknown key; the nearest known key is {nearest}")
        };
        self.reject(format!("{at}{}", printable(name)), &text);
    }

    /// Records a conflict between `keys`, under the path of the first.
    pub(super) fn conflict(&mut self, at: &str, keys: &[&str], text: &str) {
        if !keys
            .iter()
            .any(|key| self.failed.contains(&format!("{at}{key}")))
        {
            self.lines.push(format!("{at}{}: {text}", keys[0]));
        }
    }

    pub(super) fn into_result(self) -> Result<()> {
        if self.lines.is_empty() {
            return Ok(());
        }
        Err(Error::config(self.lines.join("\n")))
    }
}

/// Returns `name` without the case and punctuation that environment variables do not preserve.
pub(super) fn plain_spelling(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().map(|b| match b {
        b'-' | b'.' | b':' => b'_',
        _ => b.to_ascii_lowercase(),
    })
}

/// Returns whether two names differ, but have the same [`plain_spelling`].
pub(super) fn are_lookalikes(a: &str, b: &str) -> bool {
    a.len() == b.len() && plain_spelling(a).eq(plain_spelling(b)) && a != b
}

/// Fails if one of the `listed` entries of `section` was probably meant for `name`, which has no entry.
pub(super) fn check_spelling(
    section: &str,
    noun: &str,
    name: &str,
    listed: impl IntoIterator<Item = impl AsRef<str>>,
) -> Result<()> {
    match listed
        .into_iter()
        .find(|entry| are_lookalikes(entry.as_ref(), name))
    {
        Some(entry) => Err(Error::config(format!(
            "{section}.{}: does not apply to {noun} {name:?}, which is spelled differently; \
             correct the spelling, or give {name:?} an entry of its own",
            printable(entry.as_ref())
        ))),
        None => Ok(()),
    }
}

/// Returns the path prefix of an entry's keys, such as `topics.orders.`.
pub(super) fn entry_path(section: &str, name: &str) -> String {
    format!("{section}.{}.", printable(name))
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
