//! Masks the passwords in a server address, even if it is invalid.

use std::fmt;

use super::{
    address::{DEFAULT_PORT, parse_host},
    parts::split_scheme,
};
use crate::config::secret::MASK;

/// A server address: a URL (`redis://user:password@host:6379/0`) or
/// `host:port,password=...,connectTimeout=1500`.
///
/// An unknown option is an error. The second form ignores the other options of StackExchange.Redis.
///
/// `Display` and `Debug` mask any passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ConnectionString(String);

impl ConnectionString {
    /// Returns the full string, including any password. Do not log it.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl<T: Into<String>> From<T> for ConnectionString {
    fn from(text: T) -> Self {
        Self(text.into())
    }
}

impl fmt::Display for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&masked(&self.0))
    }
}

impl fmt::Debug for ConnectionString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", masked(&self.0))
    }
}

/// Masks passwords, masking extra text if their extent is ambiguous.
pub(super) fn masked(text: &str) -> String {
    let separator = if split_scheme(text).is_some() {
        '&'
    } else {
        ','
    };
    mask_pairs(&mask_authority(text, separator), separator)
}

/// Returns whether the text before the first option is a socket path or a valid list of hosts.
fn starts_with_servers(text: &str) -> bool {
    let parts = text.split(',').map(str::trim).filter(|p| !p.is_empty());
    let mut servers = parts.take_while(|part| !part.contains('=')).peekable();
    let is_path = |s: &str| s.starts_with('/') && !s.starts_with("//");
    servers.peek().is_some() && servers.all(|s| is_path(s) || parse_host(s, DEFAULT_PORT).is_ok())
}

/// Masks a URL's userinfo, except for the user name.
fn mask_authority(text: &str, separator: char) -> String {
    let start = match text.find("://") {
        Some(i) => i + 3,
        None if starts_with_servers(text) => return text.into(),
        None => 0, // Probably a URL without its scheme.
    };

    // Use the last `@`, because a password may contain an unescaped `@` or `/`.
    let Some(end) = text.rfind('@').filter(|end| *end >= start) else {
        return text.into();
    };

    let login = &text[start..end];
    let has_password_parameter = |part| split_after_password(part).is_some();
    if login.split(':').any(has_password_parameter) {
        // The `@` may be part of a password parameter after the host.
        return format!(
            "{}{MASK}{}",
            &text[..start],
            next_pair(&text[end..], separator)
        );
    }

    let user = login.split_once(':').map_or("", |(user, _)| user);
    let colon = if user.is_empty() { "" } else { ":" };
    format!("{}{user}{colon}{MASK}{}", &text[..start], &text[end..])
}

/// Masks the values of `password=` and the like.
fn mask_pairs(text: &str, separator: char) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, value)) = split_after_password(rest) {
        out.push_str(before);
        out.push_str(MASK);
        rest = next_pair(value, separator);
    }
    out + rest
}

/// Splits after the `=` of the first parameter with a password-like name.
pub(super) fn split_after_password(text: &str) -> Option<(&str, &str)> {
    text.match_indices('=').find_map(|(i, _)| {
        let name = text[..i].rsplit([',', '&', '?', ';']).next()?;
        let name = name.to_ascii_lowercase();
        ["pass", "pwd", "secret", "token"]
            .iter()
            .any(|word| name.contains(word))
            .then(|| text.split_at(i + 1))
    })
}

/// Returns `text` from the separator before the next `name=`. Other separators may be part of the
/// password.
fn next_pair(text: &str, separator: char) -> &str {
    let is_name = |s: &str| !s.is_empty() && s.bytes().all(|b| b.is_ascii_alphanumeric());
    text.match_indices(separator)
        .find(|(i, _)| {
            text[i + 1..]
                .split_once('=')
                .is_some_and(|(name, _)| is_name(name.trim()))
        })
        .map_or("", |(i, _)| &text[i..])
}
