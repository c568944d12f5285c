//! The round trips of a `LatestReader`, and the changes that a reader must notice between and within its calls.

use streamlane::{admin::trim::TrimTo, testing::PrivateServer};

use super::*;
use crate::support::{proxy::intercepting_proxy, round_trips::RoundTrips};

fn table(partitions: u32) -> TopicSettings {
    TopicSettings::default()
        .partitions(partitions)
        .keep_latest(true)
}

/// Appends like another client, and returns the ID.
fn append(server: &PrivateServer, stream: &str, [id, kind, key]: [&str; 3]) -> String {
    command_text(
        server,
        &["XADD", stream, id, "b", "other", "t", kind, "k", key],
    )
}

fn get(reader: &state::LatestReader, key: &str) -> Result<Option<String>, ErrorKind> {
    let found = reader.get(key).map_err(|e| e.kind())?;
    Ok(found.map(|m| String::from_utf8(m.body.into()).unwrap()))
}

#[test]
fn read_takes_one_round_trip_unless_that_would_hold_the_server() {
    // Columns: partitions, keys, bytes of a body, whether one round trip is enough.
    let rows = [
        (1, 10, 1, true),
        (64, 10, 1, true),
        (64, 200, 1024, true),
        (130, 40, 1, false),
        (8, 20, 100_000, false),
    ];
    for (partitions, keys, bytes, is_single) in rows {
        let server = server();
        let body = |key: &str| key.repeat(bytes / key.len() + 1);
        let streams = open_latest(&server.url(), table(partitions));
        let pairs: Vec<_> = numbers(0..keys)
            .into_iter()
            .map(|key| (body(&key), key))
            .collect();
        set(
            &streams,
            &Vec::from_iter(pairs.iter().map(|(body, key)| (&**key, &**body))),
        );

        let trips = RoundTrips::to(&server);
        let reader = Streams::connect(trips.url())
            .unwrap()
            .latest_reader("t")
            .unwrap();
        assert_eq!(get(&reader, "unknown"), Ok(None));
        let before = trips.of("streams-latest").len();
        for (body, key) in &pairs[..10] {
            assert_eq!(get(&reader, key).unwrap().as_ref(), Some(body));
        }
        let count = trips.of("streams-latest").len() - before;
        assert_eq!(count == 10, is_single, "{partitions} {bytes}: {count}");
    }
}

#[test]
fn reader_follows_the_topic_between_calls() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    let (admin, reader) = (streams.admin(), streams.latest_reader("t").unwrap());
    admin.create("t", table(1)).unwrap();
    append(&server, &stream_key("t", 0), ["1-0", "T", "a"]);
    assert_eq!(get(&reader, "a"), Ok(Some("other".into())));

    admin.grow("t", 70).force().apply().unwrap();
    append(
        &server,
        &stream_key("t", 69),
        ["*", "streamlane-deletion", "a"],
    );
    assert_eq!(get(&reader, "a"), Ok(None));

    run_command(&server, &["HSET", "re:m:{t}", "v", "1"]);
    assert_eq!(get(&reader, "a"), Err(ErrorKind::Config));
    run_command(&server, &["FLUSHALL"]);
    assert_eq!(get(&reader, "a"), Err(ErrorKind::NotFound));

    // A stream beyond the count is not part of the topic.
    admin.create("t", table(2)).unwrap();
    append(&server, &stream_key("t", 1), ["1-0", "T", "a"]);
    append(
        &server,
        &stream_key("t", 2),
        ["2-0", "streamlane-deletion", "a"],
    );
    assert_eq!(get(&reader, "a"), Ok(Some("other".into())));
}

#[test]
fn entry_that_was_missed_in_any_partition_fails_the_read() {
    for (partition, removal) in [(0, "XDEL"), (1, "XDEL"), (2, "XTRIM")] {
        let server = server();
        let streams = Streams::connect(server.url()).unwrap();
        streams.admin().create("t", table(3)).unwrap();
        let stream = stream_key("t", partition);
        append(&server, &stream, ["*", "T", "a"]);
        streams
            .admin()
            .trim("t", TrimTo::Length(1))
            .apply()
            .unwrap(); // It records the entry.
        let reader = streams.latest_reader("t").unwrap();
        assert_eq!(get(&reader, "a"), Ok(Some("other".into())));

        let id = append(&server, &stream, ["*", "streamlane-deletion", "a"]);
        match removal {
            "XDEL" => run_command(&server, &[removal, &stream, &id]),
            _ => run_command(&server, &[removal, &stream, "MAXLEN", "0"]),
        };
        assert_eq!(get(&reader, "a"), Err(ErrorKind::Incomplete), "{partition}");
        let many = reader.get_many(["b", "a"]).unwrap_err();
        assert_eq!(many.to_string(), reader.get("a").unwrap_err().to_string());
    }
}

#[test]
fn value_that_is_freed_with_its_deletion_during_the_read_is_not_returned() {
    let server = server();
    let topic = table(2).co_locate_partitions(false);
    let admin = connect_admin(&server);
    admin.create("t", topic.clone()).unwrap();
    append(&server, "re:s:t:0", ["1-0", "T", "a"]);
    admin.trim("t", TrimTo::Length(1)).apply().unwrap();
    append(&server, "re:s:t:1", ["2-0", "T", "b"]);
    admin.trim("t", TrimTo::Length(1)).apply().unwrap();

    // To the reader, this looks like the upkeep that removes the value, and then its deletion from partition 1.
    let proxy = intercepting_proxy(&server, |args, client| {
        if args.iter().any(|arg| arg == b"re:s:t:1") {
            client
                .command(&["HDEL", "re:xl:{re:s:t:0}:0", "a"])
                .unwrap();
        }
        None
    });
    let reader = open_latest(&proxy.url(), topic).latest_reader("t").unwrap();
    let found = reader.get_many(["b", "a"]).unwrap();
    assert!(found[0].is_some() && found[1].is_none(), "{found:?}");
    assert_eq!(get(&reader, "a"), Ok(None));
    assert_eq!(get(&reader, "b"), Ok(Some("other".into())));
}

#[test]
fn many_keys_have_the_results_of_single_reads() {
    // Columns: the topic, keys, bytes of a body, and round trips while the indexes are current.
    let rows = [
        (table(1), 100, 1, 1..=1),
        (table(16), 100, 100, 1..=1),
        (table(70), 300, 1, 8..=16),
        (table(4).co_locate_partitions(false), 100, 1, 1..=1),
        (table(8), 20, 100_000, 4..=20),
        (table(1), 100, 20_000, 6..=10),
    ];
    for (topic, count, bytes, trip_counts) in rows {
        let server = server();
        let streams = open_latest(&server.url(), topic.clone());
        let mut keys = numbers(0..count);
        let bodies: Vec<_> = keys
            .iter()
            .map(|key| key.repeat(bytes / key.len() + 1))
            .collect();
        set(
            &streams,
            &Vec::from_iter(keys.iter().zip(&bodies).map(|(k, b)| (&**k, &**b))),
        );
        delete(&streams, "1");

        let trips = RoundTrips::to(&server);
        let reader = open_latest(trips.url(), topic).latest_reader("t").unwrap();
        let get_many = |keys: &[String]| -> Vec<_> {
            let found = reader.get_many(keys).unwrap().into_iter();
            found
                .map(|m| m.map(|m| String::from_utf8(m.body.into()).unwrap()))
                .collect()
        };
        keys.extend(["unknown", "0"].map(String::from));
        let mut expected: Vec<_> = bodies.iter().cloned().map(Some).collect();
        expected.extend([None, expected[0].clone()]);
        expected[1] = None;
        assert!(get_many(&[]).is_empty() && get(&reader, "unknown") == Ok(None));

        let before = trips.of("streams-latest").len();
        assert!(get_many(&keys) == expected, "{count} {bytes}");
        let used = trips.of("streams-latest").len() - before;
        assert!(trip_counts.contains(&used), "{count} {bytes}: {used}");
    }
}

#[test]
fn many_keys_include_the_changes_of_another_client() {
    let server = server();
    let streams = open_latest(&server.url(), table(3));
    set(&streams, &[("a", "1"), ("b", "2"), ("c", "3")]);
    drop(streams); // Its upkeep would index the next entries.
    append(
        &server,
        &stream_key("t", 0),
        ["99999999999999-0", "streamlane-deletion", "a"],
    );
    append(&server, &stream_key("t", 2), ["99999999999999-0", "T", "c"]);
    append(&server, &stream_key("t", 2), ["*", "T", "d"]);

    let reader = open_latest(&server.url(), table(3))
        .latest_reader("t")
        .unwrap();
    let found = reader.get_many(["a", "b", "c", "d", "e"]).unwrap();
    let bodies: Vec<_> = found.iter().map(|m| m.as_ref().map(|m| &*m.body)).collect();
    assert_eq!(
        bodies,
        [None, Some("2"), Some("other"), Some("other"), None].map(|b| b.map(str::as_bytes))
    );

    // The entries that the index lacks are searched once for all keys, also if their values need several replies.
    let large = "x".repeat(100_000);
    for key in numbers(0..200) {
        let body = if key.ends_with("00") || key == "7" {
            &large
        } else {
            &key
        };
        run_command(
            &server,
            &[
                "XADD",
                &stream_key("t", 1),
                "*",
                "b",
                body,
                "t",
                "T",
                "k",
                &key,
            ],
        );
    }
    let before = call_count(&server, "xrevrange");
    let keys: Vec<_> = numbers(0..220).into_iter().chain(["7".into()]).collect();
    let found = reader.get_many(&keys).unwrap();
    assert!(call_count(&server, "xrevrange") - before < 1000);
    for (key, message) in keys.iter().zip(found).step_by(5) {
        assert!(
            message.map(|m| m.body) == reader.get(key).unwrap().map(|m| m.body),
            "{key}"
        );
    }

    let kind = |result: Result<Vec<_>>| result.unwrap_err().kind();
    assert_eq!(kind(reader.get_many(["a", ""])), ErrorKind::Argument);
    assert_eq!(
        kind(reader.get_many(std::iter::repeat("a"))),
        ErrorKind::Argument
    );
}
