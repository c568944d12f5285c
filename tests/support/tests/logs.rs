//! Tests of the search in captured log lines.

use log::Level;

use crate::support::{capture_logs, logged};

/// A server's directory has a random name, and errors quote it.
#[test]
#[allow(clippy::disallowed_macros)] // The logger of the tests does not panic.
fn level_is_not_found_in_the_text_of_a_line() {
    capture_logs();
    let levels = [Level::Error, Level::Warn, Level::Info, Level::Debug];
    let text = "cannot reach /tmp/ERROR/WARN/INFO/DEBUG/s (topic=levels)";
    for level in levels {
        log::log!(level, "{text}");
    }

    for level in levels {
        let lines = logged(&["topic=levels", level.as_str()]);
        assert_eq!(lines, [format!("{level} {text}")]);
    }
}
