//! Identifies the product and version of a server.

use std::{fmt, io};

use streamlane::testing::PrivateServer;

/// Name and version of a server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Engine {
    /// `redis` or `valkey`.
    pub name: String,
    /// Major, minor and patch version. For Valkey, its own version and not the Redis compatibility
    /// version.
    pub version: (u32, u32, u32),
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.version;
        write!(f, "{} {major}.{minor}.{patch}", self.name)
    }
}

impl Engine {
    pub fn of(server: &PrivateServer) -> io::Result<Self> {
        let info = server.command(&["INFO", "server"])?.text();
        let find = |name: &str| info_field(&info, name);
        let name = find("server_name").unwrap_or("redis");
        let version = find(&format!("{name}_version")).or_else(|| find("redis_version"));
        let mut numbers = version.unwrap_or_default().split('.').map(str::parse);
        let mut next = || numbers.next().and_then(Result::ok).unwrap_or(0);
        Ok(Self {
            name: name.to_owned(),
            version: (next(), next(), next()),
        })
    }
}

/// Returns a field of an `INFO` or `CLUSTER INFO` reply.
pub(super) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}
