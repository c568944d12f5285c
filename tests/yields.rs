//! A thread that waits must sleep. Beside a busy thread, each yield would cost it a whole time slice.
//!
//! This binary replaces `sched_yield`, so it also counts the yields inside dependencies.
#![cfg(target_os = "linux")]
#![allow(unsafe_code, clippy::unwrap_used)]

use std::{cell::Cell, sync::mpsc, thread, time::Duration};

use streamlane::{
    config::{BufferedPublisherSettings, Delivery},
    testing::PrivateServer,
    *,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(2);
const CALLS: usize = 100;

thread_local! {
    static YIELDS: Cell<usize> = const { Cell::new(0) };
}

// SAFETY: this has the signature of the C function, which is allowed to return at once.
#[unsafe(no_mangle)]
extern "C" fn sched_yield() -> libc::c_int {
    YIELDS.set(YIELDS.get() + 1);
    0
}

/// Makes [`CALLS`] calls on each thread, and returns how many of them have yielded.
fn yielding_calls(threads: usize, call: impl Fn() + Sync) -> usize {
    let yields = |_: &usize| {
        call();
        YIELDS.take() > 0
    };
    let run = || (0..CALLS).filter(yields).count();

    thread::scope(|s| {
        let threads: Vec<_> = (0..threads).map(|_| s.spawn(run)).collect();
        threads.into_iter().map(|t| t.join().unwrap()).sum()
    })
}

/// A channel still yields if it meets another thread in the few instructions that fill or empty a slot.
#[track_caller]
fn assert_rare(yielding_calls: usize) {
    assert!(yielding_calls < CALLS / 10, "{yielding_calls}");
}

fn start() -> (PrivateServer, Streams) {
    let server = PrivateServer::start().unwrap();
    let settings = Settings::default()
        .url(server.url())
        .publish_timeout(TIMEOUT);
    let tiny = BufferedPublisherSettings::default()
        .buffer_size(1)
        .batch_size(1);
    let streams = Streams::open(settings.with_buffered_publisher("t", tiny)).unwrap();
    (server, streams)
}

#[test]
fn yields_are_counted() {
    assert_eq!(yielding_calls(2, thread::yield_now), 2 * CALLS);
}

#[test]
fn threads_that_share_a_publisher_do_not_yield() {
    let (_server, streams) = start();
    let publisher = streams.publisher("t").unwrap();
    let publish = || {
        publisher.publish("k", "T", "x").unwrap();
    };
    assert_eq!(yielding_calls(32, publish), 0);
}

#[test]
fn short_calls_do_not_yield_during_an_outage() {
    let (server, streams) = start();
    let publisher = streams.publisher("t").unwrap().with_timeout(SHORT);
    server.kill();

    let publish = || {
        publisher.publish("k", "T", "x").unwrap_err();
        assert!(publisher.send_batch(&[Record::new("T", "x")])[0].is_err());
    };
    assert_eq!(yielding_calls(4, publish), 0);
}

#[test]
fn waiting_for_a_receipt_does_not_yield() {
    let (_server, streams) = start();
    let buffered = streams.buffered("t").unwrap();
    assert_rare(yielding_calls(1, || {
        let mut receipt = buffered.enqueue_tracked(&Record::new("T", "x")).unwrap();
        receipt.wait(TIMEOUT).unwrap();
    }));
}

#[test]
fn waiting_for_room_in_the_buffer_does_not_yield() {
    let (_server, streams) = start();
    let buffered = streams.buffered("t").unwrap();
    let enqueue = || buffered.enqueue(&Record::new("T", "x")).unwrap();
    assert_rare(yielding_calls(1, enqueue));
}

#[test]
fn handler_threads_do_not_yield_between_messages() {
    let (_server, streams) = start();
    let queue = |topic| streams.consumer(topic).delivery(Delivery::WorkQueue);
    for (topic, builder) in [
        ("lane", streams.consumer("lane")),
        ("window", streams.consumer("window").concurrency(2)),
        ("pool", queue("pool").concurrency(2)),
        (
            "call",
            queue("call").concurrency(2).handler_timeout(TIMEOUT),
        ),
    ] {
        let publisher = streams.publisher(topic).unwrap();
        let (sender, handled) = mpsc::channel();
        let builder = builder.name("c").handler(move |_| {
            let _ = sender.send(YIELDS.take());
            Ok(())
        });
        let _consumer = builder.start().unwrap();

        let yields = |_: &usize| {
            publisher.publish("k", "T", "x").unwrap();
            handled.recv_timeout(TIMEOUT).unwrap() > 0
        };
        assert_rare((0..CALLS).filter(yields).count());
    }
}
