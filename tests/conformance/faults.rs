//! Expired leases, crashes, ownership and damaged keys.

use std::{
    collections::BTreeSet,
    env, process,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use streamlane::{
    admin::reset::ResetTo,
    config::{OnError, StartFrom},
    consumer::{ConsumerBuilder, LaneState},
    health::Cause,
    testing::Relay,
    *,
};

use super::{Case, Instance, case::bodies, crashes::add_suspect};
use crate::support::{process::Process, *};

pub fn error_of_cancelled_call_uses_no_attempt(mode: Mode) {
    let case = cancel_first_call(mode, || Err(LedgerDown.into()));
    assert_eq!(case.attempts("slow"), [1, 1]);
}

pub fn cancelled_call_does_not_commit_unseen_messages(mode: Mode) {
    cancel_first_call(mode, || Ok(()));
}

/// Freezes the server until the first call is cancelled. The call returns `result` after the lease has been renewed.
fn cancel_first_call(mode: Mode, result: fn() -> HandlerResult) -> Case {
    let case = Case::new(mode, 1);
    case.publish(0, &["slow", "b", "c"]);
    let started = Switch::default();
    let cancelled = Switch::default();
    let on_start = started.clone();
    let on_cancel = cancelled.clone();

    let handler = move |m: &Message<'_>| {
        if m.body() != b"slow" || on_cancel.is_on() {
            return Ok(());
        }
        on_start.turn_on();
        wait_until("the cancellation", || m.check_cancelled().is_err());
        on_cancel.turn_on();
        thread::sleep(ms(2500));
        result()
    };

    let configure = |b: ConsumerBuilder| {
        let b = b.lease_ttl(leases::TTL).lease_renew(leases::RENEW);
        b.on_error(OnError::DeadLetter).retries(0)
    };
    let instance = case.start_as("a", configure, handler).unwrap();
    wait_until("the first call", || started.is_on());

    case.server.pause().unwrap();
    wait_until("the cancellation", || cancelled.is_on());
    case.server.resume().unwrap();
    wait_until("all messages to be processed", || {
        BTreeSet::from_iter(bodies(&case.processed.all())).len() == 3
    });

    instance.finish();
    assert!(case.dead_letters().is_empty());
    case
}

/// The lease expires in the process but not in Redis, so the next renewal returns a partition whose lane was lost.
pub fn partition_of_a_lost_call_moves_to_another_instance(mode: Mode) {
    for joins_before_outage in [true, false] {
        let mut case = Case::new(mode, 1);
        case.publish(0, &["slow"]);
        let relay = Relay::to(&case.server).unwrap();
        let configure = |b: ConsumerBuilder| b.lease_ttl(leases::TTL).lease_renew(leases::RENEW);

        let is_released = Switch::default();
        let hang = {
            let is_released = is_released.clone();
            move |_: &Message<'_>| {
                testing::eventually(3 * WAIT_TIMEOUT, || is_released.is_on());
                Ok(())
            }
        };
        case.settings = case.settings.clone().url(relay.url());
        let [owner, standby] = leases::owner_and_standby(&case.topic);
        let _first = case.start_as(owner, configure, hang).unwrap();
        case.calls.wait_for(1);

        case.settings = case.settings.clone().url(case.server.url());
        let join = || case.start_as(standby, configure, case.handler()).unwrap();
        let second = joins_before_outage.then(join);

        let wait_for = |description, condition: &dyn Fn() -> bool| {
            wait_until(description, || {
                leases::extend_leases(&case.server, &case.topic);
                condition()
            });
        };
        relay.refuse_new(true).unwrap();
        relay.reset();
        wait_for("the lease to expire", &|| {
            !case.logged(&["event=leases_expired"]).is_empty()
        });

        relay.refuse_new(false).unwrap();
        wait_for("the next renewal", &|| {
            !case.logged(&["lease renewal resumed"]).is_empty()
        });

        let _second = second.unwrap_or_else(join);
        assert_eq!(case.processed.wait_for(1)[0].pod, standby);
        is_released.turn_on();
    }
}

/// The slow messages are in another partition and in another consumer of the same process.
pub fn only_the_message_that_crashes_the_process_fails(mode: Mode) {
    const CHILD: &str = "STREAMLANE_CRASHING_CONSUMER";
    const OTHER: &str = "other";

    if let Ok(job) = env::var(CHILD) {
        let (url, topic) = job.split_once(' ').unwrap();
        let settings = mode.settings(url, topic).instance_name("a");
        let streams = Streams::open(settings).unwrap();
        let start = |mode: Mode, topic| {
            let builder = mode
                .configure(streams.consumer(topic))
                .on_error(OnError::DeadLetter)
                .retries(0);
            let handler = |m: &Message<'_>| {
                if m.body() == b"poison" {
                    thread::sleep(ms(60));
                    process::exit(9);
                }
                thread::sleep(ms(400));
                Ok(())
            };
            Instance::start(mode, streams.clone(), builder, handler).unwrap()
        };

        let instances = [start(Mode::ORDERED, OTHER), start(mode, topic)];
        for instance in &instances {
            instance.finish();
        }
        return;
    }

    let case = Case::new(mode, 2);
    let poison = case.publish(0, &["poison"]);
    case.publish(1, &["slow"]);
    publish_to(&case.streams, OTHER, 0, &["slow"]);
    let job = format!("{} {}", case.server.url(), case.topic);
    let run = || Process::start(thread::current().name().unwrap(), &[(CHILD, &job)]);
    let exits: Vec<_> = (0..6).map(|_| run().0.wait().unwrap().code()).collect();
    assert_eq!(exits, [9, 9, 9, 9, 9, 0].map(Some));

    let letters = case.dead_letters();
    assert_eq!(
        letters.iter().map(|l| l.first_id).collect::<Vec<_>>(),
        poison
    );
    assert!(read_dead_letters(&case.streams, OTHER).is_empty());
}

/// The leases of the first process outlast the test, and the second has another name.
pub fn stop_with_a_hung_call_commits_and_the_next_process_resumes_at_once(mode: Mode) {
    const CHILD: &str = "STREAMLANE_HUNG_CONSUMER";

    if let Ok(job) = env::var(CHILD) {
        let (url, topic) = job.split_once(' ').unwrap();
        let streams = Streams::open(mode.settings(url, topic)).unwrap();
        let builder = mode
            .configure(streams.consumer(topic))
            .lease_ttl(HOUR)
            .commit_interval(NEVER)
            .shutdown_timeout(2 * SECOND);
        let calls = Seen::default();
        let record = calls.clone();

        let handler = move |m: &Message<'_>| {
            record.push(());
            if m.body() == b"hang" {
                thread::sleep(HOUR);
            }
            Ok(())
        };
        let _instance = Instance::start(mode, streams.clone(), builder, handler).unwrap();
        calls.wait_for(21);

        let _ = streams.stop();
        process::exit(0);
    }

    let case = Case::new(mode, 1);

    // Workers also process the messages after the hung one.
    let before = if mode.has_pool { 10 } else { 20 };
    case.publish(0, &numbers(0..before));
    case.send(&Record::new("T", "hang").key("other").partition(0));
    case.publish(0, &numbers(before..20));
    let job = format!("{} {}", case.server.url(), case.topic);
    let mut child = Process::start(thread::current().name().unwrap(), &[(CHILD, &job)]);
    assert!(child.0.wait().unwrap().success());

    let calls = if mode.is_keyed() {
        // Only an instance with `concurrency` skips the processed ranges.
        case.consume(|b| b, |_| Ok(()));
        case.calls.all()
    } else {
        case.restart()
    };
    let repeated = bodies(&calls);

    // A transaction or a batch is unfinished as a whole.
    if mode.is_transactional || mode.is_polled || mode.has_batch_handler && mode.is_queue() {
        assert!(repeated.contains(&"hang"));
    } else {
        assert_eq!(repeated, ["hang"]);
    }
}

pub fn suspected_messages_wait_for_each_other_for_a_bounded_time(mode: Mode) {
    let case = Case::new(mode, WORKERS);
    for partition in 0..WORKERS {
        add_suspect(&case, partition, 2);
    }

    // With a higher limit, they would become suspects after one more crash, and wait longer.
    let _instance = case.start(|b| b.max_deliveries(3));
    let calls = case.calls.wait_for(WORKERS as usize);
    assert!(calls[1].started - calls[0].started > Duration::from_secs(5));
}

/// Includes the retries, and an instance that joins and leaves while they are scheduled.
pub fn only_the_owner_calls_the_handler_one_call_at_a_time(mode: Mode) {
    let case = Case::new(mode, 4);
    let running = Arc::<[AtomicU32; 4]>::default();
    let violations = Seen::default();
    let start = |pod: &'static str| {
        let owned = Arc::<Mutex<BTreeSet<u32>>>::default();
        let assigned = Arc::clone(&owned);
        let revoked = Arc::clone(&owned);
        let configure = |b: ConsumerBuilder| {
            b.lease_renew(leases::RENEW)
                .on_assigned(move |p| assert!(assigned.lock().insert(p)))
                .on_revoked(move |p, _| assert!(revoked.lock().remove(&p)))
        };

        let running = running.clone();
        let violations = violations.clone();
        let obey = case.handler();
        let handler = move |m: &Message<'_>| {
            let p = m.partition();
            let is_owner = || owned.lock().contains(&m.partition());
            let is_exclusive = running[p as usize].fetch_add(1, SeqCst) == 0 && is_owner();
            thread::sleep(SOON);
            if !is_exclusive || !is_owner() {
                violations.push((pod, p, m.attempt()));
            }
            running[p as usize].fetch_sub(1, SeqCst);
            obey(m)
        };
        case.start_as(pod, configure, handler).unwrap()
    };

    let publish = || {
        for partition in 0..4 {
            case.publish(partition, &["later 1"; 10]);
        }
    };
    let a = start("a");
    publish();
    let b = start("b");
    wait_until("a balanced assignment", || {
        [&a, &b].iter().all(|i| i.with(Consumer::owned).len() == 2)
    });

    publish();
    case.processed.wait_for(80);
    publish();
    let _ = b.stop();
    case.processed.wait_for(120);

    a.finish();
    assert_eq!(violations.all(), []);
    assert_eq!(case.processed.len(), 120);
}

pub fn position_ahead_of_the_stream_is_unhealthy_until_it_is_moved(mode: Mode) {
    const AHEAD: &str = "9999999999999-0";

    let case = Case::new(mode, 1);
    let topic = &*case.topic;
    let key = case.stream_key(0);
    case.redis(&if mode.is_queue() {
        format!("XGROUP CREATE {key} c {AHEAD} MKSTREAM")
    } else {
        format!("HSET {} 0 {AHEAD}", positions_key(topic))
    });

    case.append_bodies(0, &["a"; 20]);
    let instance = case.start(|b| b);
    let reason = instance.wait_for_state(LaneState::Ahead).reason;
    assert!(reason.contains(AHEAD), "{reason}");
    instance.wait_for_cause(Cause::Stopped);
    let e = instance.with(|c| c.drain(SECOND)).unwrap_err();
    assert_eq!(e.kind(), ErrorKind::Timeout, "{e}");
    assert_eq!(case.calls.len(), 0);

    let _ = instance.stop();
    let reset = case.streams.admin().reset(topic, "c", ResetTo::Start);
    reset.apply().unwrap();
    let instance = case.start(|b| b);
    case.processed.wait_for(20);

    if mode.is_queue() {
        instance.finish();
        let instance = case.start(|b| b);
        instance.wait_for_all(LaneState::Running);
        case.redis(&format!("XGROUP SETID {key} c {AHEAD}"));
        case.append_bodies(0, &["b"]);
        instance.wait_for_cause(Cause::Stopped);
    }
}

pub fn key_of_another_type_affects_only_its_partition(mode: Mode) {
    let case = Case::new(mode, 2);
    let key = case.stream_key(0);
    set_wrong_type(&case.server, &key);
    let instance = case.start(|b| b.start_from(StartFrom::Now));
    case.publish(1, &["a"]);
    case.processed.wait_for(1);
    let status = instance.wait_for_state(LaneState::Refused);
    assert_eq!(status.partition, 0);
    assert!(status.reason.contains("holds a string"), "{status:?}");

    case.redis(&format!("DEL {key}"));
    case.append_bodies(0, &["b"]);
    assert_eq!(bodies(&case.processed.wait_for(2)), ["a", "b"]);
}
