//! Group membership: removal of dead members, duplicate pod names and restarts.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    testing::{Direction, Fault, Relay},
    *,
};

use super::child::ChildConfig;
use crate::support::{queue::*, *};

#[test]
fn stopped_members_are_removed_from_group() {
    let server = server();
    let topic = "members-ghosts";
    let keys = [stream_key(topic, 0), format!("re:rt:{{{topic}}}:c")];
    let quick = |streams: &Streams| {
        let builder = worker(streams, topic);
        builder.lease_ttl(ms(900)).lease_renew(ms(150))
    };

    let seen = Seen::default();
    let here = open_as_pod(&server, topic, 1, "here");
    let _stays = recording(quick(&here), &seen).start().unwrap();
    let mut peak_members = 0;
    for n in 0..30 {
        let streams = open_as_pod(&server, topic, 1, &format!("host-{}", n * 7919));
        let consumer = recording(quick(&streams), &seen).start().unwrap();
        wait_until_running(&consumer);
        peak_members = peak_members.max(member_names(&server, &keys[0]).len());
        let _ = consumer.stop();
    }
    assert!(peak_members > 2, "running members should be in the group");

    for key in &keys {
        wait_until("the stopped members to be removed", || {
            member_names(&server, key).len() == 1
        });
        assert!(member_names(&server, key)[0].starts_with("here#"));
    }

    publish(&here, topic, 0..10);
    seen.wait_for(10);
    assert_drained(&server, topic, 1);
}

/// On older servers an empty read does not reset a consumer's idle time, so idle members look dead.
#[test]
fn idle_members_are_not_removed() {
    let server = server();
    let topic = "members-quiet";
    let key = stream_key(topic, 0);
    let seen = Seen::default();
    let consumers = ["a", "b"].map(|pod| {
        let streams = open_as_pod(&server, topic, 1, pod);
        let builder = worker(&streams, topic)
            .lease_ttl(ms(1800))
            .lease_renew(ms(150))
            .claim_idle(ms(300))
            .claim_interval(ms(100));
        recording(builder, &seen).start().unwrap()
    });
    consumers.iter().for_each(wait_until_running);
    let before = member_names(&server, &key);
    assert_eq!(before.len(), 2, "{before:?}");

    let begun = Instant::now();
    while begun.elapsed() < ms(8000) {
        assert_eq!(member_names(&server, &key), before);
        thread::sleep(ms(50));
    }

    publish(&open(&server.url(), topic, 1), topic, 0..20);
    seen.wait_for(20);
    assert_eq!(seen.len(), 20);
    assert_eq!(warned(topic), [""; 0]);
}

#[test]
fn processes_with_same_pod_name_cause_no_duplicates() {
    let server = server();
    let topic = "members-twins";
    let job = ChildConfig {
        ttl: Some(TTL),
        work: Some(ms(2)),
        ..ChildConfig::new(&server, topic, "twin")
    };

    let publisher = open(&server.url(), topic, 1);
    let first = job.start();
    publish(&publisher, topic, 0..300);
    job.wait_for_calls(10);

    let streams = open_as_pod(&server, topic, 1, "twin");
    let seen = Seen::default();
    let second = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&publisher, topic, 300..500);

    let everything = || {
        let mut all = job.processed();
        all.extend(seen.all());
        all
    };
    wait_until("all messages to be processed", || everything().len() >= 500);
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(everything()),
        numbers(0..500),
        "each message is processed once"
    );

    // The newer process supersedes the older one.
    publish(&publisher, topic, 500..510);
    wait_until("the second process to receive messages", || {
        seen.len() >= 10
    });
    assert_drained(&server, topic, 1);

    let _ = second.stop();
    first.kill();
}

#[test]
fn duplicate_member_in_one_process_is_rejected() {
    let server = server();
    let topic = "members-here";
    let [one, other] = ["twin", "twin"].map(|pod| open_as_pod(&server, topic, 1, pod));
    let seen = Seen::default();
    let _first = recording(member(&one, topic), &seen).start().unwrap();
    let e = recording(member(&other, topic), &seen).start().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config, "{e}");
    assert!(e.to_string().contains("instance_name"), "{e}");
}

/// Uses the default heartbeat TTL of 30 s, which the takeover must not wait for.
#[test]
fn restarted_pod_reclaims_pending_entries_immediately() {
    let server = server();
    let topic = "members-again";
    let streams = open_as_pod(&server, topic, 1, "fixed");
    publish(&streams, topic, 0..40);
    let job = ChildConfig::new(&server, topic, "fixed");
    let process = job.start();
    job.wait_for_calls(1);

    process.kill();
    let seen = Seen::default();
    let begun = Instant::now();
    let builder = worker(&streams, topic);
    let _consumer = recording(builder, &seen).start().unwrap();
    seen.wait_for(40);
    let took = begun.elapsed();
    assert!(took < RECLAIM_LIMIT, "{took:?}");
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(seen.all()),
        numbers(0..40),
        "each message is processed once"
    );
}

/// The periodic search takes 30 s, which the claim must not wait for.
#[test]
fn member_that_a_restart_restores_loses_its_entries_again() {
    let (server, topic) = (server(), "members-restored");
    let streams = open(&server.url(), topic, 1);
    publish(&streams, topic, 0..1);
    let key = stream_key(topic, 0);
    run_command(&server, &["XGROUP", "CREATE", &key, "c", "0"]);
    run_command(
        &server,
        &[
            "XREADGROUP",
            "GROUP",
            "c",
            "gone#0123abcd",
            "STREAMS",
            &key,
            ">",
        ],
    );
    run_command(&server, &["SAVE"]);

    let seen = Seen::default();
    let builder = worker(&streams, topic).lease_ttl(TTL).lease_renew(RENEW);
    let _consumer = recording(builder, &seen).start().unwrap();
    seen.wait_for(1);
    wait_until("the removal of the member", || {
        let members = run_command(&server, &["XINFO", "CONSUMERS", &key, "c"]);
        members
            .items()
            .iter()
            .all(|member| !member.items()[1].text().starts_with("gone"))
    });
    thread::sleep(2 * SECOND); // Each search that finds a dead member leads to another.

    server.kill();
    server.restart().unwrap();
    assert_eq!(seen.wait_for(2), ["0", "0"]);
    assert_drained(&server, topic, 1);
}

#[test]
fn restarts_of_one_pod_get_distinct_member_names() {
    let server = server();
    let key = stream_key("member-names", 0);
    let mut known = BTreeSet::new();
    for round in 1..=3 {
        let streams = open_as_pod(&server, "member-names", 1, "pod");
        let seen = Seen::default();
        let work = recording(worker(&streams, "member-names"), &seen)
            .start()
            .unwrap();
        let ordered = recording(streams.consumer("member-names").name("e"), &seen);
        let ordered = ordered.start().unwrap();
        publish_to(&streams, "member-names", 0, &["body"]);
        seen.wait_for(2);

        let members = run_command(&server, &["XINFO", "CONSUMERS", &key, "c"]);
        known.extend(members.items().iter().map(|m| m.items()[1].text()));
        let claim = run_command(&server, &["HGET", "re:o:{member-names}:e", "0"]).text();
        known.insert(claim.split('|').nth(1).unwrap().to_owned());

        // Each name is the pod name plus a new epoch.
        assert!(
            known.iter().all(|name| name.starts_with("pod#")),
            "{known:?}"
        );
        assert!(known.len() >= round, "{known:?}");

        let _ = work.stop();
        let _ = ordered.stop();
    }
}

#[test]
fn new_member_is_not_treated_as_dead() {
    let server = server();
    let topic = "just-come";
    let partitions = 32;

    // Slow down this member's reclaim pass, so that its member list becomes stale.
    let relay = Relay::to(&server).unwrap();
    let settings = settings(&relay.url(), topic, partitions).instance_name("looks");
    let reclaiming = Streams::open(settings).unwrap();
    let seen = Seen::default();
    let worker = |streams: &Streams| worker(streams, topic).claim_interval(SHORT);
    let first = recording(worker(&reclaiming), &seen).start().unwrap();
    wait_until_running(&first);

    for way in [Direction::Requests, Direction::Replies] {
        relay.fault(way, Fault::Delay(Duration::from_millis(20)));
    }

    let joining = open_as_pod(&server, topic, partitions, "comes");
    let handle = {
        let seen = seen.clone();
        move |m: &Message<'_>| -> HandlerResult {
            seen.push(body_text(m));
            thread::sleep(Duration::from_secs(2));
            Ok(())
        }
    };

    thread::sleep(Duration::from_secs(1)); // Join in the middle of a pass.
    let second = worker(&joining).handler(handle).start().unwrap();
    let publisher = joining.publisher(topic).unwrap();
    for n in 0..100 {
        let n = n.to_string();
        publisher.publish(n.clone(), "T", n).unwrap();
    }
    seen.wait_for(100);

    relay.heal();
    let key = |p| stream_key(topic, p);
    wait_until("all to be acknowledged", || {
        (0..partitions).all(|p| pending_count(&server, &key(p)) == 0)
    });

    let _ = second.stop();
    let _ = first.stop();
    let mut all = seen.all();
    all.sort();
    all.dedup();
    assert_eq!((all.len(), seen.len()), (100, 100), "each is handled once");
}

#[test]
fn without_client_list_only_same_pod_entries_wait_for_reclaim() {
    let server = server();
    let topic = "no-list";
    let rules = ["ACL", "SETUSER", "default", "-client|list"];
    server.command(&rules).unwrap();
    let streams = open_as_pod(&server, topic, 1, "m");
    let seen = Seen::default();
    let worker = worker(&streams, topic)
        .claim_interval(SHORT)
        .lease_ttl(Duration::from_secs(4))
        .lease_renew(SHORT);
    let consumer = recording(worker, &seen).start().unwrap();
    wait_until_running(&consumer);

    // The first member has the same pod name and could still be running, so its entry is reclaimed
    // later.
    add_pending_for(&server, &stream_key(topic, 0), "m#0a1b2c3d", 0..1);
    add_pending_for(&server, &stream_key(topic, 0), "z#0a1b2c3d", 1..2);
    assert_eq!(seen.wait_for(2), ["1", "0"]);
}

#[test]
fn restart_leaks_no_threads_or_connections() {
    let server = server();
    let streams = open(&server.url(), "noleak", 2);
    let seen = Seen::default();

    // Exclude process-wide connections, which open lazily.
    let connected = || {
        let all = run_command(&server, &["CLIENT", "LIST"]).text();
        let of_consumer = |line: &&str| line.contains(":noleak:") && !line.contains("streams-pub");
        all.lines().filter(of_consumer).count()
    };

    let mut first = (0, 0);
    for round in 0..4 {
        let builder = retrying(&streams, "noleak").claim_interval(ms(50));
        let consumer = recording(builder, &seen).start().unwrap();
        publish(&streams, "noleak", 0..1);
        seen.wait_for(round + 1);
        wait_until_running(&consumer);

        let threads = lane_threads("noleak").0;
        let connections = connected();
        if round == 0 {
            first = (threads, connections);
        }
        assert!(threads >= 3, "two partitions and retries: {threads}");
        assert_eq!(threads, first.0, "round {round}");
        assert!(connections >= 3, "one per lane: {connections}");

        // One connection may open late.
        assert!(connections <= first.1 + 1, "{connections}, first {first:?}");
        let _ = consumer.stop();
        wait_until("no thread to be left", || lane_threads("noleak").0 == 0);
        wait_until("no connection to be left", || connected() == 0);
    }
    wait_until_drained(&server, "noleak", 2);
    assert_eq!(seen.len(), 4);
}
