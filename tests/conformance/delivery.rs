//! Which messages a handler receives, with which contents and in which order.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
};

use streamlane::{
    admin::{dead_letters::DeadLetterReason, reset::ResetTo},
    config::{OnError, StartFrom, TopicSettings},
    consumer::{ConsumerBuilder, GapCause, LaneState},
    health::Cause,
    testing::Disposition::*,
    *,
};

use super::{
    Case,
    case::{bodies, retrying, retrying_policies},
};
use crate::support::*;

/// Publishes the numbers below `count`, to each partition in turn.
fn publish_numbers(case: &Case, partitions: u32, count: u32) {
    let record = |n: u32| {
        Record::new("T", n.to_string())
            .key("k")
            .partition(n % partitions)
    };
    case.send_all(&(0..count).map(record).collect::<Vec<_>>());
}

pub fn every_message_is_delivered_once_and_committed(mode: Mode) {
    let case = Case::new(mode, 3);
    publish_numbers(&case, 3, 60);
    assert_eq!(case.expect(|b| b.batch_size(7), &[Processed; 60]), 0);
    assert_eq!(case.calls.len(), 60);
    assert_eq!(case.unexpected_warnings(), [""; 0]);
}

pub fn each_partition_is_delivered_in_order(mode: Mode) {
    let case = Case::new(mode, 3);
    publish_numbers(&case, 3, 30);
    case.publish(0, &["fail 2", "a"]);
    case.expect(
        |b| retrying(OnError::DeadLetter, 2)(b).batch_size(4),
        &[Processed; 32],
    );

    for partition in 0..3 {
        let calls = case
            .calls
            .all()
            .into_iter()
            .filter(|c| c.partition == partition);
        assert!(
            calls.map(|call| call.id).is_sorted(),
            "{:?}",
            case.calls.all()
        );
    }
}

pub fn message_has_the_published_contents_in_every_attempt(mode: Mode) {
    let case = Case::new(mode, 2);
    let seen = Seen::default();
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let record = Record::new("Order\0", b"\xff\r\n")
        .key("k")
        .header("a", "b:c")
        .correlation_id("d");
    let id = case.send(&record.traceparent(trace).max_retries(7).partition(1));
    let record = seen.clone();

    let handler = move |m: &Message<'_>| {
        let header = m.headers().get("a")?.unwrap();
        let trace = m.traceparent().unwrap();
        let origin = (m.topic(), m.consumer(), m.partition(), m.id());
        let limit = m.max_retries();
        let body = m.body().escape_ascii();
        let header = header.escape_ascii();
        let kind = m.message_type().as_bytes().escape_ascii();
        let key = m.key();
        let correlation = m.correlation_id();
        record.push(format!(
            "{origin:?} {kind} {body} {key} {header} {correlation} {trace} {limit:?}"
        ));
        Err(LedgerDown)?
    };

    let policy = retrying_policies(mode).last().unwrap();
    assert_eq!(case.consume(retrying(policy, 1), handler), 1);
    let origin = (&case.topic, "c", 1, id);
    let expected = format!(r"{origin:?} Order\x00 \xff\r\n k b:c d {trace} Some(7)");
    assert_eq!(seen.all(), [&*expected; 2]);
}

pub fn filter_delivers_exact_types_and_commits_the_rest(mode: Mode) {
    let yes = Processed;
    let no = Filtered;
    for (filter, expected) in [
        (&["A", "B", "", "A"][..], [yes, no, no, yes, no, yes, no]),
        (&["X"], [no; 7]),
        (&[" "], [yes; 7]),
    ] {
        let case = Case::new(mode, 1);
        case.publish(0, &["A", "AB", "a", "B", "", "A", "C"]);
        case.expect(|b| b.filter(filter.iter().copied()), &expected);
    }
}

pub fn failed_message_between_filtered_ones_is_retried(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["x", "fail 1", "x", "fail", "x"]);
        let configure = |b| retrying(policy, 1)(b).filter(["fail 1", "fail"]);
        case.expect(
            configure,
            &[Filtered, Processed, Filtered, DeadLettered, Filtered],
        );
    }

    let case = Case::new(mode, 1);
    case.publish(0, &["x", "stop"]);
    case.expect(|b| b.filter(["stop"]), &[Filtered, PartitionStopped]);
}

pub fn external_payload_reaches_every_attempt_and_the_dead_letter(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::with_topic(mode, claim_check_settings().claim_check_above(1024));
        let large = ["a 0", "fail 1", "fail 9", "b 0"]
            .map(|start| format!("{start} {}", json_document(1, 3000)));
        for body in &large {
            case.send(&Record::new("T", body).partition(0));
        }

        case.expect(
            retrying(policy, 1),
            &[Processed, Processed, DeadLettered, Processed],
        );
        assert_eq!(
            large.each_ref().map(|body| case.attempts(body).len()),
            [1, 2, 2, 1]
        );
        assert!(
            case.dead_letters()
                .iter()
                .all(|l| l.body() == Some(large[2].as_bytes()))
        );
    }
}

pub fn missing_payload_fails_without_a_call_or_retry(mode: Mode) {
    for policy in retrying_policies(mode).chain([OnError::Discard]) {
        let case = Case::with_topic(mode, claim_check_settings());
        let reference = format!("{} 2000", "a".repeat(32));
        case.append(0, "b first t T");
        case.append_fields(0, &["b", "", "t", "T", "x", &reference]);
        case.append(0, "b last t T");

        let end = if policy == OnError::Discard {
            Skipped
        } else {
            DeadLettered
        };
        assert_eq!(
            case.expect(|b| b.on_error(policy), &[Processed, end, Processed]),
            1
        );
        assert_eq!(bodies(&case.calls.all()), ["first", "last"]);

        // The test consumer stores no dead letter, so it logs the failure only at debug level.
        let level = if mode.is_double { "" } else { "ERROR" };
        case.only_line(&[level, "2000 bytes", "claim_check_ttl"]);
        for letter in case.dead_letters() {
            assert_eq!(
                (letter.reason, letter.body()),
                (Some(DeadLetterReason::PayloadMissing), None)
            );
        }
    }
}

fn existing_stream() -> TopicSettings {
    let topic = TopicSettings::default().stream_keys(["cdc"]);
    topic.body_field("value").key_field("key").type_field("op")
}

pub fn fields_of_an_existing_stream_are_mapped(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::with_topic(mode, existing_stream());
        // The standard field names have no special meaning.
        case.append(0, "key 1 op insert value a b fail t delete");
        case.append(0, "key 2 op delete value b t insert");
        case.append(0, "key 3 op insert value fail");

        let configure = |b| retrying(policy, 1)(b).filter(["insert"]);
        case.expect(configure, &[Processed, Filtered, DeadLettered]);
        let calls = case
            .calls
            .all()
            .into_iter()
            .map(|c| format!("{} {}", c.key, c.body));
        assert_eq!(sorted(calls.collect()), ["1 a", "3 fail", "3 fail"]);
    }
}

pub fn entry_without_the_body_field_is_not_skipped(mode: Mode) {
    let mut case = Case::with_topic(mode, existing_stream());
    case.append(0, "key 1 op insert Value a");
    let best_effort = |b: ConsumerBuilder| b.on_error(OnError::Discard);
    if mode.is_double {
        case.expect(best_effort, &[Blocked]);
    } else {
        let lane = case.start(best_effort).wait_for_state(LaneState::Blocked);
        assert!(
            lane.reason.contains("correct body_field"),
            "{}",
            lane.reason
        );
        let corrected = existing_stream().body_field("Value");
        case.settings = case.settings.clone().with_topic(&case.topic, corrected);
        assert_eq!(bodies(&case.restart()), ["a"]);
    }
    assert_eq!(case.calls.len(), 0);
}

pub fn instances_share_the_messages_without_duplicates(mode: Mode) {
    let case = Case::new(mode, 4);
    let instances = ["a", "b"].map(|pod| {
        case.start_as(pod, |b| b.lease_renew(SHORT), case.handler())
            .unwrap()
    });
    for instance in &instances {
        wait_until("the rebalance", || {
            let owned = instance.streams.ownership()[0].owned.len();
            owned
                == if mode.delivery == config::Delivery::WorkQueue {
                    4
                } else {
                    2
                }
        });
    }

    publish_numbers(&case, 4, 100);
    case.processed.wait_for(100);
    for instance in &instances {
        let _ = instance.stop();
    }
    assert_eq!(bodies(&case.calls.all()), sorted(numbers(0..100)));
    assert_eq!(case.restart().len(), 0);
}

pub fn other_instance_takes_over_from_a_stopped_one(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["hold"]);
    let [owner, standby] = leases::owner_and_standby(&case.topic);
    let first = case.start_as(owner, |b| b, case.handler()).unwrap();
    case.gate.wait_for(0);
    let _second = case
        .start_as(standby, |b| b.lease_renew(SHORT), |_| Ok(()))
        .unwrap();
    let _ = first.stop();
    let call = case.processed.wait_for(1).remove(0);
    assert_eq!((&*call.pod, &*call.body), (standby, "hold"));
}

pub fn recorded_partition_count_wins_at_start_and_after_growth(mode: Mode) {
    for configured in [1, 8] {
        let mut case = Case::new(mode, 2);
        let topic = case.settings.topic(&case.topic).partitions(configured);
        case.settings = case
            .settings
            .clone()
            .with_topic(&case.topic, topic)
            .topic_refresh(SHORT);
        let _instance = case.start(|b| b);

        // `publish` checks the partition against these settings.
        let topic = case.settings.topic(&case.topic).partitions(3);
        case.settings = case.settings.clone().with_topic(&case.topic, topic);
        case.publish(1, &["before"]);
        case.processed.wait_for(1);

        let grow = case.streams.admin().grow(&case.topic, 3).force();
        assert_eq!(grow.apply().unwrap(), 2);
        case.publish(2, &["after"]);
        assert_eq!(case.processed.wait_for(2)[1].partition, 2);
        case.only_line(&[
            "event=partitions_setting_ignored",
            &format!("configured={configured}"),
        ]);
    }
}

pub fn slow_instance_leaves_jobs_to_others(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["hold"; 40]);
    let calls = if mode.has_pool { WORKERS as usize } else { 1 };
    let _slow = case.start(|b| b);
    case.gate.wait_for(calls - 1);
    let _fast = case.start_as("b", |b| b, |_| Ok(())).unwrap();
    case.processed.wait_for(40 - calls);
}

pub fn max_in_flight_limits_calls_and_starves_no_partition(mode: Mode) {
    let case = Case::new(mode, 12);
    publish_numbers(&case, 12, 36);
    let running = AtomicU32::new(0);
    let peak = Arc::new(AtomicU32::new(0));
    let highest = Arc::clone(&peak);

    let handler = move |_: &Message<'_>| {
        highest.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
        thread::sleep(ms(5));
        running.fetch_sub(1, SeqCst);
        Ok(())
    };

    let limit = if mode.has_pool {
        ConsumerBuilder::concurrency
    } else {
        ConsumerBuilder::max_in_flight
    };
    case.consume(|b| limit(b, 2), handler);
    assert_eq!(case.processed.len(), 36);
    let has_one_thread = mode.is_polled || mode.is_double || mode.is_retry && !mode.has_pool;
    assert_eq!(peak.load(SeqCst), if has_one_thread { 1 } else { 2 });
}

pub fn backlog_does_not_keep_the_only_call_from_other_partitions(mode: Mode) {
    let case = Case::new(mode, 4);
    case.publish(0, &["backlog"; 100]);

    let configure = |b: ConsumerBuilder| {
        let takes_batches = mode.has_batch_handler || mode.is_polled;
        let b = if takes_batches { b.batch_size(1) } else { b };
        if mode.has_pool {
            b.concurrency(1)
        } else {
            b.max_in_flight(1)
        }
    };
    let handler = |_: &Message<'_>| {
        thread::sleep(ms(200));
        Ok(())
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    instance.wait_for_all(LaneState::Running);
    case.calls.wait_for(1);

    for partition in 1..4 {
        case.publish(partition, &["other"]);
    }

    let count = |body| case.calls.all().iter().filter(|c| c.body == body).count();
    let before = count("backlog");
    wait_until("the other partitions", || {
        assert!(count("backlog") <= before + 10);
        count("other") == 3
    });
}

pub fn start_from_now_skips_only_before_the_first_start(mode: Mode) {
    let case = Case::new(mode, 1);
    case.append_bodies(0, &["old"]);
    let _ = case.start(|b| b.start_from(StartFrom::Now)).stop();
    case.publish(0, &["new"]);
    case.start(|b| b.start_from(StartFrom::Now)).finish();
    assert_eq!(bodies(&case.calls.all()), ["new"]);
}

pub fn running_consumer_follows_a_reset(mode: Mode) {
    let case = Case::new(mode, 1);
    let reset = |to| {
        let reset = case
            .streams
            .admin()
            .reset(&case.topic, "c", to)
            .discard()
            .repeat()
            .force();
        let reset = if mode.is_queue() {
            reset.keep_pending()
        } else {
            reset
        };
        reset.apply().unwrap();
    };

    let ids = case.publish(0, &["a", "b", "c"]);
    let instance = case.start(|b| b);
    instance.wait_until_committed();

    reset(ResetTo::Id(ids[0]));
    case.processed.wait_for(5);
    instance.finish();
    assert_eq!(bodies(&case.calls.all()), ["a", "b", "b", "c", "c"]);

    case.publish(0, &["d"]);
    reset(ResetTo::End);
    assert_eq!(case.restart().len(), 0);
}

pub fn reset_during_a_call_is_not_undone_by_its_commit(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a"]);
    let instance = case.start(|b| b);
    instance.wait_until_committed();

    case.publish(0, &["hold"]);
    case.gate.wait_for(0);
    let reset = case
        .streams
        .admin()
        .reset(&case.topic, "c", ResetTo::Start)
        .repeat()
        .force();
    let reset = if mode.is_queue() {
        reset.keep_pending()
    } else {
        reset
    };
    reset.apply().unwrap();
    case.gate.open();

    wait_until("both messages again", || {
        case.attempts("a").len() >= 2 && case.attempts("hold").len() >= 2
    });
    instance.finish();
}

pub fn trimmed_messages_are_reported_as_a_gap(mode: Mode) {
    let case = Case::new(mode, 1);
    let gaps = Seen::default();
    case.publish(0, &["a"]);
    case.start(|b| b).finish();
    case.publish(0, &["b", "c", "d"]);

    let first = case.publish(0, &["e", "f"])[0];
    case.redis(&format!("XTRIM {} MINID {first}", case.stream_key(0)));

    let traffic = case.start_traffic();
    let record = gaps.clone();
    let instance = case.start(|b| {
        b.on_gap(move |gap| {
            record.push((gap.partition, gap.lost, gap.cause));
            panic!("the hook failed");
        })
    });
    gaps.wait_for(1);
    instance.wait_for_cause(Cause::Lost);
    case.wait_until_backlog_is_committed();

    drop(traffic);
    instance.finish();
    assert_eq!(gaps.all(), [(0.into(), Some(3), GapCause::Removed)]);
    assert_eq!(
        (instance.total(|p| p.gaps), instance.total(|p| p.lost)),
        (1, 3)
    );
    assert_eq!(bodies(&case.calls.all()), ["a", "e", "f"]);

    case.only_line(&["event=gap_detected"]);
    case.only_line(&["ERROR", "event=panicked"]);
}

pub fn message_that_is_trimmed_during_its_call_is_still_retried(mode: Mode) {
    for policy in retrying_policies(mode) {
        let case = Case::new(mode, 1);
        case.publish(0, &["fail 1"]);
        let gate = case.gate.clone();
        let handler = case.handler();
        let held = move |m: &Message<'_>| gate.enter(m).and_then(|()| handler(m));
        let instance = case.start_as("a", retrying(policy, 1), held).unwrap();
        case.gate.wait_for(0);

        case.redis(&format!("XTRIM {} MAXLEN 0", case.stream_key(0)));
        let _traffic = case.start_traffic();
        case.gate.open();
        case.processed.wait_for(1);
        instance.wait_for_all(LaneState::Running);

        let _ = instance.stop();
        assert_eq!(instance.total(|p| p.lost), 0);
    }
}

pub fn metrics_count_each_outcome_once(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["a", "fail", "x"]);
    case.publish(1, &["a", "dead", "x", "x", "a"]);
    let instance = case.start(|b| b.on_error(OnError::Discard).filter(["a", "fail", "dead"]));
    let names = [
        "consumed",
        "filtered",
        "skipped",
        "dead",
        "errors",
        "acked",
        "in_flight",
    ];
    let expected = [3, 3, 1, 1, 2, if mode.is_queue() { 8 } else { 0 }, 0];
    let values = || names.map(|name| instance.metric(&format!("streams.{name}")));
    testing::eventually(WAIT_TIMEOUT, || values() == expected);
    assert_eq!(values(), expected, "{names:?}");
}

pub fn age_is_measured_from_the_publish_to_the_call(mode: Mode) {
    let case = Case::new(mode, 1);
    let id = case.publish(0, &["a"])[0];
    let age = || id.timestamp().elapsed().unwrap();
    thread::sleep(ms(20));

    let at_start = age();
    let instance = case.start(|b| b);
    wait_until("the call", || instance.metric("streams.consumed") == 1);

    // The metric is rounded down to milliseconds.
    let (count, measured) = instance::histogram(&instance.streams, "streams.message.age");
    assert_eq!(count, 1);
    assert!(
        at_start < measured + ms(2) && measured <= age(),
        "{measured:?}"
    );
}
