//! Ordering, rebalancing and fencing in `leased_queue` mode.

use std::time::Duration;

use streamlane::{
    config::Delivery,
    testing::{Direction, Fault, Relay},
    *,
};

use crate::support::{queue::*, *};

#[test]
fn leased_queue_keeps_order_across_takeover() {
    let server = server();
    let pods = leases::owner_and_standby("leased-queue")
        .map(|pod| open_as_pod(&server, "leased-queue", 1, pod));
    let seen = Seen::<String>::default();
    publish(&pods[0], "leased-queue", 0..50);

    let begun = Seen::default();
    let first = {
        let seen = seen.clone();
        let begun = begun.clone();
        leased_worker(&pods[0], "leased-queue")
            .shutdown_timeout(Duration::from_secs(5))
            .handler(move |m: &Message<'_>| {
                let text = String::from_utf8_lossy(m.body()).into_owned();
                if text == "20" {
                    begun.push(());
                    wait_until("the stop", || m.check_cancelled().is_err());
                    return Err("not finished".into());
                }
                seen.push(text);
                Ok(())
            })
    };

    let first = first.start().unwrap();
    begun.wait_for(1);
    let second = recording(leased_worker(&pods[1], "leased-queue"), &seen)
        .start()
        .unwrap();
    let _ = first.stop();
    publish(&pods[0], "leased-queue", 50..60);
    seen.wait_for(60);

    second.drain(WAIT_TIMEOUT).unwrap();
    assert_eq!(
        seen.all(),
        (0..60).map(|n| n.to_string()).collect::<Vec<_>>()
    );
    assert_eq!(pending_count(&server, &stream_key("leased-queue", 0)), 0);
}

#[test]
fn leased_queue_rebalances_on_join() {
    let server = server();
    let first = Seen::default();
    let second = Seen::default();
    let join = |pod: &str, seen: &Seen<Call>| {
        let streams = open_as_pod(&server, "join-leased", 4, pod);
        let builder = streams
            .consumer("join-leased")
            .name("c")
            .delivery(Delivery::LeasedQueue)
            .lease_ttl(ms(3000))
            .lease_renew(ms(200))
            .block_timeout(SHORT);

        (
            builder
                .handler(recording_handler(seen, |_| false))
                .start()
                .unwrap(),
            streams,
        )
    };

    let (a, streams) = join("a", &first);
    wait_until("the first member to own all partitions", || {
        a.owned().len() == 4
    });
    let (b, _streams) = join("b", &second);
    wait_until("the rebalance", || {
        a.owned().len() == 2 && b.owned().len() == 2
    });

    for p in 0..4 {
        publish_to(&streams, "join-leased", p, &["0", "1"]);
    }
    wait_until("everything to be handled", || {
        first.len() + second.len() == 8
    });
    assert_eq!((first.len(), second.len()), (4, 4));
    wait_until_drained(&server, "join-leased", 4);
}

#[test]
fn retry_cancelled_by_a_rebalance_is_not_a_failure() {
    let server = server();
    let topic = "revoked-retry";
    let pods = ["a", "b"].map(|pod| open_as_pod(&server, topic, 2, pod));
    let member = |streams| {
        let builder = retrying(streams, topic).delivery(Delivery::LeasedQueue);
        builder.lease_renew(SHORT)
    };

    let begun = Seen::default();
    let seen = Seen::<String>::default();
    let sink = begun.clone();
    let handler = move |m: &Message<'_>| {
        if m.attempt() > 1 {
            sink.push(());
            wait_until("the rebalance", || m.check_cancelled().is_err());
        }
        Err("not finished".into())
    };
    let first = member(&pods[0]).handler(handler).start().unwrap();

    // An owner gives up its highest partitions.
    publish_to(&pods[0], topic, 1, &["job"]);
    begun.wait_for(1);

    let _second = recording(member(&pods[1]), &seen).start().unwrap();
    assert_eq!(seen.wait_for(1), ["job"]);
    let retries = first.partitions().into_iter();
    let mut retries = retries.filter(|p| p.partition == streamlane::consumer::LaneId::Retry);
    assert_eq!(retries.next().unwrap().failures, 0);
}

#[test]
fn entries_read_by_former_owner_are_reclaimed() {
    let server = server();
    let topic = "late-read";
    let streams = open(&server.url(), topic, 1);
    let seen = Seen::default();
    let consumer = recording(leased_worker(&streams, topic).claim_interval(SHORT), &seen)
        .start()
        .unwrap();
    wait_until_running(&consumer);

    publish(&streams, topic, 0..1);
    seen.wait_for(1);

    // Simulate a former owner's XREADGROUP that completes after the takeover.
    add_pending_for(&server, &stream_key(topic, 0), "former#0a1b2c3d", 1..3);
    let all = seen.wait_for(3);
    assert_eq!(all, ["0", "1", "2"]);
    wait_until("all to be acknowledged", || {
        pending_count(&server, &stream_key(topic, 0)) == 0
    });
}

#[test]
fn disconnected_member_is_cancelled_and_fenced() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let join = |url: &str, pod: &str, seen: &Seen<String>| {
        let streams = Streams::open(settings(url, "fenced-member", 1).instance_name(pod)).unwrap();
        let calls = seen.clone();
        let builder = worker(&streams, "fenced-member")
            .lease_ttl(ms(1000))
            .lease_renew(ms(200));
        let consumer = builder.claim_interval(ms(100)).handler(move |m| {
            let body = String::from_utf8_lossy(m.body()).into_owned();
            calls.push(body.clone());
            if body == "slow" && calls.len() == 1 {
                let cancelled = testing::eventually(WAIT_TIMEOUT, || m.check_cancelled().is_err());
                calls.push(format!("cancelled: {cancelled}"));
            }
            Ok(())
        });
        (consumer.start().unwrap(), streams)
    };

    let first = Seen::default();
    let second = Seen::default();
    let (a, _streams) = join(&relay.url(), "a", &first);
    wait_until_running(&a);

    let publisher = open(&server.url(), "fenced-member", 1);
    publish_to(&publisher, "fenced-member", 0, &["slow"]);
    first.wait_for(1);

    relay.fault(Direction::Requests, Fault::BlackHole);
    relay.fault(Direction::Replies, Fault::BlackHole);
    second.push("not the first".into());
    let (b, _others) = join(&server.url(), "b", &second);
    assert_eq!(first.wait_for(2), ["slow", "cancelled: true"]);

    publish_to(&publisher, "fenced-member", 0, &["1", "2", "3"]);
    let mut received = second.wait_for(5);
    received.sort();
    assert_eq!(received, ["1", "2", "3", "not the first", "slow"]);

    relay.heal();
    wait_until_running(&a);
    wait_until_drained(&server, "fenced-member", 1);

    let _ = b.stop();
    publish_to(&publisher, "fenced-member", 0, &["4"]);
    assert_eq!(first.wait_for(3), ["slow", "cancelled: true", "4"]);
    wait_until_drained(&server, "fenced-member", 1);
}

#[test]
fn idle_read_of_a_disconnected_owner_ends_before_its_lease() {
    let server = server();
    let topic = &*unique_topic();
    let seen = Seen::default();
    let relay = Relay::to(&server).unwrap();

    let join = |url: &str, pod: &str| {
        let streams = Streams::open(settings(url, topic, 1).instance_name(pod)).unwrap();
        let builder = streams.consumer(topic).name("c").lease_ttl(4 * SECOND);
        let builder = recording(builder.delivery(Delivery::LeasedQueue), &seen);
        (builder.start().unwrap(), streams)
    };
    let (_a, streams) = join(&relay.url(), "a");
    wait_until_idle(&streams);

    relay.fault(Direction::Requests, Fault::BlackHole);
    let (b, streams) = join(&server.url(), "b");
    wait_until("the takeover", || b.owned() == [0]);
    wait_until_idle(&streams);

    publish_to(&streams, topic, 0, &["0"]);
    publish_to(&streams, topic, 0, &["1"]);
    let order = seen.wait_for(2);
    relay.heal();
    assert_eq!(order, ["0", "1"]);
}
