//! Checks of the server address.

use crate::config::{ConnectOptions, ConnectionString};

/// The password in the corpus.
const PASSWORD: &str = "hunter2";

/// Checks that an address does not show the text that it uses as its password.
pub fn url(text: &str) {
    let masked = ConnectionString::from(text).to_string();
    let Ok(options) = ConnectOptions::parse(text) else {
        return;
    };
    let shown = format!("{masked} {} {options:?}", options.endpoint());

    let password = options.credentials().map(|(_, password)| password);
    let is_password = String::from_utf8_lossy(password.unwrap_or_default()).contains(PASSWORD);
    if is_password && text.matches(PASSWORD).count() == 1 {
        assert!(!shown.contains(PASSWORD), "{shown}");
    }
}
