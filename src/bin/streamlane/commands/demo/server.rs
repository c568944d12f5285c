//! Describes the server that the demo runs on.

use std::time::Duration;

use streamlane::{Result, Streams, state::Command};

/// A loose bound, which only keeps the demo from hanging.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the server's name, version and address, without credentials.
pub(super) fn describe(streams: &Streams, is_temporary: bool) -> Result<String> {
    let mut session = streams.admin().session()?;
    let info = session.call(&Command::new("INFO").arg("server"), TIMEOUT)?;
    let info = String::from_utf8_lossy(info.text().unwrap_or_default());
    let find = |prefix: &str| info.lines().find_map(|line| line.strip_prefix(prefix));
    let name = find("server_name:").unwrap_or("redis");
    let version = find(&format!("{name}_version:")).unwrap_or("?");

    Ok(if is_temporary {
        format!("{name} {version} (temporary, Unix socket)")
    } else {
        format!("{name} {version} at {}", session.endpoint())
    })
}
