//! Runs the guide's examples for fixed frames and for a short job.

mod frames;
mod short_job;

use streamlane::*;

use self::{frames::poll_frame, short_job::run_job};
use crate::support::*;

#[test]
fn guide_shows_the_tested_code() {
    let polling = include_str!("../../../../src/consumer/polling.md");
    for code in [include_str!("frames.rs"), include_str!("short_job.rs")] {
        assert!(polling.contains(&format!("```rust\n{code}```")), "{code}");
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
