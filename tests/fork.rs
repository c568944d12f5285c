//! Behaviour after `fork`. This binary has one test, so no other test holds a lock during the fork.
#![allow(unsafe_code, clippy::unwrap_used, clippy::disallowed_methods)]

use std::{
    io::{self, Write},
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use streamlane::{
    health::{HttpServer, Status},
    publisher::BufferedPublisher,
    request::Requester,
    state::Outbox,
    testing::{PrivateServer, eventually},
    *,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs `child` in a forked process. Returns `inherited` in the parent if the child succeeds.
fn in_child<T>(inherited: T, child: impl FnOnce(T)) -> T {
    // SAFETY: the child exits below and never returns to the test harness.
    let pid = unsafe { libc::fork() };
    if pid == 0 {
        // SAFETY: no preconditions. Kills a child that hangs.
        unsafe { libc::alarm(60) };
        panic::set_hook(Box::new(|info| {
            let _ = writeln!(io::stderr(), "{info}");
        }));
        let failed = panic::catch_unwind(AssertUnwindSafe(|| child(inherited))).is_err();
        // SAFETY: no preconditions.
        unsafe { libc::_exit(failed.into()) };
    }

    let mut status = -1;
    // SAFETY: `status` is valid for writes.
    unsafe { libc::waitpid(pid, &raw mut status, 0) };
    assert_eq!(status, 0);
    inherited
}

struct Service {
    streams: Streams,
    shared: Publisher,
    dedicated: Publisher,
    buffered: BufferedPublisher,
    outbox: Outbox,
    requester: Requester,
    consumer: Consumer,
    #[cfg(feature = "http")]
    _http: HttpServer,
}

impl Service {
    fn start(url: &str, topic: &str) -> Self {
        let streams = Streams::connect(url).unwrap();
        let shared = streams.publisher(topic).unwrap();
        let mut service = Self {
            dedicated: shared.dedicated(),
            buffered: streams.buffered(topic).unwrap(),
            outbox: streams.outbox(topic).unwrap(),
            requester: streams.requester(topic).unwrap(),
            consumer: streams
                .consumer(topic)
                .name("c")
                .reply_handler_factory(|_| |_| Ok(Record::new("", "done")))
                .start()
                .unwrap(),
            #[cfg(feature = "http")]
            _http: streams.serve_http("127.0.0.1:0").unwrap(),
            shared,
            streams,
        };
        service.assert_works();
        service
    }

    fn call_everything(&self) -> [Result<()>; 7] {
        let message = || Record::new("T", "x");
        [
            self.shared.publish("k", "T", "x").map(drop),
            self.shared.send_batch(&[message()]).remove(0).map(drop),
            self.dedicated.publish("k", "T", "x").map(drop),
            self.buffered.enqueue(&message()),
            self.outbox
                .transaction()
                .send(&message())
                .commit()
                .map(drop),
            self.requester.request(&message(), TIMEOUT).map(drop),
            self.streams.admin().topics(None, 10).map(drop),
        ]
    }

    fn assert_works(&mut self) {
        self.call_everything().into_iter().for_each(Result::unwrap);
        self.buffered.flush(TIMEOUT).into_result().unwrap();
        let id = self
            .shared
            .send(&Record::new("T", "x").partition(0))
            .unwrap()
            .id;
        assert!(eventually(TIMEOUT, || self
            .consumer
            .position(0)
            .is_some_and(|p| p.id == id)));
    }
}

#[test]
fn inherited_handles_fail_and_a_new_streams_works() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    let url = format!("redis://localhost:{}", server.port());
    let mut parent = in_child(Service::start(&url, "parent"), |mut inherited| {
        for result in inherited.call_everything() {
            let e = result.unwrap_err();
            assert!(e.to_string().contains("event=used_after_fork"), "{e}");
            assert_eq!(
                (e.kind(), e.outcome()),
                (ErrorKind::Stopped, Outcome::NotApplied)
            );
        }

        assert!(inherited.buffered.flush(Duration::MAX).error.is_some());
        assert!(
            inherited
                .buffered
                .close(Duration::MAX)
                .report
                .error
                .is_some()
        );
        assert_eq!(inherited.streams.health().status, Status::Unhealthy);

        inherited.streams.wait().unwrap_err();
        inherited.consumer.drain(TIMEOUT).unwrap_err();

        let child = Service::start(&url, "child");
        // The `Debug` output includes the instance ID.
        assert_ne!(
            format!("{:?}", child.streams),
            format!("{:?}", inherited.streams)
        );

        drop(inherited);
        in_child(child, |_| drop(Service::start(&url, "grandchild"))).assert_works();
    });
    parent.assert_works();
}
