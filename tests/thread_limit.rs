//! A process at its thread limit reports the cause, and recovers when threads are available again.
//!
//! This binary replaces `pthread_create`, because the real limit does not apply to root.
#![cfg(all(target_os = "linux", target_env = "gnu"))]
#![allow(unsafe_code, clippy::unwrap_used, clippy::disallowed_methods)]

use std::{
    collections::BTreeSet,
    ffi::{c_int, c_void},
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use streamlane::{
    config::{Delivery, TopicSettings},
    consumer::ConsumerBuilder,
    health::Status,
    testing::{PrivateServer, eventually},
    *,
};

const TIMEOUT: Duration = Duration::from_secs(20);
const RENEW: Duration = Duration::from_millis(200);
const CAUSE: &str = "thread limit";

/// The names of the threads that cannot start another one.
static AT_LIMIT: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

type Pointer = *mut c_void;
type Create = unsafe extern "C" fn(Pointer, Pointer, Pointer, Pointer) -> c_int;

// SAFETY: this has the ABI of the C function, which is allowed to fail with EAGAIN.
#[unsafe(no_mangle)]
unsafe extern "C" fn pthread_create(
    thread: Pointer,
    attributes: Pointer,
    start: Pointer,
    argument: Pointer,
) -> c_int {
    if AT_LIMIT.lock().contains(&thread_name()) {
        return libc::EAGAIN;
    }

    // SAFETY: the name is a C string.
    let symbol = unsafe { libc::dlsym(libc::RTLD_NEXT, c"pthread_create".as_ptr()) };
    // SAFETY: the symbol is the C library's function, which has this ABI.
    let create = unsafe { std::mem::transmute::<Pointer, Create>(symbol) };
    // SAFETY: these are the caller's arguments.
    unsafe { create(thread, attributes, start, argument) }
}

fn thread_name() -> String {
    thread::current().name().unwrap_or_default().to_owned()
}

fn open(server: &PrivateServer) -> Streams {
    let settings = Settings::default().url(server.url());
    Streams::open(settings.with_topic("t", TopicSettings::default().partitions(8))).unwrap()
}

#[test]
fn partitions_without_a_thread_are_reported_until_they_are_read() {
    for delivery in [Delivery::Ordered, Delivery::LeasedQueue] {
        let server = PrivateServer::start().unwrap();
        let streams = open(&server);
        let is_healthy = || streams.health().status == Status::Healthy;

        // The thread that acquires a lease starts its lane.
        AT_LIMIT.lock().insert("leases".into());
        let builder = streams.consumer("t").name("c").delivery(delivery);
        let builder = builder.lease_renew(RENEW).handler(|_| Ok(()));
        let consumer = builder.start().unwrap();

        // The samples span several attempts to start the lanes.
        for _ in 0..100 {
            let health = streams.health();
            assert_ne!(health.status, Status::Healthy);
            assert!(health.to_string().contains(CAUSE), "{health}");
            thread::sleep(RENEW / 20);
        }

        AT_LIMIT.lock().remove("leases");
        assert!(eventually(TIMEOUT, is_healthy));
        assert_eq!(consumer.ownership().owned.len(), 8);
    }
}

#[test]
fn new_partitions_are_read_once_threads_are_available() {
    type Builder = fn(&Streams) -> ConsumerBuilder;
    let builders: [Builder; 2] = [
        |streams| streams.reader("t"),
        |streams| {
            streams
                .consumer("t")
                .name("c")
                .delivery(Delivery::WorkQueue)
        },
    ];

    for builder in builders {
        let server = PrivateServer::start().unwrap();
        let settings = Settings::default().url(server.url()).topic_refresh(RENEW);
        let topic = TopicSettings::default().partitions(1);
        let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
        let publisher = streams.publisher("t").unwrap();

        let seen = Arc::new(Mutex::new(Vec::new()));
        let partitions = Arc::clone(&seen);
        let consumer = builder(&streams).handler(move |m| {
            partitions.lock().push(m.partition());
            Ok(())
        });
        let _consumer = consumer.start().unwrap();

        // The topic watcher starts the lanes of new partitions.
        AT_LIMIT.lock().insert("topics".into());
        streams.admin().grow("t", 3).apply().unwrap();
        for partition in [1, 2] {
            let record = Record::new("T", "x").partition(partition);
            assert!(eventually(TIMEOUT, || publisher.send(&record).is_ok()));
        }

        // The wait spans several attempts to start the lanes.
        thread::sleep(5 * RENEW);
        assert_eq!(seen.lock().len(), 0);

        AT_LIMIT.lock().remove("topics");
        assert!(eventually(TIMEOUT, || seen.lock().len() >= 2));

        seen.lock().sort_unstable();
        assert_eq!(*seen.lock(), [1, 2]);
    }
}

#[test]
fn handle_without_a_thread_returns_the_cause() {
    let server = PrivateServer::start().unwrap();
    let streams = open(&server);
    let _publisher = streams.publisher("t").unwrap();
    let queue = streams.consumer("t").delivery(Delivery::WorkQueue);

    AT_LIMIT.lock().insert(thread_name());
    let errors = [
        streams.buffered("t").unwrap_err(),
        queue.name("c").handler(|_| Ok(())).start().unwrap_err(),
    ];
    AT_LIMIT.lock().remove(&thread_name());

    for e in errors {
        assert_eq!(e.kind(), ErrorKind::Io, "{e}");
        assert!(e.to_string().contains(CAUSE), "{e}");
    }
}
