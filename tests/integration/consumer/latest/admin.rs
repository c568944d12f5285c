//! Reads single keys, and manages a topic with `keep_latest`.

use streamlane::{
    admin::{Admin, topics::LatestChange, trim::TrimTo},
    config::{AclRole, EntryFormat},
    testing::PrivateServer,
};

use super::*;
use crate::support::harness::PrivateCluster;

/// Returns the key's body, on which both calls must agree.
#[track_caller]
fn get(streams: &Streams, key: &str) -> Option<String> {
    let found = streams.latest_reader("t").unwrap().get(key).unwrap();
    let stored = streams.admin().latest("t", key).unwrap();
    assert_eq!(
        found.as_ref().map(|m| (m.id, m.partition, &*m.body)),
        stored.as_ref().map(|e| (e.id(), e.partition(), e.body()))
    );
    found.map(|m| String::from_utf8(m.body.into()).unwrap())
}

/// Appends like another client, without updating the index.
fn append(server: &PrivateServer, partition: u32, id: &str, [kind, key, body]: [&str; 3]) {
    let stream = stream_key("t", partition);
    run_command(
        server,
        &["XADD", &stream, id, "b", body, "t", kind, "k", key],
    );
}

/// Creates the topic. The client has no handle for it, so it runs no upkeep.
fn created(server: &PrivateServer, topic: TopicSettings) -> Streams {
    let streams =
        Streams::open(Settings::default().url(server.url()).topic_refresh(SHORT)).unwrap();
    streams.admin().create("t", topic).unwrap();
    streams
}

fn key_count(streams: &Streams) -> Option<u64> {
    let topic = streams.admin().describe("t").unwrap().unwrap();
    topic.latest.map(|latest| latest.keys)
}

#[test]
fn read_returns_the_whole_message_from_any_partition_of_a_spread_topic() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    let streams = open_latest(
        &cluster.url(),
        short_topic(4, 1).co_locate_partitions(false),
    );
    let publisher = streams.publisher("t").unwrap();
    let reader = streams.latest_reader("t").unwrap();

    let append = |partition: u32, fields: &[&str]| -> StreamId {
        let stream = format!("re:s:t:{partition}");
        let command = misplaced_append(&stream, &format!("re:xl:{{{stream}}}:{partition}"), fields);
        cluster
            .command(&stream, &command)
            .unwrap()
            .text()
            .parse()
            .unwrap()
    };

    for partition in [3, 0, 1, 2, 5] {
        if partition == 5 {
            streams.admin().grow("t", 6).force().apply().unwrap();
        }
        std::thread::sleep(ms(2)); // The IDs of two partitions differ only by their time.
        let body = partition.to_string();
        let id = append(
            partition,
            &["b", &body, "t", "T", "k", "a", "c", "c", "h", "1:h1:v"],
        );

        let m = reader.get("a").unwrap().unwrap();
        assert_eq!(
            (m.id, m.partition, m.json::<u32>().unwrap()),
            (id, partition, partition)
        );
        assert_eq!(
            [&*m.key, &*m.message_type, &*m.correlation_id],
            [b"a", b"T", b"c"]
        );
        assert_eq!(m.headers, [(b"h"[..].into(), b"v"[..].into())]);
    }
    crate::support::cluster::move_slowly(&cluster, "re:s:t:5", || {});
    assert_eq!(get(&streams, "a").unwrap(), "5");

    std::thread::sleep(ms(2));
    append(0, &["b", "", "t", "streamlane-deletion", "k", "a"]);
    assert_eq!((get(&streams, "a"), get(&streams, "unknown")), (None, None));

    drop((publisher, streams));
    let admin = Streams::connect(cluster.url()).unwrap().admin();
    let delete = admin.delete("t").discard();
    assert!(
        delete
            .preview()
            .unwrap()
            .to_string()
            .contains("deletes the latest message of each key")
    );
    delete.apply().unwrap();
    for node in cluster.nodes() {
        assert_eq!(command_int(node, &["DBSIZE"]), 0);
    }
}

#[test]
fn read_finds_entries_that_the_index_lacks_with_only_read_permissions() {
    let server = server();
    let streams = created(&server, short_topic(2, 1000));
    for key in ["old", "changed", "deleted"] {
        append(&server, 0, "1-*", ["T", key, "1"]);
    }
    streams
        .admin()
        .alter("t")
        .keep_latest(true)
        .apply()
        .unwrap();

    append(&server, 0, "2-*", ["T", "changed", "2"]);
    append(&server, 0, "2-*", ["T", "changed", "3"]);
    append(&server, 1, "2-*", ["streamlane-deletion", "deleted", ""]);
    append(&server, 0, "3-0", ["T", "tie", "0"]);
    append(&server, 1, "3-0", ["T", "tie", "1"]);
    let (payload, stream) = ("0123456789abcdef0123456789abcdef", stream_key("t", 1));
    run_command(&server, &["SET", &format!("re:x:{{t}}:{payload}"), "big"]);
    let reference = format!("{payload} 3");
    run_command(
        &server,
        &[
            "XADD", &stream, "4-0", "b", "", "t", "T", "k", "large", "x", &reference,
        ],
    );
    for _ in 0..200 {
        append(&server, 0, "5-*", ["T", "other", "1"]);
    }

    let rules = "ACL SETUSER viewer on nopass ~re:*{t}* ~re:s:t:0"
        .split(' ')
        .map(String::from);
    let commands = AclRole::LiveReader
        .commands()
        .chain(AclRole::LatestReader.commands())
        .map(|c| format!("+{c}"));
    server
        .command(&rules.chain(commands).collect::<Vec<_>>())
        .unwrap();
    let viewer = Settings::default()
        .url(server.url())
        .username("viewer")
        .password("any");
    let viewer = Streams::open(viewer).unwrap();

    let writes = call_count(&server, "hset");
    for (key, body) in [
        ("old", Some("1")),
        ("changed", Some("3")),
        ("deleted", None),
        ("tie", Some("1")),
        ("large", Some("big")),
        ("unknown", None),
    ] {
        assert_eq!(get(&viewer, key).as_deref(), body, "{key}");
    }
    assert_eq!(call_count(&server, "hset"), writes);
}

#[test]
fn read_fails_without_the_topic_the_setting_or_all_messages() {
    let server = server();
    let streams = created(&server, TopicSettings::default().partitions(1));
    let assert_fails = |topic, key: &str, kind, text| {
        let reader = streams.latest_reader(topic).unwrap();
        for e in [
            reader.get(key).unwrap_err(),
            streams.admin().latest(topic, key).unwrap_err(),
        ] {
            assert!(e.kind() == kind && e.to_string().contains(text), "{e}");
        }
    };
    assert_fails("none", "a", ErrorKind::NotFound, "does not exist");
    assert!(!exists(&server, "re:m:{none}"));
    assert_fails("t", "a", ErrorKind::Config, "--keep-latest true");

    streams.admin().delete("t").apply().unwrap();
    streams.admin().create("t", short_topic(1, 10)).unwrap();
    assert_fails("t", "", ErrorKind::Argument, "empty");
    append(&server, 0, "*", ["T", "a", "1"]);
    append(&server, 0, "*", ["T", "b", "1"]);
    run_command(&server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "1"]);
    assert_fails("t", "b", ErrorKind::Incomplete, "1 message was trimmed");
    let latest = streams
        .admin()
        .describe("t")
        .unwrap()
        .unwrap()
        .latest
        .unwrap();
    assert!(latest.missed == 1 && latest.problem.is_some());

    let accept = streams.admin().alter("t").keep_latest(true);
    assert_eq!(
        accept.preview().unwrap().latest,
        Some(LatestChange::AcceptMissed(1))
    );
    accept.discard().apply().unwrap();
    assert_eq!(
        (get(&streams, "a"), get(&streams, "b")),
        (None, Some("1".into()))
    );
}

#[test]
fn setting_is_turned_on_and_off() {
    let server = server();
    let streams = created(&server, TopicSettings::default().partitions(1));
    let alter = |keeps| streams.admin().alter("t").keep_latest(keeps);
    for n in 0..300 {
        append(&server, 0, "*", ["T", &n.to_string(), "1"]);
    }
    run_command(&server, &["XTRIM", &stream_key("t", 0), "MAXLEN", "290"]);

    assert_eq!(
        alter(true).preview().unwrap().latest,
        Some(LatestChange::TurnOn(10))
    );
    assert_eq!(key_count(&streams), None);
    assert_eq!(
        alter(true)
            .max_len(5)
            .when_full(WhenFull::DropOldest)
            .discard()
            .apply()
            .unwrap(),
        285
    );
    assert_eq!(key_count(&streams), Some(290));

    let refused = alter(false).apply().unwrap_err().to_string();
    assert!(refused.contains("290 keys (needs --discard)"), "{refused}");
    alter(false).discard().apply().unwrap();
    assert!(key_count(&streams).is_none() && !exists(&server, &index_key(0)));
    alter(false).apply().unwrap();

    // An interrupted call leaves the indexes.
    alter(true).apply().unwrap();
    run_command(&server, &["HSET", "re:m:{t}", "v", "1"]);
    alter(false).discard().apply().unwrap();
    assert!(!exists(&server, &index_key(0)));
    assert_eq!(call_count(&server, "del"), 0);
}

#[test]
fn purge_deletes_the_indexes_that_an_interrupted_change_has_left() {
    for (deletes_latest, expected) in [(true, None), (false, Some("1"))] {
        let server = server();
        let streams = created(&server, TopicSettings::default().partitions(1));
        let admin = streams.admin();
        let turn_on = admin.alter("t").keep_latest(true);
        append(&server, 0, "*", ["T", "a", "1"]);
        turn_on.apply().unwrap();
        run_command(&server, &["HSET", "re:m:{t}", "v", "1"]);

        let mut trim = admin.trim("t", TrimTo::Length(0)).discard();
        if deletes_latest {
            trim = trim.delete_latest();
        }
        trim.apply().unwrap();
        turn_on.apply().unwrap();
        assert_eq!(get(&streams, "a").as_deref(), expected);
    }
}

#[test]
fn setting_is_refused_for_other_kinds_of_topic() {
    let server = server();
    let admin = connect_admin(&server);
    let plain = TopicSettings::default;
    admin
        .create("packed", plain().format(EntryFormat::Packed))
        .unwrap();
    admin
        .create("existing", plain().stream_keys(["cdc"]))
        .unwrap();
    admin.create("future", plain()).unwrap();
    run_command(&server, &["HSET", "re:m:{future}", "v", "9"]);

    for topic in ["packed", "existing", "future"] {
        for keeps in [true, false] {
            let e = admin.alter(topic).keep_latest(keeps).apply().unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Config, "{e}");
        }
    }
}

#[test]
fn creation_records_the_messages_of_streams_without_metadata() {
    let server = server();
    append(&server, 0, "*", ["T", "a", "1"]);
    assert_eq!(key_count(&created(&server, short_topic(1, 10))), Some(1));
}

#[test]
fn trims_first_record_the_entries_that_the_index_lacks() {
    let trims: [fn(&Admin) -> Result<()>; 3] = [
        |admin| {
            admin
                .trim("t", TrimTo::Length(0))
                .discard()
                .apply()
                .map(drop)
        },
        |admin| admin.alter("t").max_len(1).apply().map(drop),
        |admin| {
            admin
                .alter("t")
                .when_full(WhenFull::DropOldest)
                .max_len(1)
                .apply()
                .map(drop)
        },
    ];
    for trim in trims {
        let server = server();
        let streams = created(
            &server,
            TopicSettings::default().partitions(1).keep_latest(true),
        );
        for n in 1..=100 {
            append(&server, 0, &format!("{n}-0"), ["T", &n.to_string(), "1"]);
        }
        run_command(&server, &["HSET", "re:p:{t}:billing", "0", "100-0"]);

        trim(&streams.admin()).unwrap();
        assert!(stream_len(&server, "t", 0) <= 1);
        assert_eq!(key_count(&streams), Some(100));
        assert_eq!(get(&streams, "1").unwrap(), "1");
    }
}

#[test]
fn purge_deletes_the_keys_of_a_running_reader() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 1));
    set(&streams, &[("a", "1"), ("b", "1"), ("c", "1")]);
    let mirror = Mirror::start(&streams);
    assert_eq!(mirror.loaded().len(), 3);

    let purge = |length| {
        streams
            .admin()
            .trim("t", TrimTo::Length(length))
            .delete_latest()
    };
    for refused in [
        purge(0),
        purge(1).discard(),
        purge(0).discard().partition(0),
    ] {
        assert_eq!(refused.apply().unwrap_err().kind(), ErrorKind::Argument);
    }
    assert_eq!(purge(0).discard().preview().unwrap().latest_keys, Some(3));
    purge(0).discard().apply().unwrap();

    assert_eq!(get(&streams, "a"), None);
    mirror.wait_for(&Values::new());
    set(&streams, &[("d", "1")]);
    mirror.wait_for(&values([("d", "1")]));
}
