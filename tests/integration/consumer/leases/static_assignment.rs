//! Static assignment, which limits an instance's leases to a range of partitions.

use std::thread;

use streamlane::{config::Assignment, health::Status, testing::PrivateServer};

use crate::support::{leases::*, *};

fn join_static(server: &PrivateServer, pod: &str, topic: &str, index: u32, count: u32) -> Member {
    join_as(&server.url(), pod, topic, |b| {
        b.assignment(Assignment::Static { index, count })
    })
}

#[test]
fn partitions_are_divided_by_index_and_a_missing_instance_is_reported() {
    let server = server();
    let topic = &*unique_topic();
    let start = |pod| {
        join_as(&server.url(), pod, topic, |b| {
            b.assignment(Assignment::StatefulSet { count: 3 })
        })
    };
    let a = start("svc-0");
    let b = start("svc-1");
    assert_eq!(a.consumer.owned(), [0, 1, 2], "before start returns");
    assert_eq!(b.consumer.owned(), [3, 4, 5]);

    fill(&server, topic, &["0", "1"]);
    for m in [&a, &b] {
        wait_until("a degraded status", || {
            let health = m.streams.health();
            health.status == Status::Degraded && health.to_string().contains("[6, 7]")
        });
    }

    wait_until("the error", || {
        !logged(&["ERROR", "event=partitions_unassigned", topic, "6-7]"]).is_empty()
    });
    let c = start("svc-2");
    wait_until_balanced(&[&a, &b, &c]);

    for (m, count) in [(a, 6), (b, 6), (c, 4)] {
        m.consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(m.seen.len(), count);
    }
    assert_eq!(lease_fields(&server, topic), [""; 0]);
}

#[test]
fn second_instance_with_the_same_index_is_a_standby() {
    let server = server();
    let topic = &*unique_topic();
    let [first, second] = ["b", "a"].map(|pod| join_static(&server, pod, topic, 0, 1));
    fill(&server, topic, &["0"]);
    first.seen.wait_for(8);
    thread::sleep(2 * RENEW);
    assert_eq!((first.owned_count(), second.owned_count()), (8, 0));
    let _ = first.consumer.stop();
    fill(&server, topic, &["1"]);
    assert!(second.seen.wait_for(8).iter().all(|(_, body)| body == "1"));
}

/// A static RedisEvents member overwrites the fields of its range, and has no `takes:` field.
#[test]
fn range_is_leased_at_once_beside_a_static_redis_events_member() {
    let server = server();
    let topic = &*unique_topic();
    add_foreign_member(&server, topic, "600000", &["0", "1", "2"]);

    // An even plan would give some of these partitions to the foreign member.
    let a = join_static(&server, "svc-2", topic, 2, 3);
    assert_eq!(a.consumer.owned(), [6, 7]);
    let b = join_static(&server, "svc-1", topic, 1, 3);
    assert_eq!(b.consumer.owned(), [3, 4, 5]);

    fill(&server, topic, &["0"]);
    wait_until("health", || {
        [&a, &b].iter().all(|m| {
            m.streams.health().status == Status::Healthy
                && m.consumer.ownership().is_fully_assigned()
        })
    });
    assert_eq!((a.seen.wait_for(2).len(), b.seen.wait_for(3).len()), (2, 3));

    // The foreign member restarts with the index of `a`, and later stops.
    add_foreign_member(&server, topic, "600000", &["6", "7"]);
    wait_until("the lanes to stop", || a.lanes().is_empty());
    run_command(
        &server,
        &[
            "HDEL",
            &lease_keys(topic)[0],
            "0",
            "1",
            "2",
            "6",
            "7",
            "i:f",
        ],
    );
    wait_until("the lanes to restart", || a.lanes() == [6, 7]);
    assert_eq!(b.consumer.owned(), [3, 4, 5]);
}

/// Growing from eight to ten partitions moves partition 4 from instance 1 to instance 0.
#[test]
fn growth_reassigns_partition_without_duplicates() {
    let server = server();
    let topic = &*unique_topic();
    let [a, b] = [0, 1].map(|index| join_static(&server, &format!("svc-{index}"), topic, index, 2));
    fill(&server, topic, &["before"]);
    b.seen.wait_for(4);

    grow_topic(&server, topic, 10);
    let publisher = open(&server.url(), topic, 10);
    publish_to(&publisher, topic, 9, &["before"]);
    wait_until("the new assignment", || {
        a.consumer.owned() == [0, 1, 2, 3, 4] && b.consumer.owned() == [5, 6, 7, 8, 9]
    });

    publish_to(&publisher, topic, 4, &["after"]);
    for m in [&a, &b] {
        m.consumer.drain(WAIT_TIMEOUT).unwrap();
        assert_eq!(m.seen.len(), 5);
    }
    assert!(a.seen.all().contains(&(4, "after".to_owned())));
}
