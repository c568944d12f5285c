//! The state, clock and timers that several `TestConsumer`s share.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use streamlane::{
    consumer::ConsumerBuilder,
    publisher::{DeliveryTime, Publish},
    state::{HandlerTransaction, KeyedState},
    testing::{
        DeliveryReport,
        Disposition::{self, *},
        MemoryPublisher, TestConsumer, TestMessage,
    },
    *,
};

use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);
/// From 1970 to 2026.
const START: Duration = Duration::from_hours(20_454 * 24);
const ROWS: KeyedState<()> = KeyedState::new("rows").ttl(Duration::from_secs(10));

fn at(second: u32) -> SystemTime {
    UNIX_EPOCH + START + second * SECOND
}

/// Runs the steps of the body. A timer's body has `_` for a space and `+` for a semicolon.
fn run_steps(m: &Message<'_>, tx: &mut HandlerTransaction<'_>) -> HandlerResult {
    for step in str::from_utf8(m.body())?.split("; ") {
        match step.split(' ').collect::<Vec<_>>()[..] {
            ["set", topic, name, time, body] => {
                let when = match time.strip_prefix('@') {
                    Some(second) => DeliveryTime::At(at(second.parse()?)),
                    None => DeliveryTime::After(time.parse::<u32>()? * SECOND),
                };
                let timer = Record::new("Timer", body.replace('_', " ").replace('+', "; "));
                match name {
                    "-" => tx.schedule(topic, &timer.key("k"), when)?,
                    name => tx.schedule_named(topic, name, &timer.key("k"), when)?,
                }
            }
            ["repeat", seconds] => {
                let when = DeliveryTime::After(seconds.parse::<u32>()? * SECOND);
                tx.schedule(m.topic(), &Record::new("Timer", m.body()), when)?;
            }
            ["cancel", topic, name] => tx.cancel_named(topic, name)?,
            ["write"] => tx.set(ROWS, "row", &())?,
            ["read"] if tx.get(ROWS, "row")?.is_some() => log(m, tx, "found")?,
            ["read"] => log(m, tx, "missing")?,
            ["fail"] => return Err("no".into()),
            ["block"] => return Err("no").or_block(),
            _ => log(m, tx, step)?,
        }
    }
    Ok(())
}

/// Publishes the text with the message's topic and its seconds since the start.
fn log(m: &Message<'_>, tx: &mut HandlerTransaction<'_>, text: &str) -> Result<()> {
    let second = m.timestamp().duration_since(at(0)).unwrap_or_default();
    let line = format!("{} {} {text}", second.as_secs(), m.topic());
    tx.send("log", &Record::new("Line", line))
}

fn steps(consumer: ConsumerBuilder) -> ConsumerBuilder {
    consumer.transactional_handler(run_steps)
}

/// Returns consumers of the topics `a` and `b`.
fn pair() -> (TestConsumer, TestConsumer) {
    let a = TestConsumer::new("a", steps).unwrap();
    let b = TestConsumer::with_shared_state(&a, "b", steps).unwrap();
    (a, b)
}

#[track_caller]
fn deliver(consumer: &mut TestConsumer, body: &str) {
    let report = consumer.deliver(&TestMessage::new("k", "T", body));
    assert_eq!(
        report.errors.is_empty(),
        !body.ends_with("; fail"),
        "{report:?}"
    );
}

fn bodies(consumer: &TestConsumer, topic: &str) -> Vec<String> {
    let messages = consumer.published(topic);
    messages.iter().map(|m| body_text(&m.message())).collect()
}

fn dispositions(reports: &[DeliveryReport]) -> Vec<Disposition> {
    reports.iter().map(|r| r.disposition).collect()
}

#[test]
fn only_consumers_that_share_their_state_find_each_others_rows() {
    let (mut a, mut b) = pair();
    let mut third = TestConsumer::with_shared_state(&b, "c", steps).unwrap();
    let mut separate = TestConsumer::new("d", steps).unwrap();
    deliver(&mut a, "write");
    for consumer in [&mut b, &mut third, &mut separate] {
        deliver(consumer, "read");
    }
    assert_eq!(bodies(&a, "log"), ["0 b found", "0 c found"]);
    assert_eq!(bodies(&separate, "log"), ["0 d missing"]);

    assert_eq!(third.advance(10 * SECOND), []);
    assert_eq!((a.now(), separate.now()), (at(10), at(0)));
    assert_eq!(a.state(ROWS, "row").unwrap(), None);
}

#[test]
fn timers_follow_the_rules_of_production() {
    // The messages at second 5, and the log after second 65.
    let cases: [(&[&str], &[&str]); 14] = [
        (&["set a - 60 x; set a - 61 y"], &["65 a x"]),
        (
            &["set a n @30 x; set b - 20 y; set a - @1 z"],
            &["5 a z", "25 b y", "30 a x"],
        ),
        (&["set a - 1 y; set a - 1 x"], &["6 a y", "6 a x"]),
        (&["set a n 1 x", "set a n 9 y"], &["14 a y"]),
        (&["set a n 9 x; set a n 1 y"], &["6 a y"]),
        (&["set a n 1 x; set b n 2 y", "cancel a n"], &["7 b y"]),
        (
            &["set a n 1 x; cancel a n; cancel b n; set b n 1 y"],
            &["6 b y"],
        ),
        (&["set a - 1 x; set a n 1 y; fail", "z"], &["5 a z"]),
        (
            &["set a n 1 x", "cancel a n; fail", "set a n 2 y; fail", "z"],
            &["5 a z", "6 a x"],
        ),
        (
            &["set a n 1 x+set_b_n_2_y; set a - 4 z"],
            &["6 a x", "8 b y", "9 a z"],
        ),
        (&["set a - 1 x+repeat_25"], &["6 a x", "31 a x", "56 a x"]),
        (&["set a - 1 cancel_b_n; set b n 2 x"], &[]),
        // Both are published before the first is handled.
        (&["set a - 1 cancel_b_n; set b n 1 x"], &["6 b x"]),
        (
            &["write; set b - 9 read; set b - 11 read"],
            &["14 b found", "16 b missing"],
        ),
    ];

    for (messages, expected) in cases {
        for step in [60, 1] {
            let (mut a, mut b) = pair();
            assert_eq!(a.advance(5 * SECOND), []);
            for body in messages {
                deliver(&mut a, body);
            }

            for _ in 0..60 / step {
                let reports = b.advance(step * SECOND);
                assert!(reports.iter().all(|r| r.disposition == Processed));
            }
            assert_eq!(bodies(&a, "log"), expected, "{messages:?} {step}");
            assert_eq!(a.now(), at(65));
        }
    }
}

#[test]
fn timer_reaches_each_running_consumer_of_its_topic() {
    let (mut a, b) = pair();
    let _second = TestConsumer::with_shared_state(&a, "a", |c| steps(c).name("second")).unwrap();
    drop(b);

    deliver(&mut a, "set a - 1 x; set b - 1 y");
    assert!(a.published("a").is_empty());
    assert_eq!(dispositions(&a.advance(SECOND)), [Processed; 2]);
    assert_eq!(bodies(&a, "log"), ["1 a x"; 2]);
    assert_eq!([bodies(&a, "a"), bodies(&a, "b")], [["x"], ["y"]]);
}

#[test]
fn failed_timers_are_reported_and_a_blocked_one_holds_up_its_partition() {
    let (mut a, _b) = pair();
    deliver(
        &mut a,
        "set a - 1 fail; set a - 2 block; set a - 3 x; set b - 4 y",
    );
    assert_eq!(
        dispositions(&a.advance(HOUR)),
        [DeadLettered, Blocked, Pending, Processed]
    );
    assert_eq!(bodies(&a, "log"), ["4 b y"]);
}

#[test]
fn limit_of_a_due_time_counts_from_the_clock_of_the_test() {
    let year = 365 * 24 * 3600;
    let (mut a, _) = pair();
    let far = TestMessage::new("k", "T", format!("set a n @{} x", 30 * year));
    assert!(a.deliver(&far).errors[0].contains("10 years"));

    assert_eq!(a.advance(25 * year * SECOND), []);
    assert_eq!(a.deliver(&far).disposition, Processed);
    assert_eq!(dispositions(&a.advance(Duration::MAX)), [Processed]);
}

#[test]
#[should_panic(expected = "timers keep setting timers that are already due")]
fn endless_timers_fail_the_test() {
    let (mut a, _) = pair();
    deliver(&mut a, "repeat 0");
    let _ = a.advance(SECOND);
}

#[test]
fn timestamps_follow_the_clock_unless_the_message_has_a_time() {
    let (mut a, mut b) = pair();
    let publisher = MemoryPublisher::new(1);
    publisher.publish("k", "T", "published").unwrap();
    let plain = TestMessage::new("k", "T", "plain");
    let explicit = TestMessage::new("k", "T", "explicit").with_id(StreamId::starting_at(at(2)));

    assert_eq!(a.advance(3 * SECOND), []);
    deliver(&mut a, "output");
    let output = a.published("log").remove(0);

    assert_eq!(a.advance(4 * SECOND), []);
    let reports = b.deliver_all(&[plain, publisher.messages().remove(0), explicit, output]);
    assert_eq!(dispositions(&reports), [Processed; 4]);
    assert_eq!(
        bodies(&a, "log")[1..],
        [
            "7 b plain",
            "7 b published",
            "2 b explicit",
            "3 b 3 a output"
        ]
    );
}
