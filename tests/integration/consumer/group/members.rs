//! Group membership: removal of dead members, duplicate pod names, restarts and resets.

use std::{
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::{PendingPolicy, ResetTo},
    testing::PrivateServer,
    *,
};

use super::{child::ChildConfig, fixtures::*};

#[test]
fn stopped_members_are_removed_from_group() {
    let server = server();
    let topic = "r65-ghosts";
    let keys = [stream(topic, 0), format!("re:rt:{{{topic}}}:c")];
    let quick = |streams: &Streams| {
        let builder = worker(streams, topic);
        builder.lease_ttl(ms(900)).lease_renew(ms(150))
    };
    let seen = Seen::default();
    let here = as_pod(&server, topic, 1, "here");
    let _stays = recording(quick(&here), &seen).start().unwrap();
    let mut peak_members = 0;
    for n in 0..30 {
        let streams = as_pod(&server, topic, 1, &format!("host-{}", n * 7919));
        let consumer = recording(quick(&streams), &seen).start().unwrap();
        wait_until_running(&consumer);
        peak_members = peak_members.max(member_names(&server, &keys[0]).len());
        consumer.stop();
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
    let topic = "r66-quiet";
    let key = stream(topic, 0);
    let seen = Seen::default();
    let consumers = ["a", "b"].map(|pod| {
        let streams = as_pod(&server, topic, 1, pod);
        let builder = worker(&streams, topic).lease_ttl(ms(1800));
        let builder = builder.lease_renew(ms(150)).claim_idle(ms(300));
        let builder = builder.claim_interval(ms(100));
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
    let topic = "r67-twins";
    let job = ChildConfig {
        ttl: Some(TTL),
        work: Some(ms(2)),
        ..ChildConfig::new(&server, topic, "twin")
    };
    let publisher = open(&server.url(), topic, 1);
    let first = job.start();
    publish(&publisher, topic, 0..300);
    job.wait_for_calls(10);
    let streams = as_pod(&server, topic, 1, "twin");
    let seen = Seen::default();
    let second = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&publisher, topic, 300..500);
    let everything = || {
        let mut all = job.finished();
        all.extend(seen.all());
        all
    };
    wait_until("all messages to be processed", || everything().len() >= 500);
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(everything()),
        numbers(0, 500),
        "each message is processed once"
    );
    // The newer process supersedes the older one.
    publish(&publisher, topic, 500..510);
    wait_until("the second process to receive messages", || {
        seen.len() >= 10
    });
    assert_drained(&server, topic, 1);
    second.stop();
    first.kill();
}

#[test]
fn duplicate_member_in_one_process_is_rejected() {
    let server = server();
    let topic = "r67-here";
    let [one, other] = ["twin", "twin"].map(|pod| as_pod(&server, topic, 1, pod));
    let seen = Seen::default();
    let _first = recording(member(&one, topic), &seen).start().unwrap();
    let e = recording(member(&other, topic), &seen).start().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Config, "{e}");
    assert!(e.to_string().contains("PodName"), "{e}");
}

/// Uses the default heartbeat TTL of 30 s, which the takeover must not wait for.
#[test]
fn restarted_pod_reclaims_pending_entries_immediately() {
    let server = server();
    let topic = "r67-again";
    let streams = as_pod(&server, topic, 1, "fixed");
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
    assert!(took < RECOVERY_LIMIT, "{took:?}");
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(seen.all()),
        numbers(0, 40),
        "each message is processed once"
    );
}

#[test]
fn group_rollback_skips_no_messages() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    capture_logs();
    let topic = "r70-back";
    let (streams, seen) = (open(&server.url(), topic, 1), Seen::default());
    let consumer = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&streams, topic, 0..500);
    seen.wait_for(500);
    assert_drained(&server, topic, 1);
    server.command(&["SAVE"]).unwrap();
    let lost = publish_to(
        &streams,
        topic,
        0,
        &numbers(500, 1000)
            .iter()
            .map(String::as_str)
            .collect::<Vec<_>>(),
    );
    seen.wait_for(1000);
    server.kill();
    server.restart().unwrap();
    let there = server.command(&["XLEN", &stream(topic, 0)]).unwrap();
    assert_eq!(
        there.int(),
        Some(500),
        "entries after the snapshot are lost"
    );
    let begun = Instant::now();
    wait_until_running(&consumer);
    // New entries must not be mistaken for processed ones.
    let again = publish_to(&streams, topic, 0, &["1000", "1001"]);
    assert!(again[0] > lost[499]);
    seen.wait_for(1002);
    assert!(begun.elapsed() < RECOVERY_LIMIT, "{:?}", begun.elapsed());
    assert_drained(&server, topic, 1);
    assert_eq!(
        sort_numeric(seen.all()),
        numbers(0, 1002),
        "each message is processed once"
    );

    // Rewinding only the group redelivers the whole stream.
    let key = stream(topic, 0);
    let back = ["XGROUP", "SETID", &key, "c", "0"];
    server.command(&back).unwrap();
    seen.wait_for(1002 + 502);
    publish(&streams, topic, 1002..1003);
    seen.wait_for(1002 + 503);
    assert_drained(&server, topic, 1);
    thread::sleep(Duration::from_millis(100));
    assert_eq!(seen.len(), 1505);
}

#[test]
fn reset_with_pending_entries_requires_policy() {
    let server = server();
    let topic = "r69-reset";
    let key = stream(topic, 0);
    let streams = open(&server.url(), topic, 1);
    let refuses = member(&streams, topic).shared(|_: &Message<'_>| Err("not now").or_block());
    publish(&streams, topic, 0..5);
    let refuses = refuses.start().unwrap();
    wait_until("five pending entries", || pending(&server, &key) == 5);
    let admin = streams.admin();
    let reset = || admin.reset(topic, "c", ResetTo::End);
    let e = reset().pending(PendingPolicy::Drop).apply().unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Argument, "a member is running: {e}");
    refuses.stop();
    assert_eq!(reset().preview().unwrap().partitions[0].pending, Some(5));
    let e = reset().apply().unwrap_err();
    assert!(e.to_string().contains("PendingPolicy::"), "{e}");
    assert_eq!(pending(&server, &key), 5, "nothing was changed");
    reset()
        .force()
        .pending(PendingPolicy::Drop)
        .apply()
        .unwrap();
    let seen = Seen::default();
    let consumer = recording(member(&streams, topic), &seen).start().unwrap();
    publish(&streams, topic, 5..7);
    assert_eq!(seen.wait_for(2), numbers(5, 7));
    assert_drained(&server, topic, 1);

    // A forced reset works while a member is running.
    let again = admin.reset(topic, "c", ResetTo::Start).force();
    again.pending(PendingPolicy::Keep).apply().unwrap();
    seen.wait_for(9);
    assert_drained(&server, topic, 1);
    assert_eq!(seen.all()[2..], numbers(0, 7));
    drop(consumer);
}
