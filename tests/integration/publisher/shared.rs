//! One publisher shared by many threads under faults. Every call must return in time with an
//! accurate outcome.

use std::{
    cell::RefCell,
    collections::HashMap,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc, Barrier,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

use serde::{Serialize, Serializer};
use streamlane::{
    testing::{Aof, Direction, Fault, PrivateServer, Relay},
    *,
};

use crate::support::*;

const CALLERS: usize = 16;

/// Publish timeout.
const TIMEOUT: Duration = Duration::from_millis(500);

/// Allowed overrun of the timeout on a slow machine.
const MARGIN: Duration = Duration::from_secs(5);
const TOPIC: &str = "shared";

/// The result and duration of one publish.
struct Call {
    body: String,
    result: Result<StreamId>,
    took: Duration,
}

/// Successful publishes per caller.
#[derive(Default)]
struct SuccessCounts([AtomicU32; CALLERS]);

impl SuccessCounts {
    /// Waits until each caller has published `n` more messages.
    #[track_caller]
    fn wait_for_more(&self, n: u32) {
        let before = self.0.each_ref().map(|n| n.load(Relaxed));
        let each = || self.0.iter().zip(before);
        wait_until("every caller to store more", || {
            each().all(|(now, before)| now.load(Relaxed) >= before + n)
        });
    }
}

/// Publishes from `CALLERS` threads until the closure returns.
fn publish_concurrently(
    publisher: &Publisher,
    inject: impl FnOnce(&SuccessCounts),
) -> Vec<Vec<Call>> {
    let stored = SuccessCounts::default();
    let stop_flag = AtomicBool::new(false);
    let caller = |c: usize| {
        let mut calls = Vec::new();
        while !stop_flag.load(Relaxed) {
            let body = format!("{c}-{}", calls.len());
            let start = Instant::now();
            let result = publisher.publish(c.to_string(), "T", &body);
            let took = start.elapsed();
            stored.0[c].fetch_add(u32::from(result.is_ok()), Relaxed);
            calls.push(Call { body, result, took });
        }
        calls
    };

    thread::scope(|scope| {
        let caller = &caller;
        let callers: Vec<_> = (0..CALLERS)
            .map(|c| scope.spawn(move || caller(c)))
            .collect();
        let ending = StopOnDrop(&stop_flag);
        stored.wait_for_more(3);
        inject(&stored);
        drop(ending);
        callers.into_iter().map(|c| c.join().unwrap()).collect()
    })
}

/// Checks each result against the stream and returns the number of failed calls.
fn check(server: &PrivateServer, calls: &[Vec<Call>]) -> usize {
    let mut kept = HashMap::new();
    for (id, fields) in entries(server, TOPIC, 0) {
        let again = kept.insert(fields[1].clone(), id.parse::<StreamId>().unwrap());
        // The set-up repeats its message after an unknown outcome.
        assert!(
            again.is_none() || fields[1] == "first",
            "{} is stored twice",
            fields[1]
        );
    }

    let mut failures = 0;
    for calls in calls {
        let mut last = StreamId::MIN;
        for Call { body, result, took } in calls {
            assert!(*took < TIMEOUT + MARGIN, "{body} took {took:?}: {result:?}");
            let kept = kept.get(body);
            match result {
                Ok(id) => {
                    assert_eq!(kept, Some(id), "{body}");
                    assert!(*id > last, "{body} was stored out of order");
                    last = *id;
                }
                Err(e) => {
                    failures += 1;
                    assert!(e.key().is_some() && e.endpoint().is_some(), "{e}");
                    assert_eq!(e.operation(), "publish", "{e}");
                    let not_applied = e.outcome() == Outcome::NotApplied;
                    assert!(!not_applied || kept.is_none(), "{body} is stored: {e}");
                }
            }
        }
    }

    failures
}

/// Publishes concurrently through a proxy while `fault` runs. Asserts that publishing recovers
/// without leaking connections, and returns the number of failed calls.
fn run_with_fault(server: &PrivateServer, fault: impl FnOnce(&Relay)) -> usize {
    run_with_timeout(server, TIMEOUT, |relay, _, _| fault(relay))
}

/// Like [`run_with_fault`], with a custom publish timeout and access to the client and the callers' progress.
fn run_with_timeout(
    server: &PrivateServer,
    timeout: Duration,
    fault: impl FnOnce(&Relay, &Streams, &SuccessCounts),
) -> usize {
    let relay = Relay::to(server).unwrap();
    let streams = open_with_timeout(&relay.url(), TOPIC, timeout);
    let publisher = streams.publisher(TOPIC).unwrap();
    wait_until("the topic", || publisher.publish("", "T", "first").is_ok());

    let calls = publish_concurrently(&publisher, |stored| {
        fault(&relay, &streams, stored);
        stored.wait_for_more(3);
    });
    wait_until(
        "only the publisher and scheduler connections to remain",
        // On a busy machine, the test lasts until the first topic refresh.
        || {
            let publishers = connections(server, "streams-pub").len().clamp(1, 2);
            relay.open()
                == publishers
                    + 1
                    + connections(server, "streams-topics").len().min(1)
                    + connections(server, "streams-credit").len().min(1)
        },
    );

    publisher.publish("", "T", "last").unwrap();
    let stats = streams.publish_stats();
    let stored = calls.iter().flatten().filter(|c| c.result.is_ok()).count() as u64;
    let failures = check(server, &calls);
    let counted = &stats[0];
    assert_eq!(counted.stored.iter().sum::<u64>(), stored + 2);
    assert!(counted.refused + counted.unknown >= failures as u64);
    failures
}

/// Keeps the current fault active for `time`.
fn hold_fault(time: Duration) {
    thread::sleep(time);
}

#[test]
fn lost_replies_fail_waiting_callers() {
    let server = server();
    let failures = run_with_fault(&server, |relay| {
        relay.fault_existing(Direction::Replies, Fault::Swallow);
        hold_fault(2 * TIMEOUT);
    });
    assert!(failures >= CALLERS);
}

#[test]
fn delayed_replies_fail_only_after_timeout() {
    let late = Fault::Delay(Duration::from_millis(20));
    let failures = run_with_timeout(&server(), 10 * TIMEOUT, |relay, _, stored| {
        relay.fault_existing(Direction::Replies, late);
        stored.wait_for_more(10);
        relay.fault_existing(Direction::Replies, Fault::Pass);
    });
    assert_eq!(failures, 0);

    // A delay just above the timeout.
    let late = Fault::Delay(TIMEOUT + TIMEOUT / 5);
    run_with_fault(&server(), |relay| {
        relay.fault_existing(Direction::Replies, late);
        hold_fault(2 * TIMEOUT);
        relay.fault_existing(Direction::Replies, Fault::Pass);
    });
}

#[test]
fn trickled_replies_reach_correct_callers() {
    for direction in [Direction::Replies, Direction::Requests] {
        run_with_fault(&server(), |relay| {
            relay.fault_existing(direction, Fault::Trickle(Duration::from_millis(2)));
            hold_fault(2 * TIMEOUT);
            relay.fault_existing(direction, Fault::Pass);
        });
    }
}

#[test]
fn connection_resets_fail_no_caller() {
    let server = server();
    let failures = run_with_timeout(&server, WAIT_TIMEOUT, |relay, _, _| {
        for n in 0..10 {
            hold_fault(Duration::from_millis(10));
            match n % 3 {
                0 => relay.reset(),
                1 => relay.close(),
                _ => relay.fault_existing(Direction::Requests, Fault::CutAfter(1000 + n)),
            }
        }
    });
    assert_eq!(failures, 0);
}

#[test]
fn callers_time_out_on_dead_link() {
    let server = server();
    let failures = run_with_fault(&server, |relay| {
        relay.fault(Direction::Requests, Fault::BlackHole);
        relay.fault(Direction::Replies, Fault::BlackHole);
        hold_fault(3 * TIMEOUT);
        relay.heal();
    });
    assert!(failures >= CALLERS);
}

#[test]
fn publishing_resumes_after_server_pause() {
    let server = server();
    let failures = run_with_fault(&server, |_| {
        server.pause().unwrap();
        hold_fault(3 * TIMEOUT);
        server.resume().unwrap();
    });
    assert!(failures >= CALLERS);
}

#[test]
fn acknowledged_messages_survive_server_kill() {
    let server = PrivateServer::builder()
        .tcp()
        .aof(Aof::Always)
        .start()
        .unwrap();
    run_with_fault(&server, |_| {
        for _ in 0..2 {
            server.kill();
            hold_fault(TIMEOUT / 2);
            server.restart().unwrap();
        }
    });
}

#[test]
fn publishes_fail_while_server_is_replica() {
    let server = server();
    let failures = run_with_timeout(&server, TIMEOUT, |_, streams, _| {
        let expected = publish_stats(streams).refused + CALLERS as u64;
        server.command(&["REPLICAOF", "127.0.0.1", "1"]).unwrap();
        hold_fault(Duration::from_millis(100));
        wait_until("rejected publishes", || {
            publish_stats(streams).refused >= expected
        });
        server.command(&["REPLICAOF", "NO", "ONE"]).unwrap();
    });
    assert!(failures >= CALLERS);
}

/// A value that can panic during serialization.
struct Value {
    panics: bool,
    text: String,
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        assert!(!self.panics, "a bug in a serializer");
        serializer.serialize_str(&self.text)
    }
}

impl MessageType for Value {
    const MESSAGE_TYPE: &'static str = "Value";
}

#[test]
fn panicking_caller_does_not_affect_others() {
    let server = server();
    let streams = open(&server.url(), TOPIC, 1);
    let publisher = streams.publisher(TOPIC).unwrap();
    let hook_calls = AtomicU32::new(0);

    let hook = move || {
        let n = hook_calls.fetch_add(1, Relaxed);
        assert!(n % 7 != 3, "a bug in a trace hook");
        None
    };
    streams.trace_with(hook).unwrap();
    publisher.publish("", "T", "first").unwrap();

    let caller = |c: usize| {
        let values = (0..60).map(|n| Value {
            panics: n % 5 == c % 5,
            text: format!("{c}-{n}"),
        });

        let publish = |v: &Value| {
            let call = || {
                publisher
                    .send(&Record::typed(v)?.key("k"))
                    .map(StreamId::from)
            };
            catch_unwind(AssertUnwindSafe(call)).ok()
        };
        let result = values.map(|v| (publish(&v), v));
        result.collect::<Vec<_>>()
    };

    let result: Vec<_> = thread::scope(|scope| {
        let caller = &caller;
        let callers: Vec<_> = (0..CALLERS)
            .map(|c| scope.spawn(move || caller(c)))
            .collect();
        let result = callers.into_iter().map(|c| c.join().unwrap());
        result.flatten().collect()
    });
    let stored = entries(&server, TOPIC, 0);
    let mut stored: HashMap<_, _> = stored.iter().map(|(id, f)| (&*f[1], id)).collect();
    assert_eq!(stored.remove("first").map(|_| ()), Some(()));

    for (result, value) in &result {
        let body = format!("{:?}", value.text);
        let kept = stored.remove(&*body);
        let id = result
            .as_ref()
            .map(|result| result.as_ref().unwrap().to_string());
        assert_eq!(kept, id.as_ref(), "{body}");
        assert!(id.is_none() || !value.panics);
    }

    assert!(stored.is_empty(), "{stored:?}");
    assert!(result.iter().filter(|(result, _)| result.is_some()).count() > 100);
    assert_eq!(
        connections(&server, "streams-pub").len(),
        2,
        "multiplexed and pooled"
    );
}

/// Publishes a message on drop.
struct PublishOnDrop {
    publisher: Publisher,
    sender: mpsc::Sender<Result<StreamId>>,
}

impl Drop for PublishOnDrop {
    fn drop(&mut self) {
        let _ = self.sender.send(self.publisher.publish("k", "T", "last"));
    }
}

thread_local! {
    static EARLY: RefCell<Option<PublishOnDrop>> = const { RefCell::new(None) };
    static LATE: RefCell<Option<PublishOnDrop>> = const { RefCell::new(None) };
}

#[test]
fn publish_works_in_thread_local_destructor() {
    let server = server();
    let streams = open(&server.url(), TOPIC, 1);
    let publisher = streams.publisher(TOPIC).unwrap();
    let (sender, receiver) = mpsc::channel();
    let new_guard = || PublishOnDrop {
        publisher: publisher.clone(),
        sender: sender.clone(),
    };

    // In either destruction order, one of these is dropped after the publisher's thread-locals.
    let early = new_guard();
    let late = new_guard();
    let thread = thread::spawn(move || {
        EARLY.set(Some(early));
        late.publisher.publish("k", "T", "first").unwrap();
        LATE.set(Some(late));
    });
    thread.join().unwrap();
    for _ in 0..2 {
        receiver.recv_timeout(WAIT_TIMEOUT).unwrap().unwrap();
    }
    assert_eq!(entries(&server, TOPIC, 0).len(), 3);
}

#[test]
fn slow_reentrant_trace_hook_blocks_only_its_connection() {
    let server = server();
    let streams = open_with_timeout(&server.url(), TOPIC, TIMEOUT);
    let publisher = streams.publisher(TOPIC).unwrap();
    let go = Arc::new(Barrier::new(2));
    let within = publisher.clone();
    let barrier = Arc::clone(&go);

    let hook = move || {
        let message = Record::new("T", "from the hook");
        within.send(&message.traceparent("")).unwrap();
        if thread::current().name() == Some("dawdler") {
            barrier.wait(); // The writer is now held.
            barrier.wait();
        }
        None
    };
    streams.trace_with(hook).unwrap();
    publisher.publish("k", "T", "first").unwrap();

    let once = |id: &str| publisher.send(&Record::new("T", "once").dedupe(id, WAIT_TIMEOUT));
    thread::scope(|scope| {
        let slow_caller = thread::Builder::new().name("dawdler".to_owned());
        let slow_caller = slow_caller.spawn_scoped(scope, || once("a")).unwrap();
        go.wait();
        publisher.publish("k", "T", "second").unwrap();
        once("b").unwrap();
        for result in publisher.send_batch(&[Record::new("T", "x"), Record::new("T", "y")]) {
            result.unwrap();
        }

        go.wait();
        let too_late = slow_caller.join().unwrap().is_err();
        assert_eq!(streams.publish_stats()[0].refused, u64::from(too_late));
    });
    once("c").unwrap();
}
