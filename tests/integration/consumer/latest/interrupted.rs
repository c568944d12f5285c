//! A load stays right if the server, the index or another partition changes meanwhile.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use streamlane::testing::PrivateServer;

use super::*;
use crate::support::{harness::PrivateCluster, replication::*};

const KEYS: usize = 3000;

fn fill(streams: &Streams) {
    let keys = numbers(0..KEYS as u32);
    set(
        streams,
        &keys.iter().map(|key| (&**key, "old")).collect::<Vec<_>>(),
    );
}

/// Runs `disturb` in the middle of a scan, after the reader has also read the stream. Asserts that it gets every key.
fn assert_scan_survives(streams: &Streams, disturb: impl FnOnce()) {
    fill(streams);
    let (keys, calls, resume) = (
        Arc::<Mutex<Values>>::default(),
        Arc::<AtomicUsize>::default(),
        Switch::default(),
    );
    let shared = (
        Arc::clone(&keys),
        Arc::clone(&calls),
        resume.clone(),
        streams.publisher("t").unwrap(),
    );
    let reader = streams
        .reader("t")
        .start_from(StartFrom::LatestPerKey)
        .handler(move |m| {
            let (keys, calls, resume, publisher) = &shared;
            match calls.fetch_add(1, SeqCst) {
                10 => drop(publisher.publish("0", "T", "new")?),
                n if n == KEYS / 2 => wait_until("the disturbance", || resume.is_on()),
                _ => {}
            }
            assert!(!m.is_deletion());
            keys.lock()
                .unwrap()
                .insert(m.key().to_string(), body_text(m));
            Ok(())
        });
    let reader = reader.start().unwrap();

    wait_until("half of the keys", || calls.load(SeqCst) > KEYS / 2);
    disturb();
    resume.turn_on();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
    assert_eq!(keys.lock().unwrap().len(), KEYS);
}

#[test]
fn scan_survives_a_restart_and_the_loss_of_the_index() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 100_000));
    assert_scan_survives(&streams, || {
        run_command(&server, &["SAVE"]);
        server.kill();
        server.restart().unwrap();
    });
    assert_scan_survives(&streams, || {
        drop(run_command(&server, &["DEL", &index_key(0)]));
    });
}

#[test]
fn scan_survives_a_failover() {
    let pair = Replicated::start();
    let url = host_list([&pair.primary, &pair.replica]);
    assert_scan_survives(
        &open_latest(&url, short_topic(1, 100).wait_for_replicas(0)),
        || {
            pair.catch_up();
            pair.primary.kill();
            pair.promote();
        },
    );
}

#[test]
fn scan_survives_a_slot_migration() {
    let cluster = PrivateCluster::start(2, 0).unwrap();
    assert_scan_survives(&open_latest(&cluster.url(), short_topic(1, 100)), || {
        let key = stream_key("t", 0);
        let from = cluster.owner(&key).unwrap().port();
        let to = cluster.nodes().iter().find(|node| node.port() != from);
        cluster.move_slot(&key, to.unwrap()).unwrap();
    });
}

/// Pauses a reader of one partition, and waits until it has no read in progress.
fn pause(mirror: &Mirror, server: &PrivateServer) {
    mirror.reader.pause();
    wait_until("the pause", || {
        let is_paused = mirror.reader.partitions()[0].state == consumer::LaneState::Paused;
        is_paused && blocked_lanes(server).is_empty()
    });
}

#[test]
fn rollback_is_found_although_the_new_primary_has_trimmed_past_it() {
    let pair = Replicated::start();
    let topic = || short_topic(1, 5).wait_for_replicas(0);
    let writer = open_latest(&pair.primary.url(), topic());
    set(&writer, &[("changed", "1"), ("deleted", "1")]);
    pair.catch_up();
    pair.stall();

    let viewer = Streams::connect(host_list([&pair.primary, &pair.replica])).unwrap();
    let mirror = Mirror::start(&viewer);
    mirror.loaded();
    set(&writer, &[("changed", "2"), ("added", "1")]);
    delete(&writer, "deleted");
    mirror.wait_for(&values([("changed", "2"), ("added", "1")]));

    pause(&mirror, &pair.primary);
    drop(writer);
    pair.primary.kill();
    pair.promote();
    set(
        &open_latest(&pair.replica.url(), topic()),
        &[("busy", "1"); 30],
    );
    mirror.reader.resume();
    mirror.wait_for(&values([("changed", "1"), ("deleted", "1"), ("busy", "1")]));
}

#[test]
fn recreated_topic_is_noticed_although_its_counts_continue_the_old_ones() {
    let server = server();
    set(
        &open_latest(&server.url(), short_topic(1, 2)),
        &[("a", "1"), ("b", "1")],
    );
    let viewer = Streams::connect(server.url()).unwrap();
    let mirror = Mirror::start(&viewer);
    mirror.loaded();

    pause(&mirror, &server);
    viewer.admin().delete("t").discard().apply().unwrap();
    let later = ["c", "d", "e", "f"].map(|key| (key, "1"));
    set(&open_latest(&server.url(), short_topic(1, 2)), &later);
    mirror.reader.resume();
    mirror.wait_for(&values(later));
}

#[test]
fn deletion_is_kept_for_a_value_that_another_index_still_lacks() {
    let server = server();
    let plain = open_latest(&server.url(), short_topic(2, 100_000).keep_latest(false));
    let publisher = plain.publisher("t").unwrap();
    let filler = vec![Record::new("T", "x").key("filler").partition(0); KEYS];
    publisher.send_batch_into(&filler, &mut Vec::new()).unwrap();
    let old = publisher
        .send(&Record::new("T", "old").key("k").partition(0))
        .unwrap()
        .id;
    wait_until("a later deletion", || {
        publisher
            .send(&Record::deletion("k").partition(1))
            .unwrap()
            .id
            > old
    });

    plain.admin().alter("t").keep_latest(true).apply().unwrap();
    assert_eq!(Mirror::start(&plain).loaded(), values([("filler", "x")]));
}

#[test]
fn load_is_incomplete_until_an_index_that_disagrees_with_its_stream_is_updated() {
    let server = server();
    set(
        &open_latest(&server.url(), short_topic(1, 100)),
        &[("a", "1"), ("b", "1"), ("c", "1")],
    );
    let stream = stream_key("t", 0);
    let add = |key| {
        command_text(
            &server,
            &["XADD", &stream, "*", "b", "1", "t", "T", "k", key],
        )
    };
    let ids = ["d", "e", "f"].map(add);
    run_command(&server, &["XDEL", &stream, &ids[1]]);

    let streams = open_latest(&server.url(), TopicSettings::default());
    let mirror = Mirror::start(&streams);
    let e = mirror.reader.wait_until_loaded(WAIT_TIMEOUT).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Incomplete, "{e}");

    let _publisher = streams.publisher("t").unwrap();
    let accept = streams.admin().alter("t").keep_latest(true);
    assert_eq!(accept.apply().unwrap_err().kind(), ErrorKind::Argument);
    accept.discard().apply().unwrap();
    wait_until("another load", || {
        mirror.reader.is_loaded().unwrap_or(false)
    });
    assert_eq!(mirror.loaded().len(), 5);
}

#[test]
fn load_waits_for_a_moved_key_that_another_partition_is_delivering() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(2, 100));
    let _publisher = streams.publisher("t").unwrap();
    let keys = numbers(0..KEYS as u32);
    let send = |keys: &[String], body: &str, partition| {
        let (stream, index) = (stream_key("t", partition), index_key(partition));
        let mut client = server.client().unwrap();
        for key in keys {
            let append = misplaced_append(&stream, &index, &["b", body, "t", "T", "k", key]);
            client.command(&append).unwrap();
        }
    };
    send(&keys, "old", 0);

    let (old, new) = (HandlerGate::default(), HandlerGate::default());
    let gates = [old.clone(), new.clone()];
    let reader = streams.reader("t").start_from(StartFrom::LatestPerKey);
    let reader = reader
        .handler(move |m| gates[m.partition() as usize].enter(m))
        .start()
        .unwrap();
    old.wait_for(0);
    wait_until("the empty partition to be loaded", || {
        !blocked_lanes(&server).is_empty()
    });
    send(&keys[..20], "new", 1);
    std::thread::sleep(SHORT);

    old.open();
    new.wait_for(0);
    assert_eq!(
        reader.wait_until_loaded(SECOND).unwrap_err().kind(),
        ErrorKind::Timeout
    );
    new.open();
    reader.wait_until_loaded(WAIT_TIMEOUT).unwrap();
}

#[test]
fn first_load_ends_although_the_reader_keeps_missing_later_messages() {
    let server = server();
    let streams = open_latest(&server.url(), short_topic(1, 2));
    fill(&streams);

    // Each page is followed by more messages than the stream keeps.
    let publisher = streams.publisher("t").unwrap();
    let reader = streams
        .reader("t")
        .start_from(StartFrom::LatestPerKey)
        .batch_handler(move |batch| {
            let later = vec![Record::new("T", "new").key("0"); 5];
            publisher.send_batch_into(&later, &mut Vec::new())?;
            mark_all(batch)
        });
    reader
        .start()
        .unwrap()
        .wait_until_loaded(WAIT_TIMEOUT)
        .unwrap();
}
