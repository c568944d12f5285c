//! Startup warnings about server configurations that can lose data.

use std::time::Duration;

use crate::{
    base::log,
    net::{Connection, KnownServerBug, commands},
};

/// Timeout of each request. It is short because the warnings are optional.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Warns about known server bugs and unsafe configuration.
pub(super) fn check_server(connection: &mut Connection) {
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

    for line in durability_warnings(|key| config.get(key).map(String::as_str)) {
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
        lines.push(
            "persistence is disabled: a server restart loses all messages, positions and \
             leases; set appendonly yes"
                .to_owned(),
        );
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
             set maxmemory-policy noeviction"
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
