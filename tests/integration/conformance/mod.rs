//! Every promise of the guide, tested in every way to consume.
//!
//! Each row of the table is a function that takes a [`Mode`], and each cell is a test named
//! `conformance::<row>::<mode>`. A row lists the exceptions that apply to it. The test of such a cell checks that the
//! documentation still states the exception.

mod case;
mod faults;
mod instance;
mod policies;

use streamlane::config::Delivery;

use self::{case::Case, instance::Instance};
use crate::support::{Mode, in_modes};

/// Declares the cells of each row.
macro_rules! promises {
    ($($module:ident::$row:ident $(except $($exception:ident),+)?;)+) => {$(
        in_modes!(
            $row,
            |mode| run_cell(mode, $module::$row, &[$($($exception),+)?]),
            ordered, work_queue, pool, leased_queue,
            polling, polling_queue, batch, batch_queue,
            retry_lane, pool_retry_lane, leased_retry_lane,
            double, double_queue, double_batch
        );
    )+};
}

promises! {
    policies::best_effort_skips_only_the_failed_message;
    policies::message_is_dead_lettered_after_its_retries;
    policies::restart_continues_after_the_processed_messages except NEEDS_SERVER;

    faults::error_of_cancelled_call_uses_no_attempt except NEEDS_SERVER;
    faults::cancelled_call_does_not_commit_unseen_messages except NEEDS_SERVER;
    faults::only_the_message_that_crashes_the_process_fails except NEEDS_SERVER;
    faults::suspected_messages_wait_for_each_other_for_a_bounded_time except NEEDS_SERVER, ONE_POLLING_THREAD, ONE_RETRY_LANE;
    faults::only_the_owner_calls_the_handler_one_call_at_a_time except NEEDS_SERVER, NO_OWNERS;
    faults::paused_partition_delays_only_its_own_messages except NEEDS_SERVER, RETRIES_PAUSE_TOGETHER;
    faults::position_ahead_of_the_stream_is_unhealthy_until_it_is_moved except NEEDS_SERVER;
    faults::key_of_another_type_affects_only_its_partition except NEEDS_SERVER;
}

const NEEDS_SERVER: Exception = Exception {
    applies: |mode| mode.is_double,
    page: "docs/testing.md",
    quote: "`TestConsumer` runs the same delivery code on the test's thread",
};

const ONE_POLLING_THREAD: Exception = Exception {
    applies: |mode| mode.is_polled,
    page: "docs/polling.md",
    quote: "A poll returns a batch of one partition",
};

const ONE_RETRY_LANE: Exception = Exception {
    applies: |mode| mode.is_retry && !mode.has_pool,
    page: "docs/work-queues.md",
    quote: "Each instance has one more lane for the retries of all partitions",
};

const NO_OWNERS: Exception = Exception {
    applies: |mode| mode.delivery == Delivery::WorkQueue,
    page: "docs/work-queues.md",
    quote: "Every instance reads every partition",
};

const RETRIES_PAUSE_TOGETHER: Exception = Exception {
    applies: |mode| mode.is_retry && mode.delivery == Delivery::WorkQueue,
    page: "consumer/handle.rs",
    quote: "In a `WorkQueue`, the partition's retries continue",
};

/// A documented reason why a promise does not hold in some modes.
struct Exception {
    applies: fn(Mode) -> bool,
    /// A path relative to `src`.
    page: &'static str,
    /// A phrase of the page. Line breaks and comment markers are ignored.
    quote: &'static str,
}

fn run_cell(mode: Mode, row: fn(Mode), exceptions: &[Exception]) {
    let Some(Exception { page, quote, .. }) = exceptions.iter().find(|e| (e.applies)(mode)) else {
        return row(mode);
    };
    let text =
        std::fs::read_to_string(format!("{}/src/{page}", env!("CARGO_MANIFEST_DIR"))).unwrap();
    let words: Vec<_> = text
        .split_whitespace()
        .filter(|word| *word != "///")
        .collect();
    assert!(
        words.join(" ").contains(quote),
        "{page} no longer states this exception: {quote}"
    );
}
