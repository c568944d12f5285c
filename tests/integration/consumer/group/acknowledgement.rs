//! Acknowledgement ordering, retry counts and group creation.

use std::thread;

use streamlane::{admin::ReplayTo, testing::Reply, *};

use super::scenarios::*;
use crate::producer::publishing::length;

/// Stores a string at `key` so that writes fail with `WRONGTYPE`.
fn set_wrong_type(server: &PrivateServer, key: &str) {
    run_command(server, &["SET", key, "in the way"]);
}

#[test]
fn entry_stays_pending_until_retry_is_stored() {
    let server = server();
    let streams = open(&server.url(), "x02", 1);
    set_wrong_type(&server, "re:r:{x02}:c");
    let seen = Seen::default();
    let builder = retrying(&streams, "x02");
    let handle = recording_handler(&seen, |m| m.attempt() == 1);
    let _consumer = builder.shared(handle).start().unwrap();
    publish(&streams, "x02", 0..1);
    seen.wait_for(1);
    // The script writes this key before it fails.
    wait_until("an attempt", || exists(&server, "re:ri:{x02}:c"));
    assert_eq!((seen.len(), pending(&server, &stream("x02", 0))), (1, 1));
    run_command(&server, &["DEL", "re:r:{x02}:c"]);
    let calls = seen.wait_for(2);
    assert_eq!((calls[0].attempt, calls[1].attempt), (1, 2));
    wait_until_drained(&server, "x02", 1);
    assert_eq!(seen.len(), 2);
}

#[test]
fn entry_stays_pending_until_dead_letter_is_stored() {
    let server = server();
    let streams = open(&server.url(), "x03", 1);
    set_wrong_type(&server, "re:d:{x03}:c");
    let seen = Seen::default();
    let builder = worker(&streams, "x03").retry(0);
    let _consumer = builder
        .shared(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    publish(&streams, "x03", 0..1);
    wait_until("the error to be logged", || {
        !warned("re:d:{x03}:c").is_empty()
    });
    assert_eq!(pending(&server, &stream("x03", 0)), 1);
    run_command(&server, &["DEL", "re:d:{x03}:c"]);
    wait_for_dead_letters(&streams, "x03", 1);
    wait_until_drained(&server, "x03", 1);
    assert_eq!(
        (seen.len(), wait_for_dead_letters(&streams, "x03", 1).len()),
        (1, 1)
    );
}

#[test]
fn dead_letter_is_replayed_to_original_partition() {
    let server = server();
    let streams = open(&server.url(), "x04", 3);
    let seen = Seen::default();
    let builder = worker(&streams, "x04").retry(1).retry_delays(TICK, TICK);
    let handle = recording_handler(&seen, |m| m.attempt() < 3);
    let _consumer = builder.shared(handle).start().unwrap();
    publish_to(&streams, "x04", 2, &["body"]);
    let letter = wait_for_dead_letters(&streams, "x04", 1).remove(0);
    assert_eq!((letter.partition, length(&server, "x04", 2)), (2, 1));
    let all = dead_letter_admin(&streams, "x04");
    all.replay(letter.id, ReplayTo::EveryConsumerOfTheTopic)
        .unwrap();
    assert_eq!(length(&server, "x04", 2), 2);
    let calls = seen.wait_for(3);
    assert!(calls.iter().all(|call| call.partition == 2), "{calls:?}");
}

#[test]
fn retry_count_matches_setting() {
    let server = server();
    for attempts in [0, 1, 4] {
        let topic = format!("x06-{attempts}");
        let streams = open(&server.url(), &topic, 1);
        let seen = Seen::default();
        let builder = worker(&streams, &topic)
            .retry(attempts)
            .retry_delays(TICK, TICK);
        let _consumer = builder
            .shared(recording_handler(&seen, |_| true))
            .start()
            .unwrap();
        publish(&streams, &topic, 0..1);
        let letter = wait_for_dead_letters(&streams, &topic, 1).remove(0);
        assert_eq!(
            (letter.attempts, letter.deliveries),
            (attempts, attempts + 1)
        );
        let made: Vec<u32> = seen.all().iter().map(|call| call.attempt).collect();
        assert_eq!(made, (1..=attempts + 1).collect::<Vec<_>>());
    }
}

/// Returns the `last-delivered-id` of group `c`.
fn last_delivered(server: &PrivateServer, key: &str) -> Option<String> {
    let groups = server.command(&["XINFO", "GROUPS", key]).ok()?;
    groups.items().iter().find_map(|group| {
        let fields: Vec<String> = group.items().iter().map(Reply::text).collect();
        let field = |name: &str| {
            fields
                .iter()
                .position(|f| f == name)
                .map(|at| &fields[at + 1])
        };
        (field("name")? == "c").then(|| field("last-delivered-id").unwrap().clone())
    })
}

#[test]
fn start_creates_groups_at_beginning_of_stream() {
    let server = server();
    let streams = open(&server.url(), "x07", 2);
    let seen = Seen::default();
    let consumer = recording(worker(&streams, "x07"), &seen).start().unwrap();
    for key in [stream("x07", 0), stream("x07", 1), "re:rt:{x07}:c".into()] {
        assert_eq!(
            last_delivered(&server, &key).as_deref(),
            Some("0-0"),
            "{key}"
        );
    }
    publish_to(&streams, "x07", 1, &["0"]);
    seen.wait_for(1);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn delivery_count_comes_from_server() {
    let server = server();
    let streams = open(&server.url(), "x08", 1);
    publish(&streams, "x08", 0..1);
    leave_pending(&server, "x08", "ghost");
    set_delivery_count(&server, "x08", "7");
    let seen = Seen::default();
    let builder = worker(&streams, "x08")
        .retry(0)
        .claim_idle(ms(100))
        .claim_interval(ms(50));
    let _consumer = builder
        .shared(recording_handler(&seen, |_| true))
        .start()
        .unwrap();
    let letter = wait_for_dead_letters(&streams, "x08", 1).remove(0);
    assert_eq!((letter.deliveries, letter.attempts), (8, 0));
    assert_eq!(seen.all()[0].attempt, 8);
}

#[test]
fn partition_count_survives_lost_metadata() {
    let server = server();
    let streams = open(&server.url(), "x09", 3);
    publish_to(&streams, "x09", 0, &["0"]);
    publish_to(&streams, "x09", 2, &["2"]);
    run_command(&server, &["DEL", "re:m:{x09}"]);
    // This client has no configured partition count.
    let settings = Settings::default().connection_string(server.url());
    let follower = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let _consumer = recording(worker(&follower, "x09"), &seen).start().unwrap();
    let mut all = seen.wait_for(2);
    all.sort();
    assert_eq!(all, ["0", "2"]);
    assert_eq!(
        run_command(&server, &["HGET", "re:m:{x09}", "partitions"]).text(),
        "3"
    );
}

#[test]
fn drain_waits_for_read_in_progress() {
    let server = server();
    let streams = open(&server.url(), "x10", 2);
    for round in 0..20 {
        let seen = Seen::default();
        let builder = worker(&streams, "x10").block(ms(300));
        let consumer = recording(builder, &seen).start().unwrap();
        if round % 2 == 0 {
            wait_until_running(&consumer); // Odd rounds drain during startup.
        }
        publish_to(&streams, "x10", 0, &["0", "1"]);
        publish_to(&streams, "x10", 1, &["2"]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 3, "round {round}");
        wait_until_drained(&server, "x10", 2);
    }
}

#[test]
fn rejected_xack_is_logged_and_retried() {
    let server = server();
    let streams = open(&server.url(), "x11", 1);
    let seen = Seen::default();
    let _consumer = recording(worker(&streams, "x11"), &seen).start().unwrap();
    publish_to(&streams, "x11", 0, &["0"]);
    seen.wait_for(1);
    wait_until_drained(&server, "x11", 1);
    run_command(&server, &["ACL", "SETUSER", "default", "-xack"]);
    publish_to(&streams, "x11", 0, &["1"]);
    seen.wait_for(2);
    wait_until("the error to be logged", || {
        warned("topic=x11 partition=0 consumer=c")
            .iter()
            .any(|line| line.contains("xack"))
    });
    assert_eq!(pending(&server, &stream("x11", 0)), 1);
    run_command(&server, &["ACL", "SETUSER", "default", "+xack"]);
    wait_until_drained(&server, "x11", 1);
    publish_to(&streams, "x11", 0, &["2"]);
    assert_eq!(
        seen.wait_for(3),
        ["0", "1", "2"],
        "each message is processed once"
    );
}

#[test]
fn deleted_stream_is_recreated_with_group() {
    let server = server();
    let streams = open(&server.url(), "x12", 1);
    let seen = Seen::default();
    let consumer = recording(worker(&streams, "x12"), &seen).start().unwrap();
    wait_until_running(&consumer);
    publish_to(&streams, "x12", 0, &["0"]);
    seen.wait_for(1);
    run_command(&server, &["DEL", &stream("x12", 0)]);
    wait_until("the group to be recreated", || {
        last_delivered(&server, &stream("x12", 0)).is_some()
    });
    publish_to(&streams, "x12", 0, &["1", "2"]);
    assert_eq!(seen.wait_for(3), ["0", "1", "2"]);
    assert!(!logged(&["ERROR", "x12", "event=group_lost"]).is_empty());
    wait_until_drained(&server, "x12", 1);
}

#[test]
fn binary_fields_survive_delay_and_retry_queues() {
    let server = server();
    let streams = open(&server.url(), "x13", 1);
    let all: Vec<u8> = (0..=255).collect();
    let seen = Seen::default();
    let builder = retrying(&streams, "x13");
    let handle = recording_handler(&seen, |m| m.attempt() < 3);
    let _consumer = builder.shared(handle).start().unwrap();
    let publisher = streams.publisher("x13").unwrap();
    let draft = || {
        let draft = publisher.message(&all, &all).key(&all);
        draft.header("h", &all).correlation_id(&all)
    };
    draft().publish().unwrap();
    draft().deliver_after(TICK).publish().unwrap();
    let calls = seen.wait_for(6);
    for call in &calls {
        assert_eq!(call.fields, calls[0].fields);
        for name in ["b", "t", "k"] {
            let found = call.fields.iter().find(|(n, _)| n == name.as_bytes());
            assert_eq!(found.unwrap().1, all, "{name}");
        }
    }
    wait_until_drained(&server, "x13", 1);
    thread::sleep(TICK);
    assert_eq!(seen.len(), 6);
}
