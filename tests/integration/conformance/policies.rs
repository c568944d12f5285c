//! Error policies and the actions that a handler can request.

use std::time::Duration;

use streamlane::{config::OnError, consumer::LaneState, health::Rule, testing::Disposition::*};

use super::{Case, case::bodies};
use crate::support::*;

pub fn best_effort_skips_only_the_failed_message(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "fail", "b"]);
    let failures = case.expect(
        |b| b.on_error(OnError::BestEffort),
        &[Processed, Skipped, Processed],
    );
    assert_eq!((failures, case.attempts("fail")), (1, vec![1]));
}

pub fn message_is_dead_lettered_after_its_retries(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a", "fail", "b"]);
    case.expect(
        |b| {
            b.dead_letter_after(2)
                .dead_letter_delays(Duration::ZERO, Duration::ZERO)
        },
        &[Processed, DeadLettered, Processed],
    );
    assert_eq!(case.attempts("fail"), [1, 2, 3]);
}

pub fn restart_continues_after_the_processed_messages(mode: Mode) {
    let case = Case::new(mode, 2);
    let instance = case.start(|b| b);
    instance.wait_for_all(LaneState::Running);
    instance.wait_for_rule(Rule::Healthy);
    case.publish(0, &["a"]);
    case.processed.wait_for(1);
    case.publish(0, &["hold"]);
    case.gate.wait_for(0);
    instance.stop();
    case.publish(1, &["b"]);
    assert_eq!(bodies(&case.restart()), ["b", "hold"]);
}
