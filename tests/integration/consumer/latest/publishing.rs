//! Every way to publish keeps the latest messages up to date, or is refused.

use streamlane::{
    __private::forward_at, config::EntryFormat, publisher::DeliveryTime, testing::PrivateServer,
};

use super::*;

fn foreign_add(server: &PrivateServer, key: &str, body: &str) {
    run_command(
        server,
        &[
            "XADD",
            &stream_key("t", 0),
            "*",
            "b",
            body,
            "t",
            "T",
            "k",
            key,
        ],
    );
}

#[test]
fn every_way_to_publish_updates_the_latest_message_and_needs_a_key() {
    for is_co_located in [true, false] {
        let server = server();
        let _creator = open_latest(
            &server.url(),
            short_topic(1, 1).co_locate_partitions(is_co_located),
        )
        .publisher("t");
        // The setting is stored with the topic.
        let streams = open_latest(
            &server.url(),
            TopicSettings::default().co_locate_partitions(is_co_located),
        );

        let mut expected = Values::new();
        for (name, publish) in publish_apis(&streams, "t") {
            for body in ["old", "new"] {
                publish(TestMessage {
                    key: name,
                    body,
                    partition: None,
                })
                .unwrap();
            }
            expected.insert(name.into(), "new".into());
            // An event without a key gets the name of its state.
            if name == "event store" {
                continue;
            }
            for partition in [None, Some(0)] {
                let e = publish(TestMessage {
                    key: "",
                    body: "x",
                    partition,
                })
                .unwrap_err();
                assert!(e.to_string().contains("needs a key"), "{name}: {e}");
            }
        }

        streams
            .buffered("t")
            .unwrap()
            .enqueue(&Record::new("T", "x"))
            .unwrap_err();

        let publisher = streams.publisher("t").unwrap();
        let soon = DeliveryTime::After(SOON);
        publisher
            .schedule(&Record::new("T", "x"), soon)
            .unwrap_err();
        let watcher = Mirror::start(&streams);
        for key in ["timer", "last"] {
            publisher
                .schedule(&Record::new("T", "new").key(key), soon)
                .unwrap();
            expected.insert(key.into(), "new".into());
        }
        watcher.wait_for(&expected);

        let mirror = Mirror::start(&streams);
        assert_eq!(mirror.loaded(), expected);
        assert_eq!(mirror.calls.len(), expected.len());
    }
}

#[test]
fn outputs_of_one_request_are_all_kept_although_it_trims_them() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 1));
    let keys = numbers(0..8);
    let records = |prefix: &str| -> Vec<_> {
        keys.iter()
            .map(|key| Record::new("T", "v").key(format!("{prefix}{key}")))
            .collect()
    };

    let forwarder = streams.forwarder("t").unwrap();
    forward_at(
        &forwarder,
        ("s", StreamId::new(1, 0)),
        &records("forwarded"),
    )
    .unwrap();
    // A transaction must not depend on the server's cache of scripts.
    let outbox = streams.outbox("t").unwrap();
    run_command(&server, &["SCRIPT", "FLUSH"]);
    let commit = records("outbox")
        .iter()
        .fold(outbox.transaction(), |t, r| t.send(r));
    assert!(commit.commit().unwrap().committed().is_some());

    run_command(&server, &["SCRIPT", "FLUSH"]);
    let outputs = records("output");
    streams
        .publisher("source")
        .unwrap()
        .publish("k", "T", "")
        .unwrap();
    let handler = streams
        .consumer("source")
        .name("c")
        .transactional_handler(move |_, tx| {
            Ok(outputs.iter().try_for_each(|record| tx.send("t", record))?)
        });
    handler.start().unwrap().drain(WAIT_TIMEOUT).unwrap();

    assert_eq!(Mirror::start(&streams).loaded().len(), 24);
    assert_eq!(stream_len(&server, "t", 0) + stream_len(&server, "t", 1), 2);
}

#[test]
fn entries_of_another_client_are_applied_before_they_are_trimmed() {
    let server = server();
    let streams = open_with_topic(&server.url(), "t", short_topic(1, 1));
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("a", "T", "own").unwrap();
    for key in ["a", "b", "c", "", "d"] {
        foreign_add(&server, key, "foreign");
    }

    let mut expected = values(["a", "b", "c", "d"].map(|key| (key, "foreign")));
    let mut with_keyless = Mirror::start(&streams).loaded();
    with_keyless.remove("");
    assert_eq!(with_keyless, expected);

    for _ in 0..6 {
        publisher.publish("b", "T", "own").unwrap();
    }
    expected.insert("b".into(), "own".into());
    assert_eq!(stream_len(&server, "t", 0), 1);
    assert_eq!(Mirror::start(&streams).loaded(), expected);
}

#[test]
fn entries_that_another_client_adds_and_trims_make_the_load_incomplete() {
    for kept in ["1", "0"] {
        let server = server();
        set(
            &open_latest(&server.url(), short_topic(1, 10)),
            &[("a", "old")],
        );
        foreign_add(&server, "a", "new");
        foreign_add(&server, "b", "new");
        run_command(&server, &["XTRIM", &stream_key("t", 0), "MAXLEN", kept]);

        let streams = Streams::connect(server.url()).unwrap();
        for _ in 0..2 {
            let e = Mirror::start(&streams)
                .reader
                .wait_until_loaded(WAIT_TIMEOUT)
                .unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Incomplete);
            assert!(e.to_string().contains("--keep-latest true"), "{e}");
            set(&streams, &[("c", "later")]);
        }
    }
}

#[test]
fn setting_turns_it_on_for_an_existing_topic_and_its_running_publishers() {
    let server = server();
    let topic = short_topic(1, 4).keep_latest(false).claim_check_above(1024);
    let earlier = open_latest(&server.url(), topic);
    let publisher = earlier.publisher("t").unwrap();
    let large = "x".repeat(2000);
    set(
        &earlier,
        &[
            ("trimmed", "1"),
            ("a", "1"),
            ("a", "2"),
            ("large", &large),
            ("b", "1"),
        ],
    );

    let e = earlier
        .reader("t")
        .start_from(StartFrom::LatestPerKey)
        .start_polling()
        .unwrap_err();
    assert!(e.to_string().contains("--keep-latest true"), "{e}");

    let streams = open_latest(&server.url(), short_topic(1, 4));
    let _publisher = streams.publisher("t").unwrap();
    assert_eq!(command_text(&server, &["HGET", "re:m:{t}", "v"]), "3");
    publisher.publish("b", "T", "2").unwrap();
    let is_keyed = |e: Error| e.to_string().contains("needs a key");
    wait_until("the publisher to follow", || {
        // A delayed message adds no entry.
        let probe = publisher.schedule(&Record::new("T", ""), DeliveryTime::After(HOUR));
        probe.is_err_and(is_keyed)
    });
    publisher.publish("later", "T", &large).unwrap();
    set(&earlier, &[("c", "1"); 10]);

    let expected = values([
        ("a", "2"),
        ("b", "2"),
        ("c", "1"),
        ("large", &large),
        ("later", &large),
    ]);
    assert_eq!(Mirror::start(&earlier).loaded(), expected);
}

#[test]
fn message_that_is_missed_while_it_is_turned_on_leaves_no_outdated_value() {
    let server = server();
    set(
        &open_latest(&server.url(), short_topic(1, 10).keep_latest(false)),
        &[("a", "old")],
    );
    drop(
        open_latest(&server.url(), short_topic(1, 10))
            .publisher("t")
            .unwrap(),
    );

    // A publisher that has not seen the setting yet.
    let add = format!(
        "redis.call('XADD', '{}', 'MAXLEN', 1, '*', 'b', 'new', 't', 'T', 'k', ",
        stream_key("t", 0)
    );
    run_command(&server, &["EVAL", &format!("{add}'a') {add}'b')"), "0"]);

    let streams = Streams::connect(server.url()).unwrap();
    assert_eq!(Mirror::start(&streams).loaded(), values([("b", "new")]));
    set(&streams, &[("c", "new")]);
    assert_eq!(
        Mirror::start(&streams).loaded(),
        values([("b", "new"), ("c", "new")])
    );
}

#[test]
fn lost_metadata_is_restored_with_the_setting() {
    let server = server();
    set(
        &open_latest(&server.url(), short_topic(1, 1)),
        &[("a", "1"), ("b", "1")],
    );
    run_command(&server, &["DEL", "re:m:{t}"]);

    let streams = Streams::connect(server.url()).unwrap();
    set(&streams, &[("c", "1")]);
    assert_eq!(Mirror::start(&streams).loaded().len(), 3);
}

#[test]
fn memory_follows_the_keys_that_exist() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 10));
    let mut buffered = streams.buffered("t").unwrap();
    for key in numbers(0..3000) {
        buffered.enqueue(&Record::new("T", "v").key(&key)).unwrap();
        buffered
            .enqueue(&Record::new("T", "v").key("kept"))
            .unwrap();
        buffered.enqueue(&Record::deletion(&key)).unwrap();
    }
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();

    let fields = || {
        (0..2)
            .map(|p| command_int(&server, &["HLEN", &index_key(p)]))
            .sum::<i64>()
    };
    wait_until("one key and two heads", || fields() == 3);
    assert_eq!(Mirror::start(&streams).loaded(), values([("kept", "v")]));
}

#[test]
fn unsupported_settings_are_refused() {
    let server = server();
    let latest = || TopicSettings::default().keep_latest(true);
    for topic in [
        latest().format(EntryFormat::Packed),
        latest().claim_check_above(1024),
        latest().stream_keys(["s"]),
    ] {
        let e = open_error(Settings::default().url(server.url()).with_topic("t", topic));
        assert!(e.to_string().contains("keep_latest"), "{e}");
    }

    let packed = TopicSettings::default().format(EntryFormat::Packed);
    open_latest(&server.url(), packed).publisher("t").unwrap();
    let streams = open_latest(&server.url(), latest());
    assert!(
        streams
            .publisher("t")
            .unwrap_err()
            .to_string()
            .contains("does not support keep_latest")
    );

    let reader = || streams.reader("u");
    for builder in [
        worker(&streams, "u"),
        reader().filter(["T"]),
        reader().concurrency(2),
    ] {
        let e = builder
            .start_from(StartFrom::LatestPerKey)
            .handler(|_| Ok(()))
            .start()
            .unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config, "{e}");
    }
}

#[test]
fn denied_write_of_the_index_stores_nothing() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100));
    let apis = publish_apis(&streams, "t");
    run_command(&server, &["ACL", "SETUSER", "default", "-hset"]);

    for (name, publish) in apis {
        publish(TestMessage {
            key: name,
            body: "x",
            partition: None,
        })
        .expect_err(name);
    }
    assert_eq!(stream_len(&server, "t", 0), 0);
}

#[test]
fn handler_output_does_not_rely_on_a_script_that_an_early_commit_has_cached() {
    for topic in [short_topic(1, 100), claim_check_settings().partitions(1)] {
        let server = Arc::new(server());
        let streams = open_latest(&server.url(), topic);
        let source = streams.publisher("source").unwrap();
        let inputs = [(); 5].map(|()| Record::new("T", "").key("k"));
        source.send_batch_into(&inputs, &mut Vec::new()).unwrap();

        let flushed = Arc::clone(&server);
        let consumer = streams.consumer("source").name("c");
        let consumer = consumer.transactional_handler(move |_, tx| {
            tx.send("t", &Record::new("T", vec![0; 70_000]).key("k"))?;
            // This read commits the earlier messages, because they have written its key.
            tx.read(&state::Command::new("GET").key("n"))?;
            run_command(&flushed, &["SCRIPT", "FLUSH"]);
            Ok(tx.command(state::Command::new("INCR").key("n"))?)
        });
        consumer.start().unwrap().drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(stream_len(&server, "t", 0), 5);
    }
}

#[test]
fn forward_stores_more_keys_than_a_script_can_pass_to_one_command() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 10));
    let keys = numbers(0..4100);
    let records: Vec<_> = keys
        .iter()
        .map(|key| Record::new("T", "v").key(key))
        .collect();
    let source = ("s", StreamId::new(1, 0));
    forward_at(&streams.forwarder("t").unwrap(), source, &records).unwrap();
    assert_eq!(Mirror::start(&streams).loaded().len(), keys.len());
}
