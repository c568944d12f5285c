//! Health reports that do not depend on the way to consume.

use std::{
    thread,
    time::{Duration, Instant, SystemTime},
};

use streamlane::{
    config::{OnError, StartFrom},
    consumer::{ConsumerBuilder, LaneState},
    health::{Cause, Health, Status},
    state::KeyedState,
    testing::Relay,
    *,
};

use super::{Case, Instance, case::bodies};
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

/// Starts an instance, which finds the events of two partitions. Checks its `counters` and its health while one partition
/// moves away and returns. `losses` is the number of its `lost` problems.
fn assert_outlasts_a_move(case: &Case, counters: &[(&str, u64)], losses: usize) {
    let configure = |b: ConsumerBuilder| b.lease_renew(SHORT).on_error(OnError::Discard);
    let _traffic = case.start_traffic();
    let first = case.start(configure);
    let has_counts = || counters.iter().all(|(name, n)| first.metric(name) == *n);
    let lost = || {
        let problems = first.streams.health().problems;
        problems.iter().filter(|p| p.cause == Cause::Lost).count()
    };
    wait_until("the events", || has_counts() && lost() == losses);
    case.wait_until_backlog_is_committed();

    let check = || {
        for (name, count) in counters {
            assert_eq!(first.metric(name), *count, "{name}");
        }
        assert_eq!(lost(), losses, "{}", first.streams.health());
    };
    let wait_for_lanes = |instance: &Instance, count| {
        wait_until("the rebalance", || {
            check();
            let mut lanes = instance.streams.partitions();
            lanes.retain(|p| p.partition.partition().is_some());
            lanes.len() == count && lanes.iter().all(|p| p.state == LaneState::Running)
        });
        check();
    };

    let second = case.start_as("b", configure, case.handler()).unwrap();
    wait_for_lanes(&first, 1);
    wait_for_lanes(&second, 1);
    second.wait_for_cause(Cause::Healthy);
    assert!(counters.iter().all(|(name, _)| second.metric(name) == 0));

    let health = first.streams.health();
    assert!(health.is_ready(), "{health}");
    assert_ne!(health.status, Status::Unhealthy);

    // A counter without events has a series only for each lane.
    let text = first.streams.metrics().to_prometheus();
    let series = text.matches("streams_gaps_unknown_total{").count();
    assert_eq!(series, first.streams.partitions().len());

    drop(second);
    wait_for_lanes(&first, 2);

    let _ = first.stop();
    check();
}

pub fn gap_outlasts_a_move_of_its_partition(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["a"]);
    case.publish(1, &["a"]);
    case.start(|b| b).finish();

    for partition in 0..2 {
        case.publish(partition, &["trimmed"; 15]);
        let kept = case.publish(partition, &["kept"])[0];
        let key = case.stream_key(partition);
        case.redis(&format!("XTRIM {key} MINID {kept}"));
    }

    assert_outlasts_a_move(&case, &[("streams.gaps", 2), ("streams.lost", 30)], 2);
}

pub fn failed_message_outlasts_a_move_of_its_partition(mode: Mode) {
    for (body, counter, losses) in [("fail", "streams.skipped", 2), ("dead", "streams.dead", 0)] {
        let case = Case::new(mode, 2);
        case.publish(0, &[body]);
        case.publish(1, &[body]);

        assert_outlasts_a_move(&case, &[(counter, 2)], losses);
    }
}

pub fn missing_payload_outlasts_a_move_of_its_partition(mode: Mode) {
    let case = Case::with_topic(mode, claim_check_settings().partitions(2));
    let reference = format!("{} 2000", "a".repeat(32));
    for partition in 0..2 {
        case.append_fields(partition, &["b", "", "t", "T", "x", &reference]);
    }

    // Each partition reports both the payload and the skip.
    assert_outlasts_a_move(&case, &[("streams.payload.missing", 2)], 4);
}

#[track_caller]
fn wait_for_health(streams: &Streams, condition: impl Fn(&Health) -> bool) {
    wait_until("the health to change", || condition(&streams.health()));
}

#[track_caller]
fn assert_health_stays(streams: &Streams, time: Duration, condition: impl Fn(&Health) -> bool) {
    let until = Instant::now() + time;
    while Instant::now() < until {
        let health = streams.health();
        assert!(condition(&health), "{health}");
        thread::sleep(SOON);
    }
}

pub fn cut_off(relay: &Relay) {
    relay.refuse_new(true).unwrap();
    relay.reset();
}

#[test]
fn client_without_topics_is_ready_after_each_outage() {
    for has_handle in [true, false] {
        let server = server();
        let relay = Relay::to(&server).unwrap();
        let settings = Settings::default().url(relay.url()).topic_refresh(SOON);
        let settings = settings.connect_timeout(SECOND).publish_timeout(SECOND);
        let streams = Streams::open(settings).unwrap();
        let reader = has_handle.then(|| streams.state_reader(KeyedState::<u32>::new("n")));

        for _ in 0..2 {
            cut_off(&relay);
            match &reader {
                Some(reader) => drop(reader.get("k").unwrap_err()),
                None => drop(streams.admin().progress("t", "c").unwrap_err()),
            }
            assert_health_stays(&streams, SHORT, |h| !h.is_ready());

            relay.refuse_new(false).unwrap();
            wait_for_health(&streams, Health::is_ready);
        }

        let connections = relay.accepted();
        assert_health_stays(&streams, SHORT, Health::is_ready);
        assert_eq!(relay.accepted(), connections);
    }
}

pub fn pause_before_the_first_read_is_ready(mode: Mode) {
    let case = Case::new(mode, 1);
    case.redis("ACL SETUSER default -xread -xreadgroup");
    let refused = case.start(|b| b);
    refused.wait_for_state(LaneState::Refused);
    refused.with(Consumer::pause);
    case.redis("ACL SETUSER default +@all");
    wait_for_health(&refused.streams, Health::is_ready);
    drop(refused);

    let instance = case.start(|b| b);
    instance.with(Consumer::pause);
    instance.wait_for_all(LaneState::Paused);
    instance.wait_for_cause(Cause::Healthy);
}

pub fn paused_consumer_is_unready_only_during_an_outage(mode: Mode) {
    let mut case = Case::new(mode, 1);
    let relay = Relay::to(&case.server).unwrap();
    case.settings = case.settings.clone().url(relay.url());

    for (state, ttl) in [
        (LaneState::Disconnected, HOUR),
        (LaneState::LeaseExpired, SECOND),
    ] {
        // Only a queue has lanes that outlast its lease.
        if !mode.is_queue() && state == LaneState::LeaseExpired {
            continue;
        }
        let instance = case.start(|b| if mode.is_live { b } else { b.lease_ttl(ttl) });
        instance.wait_for_all(LaneState::Running);

        cut_off(&relay);
        instance.wait_for_state(state);
        wait_for_health(&instance.streams, |h| {
            h.problems.iter().any(|p| p.subject.is_empty())
        });
        instance.with(Consumer::pause);
        assert_health_stays(&instance.streams, 2 * SHORT, |h| !h.is_ready());

        relay.refuse_new(false).unwrap();
        instance.wait_for_all(LaneState::Paused);
        wait_for_health(&instance.streams, Health::is_ready);

        let processed = case.processed.len();
        case.publish(0, &["a"]);
        instance.with(Consumer::resume);
        case.processed.wait_for(processed + 1);
    }
}

#[test]
fn live_readers_that_start_or_stop_do_not_affect_readiness() {
    let case = Case::new(Mode::LIVE, 1);
    let streams = &case.streams;
    let reader = || streams.reader(&case.topic).handler(|_| Ok(()));
    let is_healthy = |h: &Health| h.is_ready() && h.status == Status::Healthy;

    case.redis("CLIENT PAUSE 200");
    let first = thread::scope(|scope| {
        let starting = scope.spawn(|| reader().start().unwrap());
        assert_health_stays(streams, 3 * SHORT, is_healthy);
        starting.join().unwrap()
    });
    first.stop().into_result().unwrap();
    assert_health_stays(streams, SOON, is_healthy);

    reader().start_after([StreamId::MAX]).start().unwrap_err();
    let health = streams.health();
    assert_eq!((health.status, health.is_ready()), (Status::Degraded, true));

    // A reader that cannot read, and the stop of the whole client, still count.
    let _second = reader().block_timeout(SHORT).start().unwrap();
    case.redis("ACL SETUSER default -xread");
    wait_for_health(streams, |h| !h.is_ready());
    streams.stop().unwrap();
    assert!(!streams.health().is_ready());
}

/// The `unhealthy_behind` of these rows.
const BEHIND: Duration = SECOND;

/// Asserts that an instance with a backlog stays live for longer than [`BEHIND`].
#[track_caller]
fn assert_live_while_behind(instance: &Instance) {
    wait_until("a sample", || {
        instance.total(|p| p.behind_for.is_some().into()) > 0
    });
    assert_health_stays(&instance.streams, BEHIND + 3 * SHORT, Health::is_live);
}

pub fn slow_batch_is_live_until_a_call_hangs(mode: Mode) {
    let mut case = Case::new(mode, 1);
    case.settings = case.settings.clone().sample_interval(SECOND);
    case.publish(0, &["hold"; 150]);
    let instance = case.start(|b| b.unhealthy_behind(BEHIND).batch_size(100));

    thread::scope(|scope| {
        let check = scope.spawn(|| assert_live_while_behind(&instance));
        while !check.is_finished() {
            case.gate.release(1);
            thread::sleep(SHORT);
        }
    });
    wait_for_health(&instance.streams, |h| !h.is_live());
}

/// Unlike the other modes, a pool can have a hung call beside the waiting message.
pub fn waiting_message_is_live_until_a_call_hangs(mode: Mode) {
    let mut case = Case::new(mode, 3);
    case.settings = case.settings.clone().sample_interval(SECOND);
    case.publish(0, &["later"]);
    case.publish(1, &["fail"]);
    case.publish(2, &["tomorrow"]);

    let hangs = Seen::default();
    let switch = hangs.clone();
    let gate = case.gate.clone();
    let obey = case.handler();
    let handler = move |m: &Message<'_>| match m.body() {
        b"tomorrow" => Err(LedgerDown).or_retry_after(DAY),
        b"later" if switch.len() > 0 => gate.enter(m),
        _ => obey(m),
    };
    let configure = |b: ConsumerBuilder| {
        let b = b.retries(1).retry_backoff(HOUR).retry_backoff_max(HOUR);
        b.unhealthy_behind(BEHIND)
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    assert_live_while_behind(&instance);

    if mode.has_pool {
        case.send(&Record::new("hold", "hold").key("other").partition(2));
    } else {
        hangs.push(());
    }
    wait_for_health(&instance.streams, |h| !h.is_live());
}

pub fn failure_is_reported_while_another_call_runs(mode: Mode) {
    for (policy, has_hook) in [
        (OnError::Fail, false),
        (OnError::Fail, true),
        (OnError::StopPartition, false),
    ] {
        let case = Case::new(mode, 1);
        let released = Seen::default();
        let release = released.clone();
        let handler = move |m: &Message<'_>| {
            if m.body() == b"fail" {
                Err(LedgerDown)?;
            }
            wait_up_to(TOO_LONG, "the release", || released.len() > 0);
            Ok(())
        };
        let errors = Seen::default();
        let record = errors.clone();
        let configure = |mut b: ConsumerBuilder| {
            if has_hook {
                b = b.on_fail(move |e| record.push(e.kind()));
            }
            b.on_error(policy)
        };
        let instance = case.start_as("a", configure, handler).unwrap();

        case.send(&Record::new("long", "long").key("other").partition(0));
        case.calls.wait_for(1);
        case.publish(0, &["fail"]);
        let is_live = has_hook || policy != OnError::Fail;
        wait_for_health(&instance.streams, |h| {
            h.cause == Cause::Stopped && h.is_live() == is_live
        });
        errors.wait_for(has_hook.into());
        assert_health_stays(&instance.streams, SOON, |h| {
            h.is_ready() && h.description.contains("the ledger is down")
        });

        release.push(());
        instance.stop().into_result().unwrap();
        assert_eq!(errors.len(), usize::from(has_hook));
        assert_eq!(bodies(&case.restart()).first(), Some(&"fail"));
    }
}

pub fn block_ends_with_another_result(mode: Mode) {
    let case = Case::new(mode, 3);
    case.publish(0, &["deferred"]);
    case.publish(1, &["retried"]);
    case.publish(2, &["passes", "next"]);
    let handler = |m: &Message<'_>| match m.body() {
        b"next" => Err(LedgerDown).or_retry_after(HOUR),
        _ if m.attempt() == 1 => Err(std::io::Error::other("old error")).or_block(),
        b"deferred" => Err(LedgerDown).or_retry_after(HOUR),
        b"retried" => Err(LedgerDown)?,
        _ => Ok(()),
    };
    let configure = |b: ConsumerBuilder| {
        let b = b.retries(1).retry_backoff(HOUR).retry_backoff_max(HOUR);
        b.unhealthy_blocked(SHORT)
    };

    let instance = case.start_as("a", configure, handler).unwrap();
    case.calls.wait_for(7);
    instance.wait_for_all(LaneState::Running);
    assert_health_stays(&instance.streams, 2 * SHORT, |h| {
        h.status != Status::Unhealthy && !h.description.contains("old error")
    });
}

pub fn deferral_does_not_reset_the_time_of_a_block(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a"]);
    let handler = |m: &Message<'_>| match m.attempt() {
        2 => Err(LedgerDown).or_retry_after(SOON),
        _ => Err(LedgerDown).or_block(),
    };
    let instance = case.start_as("a", |b| b, handler).unwrap();

    let deferred = case.calls.wait_for(3)[1].started;
    let lane = instance.wait_for_state(LaneState::Blocked);
    assert!(lane.in_state > deferred.elapsed(), "{lane:?}");
}

pub fn start_time_causes_no_gap_and_hides_no_trim(mode: Mode) {
    let case = Case::new(mode, 4);
    case.publish(3, &["expired"]);
    case.redis(&format!("XTRIM {} MAXLEN 0", case.stream_key(3)));

    let time = SystemTime::now() + SECOND;
    let start = || case.start(|b| b.start_from(StartFrom::Timestamp(time)));
    let run = || {
        let instance = start();
        instance.wait_for_all(LaneState::Running);
        instance.finish();
        ["streams.lost", "streams.gaps.unknown"].map(|name| instance.metric(name))
    };
    assert_eq!(run(), [0, 0]);

    // Partition 0 has a message before the start, 1 has only a later one, 2 stays empty, and 3 was emptied earlier.
    case.publish(0, &["early"]);
    wait_until("the start", || SystemTime::now() > time + SOON);
    case.publish(0, &["a"]);
    case.publish(1, &["a"]);
    case.publish(3, &["a"]);
    let traffic = case.start_traffic();
    assert_eq!([run(), run()], [[0, 0]; 2]);
    drop(traffic);

    // A queue counts the early message as lost until a check finds no unread job, as the second run's first does.
    if mode.distance.is_some() {
        assert_eq!([run(), run()], [[0, 0]; 2]);
    }

    for partition in 0..3 {
        case.publish(partition, &["trimmed"]);
        let kept = case.publish(partition, &["kept"])[0];
        let key = case.stream_key(partition);
        case.redis(&format!("XTRIM {key} MINID {kept}"));
    }
    let _traffic = case.start_traffic();
    assert_eq!(run(), [3, 0]);
}

pub fn start_before_the_first_message_is_a_gap_only_after_a_trim(mode: Mode) {
    let case = Case::new(mode, 2);
    case.publish(0, &["a"]);
    case.publish(1, &["trimmed"]);
    case.publish(1, &["a"]);
    case.redis(&format!("XTRIM {} MAXLEN 1", case.stream_key(1)));
    let _traffic = case.start_traffic();

    let gaps = Seen::default();
    let record = gaps.clone();
    let _instance = case.start(|b| {
        b.start_from(StartFrom::Timestamp(SystemTime::now() - HOUR))
            .on_gap(move |gap| record.push(gap.partition))
    });
    case.processed.wait_for(2);
    assert_eq!(gaps.all(), [1]);
}

pub fn stop_fails_a_start_in_progress_but_no_later_one(mode: Mode) {
    let case = Case::new(mode, 1);
    case.publish(0, &["a"]);
    let streams = &case.streams;
    let start = || {
        let builder = mode.builder(streams, &case.topic);
        Instance::start(mode, streams.clone(), builder, case.handler())
    };

    case.redis("CLIENT PAUSE 20000 WRITE");
    let result = thread::scope(|scope| {
        let starting = scope.spawn(start);
        wait_for_health(streams, |h| h.cause == Cause::Starting);
        streams.stop().unwrap();
        case.redis("CLIENT UNPAUSE");
        starting.join().unwrap()
    });
    assert_eq!(result.err().map(|e| e.kind()), Some(ErrorKind::Stopped));
    assert!(streams.partitions().is_empty());

    let later = start().unwrap();
    wait_until("the message", || later.total(|p| p.handled) == 1);
}
