//! Leased partition assignment. The instances run in one process and differ by `instance_name`.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    config::Commit,
    consumer::{ConsumerBuilder, LeaseState},
    health::{Cause, Status},
    testing::{Direction, Fault, Relay},
    *,
};

use crate::support::{leases::*, *};

#[test]
fn rebalance_is_even_and_restarts_only_moved_lanes() {
    let server = server();
    let url = server.url();
    let a = join(&url, "a", "share");
    assert_eq!(
        a.owned_count(),
        8,
        "start acquires all partitions before returning"
    );
    wait_until_running(&a.consumer);
    let b = join(&url, "b", "share");
    wait_until_balanced(&[&a, &b]);

    let stayed: Vec<u32> = a.lanes();
    let c = join(&url, "c", "share");
    wait_until_balanced(&[&a, &b, &c]);

    for p in a.lanes() {
        assert!(stayed.contains(&p));
        assert_eq!(
            a.connects(p),
            Some(1),
            "an unmoved lane keeps its connection"
        );
    }

    fill(&server, "share", &["0", "1"]);
    wait_until("everything to be handled", || {
        a.seen.len() + b.seen.len() + c.seen.len() >= 16
    });

    let left = Instant::now();
    let _ = b.consumer.stop();
    wait_until_balanced(&[&a, &c]);

    println!("rebalanced after {:?}", left.elapsed());
    let mut all: Vec<_> = [&a, &b, &c].iter().flat_map(|m| m.seen.all()).collect();
    all.sort();
    all.dedup();
    assert_eq!(
        (all.len(), a.seen.len() + b.seen.len() + c.seen.len()),
        (16, 16),
        "each message is processed once"
    );

    drop(a);
    drop(b);
    drop(c);
    assert_eq!(
        lease_fields(&server, "share"),
        [""; 0],
        "all leases are released"
    );
}

#[test]
fn graceful_stop_transfers_partitions_without_duplicates() {
    let server = server();
    let url = server.url();
    fill(&server, "hand", &["0", "1", "2"]);
    let slow = |b: ConsumerBuilder| b.commit(Commit::Message);
    let a = join_as(&url, "a", "hand", slow);
    let b = join_as(&url, "b", "hand", slow);
    wait_until_balanced(&[&a, &b]);
    a.seen.wait_for(1);

    let _ = a.consumer.stop();
    let began = Instant::now();
    wait_until("the takeover of all partitions", || b.lanes().len() == 8);

    println!("owned after {:?}", began.elapsed());
    wait_until("everything to be handled", || {
        a.seen.len() + b.seen.len() >= 24
    });

    thread::sleep(ms(300));
    let mut all = [a.seen.all(), b.seen.all()].concat();
    all.sort();
    let n = all.len();
    all.dedup();
    assert_eq!((n, all.len()), (24, 24));
}

#[test]
fn disconnected_instance_stops_before_takeover() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let a = join(&relay.url(), "a", "cutoff");
    let b = join(&server.url(), "b", "cutoff");
    wait_until_balanced(&[&a, &b]);

    relay.fault(Direction::Replies, Fault::BlackHole);
    wait_until("the takeover of all partitions", || {
        b.owned_count() == 8 && b.lanes().len() == 8
    });
    assert_eq!(a.owned_count(), 0, "the old owner stops first");
    // The fence has ended delivery, but a lane is listed until its thread has exited.
    wait_until("the old lanes to exit", || a.lanes().is_empty());
    assert_eq!(a.consumer.ownership().lease_state, LeaseState::LeaseExpired);
    let health = a.streams.health();
    assert_eq!(health.status, Status::Unhealthy, "{health}");

    fill(&server, "cutoff", &["0"]);
    b.seen.wait_for(8);
    relay.heal();
    wait_until_balanced(&[&a, &b]);
    assert_eq!(a.seen.len(), 0);

    fill(&server, "cutoff", &["1"]);
    wait_until("everything to be handled", || {
        a.seen.len() + b.seen.len() >= 16
    });
    assert!(a.seen.len() > 0);
}

#[test]
fn handler_outliving_lease_is_cancelled_and_not_committed() {
    let server = server();
    let relay = Relay::to(&server).unwrap();
    let (streams, builder) = member_builder(&relay.url(), "a", "outlived");
    let cancelled = Arc::new(AtomicBool::new(false));
    let finish = Arc::new(AtomicBool::new(false));
    let cancel_flag = cancelled.clone();
    let done = finish.clone();
    let calls = Arc::new(AtomicU32::new(0));
    let counted = calls.clone();
    let consumer = builder.handler(move |m: &Message<'_>| {
        counted.fetch_add(1, SeqCst);
        testing::eventually(WAIT_TIMEOUT, || m.is_interrupted());
        cancel_flag.store(m.is_interrupted(), SeqCst);
        testing::eventually(WAIT_TIMEOUT, || done.load(SeqCst));
        Ok(())
    });
    let a = consumer.start().unwrap();
    publish_to(
        &open(&server.url(), "outlived", 8),
        "outlived",
        3,
        &["x", "y"],
    );
    wait_until("the call", || calls.load(SeqCst) == 1);

    relay.fault(Direction::Replies, Fault::BlackHole);
    wait_until("the handler to be cancelled", || cancelled.load(SeqCst));
    let b = join(&server.url(), "b", "outlived");
    b.seen.wait_for(2);
    wait_until("the new owner's commit", || {
        stored_position(&server, "outlived", "c", 3).is_some_and(|id| id > StreamId::MIN)
    });

    let after = stored_position(&server, "outlived", "c", 3);
    relay.heal();
    finish.store(true, SeqCst);
    thread::sleep(2 * RENEW);
    assert_eq!(
        stored_position(&server, "outlived", "c", 3),
        after,
        "the position must not move back"
    );
    assert_eq!(calls.load(SeqCst), 1, "no further handler call starts");
    assert_eq!(b.seen.len(), 2);
    drop(a);
    drop(streams);
}

#[test]
fn newer_instance_supersedes_older_with_same_pod_name() {
    let server = server();
    let relay = Relay::to(&server).unwrap(); // A second address bypasses the in-process duplicate check.
    let first = join(&server.url(), "twin", "twins");
    assert_eq!(first.owned_count(), 8);

    let second = join(&relay.url(), "twin", "twins");
    wait_until("the first instance to be superseded", || {
        first.consumer.ownership().lease_state == LeaseState::Superseded
    });
    wait_until("the first instance's lanes to stop", || {
        first.lanes().is_empty()
    });
    assert_eq!(first.streams.health().cause, Cause::Stopped);
    wait_until("the takeover of all partitions", || {
        second.lanes().len() == 8
    });

    fill(&server, "twins", &["0"]);
    second.seen.wait_for(8);
    assert_eq!(first.seen.len(), 0);

    let _ = second.consumer.stop();
    wait_until("the first instance to take over again", || {
        first.lanes().len() == 8
    });
    assert_eq!(
        logged(&[
            "ERROR",
            "topic=twins consumer=c",
            "event=instance_superseded"
        ])
        .len(),
        1
    );
}

#[test]
fn assignment_respects_partition_limits_and_filters() {
    let server = server();
    let url = server.url();
    let few = join_as(&url, "few", "narrow", |b| b.max_partitions(1));
    assert_eq!(few.owned_count(), 1);
    let even_ones = join_as(&url, "even", "narrow", |b| {
        b.partition_filter(|p| p % 2 == 0)
    });
    let all = join(&url, "all", "narrow");
    let owned = || [few.lanes(), even_ones.lanes(), all.lanes()].concat();
    wait_until("all partitions to be assigned", || {
        owned().len() == 8 && few.owned_count() == 1
    });
    wait_until("the limits to hold", || {
        even_ones.lanes().iter().all(|p| p % 2 == 0)
    });

    let _ = all.consumer.stop();
    wait_until("the limited members to take their share", || {
        owned().iter().collect::<BTreeSet<_>>().len() >= 4
            && few.owned_count() == 1
            && even_ones.owned_count() >= 3
    });
    wait_until("the Unassigned health rule", || {
        even_ones.streams.health().cause == Cause::Unassigned
    });
}

#[test]
fn deleted_leases_are_restored_without_rebalance() {
    let server = server();
    let url = server.url();
    let a = join(&url, "a", "lost-leases");
    let b = join(&url, "b", "lost-leases");
    wait_until_balanced(&[&a, &b]);

    let before = (a.lanes(), b.lanes());
    for _ in 0..3 {
        server.command(&["DEL", "re:o:{lost-leases}:c"]).unwrap();
        wait_until("the leases to be restored", || {
            lease_fields(&server, "lost-leases").len() >= 10
        });
    }

    server.command(&["DEL", "re:e:{lost-leases}:c"]).unwrap();
    server
        .command(&["HDEL", "re:o:{lost-leases}:c", "0", "1", "5"])
        .unwrap();
    wait_until("the leases to be restored", || {
        lease_fields(&server, "lost-leases").len() >= 10
    });

    thread::sleep(2 * RENEW);
    assert_eq!(
        (a.lanes(), b.lanes()),
        before,
        "{:#?}",
        logged(&["topic=lost-leases consumer=c"])
    );

    for p in before.0 {
        assert_eq!(a.connects(p), Some(1));
    }
    assert!(
        !logged(&[
            "ERROR",
            "topic=lost-leases consumer=c",
            "event=leases_deleted"
        ])
        .is_empty()
    );
}

#[test]
fn deleted_positions_are_restored_for_all_partitions() {
    let server = server();
    fill(&server, "wiped", &["0", "1"]);
    let a = join(&server.url(), "a", "wiped");
    a.seen.wait_for(16);
    let at = |p| stored_position(&server, "wiped", "c", p);
    let before = last_ids(&server, "wiped");
    wait_until("the positions to be committed", || {
        (0..8).map(at).collect::<Vec<_>>() == before
    });

    server
        .command(&["DEL", "re:p:{wiped}:c", "re:p:{wiped}:c:meta"])
        .unwrap();
    wait_until("the positions to be restored", || {
        (0..8).map(at).collect::<Vec<_>>() == before
    });
    assert_eq!(a.seen.len(), 16);
}

#[test]
fn renewals_and_commits_succeed_during_oom() {
    let server = server();
    fill(&server, "oom-leases", &["0"]);
    let a = join(&server.url(), "a", "oom-leases");
    a.seen.wait_for(8);

    fill(&server, "oom-leases", &["1", "2"]);
    server
        .command(&["CONFIG", "SET", "maxmemory", "1"])
        .unwrap();
    a.seen.wait_for(24);

    thread::sleep(TTL + RENEW);
    assert_eq!(a.lanes().len(), 8);
    assert_eq!(a.consumer.ownership().lease_state, LeaseState::Held);
    let at = |p| stored_position(&server, "oom-leases", "c", p);
    let memory = |p| a.consumer.position(p).map(|s| s.id);
    wait_until("the positions to be committed", || {
        (0..8).all(|p| at(p) == memory(p))
    });

    let _ = a.consumer.stop();
    assert_eq!(lease_fields(&server, "oom-leases"), [""; 0]);
}

#[test]
fn leases_expire_on_noreplicas_and_are_reacquired() {
    let server = server();
    let a = join(&server.url(), "a", "misconf");
    wait_until_running(&a.consumer);

    // Make the server reject all writes.
    server
        .command(&["CONFIG", "SET", "min-replicas-to-write", "1"])
        .unwrap();
    wait_until("the leases to expire", || a.lanes().is_empty());
    wait_until("health to report the expired leases", || {
        let health = a.streams.health();
        health.cause == Cause::Refused && !health.is_ready()
    });

    server
        .command(&["CONFIG", "SET", "min-replicas-to-write", "0"])
        .unwrap();
    let healed = Instant::now();
    wait_until("all partitions to be reacquired", || a.lanes().len() == 8);
    wait_until_running(&a.consumer);

    println!("back after {:?}", healed.elapsed());
    assert!(healed.elapsed() < ms(5000), "{:?}", healed.elapsed());
    fill(&server, "misconf", &["0"]);
    a.seen.wait_for(8);
    assert!(
        !logged(&[
            "WARN",
            "topic=misconf consumer=c",
            "event=lease_renewal_failed"
        ])
        .is_empty()
    );
    assert_eq!(
        logged(&["ERROR", "topic=misconf consumer=c", "event=leases_expired"]).len(),
        1
    );
}

#[test]
fn stalled_partition_is_released_to_another_instance() {
    let server = server();
    let (streams, builder) = member_builder(&server.url(), "a", "stalled");
    let stuck = Arc::new(AtomicBool::new(false));
    let free = Arc::new(AtomicBool::new(false));
    let at = stuck.clone();
    let release = free.clone();
    let builder = builder
        .degraded_stalled(Duration::from_secs(1))
        .release_stalled(true);
    let a = builder
        .handler(move |m: &Message<'_>| {
            if m.body() == b"stuck" && !at.swap(true, SeqCst) {
                testing::eventually(3 * WAIT_TIMEOUT, || release.load(SeqCst));
            }
            Ok(())
        })
        .start()
        .unwrap();

    publish_to(
        &open(&server.url(), "stalled", 8),
        "stalled",
        2,
        &["stuck", "next"],
    );
    wait_until("the handler to stall", || stuck.load(SeqCst));
    wait_until("the Stalled health rule", || {
        streams.health().cause == Cause::Stalled
    });
    assert!(
        a.owned().contains(&2),
        "a sole member keeps the stalled partition"
    );

    let b = join(&server.url(), "b", "stalled");
    let has = b.seen.wait_for(2);
    assert_eq!(has, [(2, "stuck".into()), (2, "next".into())]);
    assert!(!a.owned().contains(&2) && b.lanes().contains(&2));

    free.store(true, SeqCst);
    wait_until("the stalled lane to exit", || {
        a.partitions().iter().all(|p| p.partition != 2)
    });

    thread::sleep(2 * RENEW);
    assert_eq!(b.seen.len(), 2, "no redelivery");
    drop(b);
    wait_until("the partition to be reacquired", || a.owned().len() == 8);
}

#[test]
fn admin_reports_ownership_and_reset_respects_live_leases() {
    let server = server();
    let admin = open(&server.url(), "seen", 8).admin();
    fill(&server, "seen", &["0", "1"]);
    assert_eq!(admin.ownership("seen", "c").unwrap().unowned().len(), 8);
    let a = join(&server.url(), "a", "seen");
    let b = join(&server.url(), "b", "seen");
    wait_until_balanced(&[&a, &b]);

    let map = admin.ownership("seen", "c").unwrap();
    wait_until("the members to report the same owners", || {
        a.consumer.ownership().owners == map.owners
    });
    assert!(map.is_fully_assigned() && map.members.len() == 2 && map.me.is_none());
    let pods: BTreeSet<_> = map
        .owners
        .iter()
        .flatten()
        .map(|m| m.pod.as_str())
        .collect();
    assert_eq!(pods, ["a", "b"].into());
    wait_until("everything to be handled", || {
        a.seen.len() + b.seen.len() == 16
    });

    let reset = admin.reset("seen", "c", ResetTo::Start).repeat();
    let e = reset.apply().unwrap_err();
    assert!(
        e.kind() == ErrorKind::Argument && e.to_string().contains("a#"),
        "{e}"
    );

    reset.force().apply().unwrap();
    wait_until("everything to be handled again", || {
        a.seen.len() + b.seen.len() == 32
    });
    drop(a);
    drop(b);

    // Expired leases do not block a reset.
    let dead = ["HSET", "re:o:{seen}:c", "0", "x|dead", "i:x", "x|dead"];
    server.command(&dead).unwrap();
    let reset = admin.reset("seen", "c", ResetTo::Start).repeat();
    reset.apply().unwrap_err();
    let expire = ["ZADD", "re:e:{seen}:c", "1", "0", "1", "i:x"];
    server.command(&expire).unwrap();
    assert_eq!(reset.apply().unwrap().targets.len(), 8);
    assert_eq!(admin.ownership("seen", "c").unwrap().unowned().len(), 8);
}

#[test]
fn partitions_acquired_while_paused_start_paused() {
    let server = server();
    let a = join(&server.url(), "a", "held");
    let b = join(&server.url(), "b", "held");
    wait_until_balanced(&[&a, &b]);

    b.consumer.pause();
    let _ = a.consumer.stop();
    wait_until("the takeover of all partitions", || b.lanes().len() == 8);

    fill(&server, "held", &["0"]);
    thread::sleep(ms(300));
    assert_eq!(b.seen.len(), 0);

    b.consumer.resume();
    b.seen.wait_for(8);
}

#[test]
fn reacquired_partition_resumes_from_committed_position() {
    let server = server();
    let url = server.url();
    let a = join(&url, "a", "back");
    fill(&server, "back", &["0"]);
    a.seen.wait_for(8);
    let b = join(&url, "b", "back");
    wait_until_balanced(&[&a, &b]);

    let moved = b.lanes();
    fill(&server, "back", &["1", "2"]);
    wait_until("each member to process its partitions", || {
        b.seen.len() == 8 && a.seen.len() == 16
    });

    let _ = b.consumer.stop();
    wait_until_balanced(&[&a]);
    fill(&server, "back", &["3"]);
    a.seen.wait_for(24);

    for p in moved {
        let bodies: Vec<_> = a
            .seen
            .all()
            .into_iter()
            .filter(|(of, _)| *of == p)
            .map(|(_, body)| body)
            .collect();
        assert_eq!(bodies, ["0", "3"], "partition {p}");
    }
}

#[test]
fn rebalancing_leaks_no_connections() {
    let server = server();
    let a = join(&server.tcp_url(), "a", "traffic");
    let count = || {
        let list = server.command(&["CLIENT", "LIST"]).unwrap().text();
        let names = ["traffic", "streams-leases", "streams-positions"];
        list.lines()
            .filter(|l| names.iter().any(|name| l.contains(name)))
            .count()
    };

    wait_until_running(&a.consumer);
    wait_until("ten connections", || count() == 10);
    for n in 0..5 {
        let b = join(&server.tcp_url(), &format!("b{n}"), "traffic");
        wait_until_balanced(&[&a, &b]);
        let _ = b.consumer.stop();
        wait_until_balanced(&[&a]);
    }
    wait_until_running(&a.consumer);
    wait_until("ten connections", || count() == 10);
}

/// Simulates a full disk.
#[test]
fn leases_expire_on_misconf_and_are_reacquired() {
    let server = server();
    let a = join(&server.url(), "a", "nodisk");
    wait_until_running(&a.consumer);

    let file = server.command(&["CONFIG", "GET", "dbfilename"]).unwrap();
    let file = server.dir().join(file.items()[1].text());
    let _ = std::fs::remove_file(&file);
    std::fs::create_dir_all(file.join("in the way")).unwrap();
    server
        .command(&["CONFIG", "SET", "save", "3600 1"])
        .unwrap();

    let refuses = || {
        let _ = server.command(&["BGSAVE"]);
        let write = server.command(&["SET", "x", "y"]);
        write.is_err_and(|e| e.to_string().contains("MISCONF"))
    };
    wait_until("writes to be refused", refuses);
    wait_until("the leases to expire", || a.lanes().is_empty());
    assert!(
        !logged(&[
            "WARN",
            "topic=nodisk consumer=c",
            "event=lease_renewal_failed",
            "MISCONF"
        ])
        .is_empty()
    );

    std::fs::remove_dir_all(&file).unwrap();
    wait_until("writes to be accepted", || {
        let _ = server.command(&["BGSAVE"]);
        server.command(&["SET", "x", "y"]).is_ok()
    });

    let healed = Instant::now();
    wait_until("all partitions to be reacquired", || a.lanes().len() == 8);
    wait_until_running(&a.consumer);
    assert!(healed.elapsed() < ms(5000), "{:?}", healed.elapsed());

    fill(&server, "nodisk", &["0"]);
    a.seen.wait_for(8);
}

#[test]
fn stolen_lease_stops_only_that_lane() {
    let server = server();
    let a = join(&server.url(), "a", "robbed");
    wait_until_running(&a.consumer);

    let taken = ["HSET", "re:o:{robbed}:c", "5", "other|else#0badcafe"];
    server.command(&taken).unwrap();
    let ends = ["ZADD", "re:e:{robbed}:c", "1e15", "5"];
    server.command(&ends).unwrap();
    fill(&server, "robbed", &["0"]);
    wait_until("the lane to end", || !a.lanes().contains(&5));
    wait_until("the messages of the other partitions", || a.seen.len() >= 7);
    assert_eq!(a.lanes().len(), 7, "{:#?}", logged(&["robbed"]));

    for p in a.lanes() {
        assert_eq!(a.connects(p), Some(1));
    }

    // The message may have been delivered, but the fence rejects its commit.
    assert_eq!(
        stored_position(&server, "robbed", "c", 5),
        Some(StreamId::MIN)
    );
    let lost = wait_for_log(&[
        "ERROR",
        "topic=robbed consumer=c",
        "event=partition_lost",
        "partition=5",
        "0badcafe",
    ]);
    assert_eq!(lost.len(), 1, "a stolen lease has its own log event");
    assert!(logged(&["topic=robbed consumer=c", "event=lease_renewal_failed"]).is_empty());
}

#[test]
fn start_without_script_permission_lists_required_acl() {
    let server = server();
    open(&server.url(), "ungranted", 8)
        .publisher("ungranted")
        .unwrap()
        .publish("k", "T", "")
        .unwrap();
    let user = ["ACL", "SETUSER", "default", "-@scripting"];
    server.command(&user).unwrap();

    let (_streams, builder) = member_builder(&server.url(), "a", "ungranted");
    let e = builder
        .handler(|_: &Message<'_>| Ok(()))
        .start()
        .unwrap_err();
    for word in [
        "register consumer",
        "re:c:{ungranted}",
        "ACL SETUSER",
        "+evalsha",
    ] {
        assert!(e.to_string().contains(word), "{word}: {e}");
    }
    assert!(!e.is_retryable());
}
