//! Drains, and processes that end before the timers of a service would fire.

use std::thread::{self, Scope, ScopedJoinHandle};

use streamlane::{
    config::{AckDelete, OnError, TopicSettings, Trim},
    consumer::{ConsumerBuilder, LaneState},
    testing::{Direction, Fault, Relay},
    *,
};

use super::{
    Case, Instance,
    case::{bodies, retrying},
};
use crate::support::*;

/// Runs `test` for all inputs in parallel.
fn for_each<T: std::fmt::Debug + Send>(
    inputs: impl IntoIterator<Item = T>,
    test: impl Fn(T) + Sync,
) {
    thread::scope(|s| {
        for input in inputs {
            let test = &test;
            let thread = thread::Builder::new().name(format!("{input:?}"));
            thread.spawn_scoped(s, move || test(input)).unwrap();
        }
    });
}

fn wait_for_drain_command(case: &Case, command: &str) {
    wait_until("the drain to wait", || {
        let clients = case.redis("CLIENT LIST").text();
        let is_waiting = |c: &str| c.contains("name=streams-admin") && c.contains(command);
        clients.lines().any(is_waiting)
    });
}

/// Starts a drain beside a running call, and returns when it has found the end of partition 0.
fn begin_drain<'a>(
    scope: &'a Scope<'a, '_>,
    case: &Case,
    instance: &'a Instance,
) -> ScopedJoinHandle<'a, Result<()>> {
    case.gate.wait_for(0);
    let drain = scope.spawn(|| instance.with(|c| c.drain(2 * WAIT_TIMEOUT)));
    if case.mode.is_queue() {
        wait_for_drain_command(case, "cmd=xpending");
    } else if case.mode.is_transactional {
        // The drain also reads the mark of the idle partition, so `EVAL` is its last command only briefly.
        wait_for_drain_command(case, "cmd=hget ");
    } else {
        wait_for_drain_command(case, "cmd=eval ");
    }
    drain
}

pub fn drain_waits_for_a_later_call_until_a_stop(mode: Mode) {
    #[derive(Clone, Copy, Debug)]
    enum End {
        Return,
        RejectedCommit,
        Stop,
    }

    for_each([End::Return, End::RejectedCommit, End::Stop], |end| {
        let case = Case::new(mode, 2);
        let is_cancelled = Switch::default();
        let may_return = Switch::default();
        let handler = {
            let obey = case.handler();
            let is_cancelled = is_cancelled.clone();
            let may_return = may_return.clone();
            move |m: &Message<'_>| {
                if m.body() == b"long" {
                    wait_until("the cancellation", || m.is_interrupted());
                    is_cancelled.turn_on();
                    wait_up_to(TOO_LONG, "the end of the job", || may_return.is_on());
                }
                obey(m)
            }
        };
        case.publish(1, &["hold"]);
        let configure = |b: ConsumerBuilder| b.shutdown_timeout(2 * SECOND);
        let instance = case.start_as("a", configure, handler).unwrap();

        thread::scope(|s| {
            let drain = begin_drain(s, &case, &instance);
            case.publish(0, &["long"]);
            case.calls.wait_for(2);
            case.gate.open();
            wait_until("the cancellation", || is_cancelled.is_on());

            match end {
                End::Return => {
                    // The other partition does not wait for the call.
                    let has_lease = format!("HEXISTS re:o:{{{}}}:c 1", case.topic);
                    wait_until("the release", || case.redis(&has_lease).int() == Some(0));
                    let next = case.start_as("b", |b| b, case.handler()).unwrap();
                    case.publish(1, &["other"]);
                    case.processed.wait_for(2);

                    thread::sleep(3 * SECOND);
                    next.stop().into_result().unwrap();
                    assert_eq!(case.calls.len(), 3);

                    may_return.turn_on();
                    drain.join().unwrap().unwrap();
                    assert_eq!(bodies(&case.restart()), [""; 0]);
                }
                End::RejectedCommit => {
                    case.redis("ACL SETUSER default -@scripting");
                    may_return.turn_on();
                    drain.join().unwrap().unwrap_err();
                    let uncommitted = instance.stop().uncommitted;
                    assert!(mode.is_transactional || uncommitted.contains(&0.into()));
                }
                End::Stop => {
                    let stop = s.spawn(|| instance.streams.stop());
                    wait_until("the stop", || stop.is_finished() && drain.is_finished());
                    may_return.turn_on();
                    let e = drain.join().unwrap().unwrap_err();
                    assert_eq!(e.kind(), ErrorKind::Timeout);
                }
            }
        });
    });
}

pub fn stop_ends_a_drain_whose_backlog_call_hangs(mode: Mode) {
    let case = Case::new(mode, 1);
    let may_return = Switch::default();
    let switch = may_return.clone();
    let obey = case.handler();
    let handler = move |m: &Message<'_>| {
        let result = obey(m);
        wait_up_to(TOO_LONG, "the end of the job", || switch.is_on());
        result
    };
    case.publish(0, &["hold"]);
    let configure = |b: ConsumerBuilder| b.shutdown_timeout(SHORT);
    let instance = case.start_as("a", configure, handler).unwrap();

    let result = thread::scope(|s| {
        let drain = begin_drain(s, &case, &instance);
        instance.streams.stop().unwrap_err();
        wait_until("the drain to end", || drain.is_finished());
        drain.join().unwrap()
    });

    may_return.turn_on();
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Stopped);
}

fn with_retries(builder: ConsumerBuilder, retries: u32) -> ConsumerBuilder {
    retrying(OnError::Retry, retries)(builder)
        .retry_backoff(3 * SHORT)
        .retry_backoff_max(3 * SHORT)
}

/// Slow retries also keep the retry lane busy at all times.
pub fn drain_ends_although_later_jobs_keep_failing(mode: Mode) {
    for_each([ms(0), SHORT], |retry_time| {
        let case = Case::new(mode, 1);
        let handler = move |m: &Message<'_>| {
            if m.attempt() == 1 {
                return Err(LedgerDown.into());
            }
            thread::sleep(retry_time);
            Ok(())
        };
        let instance = case.start_as("a", |b| with_retries(b, 1), handler).unwrap();

        let mut published = Vec::new();
        thread::scope(|s| {
            let drain = s.spawn(|| {
                case.processed.wait_for(1);
                instance.finish();
            });
            while !drain.is_finished() {
                published.extend(case.publish(0, &["a"]));
                thread::sleep(SHORT / 2);
            }
        });

        let calls = case.processed.all().into_iter().chain(case.restart());
        assert_eq!(sorted(calls.map(|call| call.id).collect()), published);
    });
}

pub fn drain_reads_the_later_job_that_a_retry_needs(mode: Mode) {
    let case = Case::new(mode, 1);
    let processed = case.processed.clone();
    let handler = move |m: &Message<'_>| {
        if m.body() == b"payment" && processed.len() < 2 {
            return Err(LedgerDown.into());
        }
        Ok(())
    };
    case.publish(0, &["payment"]);
    let configure = |b| with_retries(b, 100);
    let instance = case.start_as("a", configure, handler).unwrap();

    thread::scope(|s| {
        s.spawn(|| instance.finish());
        for body in ["customer", "order"] {
            case.calls.wait_for(case.calls.len() + 2);
            case.publish(0, &[body]);
        }
    });
    assert_eq!(case.processed.len(), 3);
}

pub fn drain_survives_an_outage_until_a_stop(mode: Mode) {
    #[derive(Clone, Copy, PartialEq, Debug)]
    enum Outage {
        Silence,
        Refusal,
        Endless,
    }

    let test = |outage| {
        let mut case = Case::new(mode, 1);
        let relay = Relay::to(&case.server).unwrap();
        let settings = case.settings.clone().url(relay.url());
        case.settings = settings.connect_timeout(2 * SECOND);
        case.publish(0, &["hold", "a"]);
        let stop_timeout = match outage {
            Outage::Endless => SHORT,
            _ => WAIT_TIMEOUT,
        };
        let instance = case.start(|b| b.read_timeout(SECOND).shutdown_timeout(stop_timeout));

        let result = thread::scope(|s| {
            let drain = begin_drain(s, &case, &instance);
            if outage == Outage::Silence {
                relay.fault_existing(Direction::Replies, Fault::BlackHole);
            } else {
                relay.refuse_new(true).unwrap();
                relay.reset();
            }
            case.gate.open();
            thread::sleep(5 * SHORT);

            match outage {
                Outage::Silence => {}
                Outage::Refusal => relay.refuse_new(false).unwrap(),
                Outage::Endless => {
                    s.spawn(|| instance.streams.stop());
                    wait_until("the drain to end", || drain.is_finished());
                }
            }
            drain.join().unwrap()
        });

        assert_eq!(result.is_err(), outage == Outage::Endless, "{result:?}");
        assert!(result.is_err() || case.restart().is_empty());
    };
    for_each([Outage::Silence, Outage::Refusal, Outage::Endless], test);
}

pub fn drain_does_not_download_processed_messages(mode: Mode) {
    const BODY: usize = 400_000;

    for_each(["alone", "shared", "full"], |situation| {
        let case = Case::new(mode, 2);
        let instance = case.start(|b| b.lease_renew(SECOND));
        let start_other = || {
            case.start_as("b", |b| b.lease_renew(SECOND), case.handler())
                .unwrap()
        };
        let other = (situation == "shared").then(start_other);
        if let Some(other) = &other {
            wait_until("a share", || !other.with(Consumer::owned).is_empty());
        }

        for partition in 0..2 {
            case.send(&Record::new("T", vec![b'a'; BODY]).partition(partition));
        }
        case.processed.wait_for(2);
        if situation == "full" {
            case.redis("CONFIG SET maxmemory 1");
        }

        case.redis("CONFIG RESETSTAT");
        instance.finish();
        let sent = server_stat(&case.server, "total_net_output_bytes");
        assert!(sent < BODY as u64, "{sent} bytes");
    });
}

/// Without `EVAL`, the query for the end of a partition also returns its last message.
#[test]
fn drain_allows_more_time_for_a_slow_transfer() {
    let mut case = Case::new(Mode::ORDERED, 1);
    case.send(&Record::new("T", vec![b'a'; 15_000]).partition(0));
    assert_eq!(case.restart().len(), 1);

    let relay = Relay::to(&case.server).unwrap();
    let settings = case.settings.clone().url(relay.url());
    case.settings = settings.connect_timeout(SECOND);
    let instance = case.start(|b| b.read_timeout(SECOND));
    instance.wait_for_all(LaneState::Running);

    case.redis("ACL SETUSER default -eval");
    relay.fault_new(Direction::Replies, Fault::Trickle(ms(1) / 10));
    instance.finish();
}

pub fn members_of_earlier_runs_are_removed(mode: Mode) {
    const ADD: &str = "for n = 1, ARGV[1] do
        redis.call('XGROUP', 'CREATECONSUMER', KEYS[1], 'c', string.format('old#%08x', n)) end";

    // This member and the foreign one must remain. Removing thousands takes several rounds.
    let inputs = [("3", true, 2), ("40", false, 2), ("10001", false, 9950)];
    for_each(inputs, |(count, drains, max_left)| {
        let case = Case::new(mode, 1);
        let key = case.stream_key(0);
        case.restart();
        run_command(&case.server, &["EVAL", ADD, "1", &key, count]);
        case.redis(&format!("XGROUP CREATECONSUMER {key} c foreign"));
        thread::sleep(2 * SECOND + SHORT);

        case.publish(0, &["a"]);
        let instance = case.start(|b| b.lease_ttl(2 * SECOND).commit_interval(SECOND));
        if drains {
            instance.finish();
        }

        wait_until("the removals", || {
            let groups = case.redis(&format!("XINFO GROUPS {key}"));
            let left = queue::xinfo_field(&groups.items()[0], "consumers").int();
            (2..=max_left).contains(&left.unwrap())
        });
    });
}

pub fn stop_deletes_expired_messages_that_all_have_processed(mode: Mode) {
    let topic = TopicSettings::default().partitions(2).max_len(1000);
    let case = Case::with_topic(mode, topic.trim(Trim::Exact).retention(7 * DAY));
    let keys = [0, 1].map(|p| case.stream_key(p));
    let length = |p: usize| case.redis(&format!("XLEN {}", keys[p])).int();
    let add_expired = |p: usize, body| {
        for n in 1..=3 {
            case.redis(&format!("XADD {} {PAST_MS}-{n} b {body} t T", keys[p]));
        }
    };

    add_expired(0, "old");
    case.publish(0, &["new"]);
    let first = case.start(|b| b);
    first.finish();
    wait_until("the sweep", || length(0) == Some(1));
    assert_eq!(case.processed.len(), 4);
    assert_eq!(case.logged(&["event=retention_blocked"]), [""; 0]);

    add_expired(1, "hold");
    let second = case.start(|b| b);
    let _ = second.stop();
    wait_for_log(&["event=retention_blocked", &case.topic]);
    assert_eq!(length(1), Some(3));
}

pub fn stop_deletes_acknowledged_jobs(mode: Mode) {
    let topic = TopicSettings::default().partitions(1).trim(Trim::Exact);
    let case = Case::with_topic(mode, topic);
    case.publish(0, &["a"; 3]);

    let mut instance = case.start(|b| b.ack_delete(AckDelete::AllGroups));
    instance.finish();
    instance.drop_handle();

    let length = format!("XLEN {}", case.stream_key(0));
    wait_until("the sweep", || case.redis(&length).int() == Some(0));
}

pub fn first_run_receives_the_waiting_replays(mode: Mode) {
    let mut case = Case::new(mode, 2);
    case.settings = case.settings.clone().topic_refresh(TOO_LONG);
    case.publish(0, &["dead"]);
    case.publish(1, &["dead"]);
    case.consume(|b| b, case.handler());

    let ids: Vec<_> = case.dead_letters().iter().map(|letter| letter.id).collect();
    let admin = dead_letter_admin(&case.streams, &case.topic);
    admin.replay(&ids).unwrap();

    let _instance = case.start_as("a", |b| b, |_| Ok(())).unwrap();
    case.processed.wait_for(2);
}
