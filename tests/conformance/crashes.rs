//! What a crash of the process costs the messages that did not cause it, and how an operator recovers from one.

use std::{env, process, thread, time::Duration};

use streamlane::{
    config::OnError,
    consumer::{ConsumerBuilder, LaneState},
    *,
};

use super::{
    Case, Instance,
    case::{assert_contains, bodies},
};
use crate::support::{process::Process, round_trips::RoundTrips, *};

const CHILD: &str = "STREAMLANE_POISONED_CONSUMER";
const CHILD_LIMIT: &str = "STREAMLANE_POISONED_CONSUMER_LIMIT";
const CRASH: i32 = 9;
const SLOW: Duration = ms(600);

/// In a child process: consumes until `poison` crashes the process or fails, and exits.
fn consume_if_child(mode: Mode, configure: fn(ConsumerBuilder) -> ConsumerBuilder) {
    let Ok(job) = env::var(CHILD) else { return };
    let (url, topic) = job.split_once(' ').unwrap();
    let streams = Streams::open(mode.settings(url, topic).instance_name("a")).unwrap();
    let limit = env::var(CHILD_LIMIT).unwrap().parse().unwrap();
    let builder = configure(mode.builder(&streams, topic).max_deliveries(limit));
    let is_slow_running = Switch::default();
    let handler = move |m: &Message<'_>| match m.body() {
        b"poison" => process::exit(CRASH),
        b"slow" => {
            is_slow_running.turn_on();
            thread::sleep(SLOW);
            Ok(())
        }
        b"poison beside slow" => {
            testing::eventually(SLOW / 2, || is_slow_running.is_on());
            process::exit(CRASH)
        }
        b"block" => Err(LedgerDown).or_block(),
        _ => Ok(()),
    };

    let instance = Instance::start(mode, streams, builder, handler).unwrap();
    wait_until("the poison message to fail", || {
        let mut lanes = instance.streams.partitions().into_iter();
        lanes.any(|p| p.dead_lettered > 0 || p.state == LaneState::Stopped)
    });
    let _ = instance.stop();
    process::exit(0);
}

/// Starts child processes until one does not crash, or `max` have crashed.
fn count_crashes(case: &Case, max: usize) -> usize {
    count_crashes_with_limit(case, max, 5)
}

fn count_crashes_with_limit(case: &Case, max: usize, max_deliveries: usize) -> usize {
    let limit = max_deliveries.to_string();
    let job = format!("{} {}", case.server.url(), case.topic);
    let crashes = |_: &usize| {
        let vars = [(CHILD, &*job), (CHILD_LIMIT, &*limit)];
        let mut child = Process::start(thread::current().name().unwrap(), &vars);
        let code = child.0.wait().unwrap().code();
        assert!(matches!(code, Some(0 | CRASH)), "{code:?}");
        code == Some(CRASH)
    };
    (0..max).take_while(crashes).count()
}

/// Stores a `hold` message whose call was running in this many crashes. Each partition can have one.
pub fn add_suspect(case: &Case, partition: u32, crashes: u32) {
    let topic = &case.topic;
    let mut key = case.stream_key(partition);
    let mut fields = "b hold t T k suspect".to_owned();
    if case.mode.is_retry {
        key = format!("re:rt:{{{topic}}}:c");
        fields = format!("! 3 !partition {partition} !first 1-{partition} {fields}");
    }

    let id = case.redis(&format!("XADD {key} * {fields}")).text();
    if case.mode.is_queue() {
        let _ = case.server.command(&["XGROUP", "CREATE", &key, "c", "0"]);
        case.redis(&format!("XREADGROUP GROUP c x#00000000 STREAMS {key} >"));
        case.redis(&format!(
            "XCLAIM {key} c x#00000000 0 {id} RETRYCOUNT {crashes}"
        ));
    } else {
        let meta = format!("{}:meta", positions_key(topic));
        let field = format!("{partition}:deliveries");
        let record = format!("0-0 {id} 1 {id} {crashes}");
        run_command(&case.server, &["HSET", &meta, &field, &record]);
    }
}

in_modes!(
    one_crash_costs_no_request_per_message: ordered, keyed, leased_queue, work_queue, pool, retry_lane, leased_retry_lane
);

fn one_crash_costs_no_request_per_message(mode: Mode) {
    const BACKLOG: usize = 120;

    // A crash leaves the backlog read and unfinished.
    let mut case = Case::new(mode, 1);
    let topic = &case.topic;
    let mut key = stream_key(topic, 0);
    let mut last = String::new();
    for n in 1..=BACKLOG {
        let mut fields = format!("b a t T k {n}");
        if mode.is_retry {
            key = format!("re:rt:{{{topic}}}:c");
            fields = format!("! 3 !partition 0 !first 1-{n} {fields}");
        }
        last = case.redis(&format!("XADD {key} * {fields}")).text();
    }

    if mode.is_queue() {
        case.redis(&format!("XGROUP CREATE {key} c 0"));
        case.redis(&format!("XREADGROUP GROUP c x#00000000 STREAMS {key} >"));
    } else {
        let meta = format!("{}:meta", positions_key(topic));
        let record = format!("0-0 {last} 1");
        run_command(&case.server, &["HSET", &meta, "0:deliveries", &record]);
    }

    let trips = RoundTrips::to(&case.server);
    case.settings = case.settings.clone().url(trips.url());
    let _instance = case.start(|b| b);
    case.processed.wait_for(BACKLOG);

    // A queue sets the count of an entry together with its owner.
    let counts_delivery = |requests: &&String| {
        let words: Vec<_> = requests.lines().collect();
        let is_second = |w: &[&str]| w[0] == "2" && w[2].starts_with("a#");
        requests.contains("0:deliveries") || words.windows(3).any(is_second)
    };
    let count = trips.of("streams").iter().filter(counts_delivery).count();
    assert!((1..=30).contains(&count), "{count}");
}

in_modes!(small_limit_costs_only_the_poison_message: ordered, keyed, batch_queue, leased_queue);

fn small_limit_costs_only_the_poison_message(mode: Mode) {
    consume_if_child(mode, |b| b);
    for limit in 2..=4 {
        let case = Case::new(mode, 1);
        let ids = case.publish(0, &["poison", "a", "b"]);
        assert_eq!(count_crashes_with_limit(&case, 8, limit), limit);

        case.restart();
        let letters = case.dead_letters();
        let failed: Vec<_> = letters.iter().map(|letter| letter.first_id).collect();
        assert_eq!(failed, [ids[0]], "{limit}");
    }
}

/// An ordered lane does not count a crash after its probation, but a queue, a replay or a newer lane does.
#[test]
fn slow_message_survives_a_poison_message_whose_first_crash_was_not_counted() {
    consume_if_child(Mode::ORDERED, |b| b);
    for limit in 4..=5 {
        let case = Case::new(Mode::ORDERED, 2);
        let poison = case.publish(0, &["poison beside slow"])[0];
        let slow = case.publish(1, &["slow"])[0];
        let meta = format!("{}:meta", positions_key(&case.topic));
        let record = format!("0-0 {slow} 1");
        run_command(&case.server, &["HSET", &meta, "1:deliveries", &record]);

        count_crashes_with_limit(&case, 8, limit);
        let letters = case.dead_letters().into_iter();
        let failed: Vec<_> = letters.map(|l| (l.partition, l.first_id)).collect();
        assert_eq!(failed, [(0, poison)], "{limit}");
    }
}

/// The first lane counts only its first read. A slow message elsewhere is counted in every crash, so this one must not
/// fall behind.
#[test]
fn poison_message_after_the_first_read_costs_max_deliveries() {
    consume_if_child(Mode::ORDERED, |b| b.batch_size(10).commit_interval(NEVER));
    let case = Case::new(Mode::ORDERED, 1);
    case.publish(0, &["a"; 50]);
    let poison = case.publish(0, &["poison"])[0];

    assert_eq!(count_crashes(&case, 8), 5);
    assert_eq!(case.dead_letters()[0].first_id, poison);
}

in_modes!(only_running_calls_become_suspects: ordered, keyed, leased_queue);

/// A suspect would wait for the call that another partition holds.
fn only_running_calls_become_suspects(mode: Mode) {
    consume_if_child(mode, |b| b);
    let case = Case::new(mode, 2);
    case.publish(0, &["poison"]);
    case.publish(0, &["a"; 20]);
    assert_eq!(count_crashes(&case, 5), 5);

    add_suspect(&case, 1, 4);
    let admin = case.streams.admin();
    admin.pause(&case.topic, "c", Some(0)).unwrap();
    let _instance = case.start(|b| b);
    case.gate.wait_for(0);

    admin.resume(&case.topic, "c", Some(0)).unwrap();
    assert_eq!(bodies(&case.processed.wait_for(20)), ["a"; 20]);
}

pub fn waiting_suspect_occupies_no_worker(mode: Mode) {
    let case = Case::new(mode, WORKERS);
    for partition in 0..WORKERS {
        add_suspect(&case, partition, 4);
    }
    let instance = case.start(|b| b);
    case.gate.wait_for(0);

    thread::sleep(2 * SECOND); // Lets a queue claim the other suspects.
    case.publish(0, &["new"]);
    case.processed.wait_for(1);
    assert_eq!(bodies(&case.calls.all()), ["hold", "new"]);

    case.gate.open();
    instance.finish();
    assert_eq!(case.processed.len(), WORKERS as usize + 1);
}

#[test]
fn poison_message_far_behind_a_blocked_key_costs_max_deliveries() {
    // The look-ahead is 32 messages.
    consume_if_child(Mode::KEYED, |b| b.batch_size(1).commit_interval(NEVER));
    let case = Case::new(Mode::KEYED, 1);
    case.send(&Record::new("T", "block").key("other").partition(0));
    case.publish(0, &["a"; 100]);
    let poison = case.publish(0, &["poison"])[0];

    assert_eq!(count_crashes(&case, 8), 5);
    assert_eq!(case.dead_letters()[0].first_id, poison);
}

pub fn resume_allows_one_more_call_after_max_deliveries(mode: Mode) {
    let configure = |b: ConsumerBuilder| b.on_error(OnError::StopPartition).max_deliveries(2);
    consume_if_child(mode, configure);
    let case = Case::new(mode, 1);
    let admin = case.streams.admin();
    case.publish(0, &["poison"]);
    assert_eq!(count_crashes(&case, 4), 2);

    admin.resume(&case.topic, "c", None).unwrap();
    assert_eq!(count_crashes(&case, 4), 1);

    let fixed = case.start(configure);
    let command = format!(" resume {} c --partition 0", case.topic);
    assert_contains(
        &fixed.wait_for_state(LaneState::Stopped).reason,
        &[&command],
    );
    let _ = fixed.stop();

    admin.resume(&case.topic, "c", Some(0)).unwrap();
    case.start(configure).finish();
    assert_eq!(bodies(&case.processed.all()), ["poison"]);
    assert!(case.dead_letters().is_empty());
}
