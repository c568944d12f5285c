//! Both sides report it if most requests time out or fail.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
};

use streamlane::health::Status;

use super::*;
use crate::support::instance::metric;

fn is_reported(streams: &Streams) -> bool {
    let health = streams.health();
    let mut causes = health.problems.iter().map(|p| p.cause.name());
    causes.any(|name| name == "unanswered")
}

#[track_caller]
fn assert_only_degraded(streams: &Streams) {
    let health = streams.health();
    assert_eq!(health.status, Status::Degraded, "{health}");
    assert!(health.is_ready() && health.is_live(), "{health}");

    let text = streams.metrics().to_prometheus();
    let sample = r#"streams_problems{cause="unanswered"} 1"#;
    assert!(text.contains(sample), "{text}");
}

#[test]
fn unanswered_requests_degrade_both_sides_until_replies_are_in_time() {
    type Fault = fn() -> HandlerResult;
    let slow: Fault = || {
        thread::sleep(ms(300));
        Ok(())
    };
    let down: Fault = || Err(LedgerDown).or_block();

    let server = server();
    thread::scope(|s| {
        for (topic, kind, fault, callers) in [
            ("late", Kind::Ordered, Some(slow), 1),
            ("overloaded", Kind::Transactional, Some(slow), 8),
            ("down", Kind::Workers, Some(down), 1),
            ("absent", Kind::Ordered, None, 1),
        ] {
            let server = &server;
            s.spawn(move || {
                let [caller, service] = [(); 2].map(|()| open(&server.url(), topic, 1));
                let is_fixed = Arc::new(AtomicBool::new(false));
                let fixed = Arc::clone(&is_fixed);
                let engine = kind.engine(&service, topic, move |_| {
                    let fault = fault.filter(|_| !fixed.load(Relaxed));
                    fault.map_or(Ok(()), |f| f()).map(|()| String::new())
                });
                let mut engine = Some(engine);
                let mut start = || engine.take().map(|e| e.start().unwrap());
                let _early = fault.and_then(|_| start());

                let requester = caller.requester(topic).unwrap();
                wait_up_to(TOO_LONG, &format!("the problem of {topic}"), || {
                    thread::scope(|s| {
                        for _ in 0..callers {
                            s.spawn(|| ask_within(&requester, "", ms(200)).is_ok());
                        }
                    });
                    thread::sleep(SHORT);
                    is_reported(&caller) && (fault.is_none() || is_reported(&service))
                });
                assert_only_degraded(&caller);
                if fault.is_some() {
                    assert_only_degraded(&service);
                }

                is_fixed.store(true, Relaxed);
                let _late = start();
                wait_up_to(TOO_LONG, &format!("the recovery of {topic}"), || {
                    ask(&requester, "").unwrap();

                    // A backlog of expired requests is no problem of a new consumer.
                    assert!(fault.is_some() || !is_reported(&service));
                    !is_reported(&caller) && !is_reported(&service)
                });
                assert!(fault.is_some() || metric(&service, "streams.requests.expired") >= 5);
            });
        }
    });
}
