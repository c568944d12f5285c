//! Loom models of two concurrent connection attempts.

use loom::thread;

use super::*;
use crate::net::transport::STOP;

const LONG: Duration = Duration::from_secs(20);

/// A second thread waits while `end` finishes the first attempt. A lost wakeup appears as a
/// deadlock.
fn with_waiter(end: fn(DialPermit<'_>, &Interrupt), verify: fn(Result<DialPermit<'_>, Error>)) {
    loom::model(move || {
        let breaker = Arc::new(CircuitBreaker::new("here", clock::now()));
        let interrupt = Arc::new(Interrupt::default());
        let first = breaker
            .acquire(&Arc::default(), clock::now() + LONG)
            .unwrap();
        let shared = Arc::clone(&breaker);
        let theirs = Arc::clone(&interrupt);
        let second = thread::spawn(move || verify(shared.acquire(&theirs, clock::now() + LONG)));
        end(first, &interrupt);
        second.join().unwrap();

        assert!(
            breaker.state.lock().waiting.is_empty(),
            "waiter was not removed"
        );
    });
}

#[test]
fn waiter_proceeds_after_success_or_cancellation() {
    with_waiter(|first, _| first.succeeded(), |r| r.unwrap().succeeded());
    with_waiter(|first, _| first.abandoned(), |r| r.unwrap().succeeded());
}

#[test]
fn stopped_waiter_is_removed() {
    with_waiter(
        |first, interrupt| {
            interrupt.abort(STOP);
            first.failed(&Error::config("no"));
        },
        |r| assert_eq!(r.unwrap_err().kind(), ErrorKind::Stopped),
    );
}
