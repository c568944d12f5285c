//! Evaluates the collected server information. The checks are pure functions.

use std::time::Duration;

use streamlane::health::KnownServerBug;

use super::{
    CheckStatus, Finding,
    acl::{Access, AclRole, Permission},
    facts::{ClockSkew, Latency, ServerFacts, TopicFacts},
};
use crate::time_args::format_duration;

/// Latency above this is a warning, never an error: the acceptable value depends on the
/// application.
const SLOW: Duration = Duration::from_millis(10);
/// An idle server checks blocking timeouts only every 100 ms.
const SLOW_WAIT: Duration = Duration::from_millis(250);

/// Clock skew thresholds for a warning and for an error.
const SKEW_WARNING_MS: u64 = 1_000;
const SKEW_ERROR_MS: u64 = 30_000;

type Version = (u32, u32, u32);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Family {
    Redis,
    Valkey,
}

pub(crate) fn run_checks(facts: &ServerFacts) -> Vec<Finding> {
    let mut all = vec![version(facts), role(facts)];
    all.extend(persistence(facts));
    all.extend(memory(facts));
    all.extend(connections(facts));
    all.extend(permissions(facts.user.as_deref(), &facts.permissions));
    all.push(clock(facts.clock));
    all.push(latency("latency", "PING round trip", SLOW, facts.ping));
    all.push(latency(
        "blocking",
        "XREAD BLOCK timeout overshoot",
        SLOW_WAIT,
        facts.wait,
    ));
    all.extend(facts.topics.iter().flat_map(topic));
    all
}

fn finding(check: &'static str, status: CheckStatus, message: impl Into<String>) -> Finding {
    Finding {
        check,
        status,
        message: message.into(),
        fix: None,
    }
}

impl Finding {
    fn with_fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

fn parse(text: &str) -> Option<Version> {
    let mut numbers = text.split(['.', '-']).map(str::parse::<u32>);
    let mut next = || numbers.next()?.ok();
    Some((next()?, next()?, next().unwrap_or(0)))
}

fn version(facts: &ServerFacts) -> Finding {
    let valkey = facts
        .info("valkey_version")
        .map(|text| (Family::Valkey, "Valkey", text));
    let redis = || Some((Family::Redis, "Redis", facts.info("redis_version")?));
    let Some((family, name, text)) = valkey.or_else(redis) else {
        let reason = "INFO is not permitted";
        return finding("version", CheckStatus::Unknown, reason)
            .with_fix("grant +info, or run this as an administrator");
    };
    let Some(version) = parse(text) else {
        return finding("version", CheckStatus::Unknown, format!("{name} {text}"));
    };
    if family == Family::Redis && version < (7, 0, 0) {
        let message = format!("{name} {text} is too old");
        return finding("version", CheckStatus::Error, message)
            .with_fix("upgrade to Redis 7.0 or later, or to Valkey");
    }
    if family == Family::Redis
        && let Some(bug) = KnownServerBug::of(text)
    {
        let message = format!("{name} {text}: {}; {}", bug.description, bug.workaround);
        let fix = format!("upgrade to {} or later", bug.fixed_in);
        return finding("version", CheckStatus::Error, message).with_fix(fix);
    }
    finding("version", CheckStatus::Ok, format!("{name} {text}"))
}

fn role(facts: &ServerFacts) -> Finding {
    let part = match facts.info("cluster_enabled") {
        Some("1") => " and part of a cluster",
        _ => "",
    };
    match facts.info("role") {
        Some("slave") => finding(
            "role",
            CheckStatus::Error,
            "the server is a read-only replica",
        )
        .with_fix("connect to the primary, or to a hostname that follows failovers"),
        Some("master") => {
            let n = facts.number("connected_slaves").unwrap_or(0);
            finding(
                "role",
                CheckStatus::Ok,
                format!("a primary with {n} replica(s){part}"),
            )
        }
        _ => finding(
            "role",
            CheckStatus::Unknown,
            "the server does not report its role",
        ),
    }
}

fn persistence(facts: &ServerFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    let aof = match facts.config("appendonly") {
        Some(text) => Some(text == "yes"),
        None => facts.info("aof_enabled").map(|text| text == "1"),
    };
    let snapshots = facts.config("save").map(|save| !save.is_empty());
    found.push(match (aof, snapshots) {
        (Some(true), _) if facts.config("appendfsync") == Some("no") => {
            let message =
                "AOF is enabled, but fsync is left to the operating system (appendfsync no)";
            finding("persistence", CheckStatus::Warn, message).with_fix("appendfsync everysec")
        }
        (Some(true), _) => finding(
            "persistence",
            CheckStatus::Ok,
            "AOF is enabled (appendonly yes)",
        ),
        (Some(false), Some(true)) => {
            let message =
                "only RDB snapshots are enabled: a crash loses all writes since the last snapshot";
            finding("persistence", CheckStatus::Warn, message).with_fix("appendonly yes")
        }
        (Some(false), Some(false)) => {
            let message =
                "persistence is disabled: a restart loses all messages, positions and leases";
            finding("persistence", CheckStatus::Error, message).with_fix("appendonly yes")
        }
        _ => finding(
            "persistence",
            CheckStatus::Unknown,
            "CONFIG GET is not permitted",
        )
        .with_fix("grant +config|get"),
    });
    for (field, message) in [
        ("rdb_last_bgsave_status", "the last snapshot failed"),
        ("aof_last_write_status", "the last AOF write failed"),
        ("aof_last_bgrewrite_status", "the last AOF rewrite failed"),
    ] {
        if facts.info(field).is_some_and(|status| status != "ok") {
            let message = format!("{message}: the server may reject all writes (MISCONF)");
            found.push(
                finding("disk", CheckStatus::Error, message)
                    .with_fix("check the server log, free disk space and directory permissions"),
            );
        }
    }
    found
}

fn memory(facts: &ServerFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    let limit = facts.config("maxmemory").and_then(|m| m.parse().ok());
    let limit: Option<u64> = limit.or_else(|| facts.number("maxmemory"));
    let used = facts.number("used_memory");
    let mb = |bytes: u64| bytes / (1 << 20);
    found.push(match (used, limit) {
        (Some(used), Some(limit)) if limit > 0 && used >= limit / 10 * 9 => {
            let message = format!(
                "{} MB of {} MB are in use: publishing fails when memory is full",
                mb(used),
                mb(limit)
            );
            finding("memory", CheckStatus::Error, message)
                .with_fix("raise maxmemory, or lower MaxLen of topics")
        }
        (Some(used), Some(limit)) if limit > 0 => finding(
            "memory",
            CheckStatus::Ok,
            format!("{} MB of {} MB are in use", mb(used), mb(limit)),
        ),
        (Some(used), Some(_)) => {
            let message = format!(
                "{} MB are in use and maxmemory is not set: the OOM killer may stop the \
                 server",
                mb(used)
            );
            finding("memory", CheckStatus::Warn, message)
                .with_fix("set maxmemory below the machine's available memory")
        }
        _ => finding(
            "memory",
            CheckStatus::Unknown,
            "the server does not report its memory usage",
        ),
    });
    let policy = facts
        .config("maxmemory-policy")
        .or_else(|| facts.info("maxmemory_policy"));
    found.push(match policy {
        None => finding(
            "eviction",
            CheckStatus::Unknown,
            "the server does not report its eviction policy",
        ),
        Some("noeviction") => finding(
            "eviction",
            CheckStatus::Ok,
            "eviction is disabled (noeviction)",
        ),
        Some(policy) => {
            // Volatile policies evict only keys with a TTL, which excludes streams and positions.
            let victims = if policy.starts_with("allkeys") {
                "whole topics and positions"
            } else {
                "leases and markers that have a TTL"
            };
            let evicted = facts.number("evicted_keys").unwrap_or(0);
            let message = format!(
                "{policy}: under memory pressure the server evicts {victims} ({evicted} keys so \
                 far)"
            );
            let limited = limit.is_none_or(|limit| limit > 0);
            let status = if limited || evicted > 0 {
                CheckStatus::Error
            } else {
                CheckStatus::Warn
            };
            finding("eviction", status, message).with_fix("maxmemory-policy noeviction")
        }
    });
    found
}

fn connections(facts: &ServerFacts) -> Vec<Finding> {
    let mut found = Vec::new();
    let max = facts.config("maxclients").and_then(|n| n.parse().ok());
    let max: Option<u64> = max.or_else(|| facts.number("maxclients"));
    if let (Some(now), Some(max)) = (facts.number("connected_clients"), max) {
        let message = format!("{now} of {max} connections are in use");
        found.push(if now * 10 >= max * 8 {
            finding("connections", CheckStatus::Error, message)
                .with_fix("raise maxclients: each consumed partition uses one connection")
        } else {
            finding("connections", CheckStatus::Ok, message)
        });
    }
    if let Some(seconds) = facts.config("timeout").filter(|t| *t != "0") {
        let message = format!(
            "the server closes connections that are idle for {seconds} s, forcing reconnects"
        );
        found.push(finding("idle", CheckStatus::Warn, message).with_fix("timeout 0"));
    }
    found
}

fn permissions(user: Option<&str>, permissions: &[Permission]) -> Vec<Finding> {
    let user = user.unwrap_or("this user");
    let mut found = Vec::new();
    for role in [
        AclRole::Publish,
        AclRole::Consume,
        AclRole::Queue,
        AclRole::Operate,
    ] {
        let of_role = || permissions.iter().filter(move |r| r.role == role);
        let missing = of_role().filter_map(|r| match &r.access {
            Access::Denied(reason) => Some((r.command, reason)),
            _ => None,
        });
        let missing: Vec<_> = missing.collect();
        let name = role.name();
        if let Some((_, reason)) = missing.first() {
            let mut commands: Vec<_> = missing
                .iter()
                .map(|(c, _)| format!("+{}", c.to_ascii_lowercase()))
                .collect();
            commands.dedup();
            let message = format!("{user} lacks permissions for {name}: {reason}");
            let status = match role {
                AclRole::Publish | AclRole::Consume => CheckStatus::Error,
                AclRole::Queue | AclRole::Operate => CheckStatus::Warn,
            };
            found.push(finding("acl", status, message).with_fix(format!(
                "ACL SETUSER {user} {} and allow the topic keys, if the user needs this role",
                commands.join(" ")
            )));
        } else if of_role().all(|r| r.access == Access::Unknown) {
            found.push(finding(
                "acl",
                CheckStatus::Unknown,
                format!("cannot determine the permissions of {user} for {name}"),
            ));
        } else {
            found.push(finding(
                "acl",
                CheckStatus::Ok,
                format!("{user} has the permissions for {name}"),
            ));
        }
    }
    found
}

fn clock(clock: Option<ClockSkew>) -> Finding {
    let Some(ClockSkew {
        ahead_ms,
        error_ms: within_ms,
    }) = clock
    else {
        return finding("clock", CheckStatus::Unknown, "TIME is not permitted")
            .with_fix("grant +time");
    };
    let skew = ahead_ms.unsigned_abs().saturating_sub(within_ms);
    let (offset, direction) = (
        format_duration(Duration::from_millis(ahead_ms.unsigned_abs())),
        if ahead_ms < 0 { "behind" } else { "ahead of" },
    );
    let message = format!("the server's clock is {offset} {direction} the local clock");
    let fix =
        "synchronize both clocks with NTP: timestamps, ages and delays use the server's clock";
    match skew {
        SKEW_ERROR_MS.. => finding("clock", CheckStatus::Error, message).with_fix(fix),
        SKEW_WARNING_MS.. => finding("clock", CheckStatus::Warn, message).with_fix(fix),
        _ => finding("clock", CheckStatus::Ok, "clock skew is below one second"),
    }
}

fn latency(check: &'static str, message: &str, slow: Duration, found: Option<Latency>) -> Finding {
    let Some(Latency {
        p50,
        p99,
        max: most,
    }) = found
    else {
        return finding(
            check,
            CheckStatus::Unknown,
            "the server rejected the probe command",
        );
    };
    let message = format!("{message} {p50:.1?} (p50), {p99:.1?} (p99), {most:.1?} (max)");
    let fix = "check SLOWLOG, the load on the server's host, and the network";
    if p99 >= slow {
        finding(check, CheckStatus::Warn, message).with_fix(fix)
    } else {
        finding(check, CheckStatus::Ok, message)
    }
}

fn topic(topic: &TopicFacts) -> Vec<Finding> {
    if topic.partitions == 0 {
        let message = format!("topic {:?} does not exist", topic.name);
        return vec![
            finding("topic", CheckStatus::Error, message)
                .with_fix("check the topic name and --prefix"),
        ];
    }
    if topic.expiring.is_empty() {
        let message = format!(
            "{}: {} partition(s), no expiring keys",
            topic.name, topic.partitions
        );
        return vec![finding("topic", CheckStatus::Ok, message)];
    }
    let expiring = topic.expiring.iter().map(|(key, left)| {
        let message = format!(
            "{key} expires in {}: its data will be lost",
            format_duration(*left)
        );
        finding("topic", CheckStatus::Error, message).with_fix(format!(
            "PERSIST {key}, and find the client that set the TTL"
        ))
    });
    expiring.collect()
}

#[cfg(test)]
mod tests;
