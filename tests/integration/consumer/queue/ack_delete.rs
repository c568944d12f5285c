//! Deleting acknowledged entries (`ack_delete`).

use std::{thread, time::Duration};

use streamlane::{
    config::{AckDelete, Commit, Delivery, StartFrom},
    testing::Reply,
    *,
};

use crate::support::{queue::*, *};

#[test]
fn ack_delete_immediate_requires_sole_consumer() {
    let server = server();
    let streams = open(&server.url(), "deleting", 1);
    let seen = Seen::default();
    let builder = worker(&streams, "deleting").ack_delete(AckDelete::Immediate);
    let consumer = recording(builder, &seen).start().unwrap();
    publish(&streams, "deleting", 0..50);
    consumer.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(seen.len(), 50);

    // The conflict is rejected whichever consumer starts first.
    let other = streams.consumer("deleting").name("other");
    let e = recording(other, &seen).start().unwrap_err();
    assert!(e.to_string().contains("ack_delete immediate"), "{e}");

    let read = open(&server.url(), "read", 1);
    let _other = recording(read.consumer("read").name("other"), &seen)
        .start()
        .unwrap();
    let deleting = worker(&read, "read").ack_delete(AckDelete::Immediate);
    let e = recording(deleting, &seen).start().unwrap_err();
    assert!(e.to_string().contains("other"), "{e}");

    // A refused consumer is not registered, so it does not hold back the topic.
    let key = stream_key("foreign", 0);
    run_command(&server, &["XGROUP", "CREATE", &key, "app", "0", "MKSTREAM"]);
    let foreign = open(&server.url(), "foreign", 1);
    let deleting = worker(&foreign, "foreign").ack_delete(AckDelete::Immediate);
    let e = recording(deleting, &seen).start().unwrap_err();
    assert!(e.to_string().contains("\"app\""), "{e}");
    assert_eq!(foreign.admin().consumers("foreign").unwrap(), ["app"]);
    assert_eq!(
        server
            .command(&["XLEN", &stream_key("deleting", 0)])
            .unwrap(),
        Reply::Int(0)
    );
}

/// Deletion must not depend on new messages arriving.
#[test]
fn ack_delete_runs_after_slowest_consumer_catches_up() {
    let server = server();
    let streams = open(&server.url(), "quiet-end", 1);
    let fast = Seen::default();
    let slow = Seen::default();
    let deleting = worker(&streams, "quiet-end").ack_delete(AckDelete::AllGroups);
    let _deleting = recording(deleting, &fast).start().unwrap();
    let reader = streams
        .consumer("quiet-end")
        .name("slow")
        .commit_interval(SHORT);
    let reader = recording(reader, &slow).start().unwrap();
    reader.pause();
    publish(&streams, "quiet-end", 0..20);
    fast.wait_for(20);

    thread::sleep(Duration::from_secs(4)); // Let the deletion pass go idle.
    let length = || {
        server
            .command(&["XLEN", &stream_key("quiet-end", 0)])
            .unwrap()
            .int()
    };
    assert!(length() >= Some(20 - i64::try_from(slow.len()).unwrap()));

    reader.resume();
    slow.wait_for(20);
    wait_until("all to be deleted", || length() == Some(0));
}

#[test]
fn consumer_without_progress_does_not_block_ack_delete() {
    let server = server();
    let streams = open(&server.url(), "in-the-way", 1);
    let seen = Seen::default();
    let uncommitted = streams
        .consumer("in-the-way")
        .name("forgetful")
        .commit(Commit::Never);
    let uncommitted = uncommitted.start_from(StartFrom::Now);
    let _uncommitted = recording(uncommitted, &Seen::default()).start().unwrap();
    let deleting = worker(&streams, "in-the-way").ack_delete(AckDelete::AllGroups);
    let _deleting = recording(deleting, &seen).start().unwrap();
    publish(&streams, "in-the-way", 0..1);
    seen.wait_for(1);
    wait_until("the deletion", || stream_len(&server, "in-the-way", 0) == 0);
}

#[test]
fn ack_delete_waits_for_registered_group_that_is_missing() {
    let server = server();
    let late = Seen::default();
    let other = |streams: &Streams| {
        let builder = streams
            .consumer("missing-group")
            .name("d")
            .delivery(Delivery::WorkQueue);
        recording(builder, &late).start().unwrap()
    };

    let before = open(&server.url(), "missing-group", 1);
    publish(&before, "missing-group", 0..3);
    other(&before).drain(WAIT_TIMEOUT).unwrap();

    // Destroy the stopped group and add a partition.
    run_command(
        &server,
        &["XGROUP", "DESTROY", &stream_key("missing-group", 0), "d"],
    );

    grow_topic(&server, "missing-group", 2);
    let streams = open(&server.url(), "missing-group", 2);
    publish_to(&streams, "missing-group", 0, &["3", "4"]);
    publish_to(&streams, "missing-group", 1, &["5"]);
    let builder = worker(&streams, "missing-group").ack_delete(AckDelete::AllGroups);
    let seen = Seen::default();
    let deleting = recording(builder, &seen).start().unwrap();
    seen.wait_for(6);
    wait_until_drained(&server, "missing-group", 2);

    thread::sleep(ms(2500)); // Allow two deletion passes.
    let lengths = || [0, 1].map(|p| stream_len(&server, "missing-group", p));
    assert_eq!(lengths(), [5, 1]);

    other(&streams).drain(WAIT_TIMEOUT).unwrap();
    let missed = ["3", "4", "5"].map(str::to_owned);
    assert!(missed.iter().all(|m| late.all().contains(m)), "{late:?}");

    for p in 0..2 {
        publish_to(&streams, "missing-group", p, &["6"]);
    }
    seen.wait_for(8);

    other(&streams).drain(WAIT_TIMEOUT).unwrap();
    wait_until("all to be deleted", || lengths() == [0, 0]);
    let _ = deleting.stop();
}

#[test]
fn ack_delete_waits_for_stopped_group() {
    let server = server();
    let streams = open(&server.url(), "stopped-group", 1);
    let seen = Seen::default();
    let late = Seen::default();

    let other = || {
        let builder = streams.consumer("stopped-group").name("d");
        recording(builder.delivery(Delivery::WorkQueue), &late)
            .start()
            .unwrap()
    };
    let _ = other().stop();

    let builder = worker(&streams, "stopped-group").ack_delete(AckDelete::AllGroups);
    let _consumer = recording(builder, &seen).start().unwrap();
    publish(&streams, "stopped-group", 0..5);
    seen.wait_for(5);
    wait_until_drained(&server, "stopped-group", 1);

    thread::sleep(ms(2500)); // Allow two deletion passes.
    assert_eq!(stream_len(&server, "stopped-group", 0), 5);
    let other = other();
    assert_eq!(late.wait_for(5), seen.all());

    publish(&streams, "stopped-group", 5..6);
    late.wait_for(6);
    wait_until("all to be deleted", || {
        stream_len(&server, "stopped-group", 0) == 0
    });
    let _ = other.stop();
}

#[test]
fn ack_delete_keeps_pending_entries_and_external_trim_is_reported() {
    let server = server();
    let streams = open(&server.url(), "keep-pending", 1);
    publish(&streams, "keep-pending", 0..3);
    leave_pending(&server, "keep-pending", "ghost");
    let key = stream_key("keep-pending", 0);
    let ids = run_command(&server, &["XRANGE", &key, "-", "+"]);
    let first = ids.items()[0].items()[0].text();
    run_command(&server, &["XACK", &key, "c", &first]);

    // Group d deletes entries while the second one is pending for a dead member of group c.
    let seen = Seen::default();
    let deleting = second_group(&streams, "keep-pending").ack_delete(AckDelete::AllGroups);
    let deleting = recording(deleting, &seen).start().unwrap();
    seen.wait_for(3);
    wait_until("the acknowledged entry to be deleted", || {
        stream_len(&server, "keep-pending", 0) == 2
    });

    thread::sleep(ms(1500)); // Allow another deletion pass.
    assert_eq!(
        (
            stream_len(&server, "keep-pending", 0),
            pending_count(&server, &key)
        ),
        (2, 2)
    );

    let _ = deleting.stop();
    run_command(&server, &["XTRIM", &key, "MAXLEN", "1"]);
    let seen = Seen::default();
    let builder = worker(&streams, "keep-pending")
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let consumer = recording(builder, &seen).start().unwrap();
    assert_eq!(seen.wait_for(1), ["2"]);
    wait_until("the loss to be counted", || {
        consumer.partitions().iter().any(|p| p.lost == 1)
    });
    assert!(!logged(&["ERROR", "keep-pending", "event=pending_deleted"]).is_empty());
    wait_until_drained(&server, "keep-pending", 1);
}
