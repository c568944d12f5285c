//! Runs the guide's examples for fixed frames, for a short job and for a new consumer of a table.

mod frames;
mod load_table;
mod short_job;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use streamlane::{
    config::{TopicSettings, Trim},
    *,
};

use self::{frames::poll_frame, load_table::load_table, short_job::run_job};
use crate::support::*;

#[test]
fn guide_shows_the_tested_code() {
    let polling = include_str!("../../../../src/consumer/api/polling.md");
    for code in [include_str!("frames.rs"), include_str!("short_job.rs")] {
        assert!(polling.contains(&format!("```rust\n{code}```")), "{code}");
    }

    let recipes = include_str!("../../../../src/docs/recipes.md");
    let code = include_str!("load_table.rs");
    assert!(recipes.contains(&format!("```rust\n{code}```")), "{code}");
}

#[test]
fn frame_takes_one_batch_of_each_partition() {
    const PARTITIONS: u32 = 16;

    for (busy, backlog) in [(0, 0), (3, 1), (PARTITIONS, 1), (PARTITIONS, 5)] {
        let server = server();
        let streams = open(&server.url(), "t", PARTITIONS);
        let _creator = streams.publisher("t").unwrap();
        let mut reader = streams.reader("t").batch_size(1).start_polling().unwrap();
        assert!(reader.try_poll().unwrap().is_none());

        // There is one wake-up now, and one per batch.
        let wakeups = Seen::default();
        let recorded = wakeups.clone();
        reader.on_ready(move || recorded.push(()));
        for partition in 0..busy {
            publish_to(&streams, "t", partition, &vec!["x"; backlog]);
        }
        let first_wakeups = 1 + busy as usize;
        wakeups.wait_for(first_wakeups);

        let mut applied = Vec::new();
        let apply = |m: &Message<'_>| {
            // Ensures that a further batch is ready before the frame ends.
            if backlog > 1 && !applied.is_empty() {
                wait_until("a second batch", || wakeups.len() > first_wakeups);
            }
            applied.push(m.partition());
            Ok(())
        };
        poll_frame(&mut reader, PARTITIONS, apply).unwrap();
        assert_eq!(sorted(applied), (0..busy).collect::<Vec<_>>());
    }
}

fn short_job_dead_letters_a_failing_message(mode: Mode) {
    let case = case::Case::new(mode, 1);
    case.publish(0, &["a", "fail", "b"]);

    // On a busy machine, a run can end early.
    wait_until("the dead letter", || {
        let builder = mode.builder(&case.streams, &case.topic);
        let consumer = builder.retries(2).retry_backoff(SOON).start_polling();
        run_job(consumer.unwrap(), SECOND, case.handler()).unwrap();
        case.dead_letters().len() == 1
    });
}
in_modes!(short_job_dead_letters_a_failing_message: ordered, work_queue);

#[test]
fn new_consumer_of_a_trimmed_table_gets_every_key() {
    let server = server();
    let topic = TopicSettings::default().keep_latest(true).trim(Trim::Exact);
    let settings = Settings::default().url(server.url()).topic_refresh(SHORT);
    let streams = Streams::open(settings.with_topic("t", topic.max_len(10))).unwrap();
    let publisher = streams.publisher("t").unwrap();
    let set = |keys: std::ops::Range<u32>, value: &'static str| {
        for key in keys {
            publisher.publish(key.to_string(), "T", value).unwrap();
        }
    };
    set(0..300, "old");
    let length = || stream_len(&server, "t", 0) + stream_len(&server, "t", 1);
    wait_until("the trim", || length() == 20);

    let copy = Arc::new(Mutex::new(BTreeMap::new()));
    let stored = Arc::clone(&copy);
    let apply = move |m: &Message<'_>| -> HandlerResult {
        let key: u32 = m.key().as_str()?.parse()?;
        let mut stored = stored.lock().unwrap();
        if m.is_deletion() {
            stored.remove(&key);
        } else {
            stored.insert(key, body_text(m));
        }
        Ok(())
    };
    let consumer = || streams.consumer("t").name("c").handler(apply.clone());

    let e = consumer().start().unwrap_err().to_string();
    case::assert_contains(&e, &["LatestPerKey", "\"A new consumer of a table\""]);
    assert!(!e.contains("beginning"), "{e}");

    // The first load fails. Keys change before the second, during it and after it.
    let failed = load_table(&streams, "t", "c", WAIT_TIMEOUT, |_| Err(LedgerDown)?);
    assert_eq!(failed.unwrap_err().kind(), ErrorKind::Incomplete);
    set(0..50, "new");

    let gate = HandlerGate::default();
    let (held, apply_loaded) = (gate.clone(), apply.clone());
    let load = move |m: &Message<'_>| held.enter(m).and_then(|()| apply_loaded(m));
    std::thread::scope(|scope| {
        let loading = scope.spawn(|| load_table(&streams, "t", "c", WAIT_TIMEOUT, load));
        gate.wait_for(0);
        set(50..100, "new");
        gate.open();
        loading.join().unwrap().unwrap();
    });
    set(100..150, "new");
    publisher.send(&Record::deletion("299")).unwrap();

    consumer().start().unwrap().drain(WAIT_TIMEOUT).unwrap();
    let value = |key| (key, String::from(if key < 150 { "new" } else { "old" }));
    assert_eq!(*copy.lock().unwrap(), (0..299).map(value).collect());
}
