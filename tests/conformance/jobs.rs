//! A queue tracks each job from its read until its acknowledgement.

use std::thread;

use streamlane::{admin::reset::ResetTo, consumer::LaneState, *};

use super::{Case, case::bodies};
use crate::support::{leases::add_foreign_member, queue::pending_entries, *};

/// Returns the key of the stream from which the mode reads its jobs.
fn job_stream(case: &Case) -> String {
    if case.mode.is_retry {
        return format!("re:rt:{{{}}}:c", case.topic);
    }
    case.stream_key(0)
}

pub fn processed_jobs_are_acknowledged_during_a_later_call(mode: Mode) {
    let case = Case::new(mode, 1);
    let mut jobs = vec!["quick"; 40];
    jobs.push("hold");
    case.publish(0, &jobs);

    let instance = case.start(|b| b.commit_interval(5 * SHORT));
    case.gate.wait_for(0);
    wait_until("only the running job to be pending", || {
        pending_count(&case.server, &job_stream(&case)) == 1
    });

    case.gate.open();
    wait_until("each job to be counted once", || {
        instance.metric("streams.acked") == 41
    });
    instance.finish();
    assert_eq!(case.calls.len(), 41);
    assert_eq!(instance.total(|p| p.late), 0);
}

pub fn job_that_arrives_just_after_a_pause_is_kept_alive(mode: Mode) {
    let case = Case::new(mode, 1);
    let key = job_stream(&case);
    let metadata = if mode.is_retry {
        "! 3 !partition 0 !first 1-0 "
    } else {
        ""
    };

    // A pause does not cancel a read that blocks for only a second.
    let instance = case.start(|b| b.block_timeout(SECOND).claim_idle(6 * SHORT));
    let mut added = 0;
    let job = loop {
        instance.wait_for_all(LaneState::Running);
        thread::sleep(SHORT);
        instance.with(Consumer::pause);
        let id = case.redis(&format!("XADD {key} * {metadata}b job t T k k"));
        added += 1;

        let mut pending = pending_entries(&case.server, &key).into_iter();
        match pending.find(|entry| entry.id == id.text()) {
            Some(job) => break job,
            None => instance.with(Consumer::resume), // The lane was between two reads.
        }
    };

    // Any other member would claim a job that stays idle for this long.
    let (id, owner) = (&job.id, &job.owner);
    case.redis(&format!(
        "XCLAIM {key} c {owner} 0 {id} IDLE 3600000 JUSTID"
    ));
    wait_until("the idle time to be reset", || {
        let idle = case.redis(&format!("XPENDING {key} c IDLE 3600000 - + 1"));
        idle.items().is_empty()
    });

    instance.with(Consumer::resume);
    instance.finish();
    assert_eq!(case.calls.len(), added);
}

pub fn job_that_is_no_longer_pending_is_not_called_again(mode: Mode) {
    let case = Case::new(mode, 1);
    let threads = if mode.has_pool { WORKERS as usize } else { 1 };
    case.publish(0, &vec!["block"; threads]);
    case.publish(0, &["dropped"; 3]);
    let instance = case.start(|b| b.claim_idle(6 * SHORT));
    case.calls.wait_for(threads);
    instance.wait_for_state(LaneState::Blocked);

    if mode.is_retry {
        // A reset does not apply to retries.
        let key = job_stream(&case);
        case.redis(&format!("XGROUP SETID {key} c $"));
        for entry in case.redis(&format!("XRANGE {key} - +")).items() {
            let id = entry.items()[0].text();
            case.redis(&format!("XACK {key} c {id}"));
        }
    } else {
        let admin = case.streams.admin();
        let reset = admin.reset(&case.topic, "c", ResetTo::End);
        reset.discard().force().drop_pending().apply().unwrap();
    }

    case.publish(0, &["new"; 10]);
    case.processed.wait_for(10);
    instance.wait_for_all(LaneState::Running);
    let _ = instance.stop();
    assert_eq!(bodies(&case.processed.all()), ["new"; 10]);
}

pub fn jobs_of_a_stopped_instance_wait_for_no_periodic_search(mode: Mode) {
    let case = Case::new(mode, 1);

    // The member that is elected for the periodic search never runs it.
    add_foreign_member(&case.server, &case.topic, "3600000", &[]);
    case.redis(&format!("SET re:ql:{{{}}}:c f|foreign", case.topic));

    let first = case.start(|b| b);
    case.publish(0, &["hold"]);
    case.gate.wait_for(0);
    let second = case.start_as("b", |b| b, |_| Ok(())).unwrap();
    second.wait_for_all(LaneState::Running);

    let _ = first.stop();
    let call = case.processed.wait_for(1).remove(0);
    assert_eq!((&*call.pod, call.attempt), ("b", 1));
}
