//! Every promise of the guide, tested in every way to consume.
//!
//! Each row of the table is a function that takes a [`Mode`], and lists its exceptions. `modes` generates the modes of a
//! row, and `row` runs them:
//!
//! | Test | Modes | Run by |
//! |---|---|---|
//! | `<row>::basic` | Each way to consume with default settings, and the test doubles | `.ci/test` |
//! | `<row>::combined` | A few that have every other value of the settings | `.ci/run` |
//! | The same, with `STREAMLANE_MODES=all` | Every two values together | `.ci/extended modes` |
//!
//! To repeat one cell, set `STREAMLANE_MODES` to the name of its mode, such as `ordered+workers+external`. The rows outside
//! `promises!` list the modes whose code differs for them, and ignore that variable.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::too_many_lines,
    clippy::unwrap_used,
    unreachable_pub
)]

mod batches;
#[cfg_attr(not(feature = "slow-tests"), allow(dead_code))]
mod busy;
mod crashes;
mod dead_letters;
mod delivery;
mod dependencies;
mod faults;
mod health;
mod idle;
mod jobs;
mod lifecycle;
mod limits;
mod loads;
#[cfg_attr(not(feature = "slow-tests"), allow(dead_code))]
mod modes;
mod outages;
mod policies;
mod progress;
mod requests;
mod row;
mod short_runs;
mod stopping;
mod takeover;
mod trimmed;
mod unfinished;

#[path = "../support/mod.rs"]
mod support;

use streamlane::config::Delivery::{LeasedQueue, WorkQueue};

use crate::support::{
    Mode,
    case::{self, Case},
    in_modes,
    instance::Instance,
};

/// Declares the tests of each row. The exception before the rows applies to all of them.
macro_rules! promises {
    (except $common:ident: $($module:ident::$row:ident $(except $($exception:ident),+)?;)+) => {
        promises!($($module::$row except $common $($(, $exception)+)?;)+);
    };
    ($($module:ident::$row:ident $(except $($exception:ident),+)?;)+) => {$(
        mod $row {
            const ROW: crate::row::Row = crate::row::Row {
                name: stringify!($row),
                test: crate::$module::$row,
                exceptions: &[$($(crate::$exception),+)?],
            };

            #[test]
            fn basic() {
                ROW.run_basic();
            }

            #[cfg(feature = "slow-tests")]
            #[test]
            fn combined() {
                ROW.run_combined();
            }
        }
    )+};
}

/// Declares the documented reasons why a promise does not hold in some modes. Each has a file in `src`, and a phrase of it.
macro_rules! exceptions {
    ($($name:ident: $matches:expr, $page:literal, $quote:literal;)+) => {
        $(const $name: fn(Mode) -> bool = $matches;)+

        #[test]
        fn every_exception_is_documented() {
            $(assert_documented($page, $quote);)+
        }
    };
}

exceptions! {
    NEEDS_SERVER: |m| m.is_double,
        "testing/examples.md", "Neither do the stored progress, external payloads, status and lifecycle of a consumer.";
    NO_PROGRESS: |m| !m.stores_progress(),
        "docs/consuming.md", "| `never` |";
    NO_EXTERNAL_VALUES: |m| m.keeps_latest,
        "config/validate.rs", "with keep_latest, which stores every body inline";
    NO_CLAIM_CHECK: |m| m.is_packed,
        "docs/publishing.md", "Dedupe IDs, delayed messages and `claim_check_above`.";
    OWN_STREAMS: |m| m.has_external_bodies || m.keeps_latest || m.drops_oldest || m.layout.is_spread(),
        "config/validate.rs", "with stream_keys; remove it";
    STREAMS_IN_OTHER_SLOTS: |m| m.is_transactional && m.layout.is_cluster(),
        "state/batch.rs", "a transactional handler on a cluster needs all partitions";
    WORKER_TAKES_A_BATCH: |m| m.has_pool && m.has_batch_handler && m.is_queue(),
        "docs/work-queues.md", "With a batch handler, a worker takes a whole batch, whose jobs then wait for each other.";
    NO_OTHER_WRITERS: |m| m.is_packed,
        "docs/publishing.md", "other clients must not write to its streams";
    UNORDERED: |m| m.delivery == WorkQueue || m.is_retry,
        "docs/guarantees.md", "In a `work_queue`, or for scheduled retries in a `leased_queue`.";
    NEEDS_MEMORY: |m| m.is_transactional,
        "docs/state.md", "Redis is low on [memory][retention#server-memory] | The partition waits";
    REPEATS_CALLS: |m| m.is_transactional,
        "docs/state.md", "because the handler is called again after a conflict or a lost connection";
    ONE_OWNER: |m| m.delivery != WorkQueue,
        "docs/consuming.md", "Instances with the same topic and consumer name divide the partitions between them.";
    NO_OWNERS: |m| m.delivery == WorkQueue,
        "docs/consuming.md", "not in a `work_queue`, which has no assignments";
    NO_SCHEDULED_RETRIES: |m| !m.is_queue(),
        "docs/consuming.md", "Only for [work queues].";
    NO_JOBS: |m| !m.is_queue(),
        "docs/work-queues.md", "Every instance reads every partition through a Redis consumer group";
    POLLED_COMMIT: |m| m.is_polled,
        "docs/work-queues.md", "The jobs of a polled batch are completed together, when you commit it.";
    RETRIES_CONTINUE: |m| m.is_retry,
        "config/consumer.rs", "are reported as blocked. Retries continue.";
    POOL_CONTINUES: |m| m.has_pool && m.is_queue(),
        "docs/work-queues.md", "A job that blocks or is retried in place occupies one worker.";
    NO_WINDOW: |m| !m.has_pool && m.delivery != WorkQueue,
        "docs/consuming.md", "Without it, a partition has one handler call at a time, and a waiting message delays all later ones.";
    NO_POOL: |m| !m.has_pool && m.delivery == WorkQueue,
        "docs/work-queues.md", "Without a pool, an instance runs one call at a time per partition";
    BATCHES_OF_ONE: |m| m.is_keyed(),
        "docs/consuming.md", "A batch handler receives one message at a time.";
    BATCHES_ARE_FULL: |m| m.is_polled || m.has_batch_handler,
        "config/consumer.rs", "With a batch handler or polling, only this setting limits the reads.";
    MARKS_DECIDE: |m| m.has_batch_handler,
        "docs/consuming.md", "**Only the messages that a batch handler marks are processed.**";
    ONE_POLLING_THREAD: |m| m.is_polled,
        "consumer/api/polling.md", "A poll returns a batch of one partition";
    NO_HANDLER: |m| m.is_polled,
        "docs/consuming.md", "Use `start_polling` instead of a handler";
    POLLED_DRAIN: |m| m.is_polled,
        "consumer/api/polling.rs", "times out if there is a backlog, because the application cannot poll";
    STOP_WAITS_FOR_A_BATCH: |m| m.is_polled,
        "consumer/api/polling.md", "`Streams::stop` waits for a batch that you hold";
    SHARED_RETRY_LANE: |m| m.is_retry,
        "config/consumer.rs", "A retry that blocks or stops that lane holds up the other retries";
    RETRIES_PAUSE_TOGETHER: |m| m.is_retry && m.delivery == WorkQueue,
        "consumer/api/handle.rs", "In a `work_queue`, the partition's retries continue";
    ONE_RETRY_LANE: |m| m.is_retry && !m.has_pool,
        "config/consumer.rs", "each instance has one more lane for the retries of all partitions";
    RETRY_DELAYS_HANDOVER: |m| m.is_retry && m.delivery == LeasedQueue,
        "config/consumer.rs", "A rebalance of a leased queue waits for the call of a scheduled retry, even after its timeout.";
    RETRIES_ARE_NOT_RESET: |m| m.is_retry,
        "admin/reset/mod.rs", "Scheduled retries are not affected.";
    RETRIES_ARE_NOT_COPIED: |m| m.is_retry,
        "admin/consumers/copy.rs", "has pending messages, retries, replays or unreplayed dead letters";
    RETRIES_ARE_NOT_TRIMMED: |m| m.is_retry,
        "docs/retention.md", "Trimming does not delete scheduled retries.";
}

// These exceptions are limits of a row's test, and not of its promise.

/// The row connects through a relay, which the client of a cluster would bypass.
const USES_RELAY: fn(Mode) -> bool = |m| m.layout.is_cluster();
/// The row restarts its server, or changes its role.
const CHANGES_SERVER: fn(Mode) -> bool = |m| m.layout.is_cluster() || m.has_replica;

// The promises that need no stored progress, dead letters or owners also hold for a live reader.
promises! {
    delivery::every_message_is_delivered_once_and_committed;
    delivery::filter_delivers_exact_types_and_commits_the_rest;
    delivery::max_in_flight_limits_calls_and_starves_no_partition;
    delivery::backlog_does_not_keep_the_only_call_from_other_partitions except NEEDS_SERVER, SHARED_RETRY_LANE;
    health::pause_before_the_first_read_is_ready except NEEDS_SERVER;
    idle::idle_consumer_reports_a_frozen_server_within_five_seconds except NEEDS_SERVER;
    idle::idle_lanes_reconnect_after_all_connections_go_silent except NEEDS_SERVER, USES_RELAY;
    policies::best_effort_skips_only_the_failed_message;
    policies::failure_logs_are_throttled;
    policies::stopped_or_blocked_message_holds_up_later_ones except POOL_CONTINUES;
    policies::stopped_or_blocked_partition_does_not_hold_up_others except SHARED_RETRY_LANE;
    policies::stopped_partition_is_reported except NEEDS_SERVER;
    policies::blocked_partition_is_reported_and_retried_with_backoff except NEEDS_SERVER;
    policies::on_fail_hook_runs_once_and_only_its_consumer_stops except NEEDS_SERVER;
    lifecycle::stop_interrupts_blocking_reads except NEEDS_SERVER;
    lifecycle::error_of_a_cancelled_call_is_not_a_failure except NEEDS_SERVER;
    lifecycle::stop_reports_a_stuck_handler_after_the_shutdown_timeout except NEEDS_SERVER;
    lifecycle::stalled_handler_is_reported except NEEDS_SERVER;
    lifecycle::paused_consumer_starts_no_calls_and_stays_healthy except NEEDS_SERVER;
    lifecycle::pause_during_a_backlog_repeats_and_loses_nothing except NEEDS_SERVER;
    lifecycle::paused_partition_does_not_hold_up_others except NEEDS_SERVER, RETRIES_PAUSE_TOGETHER;
    lifecycle::drain_times_out_while_a_message_is_unprocessed except NEEDS_SERVER;
    lifecycle::nothing_is_delivered_until_on_assigned_succeeds except NEEDS_SERVER, NO_OWNERS;
    faults::key_of_another_type_affects_only_its_partition except NEEDS_SERVER;
    batches::only_the_bad_messages_of_a_batch_are_skipped except NO_HANDLER;
    outages::closed_connections_repeat_no_message except NEEDS_SERVER, REPEATS_CALLS;
    outages::backlog_is_handled_on_a_full_server except NEEDS_SERVER, NEEDS_MEMORY;
    outages::lag_is_sampled_when_xinfo_exceeds_the_output_limit except NEEDS_SERVER;
    trimmed::message_that_is_trimmed_after_its_read_is_delivered_or_lost except NEEDS_SERVER, RETRIES_ARE_NOT_TRIMMED;
}

promises! {
    except NO_PROGRESS:
    delivery::each_partition_is_delivered_in_order except UNORDERED;
    delivery::message_has_the_published_contents_in_every_attempt;
    delivery::failed_message_between_filtered_ones_is_retried;
    delivery::external_payload_reaches_every_attempt_and_the_dead_letter except NO_CLAIM_CHECK, NO_EXTERNAL_VALUES;
    delivery::missing_payload_fails_without_a_call_or_retry except NO_CLAIM_CHECK, NO_EXTERNAL_VALUES;
    delivery::fields_of_an_existing_stream_are_mapped except NO_OTHER_WRITERS, OWN_STREAMS, STREAMS_IN_OTHER_SLOTS;
    delivery::entry_without_the_body_field_is_not_skipped except NO_OTHER_WRITERS, OWN_STREAMS, STREAMS_IN_OTHER_SLOTS;
    delivery::instances_share_the_messages_without_duplicates except NEEDS_SERVER;
    delivery::other_instance_takes_over_from_a_stopped_one except NEEDS_SERVER;
    delivery::recorded_partition_count_wins_at_start_and_after_growth except NEEDS_SERVER;
    delivery::slow_instance_leaves_jobs_to_others except NEEDS_SERVER, ONE_OWNER, BATCHES_ARE_FULL;
    delivery::start_from_now_skips_only_before_the_first_start except NEEDS_SERVER;
    delivery::running_consumer_follows_a_reset except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    delivery::reset_during_a_call_is_not_undone_by_its_commit except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    delivery::trimmed_messages_are_reported_as_a_gap except NEEDS_SERVER, RETRIES_ARE_NOT_TRIMMED;
    delivery::message_that_is_trimmed_during_its_call_is_still_retried except NEEDS_SERVER;
    delivery::metrics_count_each_outcome_once except NEEDS_SERVER;
    delivery::age_is_measured_from_the_publish_to_the_call except NEEDS_SERVER;
    health::blocked_start_is_not_ready except NEEDS_SERVER;
    health::stop_fails_a_start_in_progress_but_no_later_one except NEEDS_SERVER;
    health::failure_is_reported_while_another_call_runs except NEEDS_SERVER, NO_WINDOW, NO_POOL;
    health::gap_outlasts_a_move_of_its_partition except NEEDS_SERVER, NO_OWNERS, RETRIES_ARE_NOT_TRIMMED;
    health::failed_message_outlasts_a_move_of_its_partition except NEEDS_SERVER, NO_OWNERS, ONE_RETRY_LANE;
    health::missing_payload_outlasts_a_move_of_its_partition except NEEDS_SERVER, NO_OWNERS, ONE_RETRY_LANE, NO_CLAIM_CHECK, NO_EXTERNAL_VALUES;
    idle::idle_lanes_are_woken_by_a_pause_and_a_replay except NEEDS_SERVER;

    jobs::processed_jobs_are_acknowledged_during_a_later_call except NEEDS_SERVER, NO_JOBS, POLLED_COMMIT;
    jobs::job_that_arrives_just_after_a_pause_is_kept_alive except NEEDS_SERVER, NO_JOBS;
    jobs::job_that_is_no_longer_pending_is_not_called_again except NEEDS_SERVER, NO_JOBS;
    jobs::jobs_of_a_stopped_instance_wait_for_no_periodic_search except NEEDS_SERVER, ONE_OWNER;

    progress::copy_resumes_where_the_consumer_stopped except NEEDS_SERVER, RETRIES_ARE_NOT_COPIED;
    progress::copy_that_could_lose_or_repeat_messages_is_refused except NEEDS_SERVER;
    progress::forward_reset_repeats_no_committed_message except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    progress::forward_reset_repeats_no_running_call except NEEDS_SERVER, RETRIES_ARE_NOT_RESET, REPEATS_CALLS;
    progress::forward_reset_repeats_nothing_if_the_instance_stops_before_applying_it except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    progress::forward_reset_needs_no_repeat_if_the_consumer_passes_the_preview except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    progress::resume_runs_no_message_that_a_reset_has_discarded except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    progress::messages_trimmed_after_a_reset_are_counted_as_lost except NEEDS_SERVER, RETRIES_ARE_NOT_RESET;
    progress::start_in_the_future_is_refused_and_stores_nothing;

    policies::message_is_dead_lettered_after_its_retries;
    policies::successful_retry_creates_no_dead_letter;
    policies::default_policy_retries_errors_except_in_a_transaction;
    policies::default_policy_dead_letters_and_only_queues_retry_a_panic;
    policies::default_policy_blocks_a_message_that_must_not_be_skipped;
    policies::retryable_library_error_blocks_and_uses_no_attempt;
    policies::library_error_follows_the_policy_if_it_is_permanent_or_classified;
    policies::redis_events_defaults_skip_every_ordinary_error;
    policies::redis_events_defaults_block_under_every_policy;
    policies::queue_reads_no_new_jobs_while_too_many_retries_wait except NEEDS_SERVER, NO_SCHEDULED_RETRIES, RETRIES_CONTINUE;
    policies::requested_dead_letter_overrides_the_policy;
    policies::retry_does_not_wait_for_a_blocking_read except NEEDS_SERVER;
    policies::custom_backoff_receives_the_retry_number;
    policies::publisher_can_only_lower_the_retry_limit;
    policies::stopped_or_blocked_message_stays_unprocessed;
    policies::blocked_message_holds_up_other_keys_only_without_a_pool;
    policies::messages_before_a_blocked_one_are_committed except NEEDS_SERVER;
    policies::messages_before_a_dead_letter_without_room_are_committed except NEEDS_SERVER;
    policies::fail_policy_stops_all_consumers_and_wait_returns_the_error except NEEDS_SERVER;
    policies::panic_affects_only_its_message;
    policies::handler_state_lasts_until_a_panic except NO_HANDLER;
    policies::lowest_retry_limit_applies_to_a_whole_batch except NO_HANDLER, BATCHES_OF_ONE;
    policies::undecodable_body_fails_without_a_call except NO_HANDLER;
    policies::malformed_entry_fails_without_a_call_unless_it_is_in_a_batch;

    dependencies::failed_messages_do_not_delay_later_ones;
    dependencies::failing_calls_are_reported_under_every_policy except NEEDS_SERVER;
    dependencies::undecodable_stored_value_blocks_and_uses_no_attempt;
    dependencies::blocked_batch_names_only_a_message_that_is_known_to_fail except NEEDS_SERVER, NO_HANDLER, BATCHES_OF_ONE;
    dependencies::timeout_of_a_batch_fails_no_untried_message except NO_HANDLER;
    dependencies::rebalance_does_not_wait_for_an_overdue_call except NEEDS_SERVER, NO_OWNERS, ONE_POLLING_THREAD, RETRY_DELAYS_HANDOVER;
    dependencies::setup_fault_blocks_and_uses_no_attempt;
    dependencies::applied_error_is_not_retried;
    dependencies::timeout_cancels_a_call_and_its_failure_uses_an_attempt;
    dependencies::hung_call_is_reported_and_only_a_pool_ignores_its_result except NEEDS_SERVER;

    limits::deferral_uses_no_attempt_and_replaces_the_backoff;
    limits::deferral_neither_resets_nor_avoids_the_retry_limit;
    limits::deferred_message_stays_unprocessed;
    limits::rate_limit_counts_the_calls_and_retries_of_all_instances;
    limits::waiting_for_the_rate_limit_is_no_stall_or_delivery except NEEDS_SERVER;
    limits::no_call_starts_while_the_rate_limit_cannot_be_checked except NEEDS_SERVER;

    dead_letters::dead_letter_has_the_message_and_its_history except NEEDS_SERVER;
    dead_letters::replayed_message_restarts_its_attempts_and_keeps_its_first_id except NEEDS_SERVER;
    dead_letters::replay_reaches_only_the_consumer_that_failed except NEEDS_SERVER;
    dead_letters::replay_stays_unprocessed_while_it_blocks_or_stops except NEEDS_SERVER;
    dead_letters::bulk_replay_does_not_stop_new_messages except NEEDS_SERVER, SHARED_RETRY_LANE;
    dead_letters::backlog_does_not_stop_replays except NEEDS_SERVER, SHARED_RETRY_LANE;
    dead_letters::blocked_replay_does_not_hold_up_other_keys except NEEDS_SERVER, NO_WINDOW, NO_POOL;
    dead_letters::dead_letters_degrade_health_and_their_log_is_throttled except NEEDS_SERVER;
    dead_letters::full_dead_letter_stream_blocks_until_there_is_room except NEEDS_SERVER;
    dead_letters::largest_limit_of_dead_letters_is_accepted except NEEDS_SERVER;
    dead_letters::waiting_for_room_occupies_no_worker except NEEDS_SERVER, NO_WINDOW, NO_POOL, WORKER_TAKES_A_BATCH;
    dead_letters::evicted_dead_letters_are_reported except NEEDS_SERVER;
    dead_letters::message_stays_unprocessed_until_its_dead_letter_is_stored except NEEDS_SERVER;
    dead_letters::failed_messages_are_stored_on_a_full_server except NEEDS_SERVER, NEEDS_MEMORY;
    dead_letters::lost_reply_stores_a_failed_message_once except NEEDS_SERVER, REPEATS_CALLS, USES_RELAY;

    lifecycle::stop_commits_processed_messages_and_starts_no_more_calls except NEEDS_SERVER;
    lifecycle::messages_pass_a_deferred_one_and_are_not_repeated_by_the_next_owner except NEEDS_SERVER, NO_WINDOW;
    lifecycle::handler_can_stop_its_own_consumer except NEEDS_SERVER, STOP_WAITS_FOR_A_BATCH;
    lifecycle::stop_interrupts_a_backoff except NEEDS_SERVER;
    lifecycle::pause_during_the_last_call_commits_it except NEEDS_SERVER;
    lifecycle::stored_pause_survives_a_restart_and_is_reported except NEEDS_SERVER;
    lifecycle::drain_processes_the_backlog_and_its_retries except NEEDS_SERVER, POLLED_DRAIN;
    lifecycle::rebalance_hooks_surround_the_calls_of_each_owner except NEEDS_SERVER, NO_OWNERS;
    lifecycle::expired_lease_is_revoked_as_lost_and_assigned_again except NEEDS_SERVER, NO_OWNERS;

    stopping::call_that_returns_just_before_the_deadline_is_committed except NEEDS_SERVER;
    stopping::stop_commits_and_releases_when_an_outage_ends except NEEDS_SERVER, CHANGES_SERVER;
    stopping::stop_reports_what_an_outage_or_a_refusal_leaves_behind except NEEDS_SERVER, CHANGES_SERVER;
    stopping::hung_call_delays_only_its_own_partition_in_a_stop except NEEDS_SERVER, NO_OWNERS;
    stopping::hung_call_delays_only_its_own_partition_in_a_rebalance except NEEDS_SERVER, NO_OWNERS;
    stopping::call_that_outlasts_a_stop_keeps_its_partition_like_any_other except NEEDS_SERVER, NO_OWNERS, USES_RELAY;
    stopping::hung_hook_delays_only_its_own_partition_in_a_stop except NEEDS_SERVER, NO_OWNERS;

    short_runs::first_run_receives_the_waiting_replays except NEEDS_SERVER;

    faults::error_of_cancelled_call_uses_no_attempt except NEEDS_SERVER, USES_RELAY;
    faults::cancelled_call_does_not_commit_unseen_messages except NEEDS_SERVER, USES_RELAY;
    faults::partition_of_a_lost_call_moves_to_another_instance except NEEDS_SERVER, NO_OWNERS, RETRY_DELAYS_HANDOVER, USES_RELAY;
    faults::only_the_message_that_crashes_the_process_fails except NEEDS_SERVER;
    faults::stop_with_a_hung_call_commits_and_the_next_process_resumes_at_once except NEEDS_SERVER, WORKER_TAKES_A_BATCH;
    faults::suspected_messages_wait_for_each_other_for_a_bounded_time except NEEDS_SERVER, ONE_POLLING_THREAD, ONE_RETRY_LANE;
    faults::only_the_owner_calls_the_handler_one_call_at_a_time except NEEDS_SERVER, NO_OWNERS;
    faults::position_ahead_of_the_stream_is_unhealthy_until_it_is_moved except NEEDS_SERVER;

    takeover::silent_owner_starts_no_call_once_it_can_be_replaced except NEEDS_SERVER, NO_OWNERS, USES_RELAY;
    takeover::long_call_is_cancelled_before_the_takeover except NEEDS_SERVER, NO_OWNERS, USES_RELAY;
    takeover::stop_of_a_replaced_owner_revokes_its_partition_as_lost except NEEDS_SERVER, NO_OWNERS, USES_RELAY;
    takeover::outage_longer_than_the_takeover_timeout_moves_nothing except NEEDS_SERVER, NO_OWNERS, REPEATS_CALLS, USES_RELAY;

    unfinished::ok_after_a_cancellation_leaves_the_message_unprocessed except NEEDS_SERVER, MARKS_DECIDE;
    unfinished::ok_after_a_timeout_uses_an_attempt except MARKS_DECIDE;
    unfinished::ignored_error_of_a_batch_loses_no_message except NO_HANDLER;

    batches::only_the_bad_messages_of_a_batch_are_dead_lettered except NO_HANDLER;
    batches::batch_whose_failure_was_applied_is_not_called_again except NO_HANDLER;
    batches::done_all_marks_nothing_after_a_stop except NEEDS_SERVER, NO_HANDLER;
    batches::marking_all_after_a_timeout_rejects_only_the_slow_message;

    crashes::waiting_suspect_occupies_no_worker except NEEDS_SERVER, NO_WINDOW, NO_POOL;
    crashes::resume_allows_one_more_call_after_max_deliveries except NEEDS_SERVER;

    outages::consumer_recovers_from_missing_replicas except NEEDS_SERVER, CHANGES_SERVER;
    outages::consumer_recovers_from_a_demoted_server except NEEDS_SERVER, CHANGES_SERVER;
    outages::consumer_recovers_from_denied_reads except NEEDS_SERVER;
    outages::consumer_recovers_from_paused_writes except NEEDS_SERVER;
    outages::paused_writes_stay_unhealthy except NEEDS_SERVER;
    outages::start_fails_without_registration except NEEDS_SERVER;
    outages::lost_registration_is_restored except NEEDS_SERVER;
    outages::cut_off_reads_are_not_deliveries except NEEDS_SERVER, USES_RELAY;
    outages::oversized_entry_is_handled_once_the_limit_is_raised except NEEDS_SERVER;
    outages::blocked_message_survives_more_restarts_than_max_deliveries except NEEDS_SERVER;
}

in_modes!(
    long_error_is_shortened,
    policies::long_error_is_shortened,
    ordered,
    pool,
    transactional
);

in_modes!(
    typed_handler_fails_another_type_unless_it_is_filtered,
    unfinished::typed_handler_fails_another_type_unless_it_is_filtered,
    ordered,
    pool,
    double
);

// The queues also skip a scheduled retry and a message in the retry lane.
in_modes!(
    skip_dead_letters_only_the_named_message_or_replay,
    dead_letters::skip_dead_letters_only_the_named_message_or_replay,
    ordered,
    keyed,
    pool,
    leased_queue,
    transactional,
    packed_batch
);
in_modes!(
    oversized_message_is_named_and_can_be_skipped,
    dead_letters::oversized_message_is_named_and_can_be_skipped,
    ordered,
    keyed,
    pool,
    leased_queue,
    transactional,
    polling,
    batch_queue,
    packed_batch
);
in_modes!(
    oversized_payload_is_named_and_can_be_skipped,
    dead_letters::oversized_payload_is_named_and_can_be_skipped,
    ordered,
    keyed,
    pool,
    transactional
);
in_modes!(
    oversized_replay_stops_only_its_partition,
    dead_letters::oversized_replay_stops_only_its_partition,
    ordered,
    keyed,
    transactional
);
in_modes!(
    skip_request_ends_with_the_call_that_it_came_too_late_for,
    dead_letters::skip_request_ends_with_the_call_that_it_came_too_late_for,
    ordered,
    keyed,
    pool
);

// These rows wait for timers or need positions, so they run only in the modes whose code differs.
in_modes!(
    paused_consumer_is_unready_only_during_an_outage,
    health::paused_consumer_is_unready_only_during_an_outage,
    ordered,
    live,
    pool,
    leased_queue,
    transactional
);
in_modes!(
    slow_batch_is_live_until_a_call_hangs,
    health::slow_batch_is_live_until_a_call_hangs,
    transactional,
    leased_queue
);
in_modes!(
    waiting_message_is_live_until_a_call_hangs,
    health::waiting_message_is_live_until_a_call_hangs,
    ordered,
    keyed,
    transactional,
    polling
);
in_modes!(
    block_ends_with_another_result,
    health::block_ends_with_another_result,
    ordered,
    keyed,
    batch,
    transactional,
    pool,
    leased_queue
);
in_modes!(
    deferral_does_not_reset_the_time_of_a_block,
    health::deferral_does_not_reset_the_time_of_a_block,
    ordered,
    keyed
);
in_modes!(
    start_time_causes_no_gap_and_hides_no_trim,
    health::start_time_causes_no_gap_and_hides_no_trim,
    ordered,
    keyed,
    transactional,
    packed,
    pool
);
in_modes!(
    start_before_the_first_message_is_a_gap_only_after_a_trim,
    health::start_before_the_first_message_is_a_gap_only_after_a_trim,
    ordered,
    live,
    transactional,
    packed
);

/// The rows about trims, each in the modes that have their own code for it.
mod trim {
    use super::{in_modes, trimmed};

    macro_rules! rows {
        ($($row:ident: $($mode:ident),+;)+) => {$(
            in_modes!($row, trimmed::$row, $($mode),+);
        )+};
    }

    rows! {
        backlog_is_counted: ordered, pool;
        busy_lane_that_starts_at_a_time_gets_an_exact_count: ordered, transactional, packed;
        rewind_reports_a_recreation_only_if_there_was_one: ordered, keyed, packed;
        trim_after_a_long_rewind_is_reported: ordered, transactional, pool, leased_queue;
        start_before_the_oldest_message_is_no_warning: ordered, pool;
        trim_after_a_future_start_is_reported: ordered, transactional, packed_live, pool;
        gap_is_reported_after_the_member_was_removed: pool, leased_queue;
        restart_reports_only_lost_messages_of_an_emptied_partition: ordered, keyed, transactional, packed_transactional, pool;
        trim_of_skipped_messages_is_no_loss: ordered, keyed, transactional;
        trim_after_a_reset_is_reported_during_a_pause: ordered, keyed, transactional;
        reset_before_the_oldest_message_counts_only_later_trims: ordered, transactional, packed, pool;
        trim_during_a_call_is_reported_without_a_count: ordered, transactional;
        trim_during_a_call_is_counted_after_a_read_to_the_end: ordered, transactional;
        trim_that_a_short_job_has_passed_is_reported_once: ordered, transactional;
    }
}

/// The rows about lag and gaps, on a topic that was trimmed before.
mod trimmed_topic {
    use super::{Mode, delivery, health, in_modes, outages, progress, trimmed};

    macro_rules! rows {
        ($($module:ident::$row:ident: $($mode:ident),+;)+) => {$(
            in_modes!($row, |mode| $module::$row(Mode { is_trimmed: true, ..mode }), $($mode),+);
        )+};
    }

    rows! {
        trimmed::backlog_is_counted: ordered, transactional, packed, pool, leased_queue;
        trimmed::busy_lane_that_starts_at_a_time_gets_an_exact_count: ordered;
        trimmed::trim_after_a_future_start_is_reported: ordered;
        outages::lag_is_sampled_when_xinfo_exceeds_the_output_limit: ordered, pool;
        delivery::trimmed_messages_are_reported_as_a_gap: ordered, keyed, transactional, packed, pool, leased_queue;
        health::gap_outlasts_a_move_of_its_partition: ordered, leased_queue;
        health::start_time_causes_no_gap_and_hides_no_trim: ordered, pool;
        progress::messages_trimmed_after_a_reset_are_counted_as_lost: ordered, pool;
    }
}

/// The rows about losses, counts and lag, beside a publisher that continues until their assertions have passed.
///
/// A row runs near the end of the stream and far from it. The modes before the bar are in the default tests.
#[cfg_attr(not(feature = "slow-tests"), allow(unused_imports))]
mod traffic {
    use super::{busy, delivery, health, outages, progress, trimmed};
    use crate::support::{FAR, NEAR, mode};

    macro_rules! rows {
        ($($module:ident::$row:ident: $($mode:ident),* | $($extra:ident),+;)+) => {$(
            mod $row {
                use super::*;

                $(rows!(@cells $module::$row $mode);)*
                #[cfg(feature = "slow-tests")]
                mod extra {
                    use super::*;

                    $(rows!(@cells $module::$row $extra);)+
                }
            }
        )+};
        (@cells $module:ident::$row:ident $mode:ident) => {
            mod $mode {
                use super::*;

                #[test]
                fn near() {
                    $module::$row(mode!($mode).behind(NEAR));
                }

                #[test]
                fn far() {
                    $module::$row(mode!($mode).behind(FAR));
                }
            }
        };
    }

    rows! {
        busy::trim_between_checks_is_counted_once: ordered | keyed, transactional, polling, batch, packed, live;
        busy::deleted_message_is_counted_once: | ordered, keyed;
        busy::recreated_stream_is_reported_once: | ordered, transactional;
        busy::burst_that_drops_the_oldest_messages_is_counted: | ordered;
        busy::lost_messages_leave_the_backlog: | ordered;
        busy::lane_that_starts_at_a_time_gets_a_count_before_it_catches_up: ordered | keyed, transactional;
        busy::retention_pauses_and_handovers_are_no_gap: ordered | keyed, transactional, packed, pool;
        busy::resets_are_no_gap: | ordered, keyed, transactional, packed;
        busy::clean_failover_is_no_gap: | ordered, transactional;
        delivery::trimmed_messages_are_reported_as_a_gap: | ordered, keyed, transactional, polling, packed, pool, leased_queue;
        delivery::message_that_is_trimmed_during_its_call_is_still_retried: | ordered, pool;
        health::gap_outlasts_a_move_of_its_partition: | ordered, leased_queue;
        health::start_time_causes_no_gap_and_hides_no_trim: | ordered, pool;
        health::start_before_the_first_message_is_a_gap_only_after_a_trim: | ordered, live;
        outages::lag_is_sampled_when_xinfo_exceeds_the_output_limit: | ordered, pool;
        progress::messages_trimmed_after_a_reset_are_counted_as_lost: | ordered, pool;
        trimmed::backlog_is_counted: | ordered, pool;
        trimmed::rewind_reports_a_recreation_only_if_there_was_one: | ordered;
        trimmed::trim_after_a_long_rewind_is_reported: | ordered, pool;
        trimmed::start_before_the_oldest_message_is_no_warning: | ordered, pool;
        trimmed::trim_after_a_future_start_is_reported: | ordered, pool;
        trimmed::gap_is_reported_after_the_member_was_removed: | pool;
        trimmed::restart_reports_only_lost_messages_of_an_emptied_partition: | ordered, pool;
        trimmed::trim_of_skipped_messages_is_no_loss: | ordered;
        trimmed::trim_after_a_reset_is_reported_during_a_pause: | ordered;
        trimmed::reset_before_the_oldest_message_counts_only_later_trims: | ordered, pool;
        trimmed::trim_during_a_call_is_reported_without_a_count: | ordered;
        trimmed::trim_during_a_call_is_counted_after_a_read_to_the_end: | ordered, transactional;
    }
}

/// The rows about short runs that take seconds, each in the modes that have their own code for it.
mod short_run {
    use super::{in_modes, short_runs};

    macro_rules! rows {
        ($($row:ident: $($mode:ident),+;)+) => {$(
            in_modes!($row, short_runs::$row, $($mode),+);
        )+};
    }

    rows! {
        drain_waits_for_a_later_call_until_a_stop: ordered, keyed, transactional, pool, pool_timed, leased_queue;
        stop_ends_a_drain_whose_backlog_call_hangs: ordered, keyed, pool, leased_queue;
        drain_ends_although_later_jobs_keep_failing: work_queue, pool, leased_queue;
        drain_reads_the_later_job_that_a_retry_needs: pool, leased_queue;
        drain_survives_an_outage_until_a_stop: ordered, pool, leased_queue;
        drain_does_not_download_processed_messages: ordered, packed, pool, leased_queue;
        members_of_earlier_runs_are_removed: pool, leased_queue;
        stop_deletes_expired_messages_that_all_have_processed: ordered, transactional, polling, pool, leased_queue;
        stop_deletes_acknowledged_jobs: pool, leased_queue;
    }
}

/// The rows about loads and `keep_latest`. Only a live reader has a load.
mod load {
    use super::{in_modes, loads};

    macro_rules! rows {
        ($($row:ident;)+) => {$(
            in_modes!($row, loads::$row, live, double);
        )+};
    }

    rows! {
        load_has_the_messages_of_its_start_unless_they_were_trimmed;
        later_messages_follow_the_latest_ones_once;
        load_does_not_end_with_an_unprocessed_message;
        only_a_failure_in_the_load_makes_a_history_incomplete;
        table_is_incomplete_while_the_latest_message_of_a_key_has_failed;
        table_is_not_loaded_while_a_message_holds_its_partition;
        table_is_current_only_up_to_an_unprocessed_message;
        misuse_of_keep_latest_is_refused;
    }
}

/// The rows about requests. Batch handlers, polling and live readers cannot reply.
mod request {
    use super::{in_modes, requests};

    macro_rules! rows {
        ($($row:ident;)+) => {$(
            in_modes!($row, requests::$row, ordered, keyed, transactional, packed, work_queue, pool, leased_queue);
        )+};
    }

    rows! {
        caller_receives_its_reply_or_rejection;
        caller_receives_a_failure_and_the_next_request_runs;
        expired_request_is_committed_without_a_call;
    }
}

/// The rows that depend on the call, for a pool that runs each call on another thread because of `handler_timeout`.
mod call_threads {
    use super::{batches, delivery, in_modes, lifecycle, policies, unfinished};

    macro_rules! rows {
        ($($module:ident::$row:ident;)+) => {$(
            in_modes!($row, $module::$row, pool_timed);
        )+};
    }

    rows! {
        delivery::external_payload_reaches_every_attempt_and_the_dead_letter;
        policies::panic_affects_only_its_message;
        batches::only_the_bad_messages_of_a_batch_are_dead_lettered;
        batches::done_all_marks_nothing_after_a_stop;
        lifecycle::error_of_a_cancelled_call_is_not_a_failure;
        lifecycle::handler_can_stop_its_own_consumer;
        unfinished::ok_after_a_cancellation_leaves_the_message_unprocessed;
        unfinished::ignored_error_of_a_batch_loses_no_message;
    }
}

/// Asserts that a file in `src` contains `quote`. Line breaks and comment markers are ignored.
fn assert_documented(page: &str, quote: &str) {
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
