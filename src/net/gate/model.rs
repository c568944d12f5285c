//! Loom models of two concurrent connection attempts.

use loom::thread;

use super::*;
use crate::net::interrupt::STOP;

const LONG: Duration = Duration::from_secs(20);

/// A second thread waits while `end` finishes the first attempt. A lost wakeup appears as a
/// deadlock.
fn second_in_line(end: fn(Pass<'_>, &Interrupt), told: fn(Result<Pass<'_>, Error>)) {
    loom::model(move || {
        let gate = Arc::new(Gate::new("here", clock::now()));
        let interrupt = Arc::new(Interrupt::default());
        let first = gate.enter(&Arc::default(), clock::now() + LONG).unwrap();
        let (there, theirs) = (Arc::clone(&gate), Arc::clone(&interrupt));
        let second = thread::spawn(move || told(there.enter(&theirs, clock::now() + LONG)));
        end(first, &interrupt);
        second.join().unwrap();
        assert!(
            gate.state.lock().waiting.is_empty(),
            "waiter was not removed"
        );
    });
}

#[test]
fn waiter_proceeds_after_success_or_cancellation() {
    second_in_line(|first, _| first.succeeded(), |r| r.unwrap().succeeded());
    second_in_line(|first, _| first.abandoned(), |r| r.unwrap().succeeded());
}

#[test]
fn stopped_waiter_is_removed() {
    second_in_line(
        |first, interrupt| {
            interrupt.cut(STOP);
            first.failed(&Error::config("no"));
        },
        |r| assert_eq!(r.unwrap_err().kind(), ErrorKind::Stopped),
    );
}
