//! The hook that runs at the start of every thread.

use std::thread;

use streamlane::{
    config::{Credentials, Delivery, ThreadRole, on_thread_start},
    testing::Relay,
    *,
};

use crate::support::{process::run_isolated, *};

#[test]
fn hook_runs_on_every_thread_and_may_panic() {
    run_isolated(|| {
        let started = Seen::default();
        let record = started.clone();
        let hook = move |role: &ThreadRole| {
            assert_eq!(thread::current().name(), Some(&*role.to_string()));
            record.push(role.to_string());
            panic!("no such core");
        };
        on_thread_start(hook).unwrap();
        on_thread_start(|_| {}).unwrap_err();

        let server = server();
        let relay = Relay::to(&server).unwrap();
        let url = relay.url().replace("127.0.0.1", "localhost");
        let provider = || Ok(Credentials::new("default", "any"));
        let streams = Streams::open(settings(&url, "t", 1).credentials_provider(provider)).unwrap();

        let seen = Seen::default();
        let builder = streams
            .consumer("t")
            .name("c")
            .delivery(Delivery::WorkQueue);
        let builder = builder.concurrency(2).handler_timeout(WAIT_TIMEOUT);
        let _consumer = recording(builder, &seen).start().unwrap();
        let buffered = streams.buffered("t").unwrap();
        buffered.enqueue(&Record::new("T", "x")).unwrap();
        seen.wait_for(1);

        let names = "resolver credentials lane0-t retries-t worker1-t call-t sender-t leases claims topics sampler";
        for name in names.split(' ') {
            wait_until(name, || started.all().iter().any(|role| role == name));
        }
    });
}

#[test]
fn hook_is_refused_after_a_thread_has_started() {
    let server = server();
    let _buffered = open(&server.url(), "t", 1).buffered("t").unwrap();
    assert_eq!(
        on_thread_start(|_| {}).unwrap_err().kind(),
        ErrorKind::Argument
    );
}
