//! A reader gets the latest message of every key, and loads them again when it may have missed a change.

use streamlane::health::Status;

use super::*;
use crate::support::replication::*;

#[test]
fn reader_gets_each_latest_message_and_then_each_later_one_once() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(3, 5));
    let keys = numbers(0..2000);
    for body in ["old", "new"] {
        set(
            &streams,
            &keys.iter().map(|key| (&**key, body)).collect::<Vec<_>>(),
        );
    }
    delete(&streams, "7");

    let mirror = Mirror::start(&streams);
    let mut expected = values(
        keys.iter()
            .filter(|key| *key != "7")
            .map(|key| (&**key, "new")),
    );
    assert_eq!(mirror.loaded(), expected);
    assert_eq!(mirror.calls.len(), 1999);

    set(&streams, &[("1", "a"), ("1", "b")]);
    delete(&streams, "1");
    expected.remove("1");
    let later: Vec<_> = mirror.calls.wait_for(2002)[1999..]
        .iter()
        .map(|(_, value)| value.clone())
        .collect();
    assert_eq!(later, [Some("a".into()), Some("b".into()), None]);
    assert_eq!(
        (mirror.loaded(), streams.health().status),
        (expected, Status::Healthy)
    );
}

#[test]
fn latest_message_has_all_its_parts_for_a_batch_handler_and_a_poll() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 1));
    let publisher = streams.publisher("t").unwrap();
    let body = vec![0xff; 300_000];
    let record = Record::new("Price", &body)
        .key(b"\xfe\0")
        .header("h", "1")
        .correlation_id("c");
    let id = publisher.send(&record).unwrap().id;
    publisher.publish("other", "T", "").unwrap();

    let seen = Seen::default();
    let recorded = seen.clone();
    let record = move |m: Message<'_>| {
        if m.body() == body {
            let header = m.header("h").map(|value| value.to_string());
            let texts = (
                m.message_type().to_string(),
                m.correlation_id().to_string(),
                header,
            );
            recorded.push((m.id(), m.key().as_bytes().to_vec(), texts));
        }
    };
    let builder = || streams.reader("t").start_from(StartFrom::LatestPerKey);

    let mut polled = builder().start_polling().unwrap();
    wait_until("the load", || {
        if let Some(batch) = polled.poll(SOON).unwrap() {
            batch.iter().for_each(&record);
            batch.commit();
        }
        polled.consumer().is_loaded().unwrap()
    });
    let batched = builder().batch_handler(move |batch| {
        batch.iter().for_each(&record);
        mark_all(batch)
    });
    batched.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    let expected = (
        id,
        b"\xfe\0".to_vec(),
        ("Price".into(), "c".into(), Some("1".into())),
    );
    assert_eq!(seen.all(), [expected.clone(), expected]);
}

#[test]
fn reader_that_falls_behind_gets_only_the_changes() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 2));
    set(
        &streams,
        &[("same", "1"), ("changed", "1"), ("deleted", "1")],
    );
    let mirror = Mirror::start_with(streams.reader("t").read_ahead(false));
    mirror.loaded();

    mirror.reader.pause();
    set(&streams, &[("filler", "0")]); // Ends a read that is in progress.
    wait_until("the pause", || blocked_lanes(&server).is_empty());
    set(&streams, &[("changed", "2"), ("added", "1")]);
    delete(&streams, "deleted");
    set(&streams, &[("filler", "1"); 5]);
    let _publisher = streams.publisher("t").unwrap();
    wait_until("the deletion to be removed", || {
        command_int(&server, &["HEXISTS", &index_key(0), "deleted"]) == 0
    });
    mirror.reader.resume();

    mirror.wait_for(&values([
        ("same", "1"),
        ("changed", "2"),
        ("added", "1"),
        ("filler", "1"),
    ]));
    assert_eq!(
        mirror
            .calls
            .all()
            .iter()
            .filter(|(key, _)| key == "same")
            .count(),
        1
    );
}

#[test]
fn reader_forgets_the_messages_that_a_failover_has_lost() {
    // The reader gets the lost messages from the stream, or from the index.
    for starts_first in [true, false] {
        let pair = Replicated::start();
        let writer = open_latest(
            &pair.primary.url(),
            short_topic(1, 100).wait_for_replicas(0),
        );
        set(&writer, &[("changed", "1"), ("deleted", "1")]);
        pair.catch_up();
        pair.stall();

        let viewer = Streams::connect(host_list([&pair.primary, &pair.replica])).unwrap();
        let early = starts_first.then(|| Mirror::start(&viewer));
        set(&writer, &[("changed", "2"), ("added", "1")]);
        delete(&writer, "deleted");
        let mirror = early.unwrap_or_else(|| Mirror::start(&viewer));
        mirror.wait_for(&values([("changed", "2"), ("added", "1")]));

        drop(writer);
        pair.primary.kill();
        pair.promote();
        mirror.wait_for(&values([("changed", "1"), ("deleted", "1")]));
    }
}

#[test]
fn reader_follows_a_server_that_has_lost_all_data() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 100));
    set(&streams, &[("a", "1"), ("b", "1"), ("c", "1")]);
    let mirror = Mirror::start(&streams);
    mirror.loaded();

    run_command(&server, &["FLUSHALL"]);
    set(&streams, &[("b", "2")]);
    mirror.wait_for(&values([("b", "2")]));
}

#[test]
fn keys_that_move_when_the_topic_grows_keep_their_latest_message() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 50));
    let keys = numbers(0..30);
    set(
        &streams,
        &keys.iter().map(|key| (&**key, "1")).collect::<Vec<_>>(),
    );
    let running = Mirror::start(&streams);
    running.loaded();

    grow_topic(&server, "t", 5);
    let grown = open_latest(&server.url(), TopicSettings::default());
    let _publisher = grown.publisher("t").unwrap();
    set(
        &grown,
        &keys[..10]
            .iter()
            .map(|key| (&**key, "2"))
            .collect::<Vec<_>>(),
    );
    for key in &keys[10..20] {
        delete(&grown, key);
    }
    // Once this deletion is removed, those that hide an older value must remain.
    delete(&grown, "never set");
    wait_until("the upkeep", || {
        (0..5).all(|p| command_int(&server, &["HEXISTS", &index_key(p), "never set"]) == 0)
    });

    let changed = keys[..10].iter().map(|key| (&**key, "2"));
    let expected = values(changed.chain(keys[20..].iter().map(|key| (&**key, "1"))));
    for mirror in [running, Mirror::start(&grown)] {
        mirror.wait_for(&expected);
        for key in &keys {
            let calls = mirror.calls.all().into_iter().filter(|(k, _)| k == key);
            assert!(
                calls
                    .map(|(_, value)| value.unwrap_or("deleted".into()))
                    .is_sorted()
            );
        }
    }
}

#[test]
fn reader_needs_only_the_documented_permissions() {
    use streamlane::config::AclRole::{LatestReader, LiveReader};

    let server = server();
    set(
        &open_latest(&server.url(), short_topic(1, 1)),
        &[("a", "1"), ("b", "1")],
    );
    let commands = LiveReader.commands().chain(LatestReader.commands());
    let rules = "ACL SETUSER viewer on nopass ~re:*{t}* ~re:s:t:0"
        .split(' ')
        .map(String::from);
    server
        .command(
            &rules
                .chain(commands.map(|c| format!("+{c}")))
                .collect::<Vec<_>>(),
        )
        .unwrap();

    let viewer = Settings::default()
        .url(server.url())
        .username("viewer")
        .password("any");
    assert_eq!(
        Mirror::start(&Streams::open(viewer).unwrap())
            .loaded()
            .len(),
        2
    );
}
