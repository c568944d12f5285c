use streamlane::config::AclRole;

use super::*;

fn facts(info: &[(&str, &str)], config: &[(&str, &str)]) -> ServerFacts {
    let map = |pairs: &[(&str, &str)]| {
        pairs
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect()
    };
    ServerFacts {
        info: map(info),
        config: map(config),
        aof_replay: AofReplay::Safe,
        ..ServerFacts::default()
    }
}

fn status(all: &[Finding], check: &str) -> CheckStatus {
    let found = all.iter().find(|f| f.check == check);
    found
        .unwrap_or_else(|| panic!("no {check} in {all:?}"))
        .status
}

use CheckStatus::{Error, Ok as Fine, Unknown, Warn};

#[test]
fn unsupported_and_buggy_versions_are_errors() {
    for (field, text, expected) in [
        ("redis_version", "7.0.15", Fine),
        ("redis_version", "6.2.14", Error),
        ("redis_version", "7.0.3", Error),
        ("redis_version", "7.0.4", Error),
        ("redis_version", "7.0.5", Fine),
        ("redis_version", "7.4.2", Warn),
        ("redis_version", "8.2.0", Error),
        ("redis_version", "8.2.1", Error),
        ("redis_version", "8.2.2", Error),
        ("redis_version", "8.2.3", Fine),
        ("redis_version", "8.4-rc1", Fine),
        ("valkey_version", "8.2.1", Fine),
        ("redis_version", "unstable", Unknown),
    ] {
        // Valkey also reports a compatible `redis_version`.
        let found = version(&facts(&[("redis_version", "7.2.4"), (field, text)], &[]));
        assert_eq!(found.status, expected, "{field} {text}: {found:?}");
    }
    assert_eq!(version(&ServerFacts::default()).status, Unknown);
}

#[test]
fn checks_persistence_settings() {
    for (config, expected) in [
        (&[("save", ""), ("appendonly", "no")][..], Error),
        (&[("save", "3600 1"), ("appendonly", "no")], Error),
        (
            &[
                ("save", ""),
                ("appendonly", "yes"),
                ("appendfsync", "everysec"),
            ],
            Fine,
        ),
        (
            &[("save", ""), ("appendonly", "yes"), ("appendfsync", "no")],
            Warn,
        ),
        (&[], Unknown),
    ] {
        assert_eq!(
            status(&persistence(&facts(&[], config)), "persistence"),
            expected,
            "{config:?}"
        );
    }

    let without_config = facts(&[("aof_enabled", "0")], &[]);
    assert_eq!(
        status(&persistence(&without_config), "persistence"),
        Unknown
    );
    for field in [
        "rdb_last_bgsave_status",
        "aof_last_write_status",
        "aof_last_bgrewrite_status",
    ] {
        assert_eq!(
            status(&persistence(&facts(&[(field, "err")], &[])), "disk"),
            Error
        );
        assert_eq!(persistence(&facts(&[(field, "ok")], &[])).len(), 1);
    }
}

#[test]
fn refusals_are_errors_with_a_remedy_that_needs_no_config() {
    for (aof, replicas, is_local, waits_for_fsync, expected) in [
        ("0", "0", false, false, Error),
        ("0", "0", true, false, Error),
        ("0", "1", false, false, Unknown),
        ("1", "0", false, false, Fine),
        ("1", "0", true, true, Error),
    ] {
        let info = [
            ("valkey_version", "9.1.2"),
            ("aof_enabled", aof),
            ("repl_backlog_active", "1"),
            ("connected_slaves", replicas),
        ];
        let facts = ServerFacts {
            is_local,
            waits_for_fsync,
            ..facts(&info, &[])
        };

        let found = persistence(&facts).pop().unwrap();
        assert_eq!(found.status, expected, "{facts:?}");
        assert!(
            found
                .fix
                .is_none_or(|fix| fix.contains("where CONFIG is disabled") || expected != Error)
        );
    }
}

#[test]
fn checks_memory_usage_and_eviction_policy() {
    let mb = |n: u64| (n << 20).to_string();
    let limit = mb(100);
    let low = mb(69);
    let near = mb(70);
    let high = mb(80);
    for (used, limit, expected) in [
        (&low, &*limit, Fine),
        (&near, &limit, Warn),
        (&high, &limit, Error),
        (&high, "0", Warn),
    ] {
        let found = run_checks(&facts(&[("used_memory", used)], &[("maxmemory", limit)]));
        assert_eq!(status(&found, "memory"), expected, "{used} of {limit}");
    }

    for (policy, limit, evicted, expected) in [
        ("noeviction", "1", "0", Fine),
        ("allkeys-lru", "1", "0", Error),
        ("volatile-ttl", "1", "0", Warn),
        ("volatile-ttl", "1", "3", Error),
        ("optimistic-volatile", "1", "0", Error),
        ("novel", "1", "0", Unknown),
        ("allkeys-lru", "0", "0", Warn),
        ("allkeys-lru", "0", "3", Error),
    ] {
        let config = [("maxmemory-policy", policy), ("maxmemory", limit)];
        let found = run_checks(&facts(&[("evicted_keys", evicted)], &config));
        assert_eq!(
            status(&found, "eviction"),
            expected,
            "{policy} {limit} {evicted}"
        );
    }

    let silent = run_checks(&ServerFacts::default());
    assert_eq!(
        (status(&silent, "memory"), status(&silent, "eviction")),
        (Unknown, Unknown)
    );
}

#[test]
fn checks_role_and_connection_limits() {
    for (info, expected) in [
        (&[("role", "master")][..], Fine),
        (&[("role", "slave")], Error),
        (&[], Unknown),
    ] {
        assert_eq!(role(&facts(info, &[])).status, expected, "{info:?}");
    }

    for (clients, expected) in [("79", Fine), ("80", Error)] {
        let found = connections(&facts(
            &[("connected_clients", clients), ("maxclients", "100")],
            &[],
        ));
        assert_eq!(found.unwrap().status, expected);
    }
}

#[test]
fn counts_only_replicas_that_can_confirm_a_write() {
    for (second, required, known, expected) in [
        ("ip=::1,state=online,offset=9,lag=1", 2, Some(2), &[][..]),
        ("state=online,lag=1", 3, None, &[Error]),
        ("state=online,lag=1", 1, Some(3), &[Warn]),
        ("state=online,lag=1", 2, Some(1), &[]),
        ("state=wait_bgsave,lag=0", 2, None, &[Error, Warn]),
        ("state=online,lag=4", 2, Some(2), &[Error, Warn, Warn]),
        ("state=online,lag=4", 1, None, &[Warn]),
    ] {
        let info = [
            ("connected_slaves", "2"), // The first has no details.
            ("slave1", second),
        ];
        let mut facts = facts(&info, &[]);
        facts.required_replicas.insert("orders".into(), required);
        facts.known_replicas = known;

        let found = missing_replicas(&facts);
        let statuses: Vec<_> = found.iter().map(|f| f.status).collect();
        assert_eq!(statuses, expected, "{second} {required} {known:?}");
    }
}

#[test]
fn missing_permissions_suggest_acl_setuser() {
    let permission = |role, command, held| Permission {
        role,
        command,
        access: held,
    };

    let no = || Access::Denied("no permissions".into());
    let found = permissions(
        Some("svc"),
        None,
        &[
            permission(AclRole::Publisher, "xadd", Access::Allowed),
            permission(AclRole::Publisher, "hset", Access::Unknown),
            permission(AclRole::OrderedConsumer, "xread", no()),
            permission(AclRole::OrderedConsumer, "eval", no()),
            permission(AclRole::QueueConsumer, "xack", no()),
            permission(AclRole::Admin, "info", Access::Unknown),
        ],
        false,
    );
    let verdicts: Vec<_> = found.iter().map(|f| f.status).collect();
    assert_eq!(verdicts, [Fine, Warn, Warn, Unknown]);
    assert!(
        found[1]
            .fix
            .as_ref()
            .unwrap()
            .contains("ACL SETUSER svc +xread +eval "),
        "{found:?}"
    );
}

#[test]
fn checks_clock_skew_and_latency_thresholds() {
    for (ahead_ms, within_ms, expected) in [
        (0, 1, Fine),
        (999, 0, Fine),
        (1_000, 0, Warn),
        (-1_000, 0, Warn),
        (1_400, 500, Fine),
        (-29_999, 0, Warn),
        (30_000, 0, Error),
        (-30_000, 0, Error),
    ] {
        let found = clock(Some(ClockSkew {
            ahead_ms,
            error_ms: within_ms,
        }));
        assert_eq!(found.status, expected, "{ahead_ms} {within_ms}");
    }
    assert_eq!(clock(None).status, Unknown);

    for (us, expected) in [(9_999, Fine), (10_000, Warn), (10_000_000, Warn)] {
        let elapsed = Duration::from_micros(us);
        let found = latency(
            "latency",
            "",
            SLOW,
            Some(Latency {
                p50: elapsed,
                p99: elapsed,
                max: elapsed,
            }),
        );
        assert_eq!(found.status, expected, "{us}");
    }
    assert_eq!(latency("latency", "", SLOW, None).status, Unknown);
}

#[test]
fn expiring_topic_keys_are_errors() {
    let of = |partitions, expiring: &[(&str, u64)]| {
        let expiring = expiring
            .iter()
            .map(|(k, s)| ((*k).to_owned(), Duration::from_secs(*s)))
            .collect();
        topic(&TopicFacts {
            name: "orders".into(),
            error: None,
            partitions,
            expiring,
        })
    };

    assert_eq!(status(&of(0, &[]), "topic"), Error);
    assert_eq!(status(&of(2, &[]), "topic"), Fine);
    let found = of(2, &[("a", 60), ("b", 1)]);
    assert_eq!(found.len(), 2);
    assert_eq!(
        found[1].fix.as_ref().unwrap(),
        "enter `PERSIST b` in `redis-cli -n 0` on the primary, and find the client that set the TTL"
    );
}
