//! Lag and lost messages on topics that are trimmed.

use std::{
    thread,
    time::{Instant, SystemTime},
};

use streamlane::{
    admin::reset::ResetTo,
    config::{AckDelete, StartFrom},
    consumer::{ConsumerBuilder, GapCause, LaneState},
    testing::Relay,
    *,
};

use super::{Case, Instance, health::cut_off};
use crate::support::*;

/// The cause and the size of each gap.
pub type Gaps = Seen<(GapCause, Option<u64>)>;

pub fn start(
    case: &Case,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> (Instance, Gaps) {
    let gaps = Gaps::default();
    let record = gaps.clone();
    let instance =
        case.start(|b| configure(b).on_gap(move |gap| record.push((gap.cause, gap.lost))));
    (instance, gaps)
}

fn with_fast_sampling(mode: Mode) -> Case {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SAMPLE_INTERVAL);
    case
}

fn trim_to(case: &Case, entries: u64) {
    let key = case.stream_key(0);
    case.redis(&format!("XTRIM {key} MAXLEN {entries}"));
}

pub fn pause(case: &Case, instance: &Instance) {
    instance.with(Consumer::pause);
    instance.wait_for_all(LaneState::Paused);
    wait_until("the reads to end", || {
        blocked_lanes(&case.server).is_empty()
    });
}

/// Returns the number of messages in the topic.
fn stored_length(case: &Case) -> u64 {
    let description = case.streams.admin().describe(&case.topic).unwrap();
    description.unwrap().entries()
}

pub fn backlog_is_counted(mode: Mode) {
    let case = with_fast_sampling(mode);
    case.publish(0, &["a"; 5]);
    case.publish(0, &["block"; 60]);
    let _traffic = case.start_traffic();

    // The second instance has never seen the consumer at either end of the stream.
    let first = case.start(|b| b.batch_size(1));
    case.processed.wait_for(5);
    drop(first);
    let instance = case.start(|b| b.batch_size(1));

    // Traffic adds to the lag after the sample, but not to the messages before the position.
    let admin_lag = || {
        let progress = case.streams.admin().progress(&case.topic, "c").unwrap();
        progress.partitions[0].lag
    };
    wait_until("the count of the admin", || {
        let length = stored_length(&case);
        let lag = admin_lag();
        let lengths = length..=stored_length(&case);
        let lane = partition_status(&instance.streams, &case.topic, 0).unwrap();
        let read = lane
            .stream_length
            .zip(lane.lag_entries)
            .map(|(length, lag)| length - lag);
        lane.lag_entries > Some(0)
            && read
                .zip(lag)
                .is_some_and(|(read, lag)| lengths.contains(&(read + lag)))
            && lane.unread == lane.lag_entries.filter(|_| mode.is_queue())
    });
}

/// Each call publishes the next message, so no check finds the lane at the end of the stream.
pub fn busy_lane_that_starts_at_a_time_gets_an_exact_count(mode: Mode) {
    let case = with_fast_sampling(mode);
    case.publish(0, &["old"; 3]);
    thread::sleep(SOON);
    let time = SystemTime::now();
    thread::sleep(SOON);
    case.publish(0, &["a"]);

    let is_quiet = Switch::default();
    let publisher = case.streams.publisher(&case.topic).unwrap();
    let handler = {
        let is_quiet = is_quiet.clone();
        let gate = case.gate.clone();
        move |m: &Message<'_>| {
            if is_quiet.is_on() {
                return gate.enter(m);
            }
            // A transactional handler cannot use a publisher on its own thread.
            let publish = || publisher.send_batch(&["filtered", "a"].map(|t| Record::new(t, t)));
            for ack in thread::scope(|s| s.spawn(publish).join().unwrap()) {
                ack?;
            }
            thread::sleep(ms(1));
            Ok(())
        }
    };
    let configure = |b: ConsumerBuilder| b.filter(["a"]).start_from(StartFrom::Timestamp(time));
    let instance = case.start_as("a", configure, handler).unwrap();

    let meta = positions_key(&case.topic) + ":meta";
    let stored_ordinal = || case.redis(&format!("HGET {meta} 0:ordinal")).text();
    wait_until("a count", || stored_ordinal().contains(' '));

    // The held message also counts as lag.
    is_quiet.turn_on();
    case.gate.wait_for(0);
    let last = case.publish(0, &["a"; 7])[6];
    let lag = fresh_sample(&instance.streams, &case.topic, 0).lag_entries;
    assert!(matches!(lag, Some(8 | 9)), "{lag:?}");

    case.gate.open();
    instance.finish();
    let total = stored_length(&case) + if mode.is_trimmed { 7 } else { 0 };
    assert_eq!(stored_ordinal(), format!("{last} {total}"));
    assert_eq!(case.unexpected_warnings(), [""; 0]);
}

pub fn rewind_reports_a_recreation_only_if_there_was_one(mode: Mode) {
    // Columns: the delay of the start time, and the reads of the new stream. Only `a` passes the filter.
    let inputs: [(_, &[&[&str]]); 4] = [
        (None, &[&["a"]]),
        (None, &[&["b"], &["a"]]),
        (None, &[&["b", "a"]]),
        (Some(SECOND), &[&["a"]]),
    ];
    for (delay, reads) in inputs {
        let case = Case::new(mode, 1);
        let key = case.stream_key(0);
        let time = delay.map(|delay| SystemTime::now() + delay);
        let from = time.map_or(StartFrom::Beginning, StartFrom::Timestamp);
        let instance = case.start(|b| b.filter(["a"]).start_from(from));
        instance.wait_for_all(LaneState::Running);

        if let Some(time) = time {
            case.publish(0, &["early"]);
            wait_until("the start", || SystemTime::now() > time + SOON);
        }
        for types in reads {
            pause(&case, &instance);
            case.publish(0, types);
            instance.with(Consumer::resume);
            instance.wait_until_committed();
        }

        let meta = positions_key(&case.topic) + ":meta";
        wait_until("the first ID to be stored", || {
            let info = case.redis(&format!("HGET {meta} 0:stream")).text();
            !info.is_empty() && !info.starts_with("0-0 ")
        });
        instance.finish();
        drop(instance);

        for is_recreated in [false, true] {
            let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::Start);
            reset.repeat().apply().unwrap();
            if is_recreated {
                case.redis(&format!("DEL {key}"));
                case.publish(0, &["a"; 5]);
            }

            let _traffic = case.start_traffic();
            let (instance, gaps) = start(&case, |b| b.filter(["a"]));
            instance.finish();
            let expected = Vec::from_iter(is_recreated.then_some((GapCause::Recreated, None)));
            assert_eq!(gaps.all(), expected, "{delay:?} {reads:?}");
        }
    }
}

#[test]
fn samples_of_an_idle_queue_read_no_ordinal() {
    let case = with_fast_sampling(Mode::WORK_QUEUE);
    let instance = case.start(|b| b.block_timeout(NEVER));
    let wait_for_sample_without_hget = || {
        wait_until("a sample without HGET", || {
            let monitor = Monitor::of(&case.server);
            fresh_sample(&instance.streams, &case.topic, 0);
            let reads = monitor.commands(&case.server, &["HGET"]);
            let count = |field| reads.iter().filter(|r| r[2].ends_with(field)).count();

            // A checkpoint reads the ordinal twice.
            count(":ordinal") == 2 * count(":group")
        });
    };

    wait_until_idle(&instance.streams);
    wait_for_sample_without_hget();
    pause(&case, &instance);
    wait_for_sample_without_hget();
}

/// Returns a stopped consumer that was rewound over all but the first of `length` messages.
fn rewound(mode: Mode, length: u64, count_limit: u64) -> Case {
    let case = Case::new(mode, 1);
    add_many(&case.server, &case.stream_key(0), 0..length);
    let instance = case.start(|b| b.start_from(StartFrom::Now));
    instance.wait_for_all(LaneState::Running);
    instance.finish();

    let to = ResetTo::Id(StreamId::new(PAST_MS, 0));
    let reset = case.streams.admin().reset(&case.topic, "c", to);
    reset.repeat().count_limit(count_limit).apply().unwrap();
    case
}

pub fn trim_after_a_long_rewind_is_reported(mode: Mode) {
    // Columns: the length, the count limit, the gap and its log line.
    for (length, limit, gap, line) in [
        (
            10_002,
            0,
            (GapCause::Removed, Some(9998)),
            ["ERROR", "event=gap_detected"],
        ),
        (
            20,
            5,
            (GapCause::Uncounted, None),
            ["WARN", "event=gap_possible"],
        ),
    ] {
        let case = rewound(mode, length, limit);
        trim_to(&case, 3);
        let _traffic = case.start_traffic();

        let (instance, gaps) = start(&case, |b| b);
        instance.finish();
        assert_eq!(gaps.all(), [gap]);
        assert_eq!(case.processed.len(), 3);
        case.only_line(&line);
    }
}

#[test]
fn queue_without_a_count_reports_no_gap_for_the_jobs_that_it_deletes() {
    for ack_delete in [AckDelete::Immediate, AckDelete::AllGroups] {
        let case = rewound(Mode::WORK_QUEUE, 20, 5);
        trim_to(&case, 19);

        let (instance, gaps) = start(&case, |b| b.ack_delete(ack_delete));
        instance.finish();
        assert_eq!((case.processed.len(), gaps.len()), (19, 0));
    }
}

pub fn start_before_the_oldest_message_is_no_warning(mode: Mode) {
    let hour_ago = StartFrom::Timestamp(SystemTime::now() - HOUR);
    for from in [StartFrom::Beginning, hour_ago] {
        let case = Case::new(mode, 1);
        case.publish(0, &["trimmed", "a"]);
        trim_to(&case, 1);
        let _traffic = case.start_traffic();
        case.start(|b| b.start_from(from)).finish();

        for to in [ResetTo::Start, ResetTo::Date(SystemTime::now() - HOUR)] {
            let reset = case.streams.admin().reset(&case.topic, "c", to);
            let reset = if mode.is_queue() {
                reset.keep_pending()
            } else {
                reset
            };
            reset.repeat().apply().unwrap();
            case.start(|b| b).finish();
        }
        assert_eq!(case.logged(&["event=gap_"]), [""; 0]);
    }
}

pub fn trim_after_a_future_start_is_reported(mode: Mode) {
    let case = Case::new(mode, 1);
    let time = SystemTime::now() + SECOND;
    let (instance, gaps) = start(&case, |b| b.start_from(StartFrom::Timestamp(time)));
    instance.wait_for_all(LaneState::Running);
    pause(&case, &instance);

    wait_until("the start", || SystemTime::now() > time + SOON);
    case.publish(0, &["trimmed"; 3]);
    case.publish(0, &["a"]);
    trim_to(&case, 1);

    // A new connection starts with a gap check.
    case.redis("CLIENT KILL TYPE normal");
    let _traffic = case.start_traffic();
    instance.with(Consumer::resume);
    gaps.wait_for(1);
    case.only_line(&["event=gap_"]);
}

pub fn gap_is_reported_after_the_member_was_removed(mode: Mode) {
    let case = Case::new(mode, 1);
    let (instance, gaps) = start(&case, |b| b);
    instance.wait_for_all(LaneState::Running);

    for (round, lost) in [(1, 5), (2, 3), (3, 9)] {
        pause(&case, &instance);
        case.publish(0, &vec!["a"; lost + 1]);
        trim_to(&case, 1);
        let traffic = case.start_traffic();
        wait_until("the gap", || instance.total(|p| p.gaps) == round as u64);

        instance.with(Consumer::resume);
        assert_eq!(gaps.wait_for(round)[round - 1].1, Some(lost as u64));
        drop(traffic);
        instance.wait_until_committed();

        // Another member deletes this counter after `lease_ttl` without a heartbeat.
        let meta = positions_key(&case.topic) + ":meta";
        let fields = case.redis(&format!("HKEYS {meta}"));
        let counter = fields.items().iter().find(|f| f.text().contains("missed"));
        case.redis(&format!("HDEL {meta} {}", counter.unwrap().text()));
    }
}

pub fn restart_reports_only_lost_messages_of_an_emptied_partition(mode: Mode) {
    for lost in [0, 5] {
        let mut case = Case::new(mode, 1);
        let relay = Relay::to(&case.server).unwrap();
        case.settings = case.settings.clone().url(relay.url());
        case.publish(0, &["old"; 3]);
        let (instance, gaps) = start(&case, |b| b);
        instance.wait_until_committed();
        trim_to(&case, 0);
        case.redis("SAVE");

        case.publish(0, &vec!["lost"; lost]);
        instance.wait_until_committed();
        cut_off(&relay);
        case.server.kill();
        case.server.restart().unwrap();

        // A newer message makes the lost ones look trimmed.
        case.publish(0, &["new"]);
        let _traffic = case.start_traffic();
        relay.refuse_new(false).unwrap();
        case.processed.wait_for(3 + lost + 1);

        let expected = Vec::from_iter((lost > 0).then_some((GapCause::Failover, None)));
        assert_eq!(gaps.all(), expected);
        let lines = case.logged(&["event=tail_lost", "consumer=c"]);
        assert_eq!(lines.len(), expected.len());
    }
}

pub fn trim_of_skipped_messages_is_no_loss(mode: Mode) {
    let case = with_fast_sampling(mode);
    case.publish(0, &["a"]);
    let (instance, gaps) = start(&case, |b| b);
    instance.wait_until_committed();
    pause(&case, &instance);

    case.publish(0, &["skipped"; 15]);
    let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::End);
    reset.force().discard().apply().unwrap();
    wait_for_log(&[&case.topic, "event=position_reset"]);
    trim_to(&case, 0);

    let traffic = case.start_traffic();
    assert_eq!(fresh_sample(&instance.streams, &case.topic, 0).missing, 0);
    assert_eq!(case.logged(&["event=unread_trimmed"]), [""; 0]);
    drop(traffic);

    // Later messages still count.
    case.publish(0, &["lost"]);
    trim_to(&case, 0);
    let lost = 1 + case.pace.published();
    let _traffic = case.start_traffic();
    instance.with(Consumer::resume);
    assert_eq!(gaps.wait_for(1), [(GapCause::Removed, Some(lost))]);
}

pub fn trim_after_a_reset_is_reported_during_a_pause(mode: Mode) {
    // Columns: the target among five messages of which three are processed, `repeat`, and the unread messages.
    for (target, repeats, unread) in [(4, false, 0), (0, true, 4), (0, false, 2)] {
        let case = with_fast_sampling(mode);
        let mut ids: Vec<_> = (0..3).map(|_| case.publish(0, &["a"])[0]).collect();
        let (instance, gaps) = start(&case, |b| b);
        instance.wait_until_committed();
        pause(&case, &instance);
        ids.extend(case.publish(0, &["b"; 2]));

        // With an outdated stored position, a forward reset can have a target that the lane has passed.
        case.redis(&format!("HSET {} 0 {}", positions_key(&case.topic), ids[0]));
        let to = ResetTo::Id(ids[target]);
        let reset = case.streams.admin().reset(&case.topic, "c", to);
        let reset = if repeats { reset.repeat() } else { reset };
        reset.force().discard().apply().unwrap();
        wait_for_log(&[&case.topic, "event=position_reset"]);

        case.publish(0, &["lost"; 10]);
        trim_to(&case, 0);
        let _traffic = case.start_traffic();
        let sample = fresh_sample(&instance.streams, &case.topic, 0);
        assert_eq!(sample.missing, unread + 10, "{target} {repeats}");
        wait_for_log(&[&case.topic, "event=unread_trimmed"]);

        instance.with(Consumer::resume);
        assert_eq!(gaps.wait_for(1), [(GapCause::Removed, Some(unread + 10))]);
    }
}

pub fn reset_before_the_oldest_message_counts_only_later_trims(mode: Mode) {
    for to in [ResetTo::Start, ResetTo::Date(SystemTime::now() - HOUR)] {
        // Columns: the length at the reset, and at the next start.
        for (before, after) in [(4, 1), (3, 1), (3, 3), (0, 0)] {
            let case = Case::new(mode, 1);
            for _ in 0..4 {
                case.publish(0, &["a"]);
            }
            case.start(|b| b).finish();

            trim_to(&case, before);
            let reset = case.streams.admin().reset(&case.topic, "c", to);
            reset.repeat().apply().unwrap();
            trim_to(&case, after);

            case.publish(0, &["new"]);
            let _traffic = case.start_traffic();
            let (instance, gaps) = start(&case, |b| b);
            instance.finish();
            let gap = (after < before).then_some((GapCause::Removed, Some(before - after)));
            assert_eq!(gaps.all(), gap.as_slice(), "{to:?} {before} {after}");
            assert_eq!(case.logged(&["event=gap_"]).len(), gaps.len());
        }
    }
}

#[test]
fn rewind_hides_no_earlier_trim_of_unread_messages() {
    for to in [ResetTo::Start, ResetTo::Date(SystemTime::now() - HOUR)] {
        let case = Case::new(Mode::ORDERED, 1);
        case.publish(0, &["a"]);
        case.start(|b| b).finish();
        case.publish(0, &["lost", "lost", "b"]);
        trim_to(&case, 1);

        let reset = case.streams.admin().reset(&case.topic, "c", to);
        reset.repeat().apply().unwrap();
        let (instance, gaps) = start(&case, |b| b);
        instance.finish();
        assert_eq!(gaps.all(), [(GapCause::Removed, Some(2))]);
    }
}

#[test]
fn consumer_that_a_reset_creates_reports_earlier_trims_once() {
    let case = Case::new(Mode::ORDERED, 1);
    case.publish(0, &["trimmed", "a"]);
    trim_to(&case, 1);
    let reset = case.streams.admin().reset(&case.topic, "c", ResetTo::Start);
    reset.create().apply().unwrap();

    case.start(|b| b).finish();
    case.only_line(&["event=trimmed_before_start"]);
}

/// Returns a start between an old message and those that are published next, where a consumer has no count.
pub fn uncounted_start(case: &Case) -> StartFrom {
    add_many(&case.server, &case.stream_key(0), 0..1);
    StartFrom::Timestamp(SystemTime::UNIX_EPOCH + ms(PAST_MS + 1))
}

pub fn trim_during_a_call_is_reported_without_a_count(mode: Mode) {
    let case = Case::new(mode, 1);
    let from = uncounted_start(&case);

    // A read that reached the end of the stream would give the lane a count.
    case.publish(0, &["hold", "trimmed"]);
    let (instance, gaps) = start(&case, |b| {
        b.start_from(from).batch_size(1).read_ahead(false)
    });
    case.gate.wait_for(0);

    case.publish(0, &["a"]);
    trim_to(&case, 1);
    let _traffic = case.start_traffic();
    thread::sleep(ms(200));
    case.gate.open();

    instance.finish();
    assert_eq!(gaps.all(), [(GapCause::Uncounted, None)]);
    case.only_line(&["WARN", "event=gap_possible"]);
}

pub fn trim_during_a_call_is_counted_after_a_read_to_the_end(mode: Mode) {
    let case = Case::new(mode, 1);
    let from = uncounted_start(&case);
    case.publish(0, &["hold"]);
    let (_instance, gaps) = start(&case, |b| b.start_from(from));
    case.gate.wait_for(0);

    case.publish(0, &["trimmed", "a"]);
    trim_to(&case, 1);
    let _traffic = case.start_traffic();
    case.gate.open();

    assert_eq!(gaps.wait_for(1), [(GapCause::Removed, Some(1))]);
}

/// The first run ends before its next check.
pub fn trim_that_a_short_job_has_passed_is_reported_once(mode: Mode) {
    for later in [&["a"][..], &[]] {
        let case = Case::new(mode, 1);
        let from = uncounted_start(&case);
        case.publish(0, &["hold"]);
        let (instance, gaps) = start(&case, |b| b.start_from(from));
        case.gate.wait_for(0);

        case.publish(0, &["trimmed", "a"]);
        trim_to(&case, 1);
        case.gate.open();
        instance.finish();
        drop(instance);

        let mut reported = gaps.all();
        for _ in 0..2 {
            case.publish(0, later);
            let (instance, gaps) = start(&case, |b| b);
            wait_until_idle(&instance.streams);
            instance.finish();

            reported.extend(gaps.all());
            assert_eq!(reported, [(GapCause::Removed, Some(1))], "{later:?}");
        }
    }
}

#[test]
fn gap_checks_without_a_count_are_limited() {
    for (permission, interval_ms) in [("+xinfo", 100), ("-xinfo", 2000)] {
        let case = Case::new(Mode::ORDERED, 1);
        let from = uncounted_start(&case);
        case.publish(0, &["a"; 200]);
        case.redis(&format!("ACL SETUSER default {permission}"));
        let handler = case.handler();
        let slow = move |m: &Message<'_>| {
            thread::sleep(ms(4));
            handler(m)
        };

        let monitor = Monitor::of(&case.server);
        let began = Instant::now();
        let instance = case.start_as("a", |b| b.start_from(from).batch_size(1), slow);
        let _instance = instance.unwrap();
        case.processed.wait_for(200);

        let checks = monitor.commands(&case.server, &["PTTL"]).len() as u128;
        let limit = 3 + began.elapsed().as_millis() / interval_ms;
        assert!((1..=limit).contains(&checks), "{permission}: {checks}");
        assert_eq!(case.logged(&["event=gap_possible"]), [""; 0]);
    }
}

/// A lane may have read a message, and not its external body. That must not become a dead letter without a body.
pub fn message_that_is_trimmed_after_its_read_is_delivered_or_lost(mode: Mode) {
    let case = Case::new(mode, 1);
    let padding = "x".repeat(1500);
    let bodies = ["hold", "a", "b", "c", "d", "e", "f", "g"].map(|b| format!("{b} - {padding}"));
    let record = |body| Record::new("T", body).key("k").partition(0);
    case.send_all(&bodies.each_ref().map(record));
    let last = case.publish(0, &["last"])[0];
    let instance = case.start(|b| {
        let b = b.batch_bytes(4096);
        if mode.has_pool { b.concurrency(1) } else { b }
    });
    case.gate.wait_for(0);

    // Retention deletes an external body after its entry.
    case.redis(&format!("XTRIM {} MINID {last}", case.stream_key(0)));
    for n in 0..bodies.len() {
        case.redis(&format!("DEL {}{n:032x}", case.payload_prefix(0)));
    }
    thread::sleep(ms(30)); // A queue checks for a gap at most every 10 ms.
    case.gate.open();

    wait_until("the last message", || case.attempts("last") == [1]);
    let accounted = || case.calls.len() as u64 + instance.total(|p| p.lost);
    let is_complete = testing::eventually(WAIT_TIMEOUT, || accounted() > bodies.len() as u64);
    assert!(
        is_complete,
        "{} {:?}",
        accounted(),
        case.unexpected_warnings()
    );
    instance.finish();
    assert_eq!(instance.total(|p| p.failures), 0);
    assert_eq!(case.dead_letters().len(), 0);
}
