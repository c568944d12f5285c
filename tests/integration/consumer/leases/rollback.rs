//! Leases after a failover has lost the latest writes, or the server's clock was set back.

use std::thread;

use streamlane::{
    config::{Assignment, Delivery},
    consumer::ConsumerBuilder,
    testing::{Direction, Fault, PrivateServer, Relay, eventually},
};

use crate::support::{leases::*, *};

/// Adds an hour to every expiry, which is the effect of setting the clock back.
const SET_CLOCK_BACK: &str = "
    for _, field in ipairs(redis.call('HKEYS', KEYS[1])) do
      if redis.call('ZSCORE', KEYS[2], field) then
        redis.call('ZINCRBY', KEYS[2], 3600000, field)
      else
        local ttl = redis.call('HPTTL', KEYS[1], 'FIELDS', 1, field)[1]
        redis.call('HPEXPIRE', KEYS[1], ttl + 3600000, 'FIELDS', 1, field)
      end
    end";

fn set_clock_back(server: &PrivateServer, topic: &str) {
    let [owners, expiries] = lease_keys(topic);
    run_command(server, &["EVAL", SET_CLOCK_BACK, "2", &owners, &expiries]);
}

#[test]
fn restarted_instance_continues_after_a_failover_restores_its_predecessor() {
    let configs: [fn(ConsumerBuilder) -> ConsumerBuilder; 4] = [
        |b| b,
        |b| b.delivery(Delivery::WorkQueue),
        |b| b.delivery(Delivery::LeasedQueue),
        |b| b.assignment(Assignment::Static { index: 0, count: 1 }),
    ];
    for configure in configs {
        let server = server();
        let topic = &*unique_topic();
        let start = || join_as(&server.url(), "a", topic, |b| configure(b).lease_ttl(HOUR));
        let predecessor = start();
        let roll_back = save_leases(&server, topic);
        let _ = predecessor.consumer.stop();
        let a = start();
        wait_until_running(&a.consumer);

        roll_back();
        fill(&server, topic, &["next"]);
        a.seen.wait_for(8);
        let me = a.consumer.ownership().me.unwrap();
        let heartbeat = ["HGET", &lease_keys(topic)[0], &format!("i:{}", me.instance)];
        wait_until("the renewal", || {
            command_text(&server, &heartbeat).ends_with(&me.epoch)
        });

        thread::sleep(RENEW);
        for event in ["instance_superseded", "leases_deleted"] {
            assert_eq!(logged(&[event, &format!("topic={topic} ")]), [""; 0]);
        }
    }
}

#[test]
fn failover_after_a_restart_with_other_partitions_leaves_none_unassigned() {
    let server = server();
    let topic = &*unique_topic();

    // Without a scheduled renewal, no member adopts a partition that its planned owner leaves free.
    let slow = |b: ConsumerBuilder| b.lease_ttl(HOUR).lease_renew(HOUR / 3);
    let predecessor = join_as(&server.url(), "a", topic, |b| {
        slow(b).partition_filter(|p| [0, 1, 2, 7].contains(&p))
    });
    let b = join_as(&server.url(), "b", topic, slow);
    wait_until_balanced(&[&predecessor, &b]);

    let roll_back = save_leases(&server, topic);
    let _ = predecessor.consumer.stop();
    wait_until_balanced(&[&b]);
    let a = join_as(&server.url(), "a", topic, slow);
    wait_until_balanced(&[&a, &b]);
    assert_eq!(a.consumer.owned(), [4, 5, 6, 7]);

    roll_back();
    wait_until("the takeover", || a.lanes() == [0, 1, 2, 7]);
    wait_until_balanced(&[&a, &b]);
    assert_eq!(
        logged(&["leases_deleted", &format!("topic={topic} ")]),
        [""; 0]
    );
}

#[test]
fn entries_of_a_frozen_instance_expire_although_the_clock_was_set_back() {
    let check = |is_static: bool, joins_later: bool| {
        let server = server();
        let topic = &*unique_topic();
        let relay = Relay::to(&server).unwrap();
        let start = |url: &str, pod, index| {
            join_as(url, pod, topic, |b| {
                if is_static {
                    b.assignment(Assignment::Static { index, count: 2 })
                } else {
                    b
                }
            })
        };
        let frozen = start(&relay.url(), "a", 0);
        let survivor = if joins_later {
            None
        } else {
            Some(start(&server.url(), "b", 1))
        };
        if let Some(b) = &survivor {
            wait_until_balanced(&[&frozen, b]);
        }

        relay.fault(Direction::Requests, Fault::BlackHole);
        set_clock_back(&server, topic);
        let survivor = survivor.unwrap_or_else(|| start(&server.url(), "b", 1));
        wait_until(
            &format!("static: {is_static}, later: {joins_later}"),
            || {
                let ownership = survivor.consumer.ownership();
                ownership.members.len() == 1 && ownership.is_fully_assigned() != is_static
            },
        );

        relay.refuse_new(true).unwrap();
        relay.reset();
    };

    thread::scope(|s| {
        for is_static in [false, true] {
            for joins_later in [false, true] {
                s.spawn(move || check(is_static, joins_later));
            }
        }
    });
}

#[test]
fn leases_of_a_foreign_member_expire_although_the_clock_was_set_back() {
    let server = server();
    let topic = &*unique_topic();
    let a = join(&server.url(), "a", topic);
    add_foreign_member(&server, topic, "4000", &["0", "1"]);
    wait_until("the lost leases", || a.owned_count() < 8);
    set_clock_back(&server, topic);
    wait_until_balanced(&[&a]);
}

/// A RedisEvents member takes no more partitions if the topic has grown since it started.
#[test]
fn partitions_are_offered_only_once_to_a_foreign_member() {
    let server = server();
    let topic = &*unique_topic();
    add_foreign_member(&server, topic, "600000", &["0", "1"]);
    let members =
        ["a", "b"].map(|pod| join_as(&server.url(), pod, topic, |b| b.shutdown_timeout(SECOND)));
    let counts = || members.each_ref().map(Member::owned_count);

    // Each offer lasts 15 s.
    assert!(
        eventually(29 * SECOND, || counts() == [3, 3]),
        "{:?}",
        counts()
    );
    assert!(!eventually(5 * RENEW, || counts() != [3, 3]));
}
