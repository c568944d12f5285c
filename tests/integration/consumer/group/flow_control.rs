//! Pausing, draining and `MaxInFlight` in queues.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use streamlane::{config::Delivery, consumer::LaneState, *};

use crate::support::{queue::*, *};

#[test]
fn max_in_flight_and_pause_limit_handler_calls() {
    let server = server();
    let streams = open(&server.url(), "in-flight", 4);
    let running_now = Arc::new(AtomicU32::new(0));
    let peak = Arc::new(AtomicU32::new(0));
    let done = Seen::default();
    let handle = {
        let (now, peak, done) = (running_now.clone(), peak.clone(), done.clone());
        move |_: &Message<'_>| -> HandlerResult {
            peak.fetch_max(now.fetch_add(1, SeqCst) + 1, SeqCst);
            thread::sleep(Duration::from_millis(5));
            now.fetch_sub(1, SeqCst);
            done.push(());
            Ok(())
        }
    };
    let consumer = worker(&streams, "in-flight")
        .max_in_flight(2)
        .handler(handle)
        .start()
        .unwrap();
    let publisher = streams.publisher("in-flight").unwrap();
    let more = |n: u32| {
        for n in 0..n {
            publisher.publish(n.to_string(), "T", b"").unwrap();
        }
    };
    more(100);
    done.wait_for(100);
    assert_eq!(peak.load(SeqCst), 2);
    assert!(consumer.in_flight() <= 2);
    consumer.pause();
    wait_until("all handler calls to return", || {
        running_now.load(SeqCst) == 0
    });
    wait_until("in_flight to reach zero", || consumer.in_flight() == 0);
    thread::sleep(SHORT);
    let before = done.len();
    more(20);
    thread::sleep(2 * SHORT);
    assert!(done.len() <= before + 2, "{} after {before}", done.len());
    consumer.resume();
    done.wait_for(120);
    consumer.stop();
}

#[test]
fn low_max_in_flight_starves_no_partition() {
    let server = server();
    let streams = open(&server.url(), "fair-share", 24);
    for delivery in [Delivery::WorkQueue, Delivery::LeasedQueue] {
        let name = format!("c-{delivery:?}");
        let seen = Seen::default();
        let (now, concurrency) = (Seen::default(), Seen::default());
        let (running, highest) = (now.clone(), concurrency.clone());
        let handle = recording_handler(&seen, move |_| {
            running.push(1);
            highest.push(running.all().iter().sum::<i32>());
            thread::sleep(ms(5));
            running.push(-1);
            false
        });
        let builder = streams
            .consumer("fair-share")
            .name(name)
            .delivery(delivery)
            .block(SHORT);
        let consumer = builder.max_in_flight(2).handler(handle).start().unwrap();
        assert_eq!(
            consumer
                .partitions()
                .iter()
                .filter(|p| p.partition < 24)
                .count(),
            24
        );
        let before = usize::try_from(stream_len(&server, "fair-share", 0)).unwrap();
        for p in 0..24 {
            publish_to(&streams, "fair-share", p, &["body"]);
        }
        let all = seen.wait_for(24 * (before + 1));
        let partitions: BTreeSet<u32> = all.iter().map(|call| call.partition).collect();
        assert_eq!(partitions, (0..24).collect());
        consumer.drain(WAIT_TIMEOUT).unwrap();
        assert!(
            concurrency.all().iter().all(|n| *n <= 2),
            "{:?}",
            concurrency.all()
        );
        assert_eq!(now.all().iter().sum::<i32>(), 0);
    }
}

#[test]
fn queue_partition_can_be_paused_and_resumed() {
    let server = server();
    let topic = "queue-paused";
    let streams = open(&server.url(), topic, 2);
    let seen = Seen::default();
    let worker = worker(&streams, topic).batch_size(1);
    let consumer = recording(worker, &seen).start().unwrap();
    wait_until_running(&consumer);
    assert!(consumer.pause_partition(0) && !consumer.pause_partition(2));
    publish_to(&streams, topic, 0, &["0", "1", "2", "3", "4"]);
    publish_to(&streams, topic, 1, &["passes"]);
    seen.wait_for(1);
    thread::sleep(3 * SHORT); // Allow several reads.
    assert_eq!(seen.all(), ["passes"]);
    let state = |partition: usize| consumer.partitions()[partition].state;
    assert_eq!(
        (state(0), state(1)),
        (LaneState::Paused, LaneState::Running)
    );
    // The read in progress and one read-ahead may still complete.
    let given = pending_count(&server, &stream_key(topic, 0));
    assert!(given <= 2, "{given} entries are pending");
    assert!(consumer.resume_partition(0) && !consumer.resume_partition(2));
    assert_eq!(seen.wait_for(6), ["passes", "0", "1", "2", "3", "4"]);
    wait_until_running(&consumer);
    assert_drained(&server, topic, 2);
    assert_eq!(seen.len(), 6);
}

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
        let builder = worker(&streams, "drain-read").block(ms(300));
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
