//! Pausing and draining queues.

use streamlane::*;

use crate::support::{queue::*, *};

#[test]
fn paused_member_does_not_reclaim() {
    let server = server();
    let topic = "paused-heir";
    let pods = ["paused", "works"].map(|pod| open_as_pod(&server, topic, 1, pod));
    let seen = Seen::default();
    let consumers = pods.each_ref().map(|streams| {
        let worker = worker(streams, topic).claim_interval(SHORT);
        recording(worker, &seen).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);
    consumers[0].pause();
    add_pending_for(&server, &stream_key(topic, 0), "gone#0a1b2c3d", 0..900);

    seen.wait_for(900);
    wait_until("all to be acknowledged", || {
        pending_count(&server, &stream_key(topic, 0)) == 0
    });
}

#[test]
fn drain_waits_for_read_in_progress() {
    let server = server();
    let streams = open(&server.url(), "drain-read", 2);
    for round in 0..20 {
        let seen = Seen::default();
        let builder = worker(&streams, "drain-read").block_timeout(ms(300));
        let consumer = recording(builder, &seen).start().unwrap();
        if round % 2 == 0 {
            wait_until_running(&consumer); // Odd rounds drain during startup.
        }

        publish_to(&streams, "drain-read", 0, &["0", "1"]);
        publish_to(&streams, "drain-read", 1, &["2"]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(seen.len(), 3, "round {round}");
        wait_until_drained(&server, "drain-read", 2);
    }
}

#[test]
fn drain_polls_over_one_connection() {
    let server = server();
    let streams = open(&server.url(), "drain-polls", 1);
    let builder = worker(&streams, "drain-polls");
    let consumer = builder.handler(|_| Err("down").or_block()).start().unwrap();
    wait_until_running(&consumer);
    publish_to(&streams, "drain-polls", 0, &["0"]);

    // Client IDs are consecutive.
    let next_client_id = || {
        server
            .client()
            .unwrap()
            .command(&["CLIENT", "ID"])
            .unwrap()
            .int()
            .unwrap()
    };
    let before = next_client_id();

    // This polls about 40 times.
    consumer.drain(ms(2000)).unwrap_err();

    // Background threads also connect on first use.
    let opened = next_client_id() - before;
    assert!(opened < 12, "{opened} connections");
}
