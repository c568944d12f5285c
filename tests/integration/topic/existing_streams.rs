//! Consuming streams that another client writes. The producer is the `redis` crate.

use streamlane::{
    admin::{
        dead_letters::{DeadLetterReason, ReplayTo},
        reset::ResetTo,
        trim::TrimTo,
    },
    config::{AckDelete, Delivery, TopicSettings},
    testing::{PrivateCluster, PrivateServer},
    *,
};

use crate::support::*;

fn xadd(server: &PrivateServer, key: &str, fields: &str) {
    let mut client = redis::Client::open(server.tcp_url()).unwrap();
    let fields: Vec<_> = fields.split(' ').collect();
    redis::cmd("XADD")
        .arg((key, "*", fields))
        .exec(&mut client)
        .unwrap();
}

fn raw(keys: &[&str]) -> TopicSettings {
    TopicSettings::default().stream_keys(keys.iter().copied())
}

fn mapped(keys: &[&str]) -> TopicSettings {
    raw(keys)
        .body_field("value")
        .key_field("key")
        .type_field("op")
}

/// Returns the bodies of the unprocessed messages.
fn drain(builder: consumer::ConsumerBuilder) -> Result<Vec<String>> {
    let seen = Seen::default();
    recording(builder.name("c").block(SHORT), &seen)
        .start()?
        .drain(WAIT_TIMEOUT)?;
    Ok(sorted(seen.all()))
}

/// Checks delivery, retries, dead letters, replay, stored progress, resets and deletion.
fn check_consuming(url: &str, mode: Delivery, keys: [&str; 2], xadd: impl Fn(&str, &str)) {
    // The standard field names have no special meaning here.
    const FAILING: &str = "key 2 value fail op u b  t T x 1 h 9: c 7";
    let topic = keys[0];
    xadd(keys[0], "key 1 value {}");
    let streams = open_with_topic(url, topic, mapped(&keys));
    let builder = || {
        streams
            .consumer(topic)
            .name("c")
            .delivery(mode)
            .block(SHORT)
    };
    let (retrying, replay_to) = match mode {
        Delivery::WorkQueue => (
            builder().retry(1).retry_delays(SHORT, SHORT),
            ReplayTo::ThisConsumer,
        ),
        _ => (
            builder()
                .dead_letter_after(1)
                .dead_letter_delays(SHORT, SHORT),
            TO_ALL,
        ),
    };
    let seen = Seen::default();
    let calls = seen.clone();
    let consumer = retrying.handler(move |m: &Message<'_>| {
        let extras = m.headers().iter().count() + m.correlation_id().as_bytes().len();
        let fields = m
            .fields()
            .flat_map(<[_; 2]>::from)
            .collect::<Vec<_>>()
            .join(&b' ');
        let (key, kind, fields) = (m.key(), m.message_type(), fields.escape_ascii());
        calls.push(format!(
            "{}|{key}|{kind}|{}|{extras}|{fields}",
            m.partition(),
            body_text(m)
        ));
        match calls.len() {
            2 | 3 => Err("failed".into()),
            _ => Ok(()),
        }
    });
    let consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(1), ["0|1||{}|0|key 1 value {}"]);

    xadd(keys[1], FAILING);
    let operator = Streams::connect(url).unwrap();
    let letter = wait_for_dead_letters(&operator, topic, 1).remove(0);
    let parts = [letter.key(), letter.message_type(), letter.body()];
    assert_eq!(parts, ["2", "u", "fail"].map(|part| Some(part.as_bytes())));
    dead_letter_admin(&operator, topic)
        .replay(letter.id, replay_to)
        .unwrap();
    assert_eq!(
        seen.wait_for(4)[1..],
        [&*format!("1|2|u|fail|0|{FAILING}"); 3]
    );

    xadd(keys[0], "key 3");
    let reason = wait_for_dead_letters(&operator, topic, 2)[1].reason;
    assert_eq!(reason, Some(DeadLetterReason::Malformed));
    consumer.drain(WAIT_TIMEOUT).unwrap();

    let mut tail = operator.admin().tail(topic, ResetTo::End).unwrap();
    xadd(keys[1], "value new op c");
    assert_eq!(tail.next(WAIT_TIMEOUT).unwrap()[0].body().unwrap(), b"new");
    assert_eq!(drain(builder()).unwrap(), ["new"]);
    operator
        .admin()
        .reset(topic, "c", ResetTo::Start)
        .apply()
        .unwrap();
    assert_eq!(drain(builder().filter(["c"])).unwrap(), ["new"]);
    operator
        .admin()
        .delete(topic)
        .dead_letters()
        .force()
        .apply()
        .unwrap();
}

#[test]
fn every_mode_consumes_retries_and_replays() {
    for_modes("existing", ALL_MODES, |mode, _| {
        let server = server();
        check_consuming(&server.url(), mode, ["cdc", "cdc:2"], |key, fields| {
            xadd(&server, key, fields);
        });
    });
}

#[test]
fn streams_may_be_on_different_cluster_nodes() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    for_modes("existing", ALL_MODES, |mode, topic| {
        let is_elsewhere = |key: &String| {
            cluster.owner(key).unwrap().port() != cluster.owner(topic).unwrap().port()
        };
        let other = (0..100)
            .map(|n| format!("{{{n}}}{topic}"))
            .find(is_elsewhere)
            .unwrap();
        check_consuming(&cluster.url(), mode, [topic, &other], |key, fields| {
            xadd(cluster.owner(key).unwrap(), key, fields);
        });
    });
    let keys = cluster
        .nodes()
        .iter()
        .map(|node| command_int(node, &["DBSIZE"]));
    assert_eq!(
        keys.sum::<i64>(),
        6 + 2,
        "only the streams and two replay markers remain"
    );
}

#[test]
fn entry_without_a_mapping_is_retried_with_its_raw_fields() {
    let (server, seen) = (server(), Seen::default());
    xadd(&server, "sensor", "t 21");
    let (streams, calls) = (
        open_with_topic(&server.url(), "raw", raw(&["sensor"])),
        seen.clone(),
    );
    let builder = worker(&streams, "raw").retry(1).retry_delays(SHORT, SHORT);
    let consumer = builder.handler(move |m: &Message<'_>| {
        calls.push(format!(
            "{}{}{}",
            m.message_type(),
            body_text(m),
            m.field("t").unwrap()
        ));
        Err("failed".into())
    });
    let _consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(2), ["21", "21"]);
}

#[test]
fn entries_are_deleted_only_on_request() {
    let server = server();
    add_many(&server, "kept", 1..10_501);
    let length = || command_int(&server, &["XLEN", "kept"]);
    let streams = open_with_topic(&server.url(), "kept", raw(&["kept"]));
    assert_eq!(drain(worker(&streams, "kept")).unwrap().len(), 10_500);

    // Another process mistakes the topic for an ordinary one.
    let limits = TopicSettings::default().max_len(1).retention(ms(1000));
    let other = open_with_topic(&server.url(), "kept", limits);
    let admin = other.admin();
    let publish = |s: &Streams| s.publisher("kept")?.publish("k", "T", "x");
    for e in [
        publish(&other).err(),
        publish(&streams).err(),
        drain(other.consumer("kept")).err(),
        admin.grow("kept", 2).err(),
        streams.admin().grow("kept", 2).err(),
    ] {
        let e = e.unwrap();
        assert!(e.to_string().contains("StreamKeys"), "{e}");
    }
    admin.trim_now("kept").unwrap_err();
    admin.delete_consumer("kept", "c").apply().unwrap();
    admin.delete("kept").apply().unwrap();
    assert_eq!((length(), command_int(&server, &["DBSIZE"])), (10_500, 1));

    assert!(admin.create("kept", raw(&["kept"])).unwrap());
    admin
        .trim("kept", TrimTo::Length(100))
        .force()
        .apply()
        .unwrap();
    assert_eq!(length(), 100);
    drain(worker(&streams, "kept").ack_delete(AckDelete::Immediate)).unwrap();
    assert_eq!(length(), 0);
    add_many(&server, "kept", 20_000..20_010);
    drain(worker(&streams, "kept")).unwrap();
    let alter = admin.alter("kept").max_len(1000).trim(config::Trim::Exact);
    alter.retention(Some(ms(1000))).apply().unwrap();
    admin.trim_now("kept").unwrap();
    assert!(length() <= 1);
}

#[test]
fn invalid_layouts_are_refused_with_the_fix() {
    let server = server();
    let admin = admin_with_topic(&server, "ordinary", 1);
    admin.create("two", raw(&["a", "b"])).unwrap();
    assert_eq!(logged(&["event=stream_key_missing topic=two"]).len(), 2);
    run_command(&server, &["SET", "text", "x"]);
    for (name, topic, fix) in [
        ("ordinary", mapped(&["a"]), "topics delete ordinary"),
        ("two", mapped(&["b", "a"]), r#"["a","b"]; begin the list"#),
        ("two", mapped(&["a"]), "begin the list"),
        ("new", mapped(&["text"]), "not a stream"),
        ("new", mapped(&["a", "a"]), "each stream once"),
        ("new", mapped(&["re:s:{new}:0"]), "belongs to streamlane"),
        ("new", mapped(&["a}"]), "no hash tag"),
        ("new", mapped(&[]), "without StreamKeys"),
        ("new", mapped(&["a"]).partitions(2), "with StreamKeys"),
        ("new", mapped(&["a"]).max_len(5), "topics alter"),
        ("new", raw(&["a"]), "set TypeField"),
    ] {
        let settings = Settings::default().connection_string(server.url());
        let streams = Streams::open(settings.with_topic(name, topic));
        let e = streams
            .and_then(|s| drain(s.consumer(name).filter(["c"])))
            .unwrap_err();
        assert!(
            e.kind() == ErrorKind::Config && e.to_string().contains(fix),
            "{fix}: {e}"
        );
    }
}

#[test]
fn metadata_is_restored_and_keys_can_be_appended() {
    let (server, seen) = (server(), Seen::default());
    let settings = Settings::default()
        .connection_string(server.url())
        .topic_refresh(ms(100));
    let old = Streams::open(settings.with_topic("more", mapped(&["a"]))).unwrap();
    let consumer = recording(old.consumer("more").name("old"), &seen)
        .start()
        .unwrap();
    run_command(&server, &["DEL", "re:m:{more}"]);
    wait_until("the metadata", || {
        command_int(&server, &["HEXISTS", "re:m:{more}", "streamKeys"]) == 1
    });
    assert_eq!(
        command_text(&server, &["HGET", "re:m:{more}", "trim"]),
        "None"
    );

    xadd(&server, "b", "value 2");
    let new = open_with_topic(&server.url(), "more", mapped(&["a", "b"]));
    assert_eq!(drain(new.consumer("more")).unwrap(), ["2"]);
    wait_until("the warning", || {
        !logged(&["event=stream_keys_outdated topic=more"]).is_empty()
    });
    assert_eq!(consumer.owned(), [0]);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn ordinary_consumer_warns_of_a_stream_with_the_topic_name() {
    let server = server();
    xadd(&server, "a-stream", "key 1 value {}");
    run_command(&server, &["SET", "a-string", "x"]);
    let streams = Streams::connect(server.url()).unwrap();
    for (topic, warnings) in [("a-stream", 1), ("a-string", 0), ("no-key", 0)] {
        assert_eq!(drain(streams.consumer(topic)).unwrap(), [""; 0]);
        assert_eq!(
            logged(&["WARN", "event=stream_not_consumed", topic]).len(),
            warnings
        );
    }
}

#[test]
fn wrong_body_field_blocks_instead_of_skipping() {
    for_modes(
        "typo",
        &[Delivery::Ordered, Delivery::WorkQueue],
        |mode, topic| {
            let server = server();
            xadd(&server, "cdc", "value 1");
            let streams = open_with_topic(&server.url(), topic, raw(&["cdc"]).body_field("body"));
            let builder = streams.consumer(topic).name("c").delivery(mode);
            let consumer = builder.handler(|_| Ok(())).start().unwrap();
            wait_for_state(&consumer, 0, consumer::LaneState::Blocked);
            assert!(
                consumer.partitions()[0]
                    .reason
                    .contains("correct BodyField")
            );
            drop(consumer);
            let streams = open_with_topic(&server.url(), topic, mapped(&["cdc"]));
            assert_eq!(
                drain(streams.consumer(topic).delivery(mode)).unwrap(),
                ["1"]
            );
        },
    );
}
