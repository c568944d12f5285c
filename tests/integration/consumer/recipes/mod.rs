//! Runs the guide's examples for fixed frames, for a short job and for loading a backlog.

mod frames;
mod loading;
mod short_job;

use std::collections::BTreeMap;

use streamlane::{config::StartFrom, *};

use self::{frames::poll_frame, loading::is_loaded, short_job::run_job};
use crate::support::*;

#[test]
fn guide_shows_the_tested_code() {
    let polling = include_str!("../../../../src/docs/polling.md");
    let live_readers = include_str!("../../../../src/docs/live-readers.md");
    for (page, code) in [
        (polling, include_str!("frames.rs")),
        (polling, include_str!("short_job.rs")),
        (live_readers, include_str!("loading.rs")),
    ] {
        assert!(page.contains(&format!("```rust\n{code}```")), "{code}");
    }
}

#[test]
fn frame_takes_one_batch_of_each_partition() {
    const PARTITIONS: u32 = 16;

    for (busy, backlog) in [(0, 0), (3, 1), (PARTITIONS, 1), (PARTITIONS, 5)] {
        let server = server();
        let streams = open(&server.url(), "t", PARTITIONS);
        let _creator = streams.publisher("t").unwrap();
        let mut reader = streams.reader("t").batch_size(1).start_polling().unwrap();
        assert!(reader.try_poll().unwrap().is_none());

        // There is one wake-up now, and one per batch.
        let wakeups = Seen::default();
        let recorded = wakeups.clone();
        reader.on_ready(move || recorded.push(()));
        for partition in 0..busy {
            publish_to(&streams, "t", partition, &vec!["x"; backlog]);
        }
        let first_wakeups = 1 + busy as usize;
        wakeups.wait_for(first_wakeups);

        let mut applied = Vec::new();
        let apply = |m: &Message<'_>| {
            // Ensures that a further batch is ready before the frame ends.
            if backlog > 1 && !applied.is_empty() {
                wait_until("a second batch", || wakeups.len() > first_wakeups);
            }
            applied.push(m.partition());
            Ok(())
        };
        poll_frame(&mut reader, PARTITIONS, apply).unwrap();
        assert_eq!(sorted(applied), (0..busy).collect::<Vec<_>>());
    }
}

fn short_job_dead_letters_a_failing_message(mode: Mode) {
    let case = case::Case::new(mode, 1);
    case.publish(0, &["a", "fail", "b"]);

    // On a busy machine, a run can end early.
    wait_until("the dead letter", || {
        let builder = mode.builder(&case.streams, &case.topic);
        let consumer = builder.retries(2).retry_backoff(SOON).start_polling();
        run_job(consumer.unwrap(), SECOND, case.handler()).unwrap();
        case.dead_letters().len() == 1
    });
}
in_modes!(short_job_dead_letters_a_failing_message: ordered, work_queue);

fn start_gated(streams: &Streams, gate: &HandlerGate) -> Consumer {
    let builder = streams.reader("t").start_from(StartFrom::Beginning);
    gate.on(builder.batch_size(1)).start().unwrap()
}

fn wait_for_tail(streams: &Streams, tail: StreamId) {
    wait_until("a sample", || {
        partition_status(streams, "t", 0).unwrap().tail == Some(tail)
    });
}

#[test]
fn reader_that_never_catches_up_is_loaded_after_its_backlog() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "t", 3);
    let backlog = publish_to(&streams, "t", 0, &["old"; 10]);

    // Partition 1 was emptied, and partition 2 never had a message.
    publish_to(&streams, "t", 1, &["trimmed"]);
    run_command(&server, &["XTRIM", &stream_key("t", 1), "MAXLEN", "0"]);

    let gate = HandlerGate::default();
    let reader = start_gated(&streams, &gate);
    let mut tails = BTreeMap::new();
    assert!(!is_loaded(&reader, &mut tails));

    gate.release(9);
    gate.wait_for(9);
    wait_for_tail(&streams, backlog[9]);
    assert!(!is_loaded(&reader, &mut tails));

    let later = publish_to(&streams, "t", 0, &["new"]);
    wait_for_tail(&streams, later[0]);
    gate.release(1);
    gate.wait_for(10);
    wait_until("the load", || is_loaded(&reader, &mut tails));
    assert!(!partition_status(&streams, "t", 0).unwrap().caught_up);
}

#[test]
fn reader_is_loaded_although_its_first_tail_was_deleted() {
    let server = server();
    let streams = open_with_fast_sampling(&server, "t", 1);
    let tail = publish_to(&streams, "t", 0, &["old"; 10])[9];

    let gate = HandlerGate::default();
    let reader = start_gated(&streams, &gate);
    let mut tails = BTreeMap::new();
    wait_for_tail(&streams, tail);
    assert!(!is_loaded(&reader, &mut tails));

    run_command(&server, &["XDEL", &stream_key("t", 0), &tail.to_string()]);
    gate.open();
    wait_until("the load", || is_loaded(&reader, &mut tails));
}
