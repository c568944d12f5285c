//! A caller learns of its lost buffered messages, whatever other callers have been told.

use std::{thread, time::Duration};

use parking_lot::Mutex;
use streamlane::{
    config::BufferedPublisherSettings, publisher::BufferedPublisher, testing::PrivateServer, *,
};

use crate::support::*;

fn start() -> (PrivateServer, Streams, BufferedPublisher) {
    let server = server();
    let brief = BufferedPublisherSettings::default().delivery_timeout(SECOND);
    let all = settings(&server.url(), "in", 8).with_buffered_publisher("out", brief);
    let streams = Streams::open(all).unwrap();
    let publisher = streams.buffered("out").unwrap();
    (server, streams, publisher)
}

fn lose_one(server: &PrivateServer, publisher: &BufferedPublisher) {
    run_command(server, &["CONFIG", "SET", "maxmemory", "1"]);
    publisher.enqueue(&Record::new("T", "lost")).unwrap();
    wait_until("the message to fail", || publisher.queued() == 0);
    run_command(server, &["CONFIG", "SET", "maxmemory", "0"]);
}

fn lose_one_after_a_flush_timeout(server: &PrivateServer, publisher: &mut BufferedPublisher) {
    run_command(server, &["CONFIG", "SET", "maxmemory", "1"]);
    // On a busy machine, a message can fail before the flush.
    wait_until("a flush to time out", || {
        publisher.enqueue(&Record::new("T", "lost")).unwrap();
        publisher.flush(Duration::ZERO).queued > 0
    });
    wait_until("the message to fail", || publisher.queued() == 0);
    run_command(server, &["CONFIG", "SET", "maxmemory", "0"]);
}

#[test]
fn thread_learns_of_its_loss_once_although_another_has_flushed() {
    let ways: [fn(&Mutex<BufferedPublisher>) -> bool; 2] = [
        |shared| shared.lock().flush(WAIT_TIMEOUT).is_clean(),
        |shared| shared.lock().clone().flush(WAIT_TIMEOUT).is_clean(),
    ];
    for (is_clean, times_out) in ways.into_iter().flat_map(|w| [(w, false), (w, true)]) {
        let (server, _streams, mut publisher) = start();
        if times_out {
            lose_one_after_a_flush_timeout(&server, &mut publisher);
        } else {
            lose_one(&server, &publisher);
        }

        let shared = Mutex::new(publisher);
        thread::scope(|s| {
            s.spawn(|| assert!(!is_clean(&shared)));
        });
        assert!(!is_clean(&shared), "times_out: {times_out}");

        shared.lock().enqueue(&Record::new("T", "retry")).unwrap();
        assert!(is_clean(&shared));
    }
}

#[test]
fn loss_is_not_retryable() {
    let ways: [fn(&Streams, &mut BufferedPublisher) -> Option<Error>; 4] = [
        |_, publisher| publisher.flush(WAIT_TIMEOUT).into_result().err(),
        |_, publisher| publisher.flush(WAIT_TIMEOUT).error,
        |_, publisher| publisher.close(WAIT_TIMEOUT).report.into_result().err(),
        |streams, _| streams.stop().err(),
    ];
    for (way, report) in ways.into_iter().enumerate() {
        let (server, streams, mut publisher) = start();
        streams.stop().unwrap(); // A later stop reports the losses since this one.
        lose_one(&server, &publisher);
        let e = report(&streams, &mut publisher).unwrap();
        assert!(!e.is_retryable(), "way {way}: {e}");
    }
}

#[test]
fn flush_is_retryable_only_if_all_its_messages_are_still_queued() {
    let server = server();
    let small = BufferedPublisherSettings::default()
        .buffer_size(4)
        .batch_size(1)
        .drop_oldest(true)
        .shutdown_timeout(Duration::ZERO);
    let all = settings(&server.url(), "out", 1).with_buffered_publisher("out", small);
    let mut publisher = Streams::open(all).unwrap().buffered("out").unwrap();
    run_command(&server, &["CLIENT", "PAUSE", "60000", "WRITE"]);

    // Columns: the messages to enqueue, whether to reclaim them, and whether the error is retryable.
    for (count, reclaims, is_retryable) in [
        (1, false, true),
        (20, false, false),
        (0, false, true),
        (0, true, false),
    ] {
        for _ in 0..count {
            publisher.enqueue(&Record::new("T", "x")).unwrap();
        }
        if reclaims {
            assert!(!publisher.reclaim().is_empty());
            publisher.enqueue(&Record::new("T", "x")).unwrap();
        }

        let e = publisher.flush(Duration::ZERO).into_result().unwrap_err();
        assert_eq!(e.is_retryable(), is_retryable, "{e}");
    }
}

#[test]
fn close_does_not_hide_a_loss_from_later_callers() {
    let (server, _streams, mut publisher) = start();
    lose_one(&server, &publisher);
    for _ in 0..2 {
        assert!(!publisher.close(WAIT_TIMEOUT).report.is_clean());
    }
    assert!(!publisher.flush(Duration::ZERO).is_clean());
}

#[test]
fn new_handle_reports_a_loss_that_no_flush_has_reported() {
    let (server, streams, publisher) = start();
    lose_one(&server, &publisher);
    let flush = || streams.buffered("out").unwrap().flush(WAIT_TIMEOUT);
    assert!(!flush().is_clean());
    assert!(flush().is_clean());
}

#[test]
fn clone_for_each_call_recovers_after_a_loss() {
    let (server, _streams, shared) = start();
    let mut own = shared.clone();
    let mut concurrent = shared.clone();
    lose_one(&server, &own);
    assert!(!concurrent.flush(WAIT_TIMEOUT).is_clean());
    assert!(!own.flush(WAIT_TIMEOUT).is_clean());

    for parent in [shared, own] {
        assert!(parent.clone().flush(WAIT_TIMEOUT).is_clean());
    }
}

#[test]
fn lanes_that_share_a_publisher_lose_no_output() {
    let ways: [fn(&BufferedPublisher, &Record<'_>) -> Result<()>; 3] = [
        |shared, record| {
            shared.enqueue(record)?;
            shared.clone().flush(WAIT_TIMEOUT).into_result()
        },
        |shared, record| shared.enqueue_tracked(record)?.wait(WAIT_TIMEOUT).map(drop),
        |shared, record| {
            let mut own = shared.clone();
            own.enqueue(record)?;
            own.flush(WAIT_TIMEOUT).into_result()
        },
    ];
    for send in ways {
        let (target, _streams, shared) = start();
        let source = server();
        let streams = open(&source.url(), "in", 8);
        for partition in 0..8 {
            publish_to(&streams, "in", partition, &[&partition.to_string()]);
        }

        run_command(&target, &["CONFIG", "SET", "maxmemory", "1"]);
        let consumer = streams
            .consumer("in")
            .name("c")
            .handler(move |m| Ok(send(&shared, &Record::new("T", m.body()).partition(0))?));
        let consumer = consumer.start().unwrap();
        wait_until("each lane to fail", || {
            consumer
                .partitions()
                .iter()
                .filter(|p| p.failures > 0)
                .count()
                == 8
        });

        run_command(&target, &["CONFIG", "SET", "maxmemory", "0"]);
        consumer.drain(WAIT_TIMEOUT).unwrap();
        let mut outputs = sorted(stored_bodies(&target, "out", 0));
        outputs.dedup();
        assert_eq!(outputs, numbers(0..8));
    }
}
