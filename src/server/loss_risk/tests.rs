use super::{LossRisk::*, *};
use crate::net::{Info, ServerVersion};

/// A lone server that is safe. An earlier field with the same name replaces one of these.
const SAFE: &str =
    "aof_enabled:1 maxmemory_policy:noeviction connected_slaves:0 repl_backlog_active:0";
const REPLICA: &str =
    "connected_slaves:1 repl_backlog_active:1 slave0:ip=h,port=1,state=online,offset=9";
const TOOL: &str =
    "connected_slaves:1 repl_backlog_active:1 slave0:ip=h,port=0,state=online,offset=9";
const PROXY: &str = "connected_slaves:1 slave0:ip=0.0.0.0,port=0,state=online,offset=0";

/// `server` and `text` have fields (`name:value`), settings (`name=value`, with `!` if denied), missing fields
/// (`-name`), and single words for the other facts.
fn find(server: &str, text: &'static str) -> Vec<LossRisk> {
    let words = text.split(' ');
    let has = |word: &str| words.clone().any(|w| w == word);

    let settings = text.split(' ').filter_map(|word| word.split_once('='));
    let fields = words
        .clone()
        .chain(server.split(' '))
        .chain(SAFE.split(' '));
    let is_shown = |field: &&str| {
        field
            .split_once(':')
            .is_some_and(|(name, _)| !has(&format!("-{name}")))
    };
    let info = Info(fields.filter(is_shown).collect::<Vec<_>>().join("\r\n"));
    let setting = |(name, value): (&'static str, &'static str)| match value {
        "!" => (name, Fact::Denied),
        _ => (name, Fact::Known(value.into())),
    };

    let facts = ServerFacts {
        version: ServerVersion::from_info(&info),
        info: match () {
            () if has("info-denied") => Fact::Denied,
            () if has("info-unknown") => Fact::Unknown,
            () => Fact::Known(info),
        },
        settings: settings.map(setting).collect(),
        replays_aof: match () {
            () if has("replay-denied") => Fact::Denied,
            () if has("replay-unknown") => Fact::Unknown,
            () => Fact::Known(!has("replay-loses")),
        },
        wait: has("no-wait").then_some(Fact::Unknown),
    };
    let assumed = Assumptions {
        is_managed: has("managed"),
        is_development: has("development"),
        trusts_backlog: has("trusted"),
    };
    LossRisk::find(&facts, assumed)
}

#[test]
fn finds_only_the_facts_that_lose_data() {
    #[rustfmt::skip]
    let cases: &[(&str, &str, &[LossRisk])] = &[
        ("", "", &[]),
        (REPLICA, "", &[]),
        (TOOL, "", &[]),

        ("", "aof_enabled:0 save=60", &[NoAof]),
        (REPLICA, "aof_enabled:0 save= managed", &[NoAof]),
        ("", "aof_enabled:0 repl_backlog_active:1 save= trusted", &[NoAof]),
        ("", "aof_enabled:0 save= development", &[NoAofInDevelopment]),
        (REPLICA, "aof_enabled:0 save=! development", &[NoAofInDevelopment]),
        (REPLICA, "aof_enabled:0", &[]),
        (REPLICA, "aof_enabled:0 save=!", &[NoAofUnlessManaged]),
        (REPLICA, "aof_enabled:0 save=! managed", &[]),
        ("", "aof_enabled:0 save=! managed", &[NoCopy]),
        (TOOL, "aof_enabled:0", &[NoCopy]),
        ("", "aof_enabled:0 trusted", &[NoCopy]),
        ("", "aof_enabled:0 repl_backlog_active:1 total_net_repl_input_bytes:0", &[NoCopy]),
        ("", "aof_enabled:0 repl_backlog_active:1 total_net_repl_input_bytes:9", &[]),
        ("", "aof_enabled:0 repl_backlog_active:1 trusted", &[]),
        ("", "aof_enabled:0 -repl_backlog_active", &[]),

        ("", "info-denied appendonly=! no-wait development", &[DeniedInfo]),
        ("", "info-denied appendonly=! managed", &[HiddenReplicas]),
        ("", "info-unknown", &[HiddenReplicas]),
        ("", "info-unknown appendonly=!", &[DeniedConfig, HiddenReplicas]),
        ("", "info-unknown appendonly=no save=", &[HiddenReplicas, NoAof]),
        ("", "info-unknown maxmemory-policy=allkeys-lru maxmemory=0", &[HiddenReplicas]),
        ("", "-maxmemory_policy maxmemory-policy=!", &[DeniedConfig]),
        ("", "-maxmemory_policy maxmemory-policy=! managed", &[]),
        ("", "-maxmemory_policy -aof_enabled", &[]),

        (PROXY, "", &[HiddenReplicas]),
        (PROXY, "no-wait", &[DeniedWait]),
        (PROXY, "aof_enabled:0 save=!", &[HiddenReplicas, UnprovenCopy]),
        (PROXY, "aof_enabled:0 managed", &[HiddenReplicas]),
        (PROXY, "maxmemory_policy:allkeys-lru", &[HiddenReplicas, EvictsAnyKey]),
        (PROXY, "replay-denied", &[HiddenReplicas, UncheckedReplay]),
        (REPLICA, "no-wait development managed", &[DeniedWait]),

        ("", "maxmemory:1 maxmemory_policy:allkeys-lru development managed", &[EvictsAnyKey]),
        ("", "maxmemory:1 maxmemory_policy:optimistic-volatile", &[EvictsAnyKey]),
        ("", "maxmemory:1 maxmemory_policy:volatile-lru", &[EvictsExpiringKeys]),
        ("", "maxmemory:1 maxmemory_policy:volatile-ttl", &[EvictsBusyKeys]),
        ("", "maxmemory:1 maxmemory_policy:novel", &[]),
        ("", "maxmemory:0 maxmemory_policy:allkeys-lru", &[]),

        ("", "replay-loses maxmemory:1 maxmemory_policy:allkeys-lfu", &[EvictsAnyKey, LossyReplay]),
        ("", "replay-denied development", &[DeniedReplayCheck]),
        ("", "replay-denied managed", &[UncheckedReplay]),
        ("", "replay-unknown", &[UncheckedReplay]),
        ("", "replay-unknown -aof_enabled", &[]),

        ("", "redis_version:7.2.4 valkey_version:9.1.0 appendfsync=everysec", &[EarlyConfirmation]),
        ("", "valkey_version:9.1.0 appendfsync=! managed", &[EarlyConfirmation]),
        ("", "valkey_version:9.1.0 info-denied", &[DeniedInfo, EarlyConfirmation]),
        ("", "valkey_version:9.1.0 appendfsync=always", &[]),
        ("", "redis_version:7.4.0 appendfsync=no", &[EarlyConfirmation]),
        ("", "redis_version:7.4.2", &[EarlyConfirmation]),
        ("", "redis_version:7.4.3", &[]),
        ("", "redis_version:7.2.4 appendfsync=everysec", &[]),
    ];
    for (server, facts, expected) in cases {
        assert_eq!(find(server, facts), *expected, "{server} {facts}");
    }
}
