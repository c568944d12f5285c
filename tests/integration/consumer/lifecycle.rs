//! Stopping, pausing and draining consumers, including from inside handlers.

use std::{
    fs,
    sync::{Arc, OnceLock},
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    config::{BufferedPublisherSettings, Commit, OnError},
    consumer::LaneState,
    health::{Cause, Status},
    *,
};

use crate::support::{process::run_isolated, *};

/// Gives a handler access to its own consumer.
type ConsumerSlot = Arc<OnceLock<Consumer>>;

#[test]
fn a_handler_may_hold_the_last_handle_of_its_consumer() {
    let server = server();
    let streams = open(&server.url(), "last", 1);
    publish_to(&streams, "last", 0, &["0"]);
    let own = ConsumerSlot::default();
    let seen = Seen::default();
    let me = Arc::clone(&own);
    let record = seen.clone();
    let consumer = streams
        .consumer("last")
        .name("c")
        .block_timeout(LONG_BLOCK)
        .handler(move |_| {
            wait_until("the consumer handle", || me.get().is_some());
            record.push(());
            Ok(())
        });
    own.set(consumer.start().unwrap()).unwrap();
    seen.wait_for(1);

    drop(own);
    assert_prompt("stopping all", || streams.stop()).unwrap();
    wait_until("the name to be free", || {
        recording(streams.consumer("last").name("c"), &Seen::default())
            .start()
            .is_ok()
    });
}

#[test]
fn stop_and_wait_flush_buffered_publishers_after_the_last_handler() {
    for is_failed in [false, true] {
        let server = server();
        let lingering = BufferedPublisherSettings::default().linger(Duration::from_mins(1));
        let settings = Settings::default().url(server.url());
        let streams = Streams::open(settings.with_buffered_publisher("out", lingering)).unwrap();
        let out = streams.buffered("out").unwrap();
        let seen = Seen::default();
        let output = out.clone();
        let record = seen.clone();
        let builder = streams.consumer("in").name("c").on_error(OnError::Fail);
        let builder = builder.handler(move |m| {
            record.push(());
            wait_until("the stop", || is_failed || m.is_interrupted());
            output.enqueue(&Record::new("T", "last").partition(0))?;
            if is_failed {
                return Err("failed".into());
            }
            Ok(())
        });
        let _consumer = builder.start().unwrap();
        publish_to(&streams, "in", 0, &["0"]);
        seen.wait_for(1);

        let result = if is_failed {
            streams.wait()
        } else {
            streams.stop()
        };
        assert_eq!((result.is_err(), out.queued()), (is_failed, 0));
        assert_eq!(stored_bodies(&server, "out", 0), ["last"]);
    }
}

#[test]
fn stop_and_wait_report_buffered_messages_that_are_not_stored() {
    let server = server();
    let impatient =
        BufferedPublisherSettings::default().shutdown_timeout(Duration::from_millis(50));
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_buffered_publisher("out", impatient)).unwrap();
    let out = streams.buffered("out").unwrap();
    server.kill();
    out.enqueue(&Record::new("T", "unsent")).unwrap();

    for e in [streams.stop().unwrap_err(), streams.wait().unwrap_err()] {
        let text = e.to_string();
        assert!(
            text.contains("on out") && text.contains("1 message(s) still queued"),
            "{e}"
        );
    }
    assert_eq!(out.close(Duration::ZERO).undelivered.len(), 1);
}

#[test]
fn handler_can_publish_query_health_and_control_other_consumers() {
    let server = server();
    let streams = open(&server.url(), "chatty", 1);
    let other = recording(streams.consumer("chatty").name("other"), &Seen::default());
    let other = Arc::new(other.start().unwrap());
    let seen = Seen::default();
    let all = streams.clone();
    let record = seen.clone();
    let stopped = Arc::clone(&other);
    let publisher = streams.publisher("chatty").unwrap();
    let consumer = streams
        .consumer("chatty")
        .name("c")
        .block_timeout(LONG_BLOCK);
    let consumer = consumer.handler(move |m| {
        let n: u32 = std::str::from_utf8(m.body())?.parse()?;
        if n < 5 {
            publisher.publish("k", "T", (n + 1).to_string())?;
        }
        assert_eq!(all.health().status, Status::Healthy);
        assert_eq!(all.partitions().len(), 2);

        let third = all.consumer("chatty").name("third");
        let third = recording(third, &Seen::default()).start()?;
        third.drain(WAIT_TIMEOUT)?;
        let _ = stopped.stop();
        record.push(n);
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    streams
        .publisher("chatty")
        .unwrap()
        .publish("k", "T", "3")
        .unwrap();
    assert_eq!(seen.wait_for(3), [3, 4, 5]);
    wait_until_stopped(&other);
    consumer.drain(WAIT_TIMEOUT).unwrap();
}

#[test]
fn stop_respects_shutdown_timeout_when_server_hangs() {
    let server = server();
    let timeout = Duration::from_secs(2);
    for (topic, commit) in [
        ("frozen", Commit::Interval),
        ("frozen-sync", Commit::Message),
    ] {
        let streams = open(&server.url(), topic, 2);
        let seen = Seen::default();
        let mut consumer = streams
            .consumer(topic)
            .name("c")
            .commit(commit)
            .block_timeout(LONG_BLOCK);
        if commit == Commit::Interval {
            consumer = consumer.commit_interval(Duration::from_hours(1));
        }

        let consumer = recording(consumer.shutdown_timeout(timeout), &seen)
            .start()
            .unwrap();
        publish(&streams, topic, 0..3);
        seen.wait_for(3);
        wait_until("the messages to be processed", || {
            let status = consumer.partitions();
            status.iter().map(|p| p.handled).sum::<u64>() == 3
        });

        server.pause().unwrap();
        let start = Instant::now();
        let stopped = consumer.stop();
        let took = start.elapsed();
        server.resume().unwrap();
        assert!(
            took <= timeout + Duration::from_secs(1),
            "{topic}: {took:?}"
        );
        assert!(stopped.still_running.is_empty());

        if commit == Commit::Interval {
            assert_eq!(
                stopped.uncommitted.len(),
                1,
                "the uncommitted partition is reported"
            );
        }
    }
}

/// The lanes are in backoff if the server is down, or in the handshake if it hangs.
/// Stops a consumer during an outage. Its lanes must exit before `end_outage` is called.
fn assert_lanes_stop_during_outage(consumer: &Consumer, end_outage: impl FnOnce()) {
    let stopped = std::thread::scope(|s| {
        let stop = s.spawn(|| consumer.stop());
        wait_until_stopped(consumer);
        end_outage();
        stop.join().unwrap()
    });
    assert!(stopped.still_running.is_empty() && stopped.uncommitted.is_empty());
}

#[test]
fn stop_interrupts_reads_from_a_frozen_server() {
    let server = server();
    let streams = open(&server.tcp_url(), "frozen-reads", 2);
    let builder = streams.consumer("frozen-reads").name("c");
    let builder = builder.block_timeout(NEVER).read_timeout(TOO_LONG);
    let consumer = recording(builder.shutdown_timeout(TOO_LONG), &Seen::default())
        .start()
        .unwrap();
    wait_until_idle(&streams);
    wait_until_lanes_block(&server, "frozen-reads", 2);

    server.pause().unwrap();
    assert_lanes_stop_during_outage(&consumer, || server.resume().unwrap());
}

#[test]
fn stop_interrupts_reconnect() {
    let server = server();
    for (topic, hangs) in [("away-hangs", true), ("away-gone", false)] {
        let settings = settings(&server.url(), topic, 3).connect_timeout(TOO_LONG);
        let streams = Streams::open(settings.publish_timeout(TOO_LONG)).unwrap();
        let short = Duration::from_millis(200);
        let consumer = streams
            .consumer(topic)
            .name("c")
            .read_timeout(short)
            .shutdown_timeout(TOO_LONG)
            .commit_interval(ms(10)); // A reset poll is in flight at the stop.
        let consumer = recording(consumer.block_timeout(short), &Seen::default())
            .start()
            .unwrap();
        wait_until_running(&consumer);

        if hangs {
            server.pause().unwrap();
        } else {
            server.kill();
        }
        wait_until("the lanes to disconnect", || {
            let all = consumer.partitions();
            all.iter().all(|p| p.state == LaneState::Disconnected)
        });

        assert_lanes_stop_during_outage(&consumer, || {
            if hangs {
                server.resume().unwrap();
            } else {
                server.restart().unwrap();
            }
        });
    }
}

/// Runs in a child process to exclude the threads and descriptors of other tests.
#[test]
fn stopped_consumer_leaks_no_threads_or_descriptors() {
    run_isolated(start_and_stop_consumers);
}

fn start_and_stop_consumers() {
    let server = server();
    let settings = settings(&server.url(), "leftovers", 4);
    let streams = Streams::open(settings.topic_refresh(Duration::from_millis(10))).unwrap();

    // The topic watcher and the scheduler connect only if they poll while a topic is in use.
    let _in_use = streams.publisher("leftovers").unwrap();
    let cycle = || {
        let seen = Seen::default();
        let consumer = recording(streams.consumer("leftovers").name("c"), &seen)
            .start()
            .unwrap();
        publish(&streams, "leftovers", 0..3);
        seen.wait_for(3);
        wait_until_running(&consumer);
        assert_eq!(
            thread_names().iter().filter(|t| *t == "positions").count(),
            1
        );
        let _ = consumer.stop();
    };

    let descriptors = || fs::read_dir("/proc/self/fd").unwrap().count();
    let sorted = || {
        let mut all = thread_names();
        all.sort();
        all
    };

    cycle(); // Starts long-lived threads such as the DNS resolver.
    wait_until("the topic refresh and scheduler connections", || {
        ["streams-topics", "streams-delays"]
            .iter()
            .all(|name| !connections(&server, name).is_empty())
    });

    // The kernel lists a thread for a moment after it was joined.
    let ours = |t: &String| t.starts_with("lane") || t == "positions" || t == "leases";
    wait_until("the consumer's threads to be gone", || {
        !thread_names().iter().any(ours)
    });

    let before = (sorted(), descriptors());
    for _ in 0..5 {
        cycle();
        wait_until("threads and descriptors to be as before", || {
            (sorted(), descriptors()) == before
        });
    }
}

#[test]
fn stop_waits_for_a_consumer_that_was_dropped_on_its_own_thread() {
    let server = server();
    for site in ["handler", "on_fail"] {
        let streams = open(&server.url(), site, 1);
        let slot = Arc::new(parking_lot::Mutex::new(None::<Consumer>));
        let steps = Seen::default();
        let handle = Arc::clone(&slot);
        let sink = steps.clone();

        let at = move |here| {
            if here == site {
                drop(handle.lock().take());
                sink.push("dropped");
                std::thread::sleep(ms(300));
                sink.push("returned");
            }
        };
        let hook = at.clone();
        let builder = streams.consumer(site).name("c").on_error(OnError::Fail);

        let handler = move |m: &Message<'_>| {
            if m.body() == b"0" {
                return Ok(());
            }
            at("handler");
            Err("fails".into())
        };

        let builder = builder.on_fail(move |_| hook("on_fail"));
        *slot.lock() = Some(builder.handler(handler).start().unwrap());
        publish(&streams, site, 0..2);
        steps.wait_for(1);

        streams.stop().unwrap();
        assert_eq!(steps.all(), ["dropped", "returned"], "{site}");
        let restarted = open(&server.url(), site, 1);
        let seen = Seen::default();
        let _consumer = recording(restarted.consumer(site).name("c"), &seen)
            .start()
            .unwrap();
        assert_eq!(seen.wait_for(1), ["1"], "{site}");
    }
}

#[test]
fn dropping_a_handle_warns_unless_the_consumer_was_stopped() {
    let server = server();
    let topic = &*unique_topic();
    let streams = open(&server.url(), topic, 1);
    let builder = |name| streams.consumer(topic).name(name);
    let start = |name| builder(name).handler(|_| Ok(())).start().unwrap();

    drop(start("dropped"));
    drop(builder("polled").start_polling().unwrap());
    let _ = start("stopped").stop();
    start("drained").drain(WAIT_TIMEOUT).unwrap();
    let last = start("last");
    streams.stop().unwrap();
    drop(last);

    let lines = warned(&format!("event=consumer_dropped topic={topic} "));
    assert_eq!(lines.len(), 2, "{lines:?}");
    assert!(lines[0].contains("consumer=dropped"), "{lines:?}");
    assert!(lines[1].contains("consumer=polled"), "{lines:?}");

    let problems = streams.health().problems;
    let subjects: Vec<_> = problems.into_iter().map(|p| p.subject).collect();
    assert_eq!(
        subjects,
        [format!("{topic}/dropped"), format!("{topic}/polled")]
    );
}

/// Drops `handle` at the end of another thread.
fn end_owner(handle: impl Send + 'static, panics: bool) {
    let owner = thread::spawn(move || {
        let _handle = handle;
        assert!(!panics, "injected panic");
    });
    assert_eq!(owner.join().is_err(), panics);
}

#[track_caller]
fn assert_drop_is_reported(streams: &Streams, has_panicked: bool) {
    let health = streams.health();
    let status = if has_panicked {
        Status::Unhealthy
    } else {
        Status::Degraded
    };
    assert_eq!((health.status, health.cause), (status, Cause::Stopped));
    assert!(health.description.contains("t/c was dropped"), "{health}");
    assert_eq!(health.is_live(), !has_panicked, "{health}");
    assert!(health.is_ready(), "{health}");
}

fn dropped_consumer_is_reported_until_it_starts_again(mode: Mode) {
    let server = server();
    let streams = open(&server.url(), "t", 1);
    let start = || -> Result<Box<dyn Send>> {
        let builder = mode.builder(&streams, "t");
        if mode.is_polled {
            let mut consumer = builder.start_polling()?;
            assert!(consumer.try_poll()?.is_none());
            return Ok(Box::new(consumer));
        }
        Ok(Box::new(mode.set_handler(builder, |_| Ok(())).start()?))
    };

    let mut handle = start().unwrap();
    for panics in [false, true] {
        end_owner(handle, panics);
        assert_drop_is_reported(&streams, panics);

        // Neither another consumer nor a failed start ends the report.
        let other = streams.consumer("t").name("other");
        let other = other.handler(|_| Ok(())).start().unwrap();
        wait_until_running(&other);
        assert_drop_is_reported(&streams, panics);
        other.stop().into_result().unwrap();
        drop(other);

        run_command(&server, &["ACL", "SETUSER", "default", "-@scripting"]);
        assert!(start().is_err());
        let problems = streams.health().problems;
        assert!(problems.iter().any(|p| p.reason.contains("was dropped")));
        run_command(&server, &["ACL", "SETUSER", "default", "+@all"]);

        handle = start().unwrap();
        wait_until("the recovery", || {
            streams.health().status == Status::Healthy
        });
        assert!(streams.health().is_live());
    }
}
in_modes!(dropped_consumer_is_reported_until_it_starts_again: ordered, polling, polling_queue, pool, transactional);

#[test]
fn dropping_a_failed_consumer_does_not_restore_health() {
    for (has_hook, panics) in [(false, false), (true, true)] {
        let (_server, streams, _) = topic_with_messages("t", 1);
        let mut builder = streams.consumer("t").name("c").on_error(OnError::Fail);
        if has_hook {
            builder = builder.on_fail(|_| {});
        }

        let mut consumer = builder.start_polling().unwrap();
        while let Ok(batch) = consumer.poll(WAIT_TIMEOUT) {
            batch.unwrap().fail(0, "bad");
        }
        end_owner(consumer, panics);

        let health = streams.health();
        assert!(health.description.contains("t/c was dropped"), "{health}");
        assert!(!health.is_live(), "{health}");
    }
}

fn failure_that_stops_all_consumers_fails_liveness(mode: Mode) {
    for (policy, has_hook, is_live) in [
        (OnError::Fail, false, false),
        (OnError::Fail, true, true),
        (OnError::StopPartition, false, true),
    ] {
        let case = case::Case::new(mode, 1);
        let instance = case.start(|builder| {
            let builder = builder.on_error(policy);
            if has_hook {
                return builder.on_fail(|_| {});
            }
            builder
        });
        case.publish(0, &["fail"]);
        instance.wait_for_state(LaneState::Stopped);

        let streams = &instance.streams;
        wait_until("the liveness", || streams.health().is_live() == is_live);

        // Only `wait` returns the handler's error, and a stop does not change the liveness.
        streams.stop().unwrap();
        assert_eq!(streams.wait().is_ok(), is_live);
        assert_eq!(streams.health().is_live(), is_live);
    }
}
in_modes!(failure_that_stops_all_consumers_fails_liveness: ordered, pool, polling, transactional);

#[test]
fn health_ignores_the_drop_of_a_live_reader_or_a_stopped_consumer() {
    let (_server, streams, _) = topic_with_messages("t", 1);
    for panics in [false, true] {
        end_owner(streams.reader("t").start_polling().unwrap(), panics);

        let stopped = streams.consumer("t").name("c").start_polling().unwrap();
        stopped.stop().into_result().unwrap();
        end_owner(stopped, panics);

        let health = streams.health();
        assert_eq!((health.status, health.is_live()), (Status::Healthy, true));
    }
}
