//! Advice that errors, log records and `doctor` share. It must be safe to follow without the guide.

/// A server that starts with `appendonly yes` ignores its snapshot, even if it has no AOF. `doctor` can check
/// the default user only once the AOF is on. It comes last, because its remedy for that user restarts the server.
pub const ENABLE_AOF: &str = "run `CONFIG SET appendonly yes aof-load-truncated no`, wait until the AOF is written, \
    store both in the server's configuration, one per line, and run `streamlane doctor` before any restart; changing \
    only the configuration empties the server (see 'Turn on the AOF' in the guide)";
