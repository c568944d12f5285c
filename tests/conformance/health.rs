//! Health reports that do not depend on the way to consume.

use std::thread;

use streamlane::health::Cause;

use super::{Case, Instance};
use crate::support::*;

pub fn blocked_start_is_not_ready(mode: Mode) {
    let case = Case::new(mode, 1);
    let builder = mode.configure(case.streams.consumer(&case.topic));
    let streams = case.streams.clone();
    let handler = case.handler();
    case.redis("CLIENT PAUSE 20000 WRITE");

    let starting = thread::spawn(move || Instance::start(mode, streams, builder, handler));
    wait_until("the start to be reported", || {
        case.streams.health().cause == Cause::Starting
    });
    assert!(!case.streams.health().is_ready() && !starting.is_finished());

    case.redis("CLIENT UNPAUSE");
    let instance = starting.join().unwrap().unwrap();
    instance.wait_for_cause(Cause::Healthy);
}
