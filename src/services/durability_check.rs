//! Startup warnings about server configurations that can lose data.

use std::time::Duration;

use super::Context;
use crate::{
    base::{log, remedy::ENABLE_AOF},
    net::{Connection, KnownServerBug, commands, replays_aof_as_default_user},
};

/// Timeout of each request. It is short because the warnings are optional.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Whether the ACL permissions of the default user make a server lose data when it loads its AOF.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AofReplay {
    /// The AOF is off, the version is not affected, or the default user can make the writes.
    Safe,
    /// A restart skips the writes of transactions and scripts.
    LosesData,
    /// The version or the permissions could not be read.
    #[default]
    Unknown,
}

impl AofReplay {
    /// Describes [`Self::LosesData`].
    pub const PROBLEM: &str = "even a clean restart loses messages and commits: this server version replays its AOF \
        with the ACL permissions of the default user, which cannot make those writes";

    /// The remedy for [`Self::LosesData`]. `ACL SETUSER` would give open anonymous connections all permissions, and
    /// the next start would still read the old rules. Sentinel can rewrite the file of a running server.
    pub const REMEDY: &str = "give clients, replicas and sentinels their own users; then stop each server, replace \
        the default user's line in its configuration or ACL file with `user default off ~* &* +@all`, and start it; \
        with replicas, or if a server has already restarted, first read 'The default user' in the security guide, \
        or you can lose data";

    /// Checks the keys with `prefix`. `info` returns a field of `INFO`. Blocks for one round trip if the
    /// AOF is on and the version is affected.
    pub(crate) fn check<'a>(
        connection: &mut Connection,
        info: impl Fn(&str) -> Option<&'a str>,
        prefix: &str,
        timeout: Duration,
    ) -> Self {
        match (info("aof_enabled"), replays_aof_as_default_user(&info)) {
            (Some("0"), _) | (_, Some(false)) => return Self::Safe,
            (None, _) | (_, None) => return Self::Unknown,
            _ => {}
        }

        // The keys are of different kinds, because an ACL pattern can cover only some.
        let key = |kind| format!("{prefix}{kind}:{{streamlane}}");
        let writes: [&[&str]; 5] = [
            &["XADD", &key("s"), "*", "field", ""],
            &["HSET", &key("p"), "field", ""],
            &["ZADD", &key("dl"), "0", ""],
            &["SET", &key("kv"), ""],
            &["DEL", &key("kv")],
        ];

        let requests = writes.map(|command| commands::acl_dryrun("default", command));
        match commands::run_all(connection, requests, timeout) {
            Ok(allowed) if allowed.contains(&false) => Self::LosesData,
            Ok(_) => Self::Safe,
            Err(_) => Self::Unknown,
        }
    }
}

/// Warns about known server bugs and unsafe configuration.
pub(super) fn check_server(context: &Context, connection: &mut Connection) {
    if let Some(bug) = connection
        .server_version()
        .and_then(KnownServerBug::for_version)
    {
        log::warn!(
            "this server version has a known bug: {1}; {2} (event=known_server_bug \
             server={0}); upgrade to {3} or later",
            connection.endpoint(),
            bug.description,
            bug.workaround,
            bug.fixed_in
        );
    }

    // Managed servers often disable `CONFIG`, so it provides only the setting that `INFO` lacks.
    let Ok(mut config) = commands::info().run(connection, TIMEOUT) else {
        return;
    };

    if let Ok(save) = commands::config_get(&["save"]).run(connection, TIMEOUT) {
        config.extend(save);
    }

    let get = |key: &str| config.get(key).map(String::as_str);
    let mut warnings = durability_warnings(get);

    // The default user can replay its own writes. A provider can return any user.
    let options = context.target.options();
    let is_other_user = options
        .credentials()
        .is_some_and(|(user, _)| user != "default");
    if is_other_user || options.provider.is_some() {
        let replay = AofReplay::check(connection, get, context.keys.prefix(), TIMEOUT);
        if replay == AofReplay::LosesData {
            warnings.push(format!("{}; {}", AofReplay::PROBLEM, AofReplay::REMEDY));
        }
    }

    for line in warnings {
        log::warn!(
            "{line} (event=server_not_durable server={})",
            connection.endpoint()
        );
    }
}

/// Returns a warning for each server setting that can lose data.
fn durability_warnings<'c>(get: impl Fn(&str) -> Option<&'c str>) -> Vec<String> {
    let mut lines = Vec::new();
    if get("save") == Some("") && get("aof_enabled") == Some("0") {
        lines.push(format!(
            "persistence is disabled: a server restart loses all messages, positions and \
             leases; {ENABLE_AOF}"
        ));
    }

    let limited = get("maxmemory") != Some("0");
    if let Some(policy) = get("maxmemory_policy").filter(|p| limited && *p != "noeviction") {
        // Volatile policies only evict keys with a TTL. Topics and positions have none.
        let evicted = if policy.starts_with("allkeys") {
            "whole topics and positions"
        } else {
            "keys with a TTL (keyed state with a ttl, claim_check_above bodies with a claim_check_ttl, dedupe markers, idempotency claims and locks)"
        };
        lines.push(format!(
            "maxmemory-policy is {policy}: the server may evict {evicted} when memory is low; \
             run `CONFIG SET maxmemory-policy noeviction`, and store that in the server's configuration"
        ));
    }

    lines
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use super::*;

    #[test]
    fn warns_about_settings_that_can_lose_data() {
        let warnings_for = |pairs: &[(&str, &'static str)]| {
            let map: HashMap<_, _> = pairs.iter().copied().collect();
            durability_warnings(|k| map.get(k).copied())
        };
        assert!(warnings_for(&[("save", "3600 1"), ("aof_enabled", "0")]).is_empty());
        assert!(warnings_for(&[("save", ""), ("aof_enabled", "1")]).is_empty());
        assert!(
            warnings_for(&[("save", ""), ("aof_enabled", "0")])[0]
                .contains("persistence is disabled")
        );

        assert!(
            warnings_for(&[("maxmemory", "0"), ("maxmemory_policy", "allkeys-lru")]).is_empty()
        );
        assert!(warnings_for(&[("maxmemory", "1"), ("maxmemory_policy", "noeviction")]).is_empty());
        assert!(
            warnings_for(&[("maxmemory", "1"), ("maxmemory_policy", "allkeys-lru")])[0]
                .contains("whole topics")
        );
        assert!(
            warnings_for(&[("maxmemory", "1"), ("maxmemory_policy", "volatile-ttl")])[0]
                .contains("TTL")
        );

        assert!(
            warnings_for(&[]).is_empty(),
            "unknown settings must not cause warnings"
        );
    }
}
