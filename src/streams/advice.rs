//! Startup warnings about server configurations that can lose data.

use std::{collections::HashMap, time::Duration};

use crate::{
    log,
    net::{Connection, ServerTrouble},
};

/// Timeout for `CONFIG GET`.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Warns about known server bugs and unsafe configuration. Skips the latter if `CONFIG GET` fails.
pub(super) fn advise(connection: &mut Connection) {
    if let Some(trouble) = connection.server_version().and_then(ServerTrouble::of) {
        log::warn!(
            "this server version has a known bug: {1}; {2} (event=known_server_bug \
             server={0}); upgrade to {3} or later",
            connection.endpoint(),
            trouble.what,
            trouble.avoided,
            trouble.mended
        );
    }
    let mut cmd = redis::cmd("CONFIG");
    cmd.arg("GET")
        .arg("save")
        .arg("appendonly")
        .arg("maxmemory")
        .arg("maxmemory-policy");
    let Ok(answer) = connection.call(&cmd, TIMEOUT) else {
        return;
    };
    let Ok(config) = redis::from_redis_value::<HashMap<String, String>>(answer) else {
        return;
    };
    for line in advice(|key| config.get(key).map(String::as_str)) {
        log::warn!(
            "{line} (event=server_not_durable server={})",
            connection.endpoint()
        );
    }
}

/// Returns a warning for each server setting that can lose data.
fn advice<'c>(get: impl Fn(&str) -> Option<&'c str>) -> Vec<String> {
    let mut lines = Vec::new();
    if get("save") == Some("") && get("appendonly") == Some("no") {
        lines.push(
            "persistence is disabled: a server restart loses all messages, positions and \
             leases; set appendonly yes"
                .to_owned(),
        );
    }
    let limited = get("maxmemory").is_some_and(|m| m != "0");
    if let Some(policy) = get("maxmemory-policy").filter(|p| limited && *p != "noeviction") {
        // Volatile policies only evict keys with a TTL. Topics and positions have none.
        let what = if policy.starts_with("allkeys") {
            "whole topics and positions"
        } else {
            "leases and markers that have a TTL"
        };
        lines.push(format!(
            "maxmemory-policy is {policy}: the server may evict {what} when memory is low; \
             set maxmemory-policy noeviction"
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warns_about_settings_that_can_lose_data() {
        let of = |pairs: &[(&str, &'static str)]| {
            let map: HashMap<_, _> = pairs.iter().copied().collect();
            advice(|k| map.get(k).copied())
        };
        assert!(of(&[("save", "3600 1"), ("appendonly", "no")]).is_empty());
        assert!(of(&[("save", ""), ("appendonly", "yes")]).is_empty());
        assert!(of(&[("save", ""), ("appendonly", "no")])[0].contains("persistence is disabled"));
        assert!(of(&[("maxmemory", "0"), ("maxmemory-policy", "allkeys-lru")]).is_empty());
        assert!(of(&[("maxmemory", "1"), ("maxmemory-policy", "noeviction")]).is_empty());
        assert!(
            of(&[("maxmemory", "1"), ("maxmemory-policy", "allkeys-lru")])[0]
                .contains("whole topics")
        );
        assert!(of(&[("maxmemory", "1"), ("maxmemory-policy", "volatile-ttl")])[0].contains("TTL"));
        assert!(
            of(&[]).is_empty(),
            "unknown settings must not cause warnings"
        );
    }
}
