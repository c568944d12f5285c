//! Lists all keys of a topic with `keep_latest`.

use streamlane::{
    admin::{Admin, entries::LatestEntries, trim::TrimTo},
    config::AclRole,
    testing::PrivateServer,
};

use super::*;
use crate::support::{harness::PrivateCluster, replication::*};

const DELETION: &str = "streamlane-deletion";

/// Creates the topic. The client has no handle for it, so it runs no upkeep.
fn create(url: &str, topic: TopicSettings) -> Admin {
    let streams = Streams::open(Settings::default().url(url).topic_refresh(SHORT));
    let admin = streams.unwrap().admin();
    admin.create("t", topic).unwrap();
    admin
}

/// Appends like another client, for each key from `{prefix}0` to `{prefix}{count - 1}`.
fn append(
    server: &PrivateServer,
    partition: u32,
    id: &str,
    keys: (&str, u32),
    [kind, body]: [&str; 2],
) {
    let script = "for i = 0, ARGV[2] - 1 do \
                  redis.call('XADD', KEYS[1], ARGV[3], 'b', ARGV[5], 't', ARGV[4], 'k', ARGV[1] .. i) end";
    let (stream, count) = (stream_key("t", partition), keys.1.to_string());
    run_command(
        server,
        &["EVAL", script, "1", &stream, keys.0, &count, id, kind, body],
    );
}

fn record_entries(admin: &Admin) {
    admin.alter("t").keep_latest(true).apply().unwrap();
}

fn numbered(prefix: &str, count: u32, body: &str) -> Values {
    (0..count)
        .map(|n| (format!("{prefix}{n}"), body.into()))
        .collect()
}

/// Adds up to `pages` pages to `found`, and fails if a key is repeated.
fn read(listing: &mut LatestEntries, pages: usize, found: &mut Values) -> Result<()> {
    for _ in 0..pages {
        let Some(page) = listing.next_page(50)? else {
            break;
        };
        assert!((1..=50).contains(&page.len()));
        for entry in page {
            let body = String::from_utf8(entry.body().into()).unwrap();
            assert_eq!(found.insert(entry.key().to_string(), body), None, "{entry}");
        }
    }
    Ok(())
}

/// Calls `disturb` after the first page.
fn list_during(admin: &Admin, disturb: impl FnOnce()) -> Result<Values> {
    let (mut listing, mut found) = (admin.latest_entries("t")?, Values::new());
    read(&mut listing, 1, &mut found)?;
    disturb();
    let result = read(&mut listing, usize::MAX, &mut found);
    assert_eq!(listing.next_page(1).is_err(), result.is_err());
    result.map(|()| found)
}

#[test]
fn each_live_key_is_listed_once_with_its_winner_and_only_read_permissions() {
    // The older and the newer message of a key, each with its partition and type.
    let histories = [
        ("up", (0, "T"), (2, "T")),
        ("down", (2, "T"), (0, "T")),
        ("same", (1, "T"), (1, "T")),
        ("deleted-up", (0, "T"), (1, DELETION)),
        ("deleted-down", (2, "T"), (1, DELETION)),
        ("deleted-same", (1, "T"), (1, DELETION)),
        ("recreated-up", (0, DELETION), (2, "T")),
        ("recreated-down", (2, DELETION), (0, "T")),
    ];
    for recorded in 0..=2 {
        let server = server();
        let admin = create(&server.url(), short_topic(3, 10_000));
        let mut expected = numbered("tie", 1, "new");
        append(&server, 0, "1-1", ("tie", 1), ["T", "old"]);
        append(&server, 1, "1-1", ("tie", 1), ["T", "new"]);
        for (key, (partition, kind), _) in histories {
            append(&server, partition, "2-*", (key, 60), [kind, "old"]);
        }
        if recorded > 0 {
            record_entries(&admin);
        }
        for (key, _, (partition, kind)) in histories {
            append(&server, partition, "3-*", (key, 60), [kind, "new"]);
            expected.extend(numbered(key, if kind == "T" { 60 } else { 0 }, "new"));
        }
        // A lookup of these takes several replies.
        let large = "x".repeat(100_000);
        append(&server, 0, "4-*", ("large", 3), ["T", "old"]);
        append(&server, 2, "5-*", ("large", 3), ["T", &large]);
        expected.extend(numbered("large", 3, &large));
        if recorded > 1 {
            record_entries(&admin);
        }

        let roles = [AclRole::LiveReader, AclRole::LatestReader];
        let commands = roles.into_iter().flat_map(AclRole::commands);
        let rules = "ACL SETUSER viewer on nopass %R~re:*"
            .split(' ')
            .map(String::from);
        let rules = rules
            .chain(["~re:*{t}*".into()])
            .chain(commands.map(|c| format!("+{c}")));
        server.command(&Vec::from_iter(rules)).unwrap();
        let viewer = Settings::default()
            .url(server.url())
            .username("viewer")
            .password("any");
        let viewer = Streams::open(viewer).unwrap().admin();
        assert!(
            list_during(&viewer, || {}).unwrap() == expected,
            "{recorded}"
        );
    }
}

#[test]
fn listing_is_exact_while_keys_move_or_are_recorded_or_freed() {
    let server = server();
    let admin = create(&server.url(), short_topic(3, 10_000));
    append(&server, 1, "1-*", ("first", 100), ["T", "1"]);
    append(&server, 2, "1-*", ("moved", 20), ["T", "1"]);
    record_entries(&admin);
    append(&server, 0, "1-*", ("late", 20), ["T", "1"]);
    append(&server, 0, "1-*", ("hidden", 20), ["T", "1"]);
    append(&server, 2, "2-*", ("hidden", 20), [DELETION, ""]);

    let found = list_during(&admin, || {
        append(&server, 0, "3-*", ("moved", 20), ["T", "1"]);
        admin
            .trim("t", TrimTo::Length(0))
            .discard()
            .apply()
            .unwrap();
        // The upkeep frees a hidden value, and then its deletion.
        for index in [0, 2].map(index_key) {
            for key in numbered("hidden", 20, "").keys() {
                run_command(&server, &["HDEL", &index, key]);
            }
        }
    });
    let keys = [("first", 100), ("moved", 20), ("late", 20)];
    let expected = keys.into_iter().flat_map(|(key, n)| numbered(key, n, "1"));
    assert_eq!(found.unwrap(), expected.collect());
}

#[test]
fn key_is_listed_once_while_the_hash_shrinks() {
    let server = server();
    let admin = create(&server.url(), short_topic(1, 10_000));
    append(&server, 0, "1-*", ("k", 4000), ["T", "1"]);
    record_entries(&admin);

    // The keys that remain are the first of the scan, and share their buckets afterwards.
    let (mut listing, mut found) = (admin.latest_entries("t").unwrap(), Values::new());
    read(&mut listing, 1, &mut found).unwrap();
    let all = numbered("k", 4000, "1");
    let index = index_key(0);
    let removed = all
        .keys()
        .filter(|key| !found.keys().take(3).any(|kept| kept == *key));
    let command = ["HDEL", &index]
        .into_iter()
        .chain(removed.map(String::as_str));
    run_command(&server, &Vec::from_iter(command));
    for _ in 0..2000 {
        run_command(&server, &["HEXISTS", &index, ""]); // Continues the rehashing.
    }
    read(&mut listing, usize::MAX, &mut found).unwrap();
}

#[test]
fn lookups_do_not_grow_with_the_partitions() {
    let server = server();
    let admin = create(&server.url(), short_topic(32, 10_000));
    let mut expected = Values::new();
    for partition in 0..32 {
        let prefix = format!("{partition}:");
        append(&server, partition, "1-*", (&prefix, 250), ["T", "1"]);
        expected.extend(numbered(&prefix, 250, "1"));
    }
    append(&server, 31, "2-*", ("20:", 250), ["T", "2"]);
    expected.extend(numbered("20:", 250, "2"));
    record_entries(&admin);

    let before = call_count(&server, "hget");
    let (mut listing, mut found) = (admin.latest_entries("t").unwrap(), Values::new());
    while let Some(page) = listing.next_page(10_000).unwrap() {
        let text = |bytes: &[u8]| String::from_utf8(bytes.into()).unwrap();
        found.extend(page.iter().map(|e| (e.key().to_string(), text(e.body()))));
    }
    assert!(found == expected);
    let lookups = call_count(&server, "hget") - before;
    assert!(lookups < 6 * 8000, "{lookups}");
}

#[test]
fn listing_fails_if_keys_can_be_missing() {
    type Fault = fn(&Admin, &[PrivateServer; 2]);
    let faults: [(Fault, _); _] = [
        (
            |admin, _| {
                let trim = admin.trim("t", TrimTo::Length(0)).discard();
                trim.delete_latest().apply().unwrap();
            },
            "were reset",
        ),
        (
            |_, [server, _]| {
                append(server, 0, "2-*", ("new", 2), ["T", "1"]);
                run_command(server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "0"]);
            },
            "recorded as the latest of",
        ),
        (
            |_, [primary, replica]| {
                promote(replica);
                demote(primary, replica);
            },
            "",
        ),
    ];

    for (fault, text) in faults {
        let pair = replicated_pair(PrivateServer::builder());
        let admin = create(&pair[0].url(), short_topic(1, 10_000));
        append(&pair[0], 0, "1-*", ("k", 600), ["T", "1"]);
        record_entries(&admin);
        let e = list_during(&admin, || fault(&admin, &pair)).unwrap_err();
        assert!(e.to_string().contains(text), "{e}");
        assert!(text.is_empty() || e.kind() == ErrorKind::Incomplete, "{e}");
    }
}

#[test]
fn spread_topic_is_listed_unless_the_scanned_partition_moves() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open_latest(
        &cluster.url(),
        short_topic(3, 1).co_locate_partitions(false),
    );
    let expected = numbered("k", 2400, "1");
    set(
        &streams,
        &Vec::from_iter(expected.keys().map(|key| (&**key, "1"))),
    );

    let admin = streams.admin();
    let move_slot = |key| crate::support::cluster::move_slowly(&cluster, key, || {});
    assert!(list_during(&admin, || move_slot("re:s:t:2")).unwrap() == expected);
    list_during(&admin, || move_slot("re:s:t:0")).unwrap_err();
}
