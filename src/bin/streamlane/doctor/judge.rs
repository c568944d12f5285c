//! Evaluates the collected server information. The checks are pure functions.

use std::time::Duration;

use streamlane::ServerTrouble;

use super::{
    Finding, Verdict,
    facts::{Clock, Facts, Latency, Topic},
    rights::{Held, Right, Role},
};
use crate::place::span;

/// Latency above this is a warning, never an error: the acceptable value depends on the
/// application.
const SLOW: Duration = Duration::from_millis(10);
/// An idle server checks blocking timeouts only every 100 ms.
const SLOW_WAIT: Duration = Duration::from_millis(250);

/// Clock skew thresholds for a warning and for an error.
const APART_MS: u64 = 1_000;
const TOO_FAR_APART_MS: u64 = 30_000;

type Version = (u32, u32, u32);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Family {
    Redis,
    Valkey,
}

pub(crate) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut all = vec![version(facts), role(facts)];
    all.extend(persistence(facts));
    all.extend(memory(facts));
    all.extend(connections(facts));
    all.extend(rights(facts.user.as_deref(), &facts.rights));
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

fn finding(check: &'static str, verdict: Verdict, what: impl Into<String>) -> Finding {
    Finding {
        check,
        status: verdict,
        message: what.into(),
        fix: None,
    }
}

impl Finding {
    fn with(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

fn parse(text: &str) -> Option<Version> {
    let mut numbers = text.split(['.', '-']).map(str::parse::<u32>);
    let mut next = || numbers.next()?.ok();
    Some((next()?, next()?, next().unwrap_or(0)))
}

fn version(facts: &Facts) -> Finding {
    let valkey = facts
        .info("valkey_version")
        .map(|text| (Family::Valkey, "Valkey", text));
    let redis = || Some((Family::Redis, "Redis", facts.info("redis_version")?));
    let Some((family, name, text)) = valkey.or_else(redis) else {
        let why = "INFO is not permitted";
        return finding("version", Verdict::Unknown, why)
            .with("grant +info, or run this as an administrator");
    };
    let Some(version) = parse(text) else {
        return finding("version", Verdict::Unknown, format!("{name} {text}"));
    };
    if family == Family::Redis && version < (7, 0, 0) {
        let what = format!("{name} {text} is too old");
        return finding("version", Verdict::Error, what)
            .with("upgrade to Redis 7.0 or later, or to Valkey");
    }
    if family == Family::Redis
        && let Some(trouble) = ServerTrouble::of(text)
    {
        let what = format!("{name} {text}: {}; {}", trouble.what, trouble.avoided);
        let fix = format!("upgrade to {} or later", trouble.mended);
        return finding("version", Verdict::Error, what).with(fix);
    }
    finding("version", Verdict::Ok, format!("{name} {text}"))
}

fn role(facts: &Facts) -> Finding {
    let part = match facts.info("cluster_enabled") {
        Some("1") => " and part of a cluster",
        _ => "",
    };
    match facts.info("role") {
        Some("slave") => finding("role", Verdict::Error, "the server is a read-only replica")
            .with("connect to the primary, or to a hostname that follows failovers"),
        Some("master") => {
            let n = facts.number("connected_slaves").unwrap_or(0);
            finding(
                "role",
                Verdict::Ok,
                format!("a primary with {n} replica(s){part}"),
            )
        }
        _ => finding(
            "role",
            Verdict::Unknown,
            "the server does not report its role",
        ),
    }
}

fn persistence(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let aof = match facts.config("appendonly") {
        Some(text) => Some(text == "yes"),
        None => facts.info("aof_enabled").map(|text| text == "1"),
    };
    let snapshots = facts.config("save").map(|save| !save.is_empty());
    found.push(match (aof, snapshots) {
        (Some(true), _) if facts.config("appendfsync") == Some("no") => {
            let what = "AOF is enabled, but fsync is left to the operating system (appendfsync no)";
            finding("persistence", Verdict::Warn, what).with("appendfsync everysec")
        }
        (Some(true), _) => finding(
            "persistence",
            Verdict::Ok,
            "AOF is enabled (appendonly yes)",
        ),
        (Some(false), Some(true)) => {
            let what =
                "only RDB snapshots are enabled: a crash loses all writes since the last snapshot";
            finding("persistence", Verdict::Warn, what).with("appendonly yes")
        }
        (Some(false), Some(false)) => {
            let what =
                "persistence is disabled: a restart loses all messages, positions and leases";
            finding("persistence", Verdict::Error, what).with("appendonly yes")
        }
        _ => finding(
            "persistence",
            Verdict::Unknown,
            "CONFIG GET is not permitted",
        )
        .with("grant +config|get"),
    });
    for (field, what) in [
        ("rdb_last_bgsave_status", "the last snapshot failed"),
        ("aof_last_write_status", "the last AOF write failed"),
        ("aof_last_bgrewrite_status", "the last AOF rewrite failed"),
    ] {
        if facts.info(field).is_some_and(|status| status != "ok") {
            let what = format!("{what}: the server may reject all writes (MISCONF)");
            found.push(
                finding("disk", Verdict::Error, what)
                    .with("check the server log, free disk space and directory permissions"),
            );
        }
    }
    found
}

fn memory(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let limit = facts.config("maxmemory").and_then(|m| m.parse().ok());
    let limit: Option<u64> = limit.or_else(|| facts.number("maxmemory"));
    let used = facts.number("used_memory");
    let mb = |bytes: u64| bytes / (1 << 20);
    found.push(match (used, limit) {
        (Some(used), Some(limit)) if limit > 0 && used >= limit / 10 * 9 => {
            let what = format!(
                "{} MB of {} MB are in use: publishing fails when memory is full",
                mb(used),
                mb(limit)
            );
            finding("memory", Verdict::Error, what)
                .with("raise maxmemory, or lower MaxLen of topics")
        }
        (Some(used), Some(limit)) if limit > 0 => finding(
            "memory",
            Verdict::Ok,
            format!("{} MB of {} MB are in use", mb(used), mb(limit)),
        ),
        (Some(used), Some(_)) => {
            let what = format!(
                "{} MB are in use and maxmemory is not set: the OOM killer may stop the \
                 server",
                mb(used)
            );
            finding("memory", Verdict::Warn, what)
                .with("set maxmemory below the machine's available memory")
        }
        _ => finding(
            "memory",
            Verdict::Unknown,
            "the server does not report its memory usage",
        ),
    });
    let policy = facts
        .config("maxmemory-policy")
        .or_else(|| facts.info("maxmemory_policy"));
    found.push(match policy {
        None => finding(
            "eviction",
            Verdict::Unknown,
            "the server does not report its eviction policy",
        ),
        Some("noeviction") => finding("eviction", Verdict::Ok, "eviction is disabled (noeviction)"),
        Some(policy) => {
            // Volatile policies evict only keys with a TTL, which excludes streams and positions.
            let what = if policy.starts_with("allkeys") {
                "whole topics and positions"
            } else {
                "leases and markers that have a TTL"
            };
            let evicted = facts.number("evicted_keys").unwrap_or(0);
            let what = format!(
                "{policy}: under memory pressure the server evicts {what} ({evicted} keys so \
                 far)"
            );
            let limited = limit.is_none_or(|limit| limit > 0);
            let verdict = if limited || evicted > 0 {
                Verdict::Error
            } else {
                Verdict::Warn
            };
            finding("eviction", verdict, what).with("maxmemory-policy noeviction")
        }
    });
    found
}

fn connections(facts: &Facts) -> Vec<Finding> {
    let mut found = Vec::new();
    let most = facts.config("maxclients").and_then(|n| n.parse().ok());
    let most: Option<u64> = most.or_else(|| facts.number("maxclients"));
    if let (Some(now), Some(most)) = (facts.number("connected_clients"), most) {
        let what = format!("{now} of {most} connections are in use");
        found.push(if now * 10 >= most * 8 {
            finding("connections", Verdict::Error, what)
                .with("raise maxclients: each consumed partition uses one connection")
        } else {
            finding("connections", Verdict::Ok, what)
        });
    }
    if let Some(seconds) = facts.config("timeout").filter(|t| *t != "0") {
        let what = format!(
            "the server closes connections that are idle for {seconds} s, forcing reconnects"
        );
        found.push(finding("idle", Verdict::Warn, what).with("timeout 0"));
    }
    found
}

fn rights(user: Option<&str>, rights: &[Right]) -> Vec<Finding> {
    let user = user.unwrap_or("this user");
    let mut found = Vec::new();
    for role in [Role::Publish, Role::Consume, Role::Queue, Role::Operate] {
        let of_role = || rights.iter().filter(move |r| r.role == role);
        let missing = of_role().filter_map(|r| match &r.held {
            Held::No(why) => Some((r.command, why)),
            _ => None,
        });
        let missing: Vec<_> = missing.collect();
        let name = role.name();
        if let Some((_, why)) = missing.first() {
            let mut commands: Vec<_> = missing
                .iter()
                .map(|(c, _)| format!("+{}", c.to_ascii_lowercase()))
                .collect();
            commands.dedup();
            let what = format!("{user} lacks permissions for {name}: {why}");
            let verdict = match role {
                Role::Publish | Role::Consume => Verdict::Error,
                Role::Queue | Role::Operate => Verdict::Warn,
            };
            found.push(finding("acl", verdict, what).with(format!(
                "ACL SETUSER {user} {} and allow the topic keys, if the user needs this role",
                commands.join(" ")
            )));
        } else if of_role().all(|r| r.held == Held::Unknown) {
            found.push(finding(
                "acl",
                Verdict::Unknown,
                format!("cannot determine the permissions of {user} for {name}"),
            ));
        } else {
            found.push(finding(
                "acl",
                Verdict::Ok,
                format!("{user} has the permissions for {name}"),
            ));
        }
    }
    found
}

fn clock(clock: Option<Clock>) -> Finding {
    let Some(Clock {
        ahead_ms,
        within_ms,
    }) = clock
    else {
        return finding("clock", Verdict::Unknown, "TIME is not permitted").with("grant +time");
    };
    let apart = ahead_ms.unsigned_abs().saturating_sub(within_ms);
    let (far, which) = (
        span(Duration::from_millis(ahead_ms.unsigned_abs())),
        if ahead_ms < 0 { "behind" } else { "ahead of" },
    );
    let what = format!("the server's clock is {far} {which} the local clock");
    let fix =
        "synchronize both clocks with NTP: timestamps, ages and delays use the server's clock";
    match apart {
        TOO_FAR_APART_MS.. => finding("clock", Verdict::Error, what).with(fix),
        APART_MS.. => finding("clock", Verdict::Warn, what).with(fix),
        _ => finding("clock", Verdict::Ok, "clock skew is below one second"),
    }
}

fn latency(check: &'static str, what: &str, slow: Duration, found: Option<Latency>) -> Finding {
    let Some(Latency { p50, p99, most }) = found else {
        return finding(
            check,
            Verdict::Unknown,
            "the server rejected the probe command",
        );
    };
    let what = format!("{what} {p50:.1?} (p50), {p99:.1?} (p99), {most:.1?} (max)");
    let fix = "check SLOWLOG, the load on the server's host, and the network";
    if p99 >= slow {
        finding(check, Verdict::Warn, what).with(fix)
    } else {
        finding(check, Verdict::Ok, what)
    }
}

fn topic(topic: &Topic) -> Vec<Finding> {
    if topic.partitions == 0 {
        let what = format!("topic {:?} does not exist", topic.name);
        return vec![
            finding("topic", Verdict::Error, what).with("check the topic name and --prefix"),
        ];
    }
    if topic.expiring.is_empty() {
        let what = format!(
            "{}: {} partition(s), no expiring keys",
            topic.name, topic.partitions
        );
        return vec![finding("topic", Verdict::Ok, what)];
    }
    let expiring = topic.expiring.iter().map(|(key, left)| {
        let what = format!("{key} expires in {}: its data will be lost", span(*left));
        finding("topic", Verdict::Error, what).with(format!(
            "PERSIST {key}, and find the client that set the TTL"
        ))
    });
    expiring.collect()
}

#[cfg(test)]
#[path = "judge_tests.rs"]
mod tests;
