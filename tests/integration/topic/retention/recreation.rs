//! A topic or consumer does not change its kind by accident.

use streamlane::{
    config::{Commit, Delivery, EntryFormat, StartFrom, TopicSettings, WhenFull},
    *,
};

use crate::support::{retention::*, *};

#[test]
fn stream_that_another_client_created_keeps_its_messages() {
    for first in ["publisher", "consumer", "operator"] {
        let server = server();
        let stream = stream_key("t", 0);
        run_command(
            &server,
            &["XGROUP", "CREATE", &stream, "g", "$", "MKSTREAM"],
        );

        let streams = Streams::connect(server.url()).unwrap();
        match first {
            "consumer" => drop(
                recording(streams.consumer("t").name("c"), &Seen::default())
                    .start()
                    .unwrap(),
            ),
            "operator" => assert!(
                streams
                    .admin()
                    .create("t", TopicSettings::default())
                    .unwrap()
            ),
            _ => {}
        }

        publish_batch(&streams, "t", 0..12_000);
        assert_eq!(stream_len(&server, "t", 0), 12_000, "{first}");
    }
}

#[test]
fn process_recreates_a_lost_topic_as_it_knew_it() {
    for keeps_publisher in [false, true] {
        let server = server();
        let admin = connect_admin(&server);
        let of_topic = dropping().partitions(1).format(EntryFormat::Packed);
        admin.create("t", of_topic.max_len(77)).unwrap();
        let streams =
            Streams::open(Settings::default().url(server.url()).topic_refresh(NEVER)).unwrap();
        let mut first = streams.buffered("t").unwrap();
        first.enqueue(&Record::new("T", "x")).unwrap();
        assert_eq!(first.flush(WAIT_TIMEOUT).stored, 1);

        let _first = keeps_publisher.then_some(first);
        run_command(&server, &["FLUSHALL"]);

        publish(&streams, "t", 0..1);
        let topic = admin.describe("t").unwrap().unwrap();
        assert_eq!(
            (topic.partitions.len(), topic.format),
            (1, EntryFormat::Packed)
        );

        if keeps_publisher {
            assert_eq!(
                (topic.limits.when_full, topic.limits.max_len),
                (WhenFull::DropOldest, 77)
            );
        }
    }
}

#[test]
fn topic_that_is_recreated_with_another_format_is_reported() {
    let server = server();
    let topic = &unique_topic();
    let streams = Streams::connect(server.url()).unwrap();
    publish(&streams, topic, 0..1);
    run_command(&server, &["FLUSHALL"]);
    let packed = TopicSettings::default().format(EntryFormat::Packed);
    connect_admin(&server).create(topic, packed).unwrap();
    publish(&streams, topic, 0..1);
    wait_for_log(&["event=topic_format_changed", topic]);
}

#[test]
fn packed_topic_with_large_entries_stays_trimmed() {
    let server = server();
    let of_topic = dropping().partitions(1).format(EntryFormat::Packed);
    connect_admin(&server)
        .create("t", of_topic.max_len(1000))
        .unwrap();

    let streams = Streams::connect(server.url()).unwrap();
    for _ in 0..10 {
        // Each new publisher checks the length.
        publish_batch(&streams, "t", 0..450);
    }

    let length = streams.admin().describe("t").unwrap().unwrap().entries();
    assert!((1000..1450).contains(&length), "{length}");
}

#[test]
fn name_cannot_change_its_kind_until_the_consumer_is_deleted() {
    let server = server();
    let streams = Streams::connect(server.url()).unwrap();
    let start = |topic: &str, kind| {
        let builder = streams.consumer(topic).name("c");
        let builder = match kind {
            "queue" => builder.delivery(Delivery::WorkQueue),
            "never" => builder.commit(Commit::Never).start_from(StartFrom::Now),
            _ => builder,
        };
        recording(builder, &Seen::default()).start().map(drop)
    };
    for (first, second) in [
        ("ordered", "never"),
        ("ordered", "queue"),
        ("queue", "ordered"),
        ("queue", "never"),
    ] {
        let topic = &format!("{first}-{second}");
        start(topic, first).unwrap();

        // The progress counts even without the registration.
        for _ in 0..2 {
            let e = start(topic, second).unwrap_err().to_string();
            assert!(
                e.contains(&format!(" consumers delete {topic} c --dry-run`")),
                "{e}"
            );
            run_command(&server, &["DEL", &format!("re:c:{{{topic}}}")]);
        }

        streams
            .admin()
            .delete_consumer(topic, "c")
            .discard()
            .repeat()
            .apply()
            .unwrap();
        start(topic, second).unwrap();
    }
}
