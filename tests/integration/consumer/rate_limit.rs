//! The accuracy and cost of a rate limit, and deferral under load. The conformance suite has the other promises.

use std::{
    env,
    fs::{self, File},
    io::{self, Write},
    sync::{
        Arc, Barrier,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Instant,
};

use streamlane::{
    consumer::{ConsumerBuilder, LaneState},
    *,
};

use crate::support::{
    case::{Case, bodies},
    harness::now_ns,
    process::Process,
    *,
};

/// `STREAMLANE_RATE_SECONDS` sets the duration. The lower bound is only printed, because it depends on the load.
#[test]
fn three_processes_share_one_limit() {
    const CHILD: &str = "STREAMLANE_LIMITED_CONSUMER";

    if let Ok(job) = env::var(CHILD) {
        let [url, topic, name, log] = job.split(' ').collect::<Vec<_>>().try_into().unwrap();
        let log = File::options().create(true).append(true).open(log).unwrap();
        let streams = Streams::open(Settings::default().url(url).instance_name(name)).unwrap();
        let line = format!(" {name}\n");
        let _consumer = Mode::POOL
            .configure(streams.consumer(topic))
            .rate_limit(20, SECOND)
            .handler(move |_| Ok((&log).write_all((now_ns().to_string() + &line).as_bytes())?))
            .start()
            .unwrap();
        let _ = io::stdin().read_line(&mut String::new());
        return;
    }

    let seconds = number_from_env("STREAMLANE_RATE_SECONDS").unwrap_or(3);
    let case = Case::new(Mode::POOL, 3);
    publish_batch(&case.streams, &case.topic, 0..40 * (seconds as u32 + 20));
    let path = case.server.dir().join("calls");
    let _children = ["a", "b", "c"].map(|name| {
        let job = format!(
            "{} {} {name} {}",
            case.server.url(),
            case.topic,
            path.display()
        );
        Process::start(thread::current().name().unwrap(), &[(CHILD, &job)])
    });

    let log = || fs::read_to_string(&path).unwrap_or_default();
    wait_until("a call in each process", || {
        ['a', 'b', 'c'].iter().all(|c| log().contains(*c))
    });

    let from = now_ns();
    thread::sleep(SECOND * seconds as u32 + SHORT);
    let log = log();
    let calls = log.lines().filter_map(|line| line.split_once(' '));
    let calls = calls
        .filter(|(ns, _)| (from..from + seconds * 1_000_000_000).contains(&ns.parse().unwrap()));
    let counts =
        ["a", "b", "c"].map(|name| calls.clone().filter(|call| call.1 == name).count() as u64);
    let total: u64 = counts.iter().sum();
    eprintln!(
        "{total} calls in {seconds} s, with a limit of {}: {counts:?}",
        20 * seconds
    );

    // A token is valid for 100 ms.
    assert!((1..=20 * seconds + 3).contains(&total), "{counts:?}");
}

#[test]
fn invalid_limit_is_refused() {
    for (calls, period) in [(0, SECOND), (1, ms(0)), (1, 2 * DAY)] {
        let configure = |b: ConsumerBuilder| b.rate_limit(calls, period).handler(|_| Ok(()));
        let e = testing::TestConsumer::new("t", configure).unwrap_err();
        assert!(e.to_string().contains("such as 20/1s"), "{e}");
    }
}

#[test]
fn high_limit_holds_and_needs_few_requests() {
    for mode in [Mode::ORDERED, Mode::KEYED] {
        let case = Case::new(mode, 2);
        publish_batch(&case.streams, &case.topic, 0..4000);
        let started = Instant::now();
        case.consume(|b| b.rate_limit(4000, SECOND), |_| Ok(()));
        let last = case
            .calls
            .all()
            .iter()
            .map(|call| call.started)
            .max()
            .unwrap();
        assert!(last - started >= ms(990), "{:?}", last - started);
        assert_eq!(case.calls.len(), 4000);
        let requests = call_count(&case.server, "get");
        assert!(mode.is_keyed() || requests < 2000, "{requests}");
    }
}

#[test]
fn paused_partition_releases_the_workers_that_wait_for_the_limit() {
    for mode in [Mode::POOL, Mode::KEYED] {
        let case = Case::new(mode, 2);
        for n in 0..3 * WORKERS {
            case.send(&Record::new("T", "a").key(n.to_string()).partition(0));
        }

        let instance = case.start(|b| b.rate_limit(1, HOUR));
        case.processed.wait_for(1);
        thread::sleep(SHORT); // All workers now wait.
        assert!(instance.with(|c| c.pause_partition(0)));

        case.publish(1, &["b"]);
        let reset_limit = format!("DEL re:rl:{{{}}}:c", case.topic);
        wait_until("the other partition", || {
            case.redis(&reset_limit);
            bodies(&case.processed.all()).contains(&"b")
        });
    }
}

#[test]
fn token_expires_during_a_pause() {
    let case = Case::new(Mode::ORDERED, 1);
    publish_batch(&case.streams, &case.topic, 0..200);
    let gate = Arc::new(Barrier::new(2));
    let handle = case.handler();
    let calls = AtomicU32::new(0);
    let in_handler = Arc::clone(&gate);

    let handler = move |m: &Message<'_>| {
        // By now, a request returns many tokens.
        if calls.fetch_add(1, Relaxed) == 99 {
            in_handler.wait();
            in_handler.wait();
        }
        handle(m)
    };

    let limited = |b: ConsumerBuilder| b.rate_limit(100_000, SECOND);
    let instance = case.start_as("a", limited, handler).unwrap();
    gate.wait();
    assert!(instance.with(|c| c.pause_partition(0)));

    gate.wait();
    instance.wait_for_state(LaneState::Paused);
    thread::sleep(ms(200)); // A token is valid for 100 ms.

    // No new token is available.
    let key = format!("re:rl:{{{}}}:c", case.topic);
    case.redis(&format!("DEL {key}"));
    case.redis(&format!("HSET {key} a b"));
    assert!(instance.with(|c| c.resume_partition(0)));
    instance.wait_for_state(LaneState::Refused);
    assert_eq!(case.calls.len(), 100);
}

/// The service replies with a 429 to 280 of the jobs, more often than they could be retried.
#[test]
fn no_deferred_job_is_dead_lettered() {
    let case = Case::new(Mode::POOL, 2);
    publish_batch(&case.streams, &case.topic, 0..400);
    let call_service = |m: &Message<'_>| {
        if body_text(m).parse::<u32>()? % 10 < 7 && m.attempt() <= 2 {
            return Err("429 Too Many Requests").or_retry_after(SHORT);
        }
        Ok(())
    };
    assert_eq!(
        case.consume(|b: ConsumerBuilder| b.retries(1), call_service),
        0
    );
    assert_eq!(
        sort_numeric(case.processed.all().into_iter().map(|c| c.body).collect()),
        numbers(0..400)
    );
    assert_eq!(case.calls.len(), 400 + 2 * 280);
}
