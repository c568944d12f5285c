//! A server that approaches `maxmemory`, with default settings.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use streamlane::{
    config::{EntryFormat, OnError, TopicSettings},
    consumer::LaneState,
    health::Cause,
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use crate::support::{rng::Rng, *};

const MAX_MEMORY: usize = 16 << 20;
const BODY: &[u8] = &[b'x'; 4000];

fn small_server() -> (PrivateServer, Streams) {
    let server = server();
    run_command(
        &server,
        &["CONFIG", "SET", "maxmemory", &MAX_MEMORY.to_string()],
    );
    let streams = Streams::connect(server.url()).unwrap();
    (server, streams)
}

#[track_caller]
fn assert_no_oom(server: &PrivateServer) {
    let errors = command_text(server, &["INFO", "errorstats"]);
    assert!(!errors.contains("errorstat_OOM"), "{errors}");
}

/// Repeats a publish while it is rejected.
fn insist<T>(mut publish: impl FnMut() -> Result<T>) {
    wait_up_to(3 * WAIT_TIMEOUT, "room", || match publish() {
        Err(e) if e.kind() == ErrorKind::TopicFull => false,
        result => result.map(|_| true).unwrap(),
    });
}

/// Returns the number of successful calls, and the error that ends them.
fn fill<T>(mut publish: impl FnMut() -> Result<T>) -> (usize, Error) {
    let failure = (0..MAX_MEMORY / BODY.len()).find_map(|n| Some((n, publish().err()?)));
    let (count, e) = failure.expect("the server is full");
    assert_eq!(
        (e.kind(), e.is_retryable()),
        (ErrorKind::TopicFull, true),
        "{e}"
    );
    assert!(count > MAX_MEMORY / BODY.len() / 3, "{count}");
    (count, e)
}

#[test]
fn processed_messages_are_trimmed_to_free_memory() {
    for format in [EntryFormat::Plain, EntryFormat::Packed] {
        let (server, streams) = small_server();
        let topic = &unique_topic();
        let seen = Seen::default();
        let of_topic = TopicSettings::default().format(format);
        streams.admin().create(topic, of_topic).unwrap();

        let ids = seen.clone();
        let consumer = streams.consumer(topic).name("c").handler(move |m| {
            ids.push(m.id());
            Ok(())
        });
        let _consumer = consumer.start().unwrap();
        let publisher = streams.publisher(topic).unwrap();
        let body = BODY.repeat(5);
        let count = 2 * MAX_MEMORY / body.len();
        for _ in 0..count {
            insist(|| publisher.publish("", "T", &body));
        }
        assert_eq!(seen.wait_for(count).len(), count);
        wait_for_log(&["event=memory_trimmed", topic]);
        assert_no_oom(&server);
    }
}

#[test]
fn processed_payloads_are_deleted_before_a_publish_fails() {
    let server = server();
    run_command(&server, &["CONFIG", "SET", "maxmemory", "64mb"]);
    let topic = &unique_topic();
    let external = TopicSettings::default().claim_check_above(1024);
    let streams = open_with_topic(&server.url(), topic, external.partitions(1));
    let consumer = streams.consumer(topic).name("c");
    let consumer = consumer.commit_interval(SECOND / 200).handler(|_| Ok(()));
    let _consumer = consumer.start().unwrap();

    let publisher = streams.publisher(topic).unwrap();
    let body = vec![b'x'; 1_000_000];
    let mut failures = Vec::new();
    for _ in 0..160 {
        match publisher.publish("k", "T", &body) {
            Ok(id) => wait_until("the commit", || {
                stored_position(&server, topic, "c", 0) == Some(id)
            }),
            Err(e) => failures.push(e),
        }
    }
    assert!(failures.is_empty(), "{}: {failures:?}", failures.len());
    wait_for_log(&["event=memory_trimmed", topic]);
    assert_no_oom(&server);
}

#[test]
fn only_partitions_with_a_backlog_are_rejected_after_a_warning() {
    let (server, streams) = small_server();
    let start = |topic, seen| {
        recording(streams.consumer(topic).name("c"), seen)
            .start()
            .unwrap()
    };

    let stopped = Seen::default();
    let running = Seen::default();
    start("slow", &stopped).stop().into_result().unwrap();
    let slow = streams.publisher("slow").unwrap();

    // While a consumer is starting, that is the first cause of the health report.
    let fast_consumer = start("fast", &running);
    wait_until_running(&fast_consumer);

    let mut has_warned = false;
    let (count, e) = fill(|| {
        has_warned |= streams.health().cause == Cause::Full;
        slow.publish("k", "T", BODY)
    });
    assert!(has_warned);

    for part in [
        "% of maxmemory",
        "slowest consumer is c;",
        "raise maxmemory",
    ] {
        assert!(e.to_string().contains(part), "{e}");
    }

    assert!(
        streams
            .metrics()
            .to_prometheus()
            .contains("streams_server_memory_used{")
    );
    assert!(
        streams
            .admin()
            .backlogs("slow")
            .unwrap()
            .iter()
            .any(metrics::Backlog::is_low_on_memory)
    );

    // Several reserves, and a message that is larger than one.
    let fast = streams.publisher("fast").unwrap();
    insist(|| fast.publish("k", "T", BODY.repeat(100)));
    for _ in 0..100 {
        insist(|| fast.publish("k", "T", BODY));
    }
    running.wait_for(101);

    let _consumer = start("slow", &stopped);
    insist(|| slow.publish("k", "T", BODY));
    assert_eq!(stopped.wait_for(count + 1).len(), count + 1);
    assert_no_oom(&server);
}

#[test]
fn delayed_messages_are_rejected_and_still_become_due() {
    let (server, streams) = small_server();
    let seen = Seen::default();
    let publisher = streams.publisher("t").unwrap();
    let schedule = || publisher.schedule(&Record::new("T", BODY), DeliveryTime::After(HOUR));
    let (count, e) = fill(schedule);
    assert!(e.to_string().contains("% of maxmemory"), "{e}");

    run_command(
        &server,
        &[
            "ZUNIONSTORE",
            "re:dl:{t}",
            "1",
            "re:dl:{t}",
            "WEIGHTS",
            "0.5",
        ],
    );

    // The credit of so small a server lasts for one batch, so the move takes many round trips.
    let delayed = || command_int(&server, &["ZCARD", "re:dl:{t}"]);
    while let left @ 1.. = delayed() {
        wait_until("the move to continue", || delayed() < left);
    }

    let _consumer = recording(streams.consumer("t").name("c"), &seen)
        .start()
        .unwrap();
    seen.wait_for(count);
    insist(schedule);
    assert_no_oom(&server);
}

#[test]
fn handler_can_schedule_on_its_own_topic_beyond_the_reserve() {
    let (server, streams) = small_server();
    let seen = Seen::default();
    let publisher = streams.publisher("t").unwrap();
    publisher.publish("k", "T", "first").unwrap();
    let schedule = move || publisher.schedule(&Record::new("T", BODY), DeliveryTime::After(HOUR));
    fill(&schedule);

    let results = seen.clone();
    let consumer = streams.consumer("t").name("c").handler(move |_| {
        results.push(schedule().is_ok());
        Ok(())
    });
    let _consumer = consumer.start().unwrap();
    assert_eq!(seen.wait_for(1), [true]);
    assert_no_oom(&server);
}

#[test]
fn credit_for_delayed_messages_ends_when_memory_becomes_scarce() {
    let (server, streams) = small_server();
    let set_limit =
        |bytes: usize| run_command(&server, &["CONFIG", "SET", "maxmemory", &bytes.to_string()]);
    let publisher = streams.publisher("t").unwrap();
    let schedule = || publisher.schedule(&Record::new("T", BODY), DeliveryTime::After(HOUR));

    // This credit exceeds the memory that is free later.
    set_limit(100 * MAX_MEMORY);
    schedule().unwrap();
    set_limit(MAX_MEMORY);
    fill(|| publisher.publish("k", "T", BODY));
    let e = (0..2000).find_map(|_| schedule().err()).unwrap();
    assert_eq!(e.kind(), ErrorKind::TopicFull, "{e}");
    assert_no_oom(&server);
}

in_modes!(dead_letters_block_at_their_budget_and_are_replayed_on_a_full_server: ordered, work_queue);

fn dead_letters_block_at_their_budget_and_are_replayed_on_a_full_server(mode: Mode) {
    let (server, streams) = small_server();
    let fixed = Switch::default();
    let seen = Seen::default();
    let publisher = streams.publisher("t").unwrap();
    for _ in 0..1000 {
        publisher
            .send(&Record::new("T", BODY).partition(0))
            .unwrap();
    }

    let is_fixed = fixed.clone();
    let ids = seen.clone();
    let consumer = mode.configure(streams.consumer("t")).handler(move |m| {
        if !is_fixed.is_on() {
            return Err("failed").or_dead_letter();
        }
        ids.push(m.id());
        Ok(())
    });
    let consumer = consumer.start().unwrap();
    let reason = wait_for_state(&consumer, 0, LaneState::Blocked).reason;
    assert!(reason.contains("raise maxmemory"), "{reason}");
    let letters = dead_letter_admin(&streams, "t");
    let count = letters.count().unwrap();
    assert!((250..=420).contains(&count), "{count}");

    fixed.turn_on();
    run_command(&server, &["CONFIG", "SET", "maxmemory", "1"]);
    let ids: Vec<_> = letters
        .page(None, 10)
        .unwrap()
        .items
        .iter()
        .map(|l| l.id)
        .collect();
    assert_eq!(letters.replay(&ids).unwrap().replayed, 10);

    run_command(&server, &["CONFIG", "SET", "maxmemory", "0"]);
    seen.wait_for(1000 - count as usize);
}

#[test]
fn large_dead_letters_after_small_ones_stay_within_their_budget() {
    let (server, streams) = small_server();
    let publisher = streams.publisher("t").unwrap();
    for body in [vec![BODY.to_vec(); 250], vec![BODY.repeat(50); 15]].concat() {
        publisher
            .send(&Record::new("T", body).partition(0))
            .unwrap();
    }

    let consumer = streams
        .consumer("t")
        .name("c")
        .handler(|_| Err("failed").or_dead_letter());
    wait_for_state(&consumer.start().unwrap(), 0, LaneState::Blocked);
    let count = dead_letter_admin(&streams, "t").count().unwrap();
    assert!((250..256).contains(&count), "{count}");
    assert_no_oom(&server);
}

#[test]
fn stage_whose_output_for_one_message_exceeds_the_reserve_drains() {
    const FAN_OUT: usize = 200;

    let (server, streams) = small_server();
    let seen = Seen::default();
    let source = streams.publisher("in").unwrap();
    let out = streams.publisher("out").unwrap();
    let _sink = recording(streams.consumer("out").name("c"), &seen)
        .start()
        .unwrap();
    fill(|| source.publish("k", "T", BODY));

    let finished = Switch::default();
    let is_finished = finished.clone();
    let stage = streams.consumer("in").name("c").handler(move |_| {
        if !is_finished.is_on() {
            for _ in 0..FAN_OUT {
                out.publish("k", "T", BODY)?;
            }
            is_finished.turn_on();
        }
        Ok(())
    });
    let _stage = stage.start().unwrap();
    wait_up_to(3 * WAIT_TIMEOUT, "the whole output", || finished.is_on());
    seen.wait_for(FAN_OUT);
    assert_no_oom(&server);
}

#[test]
fn retries_block_at_their_budget() {
    let (server, streams) = small_server();
    let publisher = streams.publisher("t").unwrap();
    for _ in 0..2000 {
        publisher
            .send(&Record::new("T", BODY).partition(0))
            .unwrap();
    }

    let builder = worker(&streams, "t")
        .on_error(OnError::Retry)
        .batch_size(20);
    let consumer = builder.handler(|_| Err("later").or_retry_after(HOUR));
    let reason = wait_for_state(&consumer.start().unwrap(), 0, LaneState::Blocked).reason;
    assert!(reason.contains("maxmemory"), "{reason}");
    let waiting = command_int(&server, &["ZCARD", "re:r:{t}:c"]);
    assert!((250..=500).contains(&waiting), "{waiting}");
}

/// `in` -> a stage that doubles -> `mid` -> a transactional stage -> `out` -> a queue that fails for a while.
#[test]
fn pipeline_carries_four_times_the_memory_through_a_stop_and_failures() {
    run_pipeline("noeviction");
}

#[test]
fn pipeline_also_drains_on_a_server_that_has_nothing_to_evict() {
    run_pipeline("volatile-lru");
}

fn run_pipeline(policy: &str) {
    // The topics receive five messages of 16 KB for each one from the source.
    const COUNT: usize = 4 * MAX_MEMORY / (4 * BODY.len()) / 5 + 1;

    let mut rng = Rng::new("pipeline");
    let (server, streams) = small_server();
    run_command(&server, &["CONFIG", "SET", "maxmemory-policy", policy]);
    let [stop_at, fail_from] = [(); 2].map(|()| rng.below(COUNT as u64 / 8) as usize);
    let number = |body: &[u8]| {
        str::from_utf8(&body[..8])
            .unwrap()
            .parse::<usize>()
            .unwrap()
    };
    let body = |n: usize| [format!("{n:08}").as_bytes(), &BODY.repeat(4)].concat();

    let mid = streams.publisher("mid").unwrap();
    let double = streams.consumer("in").name("c").handler(move |m| {
        for half in 0..2 {
            mid.publish(m.key(), "T", body(2 * number(m.body()) + half))?;
        }
        Ok(())
    });

    let start_forward = || {
        let builder = streams.consumer("mid").name("c");
        let builder =
            builder.transactional_handler(|m, tx| Ok(tx.send("out", &Record::new("T", m.body()))?));
        builder.start().unwrap()
    };

    let seen = Seen::default();
    let calls = Arc::new(AtomicUsize::new(0));
    let processed = seen.clone();
    let sink = streams
        .consumer("out")
        .name("c")
        .delivery(config::Delivery::WorkQueue);
    let sink = sink.handler(move |m| {
        let call = calls.fetch_add(1, Relaxed);
        if (fail_from..fail_from + 50).contains(&call) {
            return Err("failed").or_dead_letter();
        }
        processed.push(number(m.body()));
        Ok(())
    });
    let _double = double.start().unwrap();
    let _sink = sink.start().unwrap();

    let mut forward = Some(start_forward());
    let source = streams.publisher("in").unwrap();
    for n in 0..COUNT {
        if n == stop_at {
            forward = None;
        }

        // A source that is always faster would keep the server full, which limits each stage to its reserve.
        wait_up_to(3 * WAIT_TIMEOUT, "progress", || {
            forward.is_none() || 2 * n < seen.len() + 150
        });
        let key = rng.below(100).to_string();
        let body = body(n);
        insist(|| {
            let result = source.publish(&key, "T", &body);
            // The stage stays stopped until the server is full.
            if result.is_err() && forward.is_none() {
                thread::sleep(SECOND);
                forward = Some(start_forward());
            }
            result
        });
    }
    assert!(forward.is_some());

    let letters = wait_for_dead_letters(&streams, "out", 50);
    let dead: Vec<_> = letters.iter().map(|l| number(l.body().unwrap())).collect();
    wait_up_to(3 * WAIT_TIMEOUT, "every message", || {
        seen.len() + dead.len() >= 2 * COUNT
            && seen
                .all()
                .iter()
                .chain(&dead)
                .collect::<BTreeSet<_>>()
                .len()
                == 2 * COUNT
    });
    assert_no_oom(&server);
}

/// `TopicFull` would suggest waiting for a consumer that has already caught up.
#[test]
fn publisher_that_may_not_trim_a_full_server_reports_the_permission() {
    let (server, streams) = small_server();
    run_command(&server, &["ACL", "SETUSER", "default", "-xtrim"]);
    let consumer = streams.consumer("denied").name("c").handler(|_| Ok(()));
    let _consumer = consumer.start().unwrap();
    let publisher = streams.publisher("denied").unwrap();
    let body = BODY.repeat(10);

    wait_up_to(3 * WAIT_TIMEOUT, "the permission error", || {
        let mut results = std::iter::repeat_with(|| publisher.publish("k", "T", &body));
        let e = results.find_map(Result::err).unwrap();
        if e.kind() == ErrorKind::TopicFull {
            return false;
        }

        assert_eq!(
            e.server_error_kind(),
            Some(ServerErrorKind::NoPermission),
            "{e}"
        );
        assert_eq!(e.outcome(), Outcome::NotApplied);
        for part in ["low on memory", "+xtrim"] {
            assert!(e.to_string().contains(part), "{e}");
        }
        true
    });
}
