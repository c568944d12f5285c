//! Basic behaviour of the `work_queue` and `leased_queue` delivery modes.

use std::time::Duration;

use streamlane::{
    config::{Delivery, StartFrom},
    *,
};

use crate::support::{queue::*, *};

#[test]
fn consumer_name_cannot_switch_between_positions_and_group() {
    let server = server();
    let streams = open(&server.url(), "two-modes", 1);
    let seen = Seen::default();
    let ordered = || streams.consumer("two-modes").name("c");
    drop(recording(ordered(), &seen).start().unwrap());

    let e = recording(worker(&streams, "two-modes"), &seen)
        .start()
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config);
    assert!(
        e.to_string().contains("positions") && e.to_string().contains("group"),
        "{e}"
    );

    let queue = || worker(&streams, "two-modes").name("q");
    drop(recording(queue(), &seen).start().unwrap());
    let e = recording(queue().delivery(Delivery::Ordered), &seen)
        .start()
        .unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config, "{e}");

    drop(
        recording(queue().delivery(Delivery::LeasedQueue), &seen)
            .start()
            .unwrap(),
    );
}

#[test]
fn start_creates_groups_at_beginning_of_stream() {
    let server = server();
    let streams = open(&server.url(), "new-groups", 2);
    let seen = Seen::default();
    let consumer = recording(worker(&streams, "new-groups"), &seen)
        .start()
        .unwrap();

    for key in [
        stream_key("new-groups", 0),
        stream_key("new-groups", 1),
        "re:rt:{new-groups}:c".into(),
    ] {
        assert_eq!(
            last_delivered(&server, &key).as_deref(),
            Some("0-0"),
            "{key}"
        );
    }

    publish_to(&streams, "new-groups", 1, &["0"]);
    seen.wait_for(1);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn new_group_receives_backlog_in_order() {
    let server = server();
    let streams = open(&server.url(), "group-backlog", 1);
    publish(&streams, "group-backlog", 0..12);
    let all: Vec<String> = (0..12).map(|n| n.to_string()).collect();
    for round in 0..26 {
        let delivery = [Delivery::WorkQueue, Delivery::LeasedQueue][round % 2];
        let seen = Seen::default();
        let builder = streams.consumer("group-backlog").name(format!("c-{round}"));
        let builder = builder
            .delivery(delivery)
            .block_timeout(SHORT)
            .batch_size(1 + round as u32 % 13);
        let consumer = recording(builder, &seen).start().unwrap();
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.all(), all, "round {round}");
    }
}

#[test]
fn partition_added_while_stopped_is_read_from_start() {
    let server = server();
    let topic = "added-meanwhile";
    let seen = Seen::default();
    let start = |streams: &Streams| {
        let worker = worker(streams, topic).start_from(StartFrom::Now);
        recording(worker, &seen).start().unwrap()
    };

    let streams = open(&server.url(), topic, 1);
    let consumer = start(&streams);
    wait_until_running(&consumer);

    publish(&streams, topic, 0..1);
    seen.wait_for(1);
    let _ = consumer.stop();
    drop(streams);

    grow_topic(&server, topic, 2);
    let streams = open(&server.url(), topic, 2);
    let publisher = streams.publisher(topic).unwrap();
    for n in 1..20 {
        publisher
            .publish(n.to_string(), "T", n.to_string())
            .unwrap();
    }

    let added = server.command(&["XLEN", &stream_key(topic, 1)]).unwrap();
    assert!(
        added.int().unwrap() > 0,
        "the new partition should have messages"
    );

    let _consumer = start(&streams);
    seen.wait_for(20);
}

#[test]
fn zero_block_time_is_rejected() {
    let server = server();
    let streams = open(&server.url(), "zero-block", 1);
    for delivery in [
        Delivery::Ordered,
        Delivery::WorkQueue,
        Delivery::LeasedQueue,
    ] {
        let builder = streams
            .consumer("zero-block")
            .delivery(delivery)
            .block_timeout(Duration::ZERO);
        let e = recording(builder, &Seen::default()).start().unwrap_err();
        assert_eq!(e.kind(), ErrorKind::Config);
        assert!(e.to_string().contains("block_timeout"), "{e}");
    }
}
