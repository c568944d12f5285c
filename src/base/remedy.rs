//! Advice that errors, log records and `doctor` share. It must be safe to follow without the guide.

/// A server that starts with `appendonly yes` ignores its snapshot, even if it has no AOF. `doctor` can check
/// the default user only once the AOF is on. It comes last, because its remedy for that user restarts the server.
pub(crate) const ENABLE_AOF: &str = "run `CONFIG SET appendonly yes aof-load-truncated no`, wait until the AOF is written, \
    store both in the server's configuration, one per line, and run `streamlane doctor` before any restart; changing \
    only the configuration empties the server (see 'Turn on the AOF' in the guide)";

/// Returns the remedy that changes settings both now and after a restart.
pub fn set_and_store(settings: &str) -> String {
    format!(
        "run `CONFIG SET {settings}`, and store that in the server's configuration, one setting per line (where CONFIG \
         is disabled, use the provider's settings, or change the file before a planned restart)"
    )
}
