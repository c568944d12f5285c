//! Runs the service until it has unfinished work of every kind, and takes a snapshot.

use std::{
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use streamlane::{
    admin::reset::ResetTo,
    consumer::ConsumerBuilder,
    publisher::DeliveryTime,
    testing::{PrivateServer, Reply},
    *,
};

use super::{members, service::*, snapshot::Snapshot};
use crate::support::*;

/// The message that [`CONCURRENT`] never finishes, so that it commits the later ones as ranges.
const SLOW: &str = "slow";

pub fn record() -> Snapshot {
    let server = Arc::new(server());
    let streams = open_instance(&server, "first");
    let switches = Switches::default();
    let hook = hook(&server, &switches);

    // The first messages are processed, dead-lettered or retried.
    let dead = ["dead-replayed", "dead", "dead-large"];
    publish(&server, &streams, ORDERS, &[SLOW, RETRIED]);
    publish(&server, &streams, ORDERS, &dead);
    publish_to_all(&server, &streams, &["a", "b", "c", "d-large"]);
    start_application(&server, &streams);
    schedule(&server, &streams, ORDERS, "due-soon", SECOND);

    let configure = |name: &str, builder: ConsumerBuilder| match name {
        // Without positions, only their high-water marks prevent a repetition.
        BANK | FORWARDER => builder.commit_interval(NEVER),
        _ => builder.commit_interval(SHORT),
    };
    let running = CONSUMERS.into_iter().filter(|(_, name)| *name != PAUSED);
    let mut consumers: Vec<_> = running
        .map(|(topic, name)| start(&streams, topic, name, &hook, |b| configure(name, b)))
        .collect();
    let second = open_instance(&server, "second");
    consumers.push(start(&second, ORDERS, WORK_QUEUE, &hook, |b| b));

    // Locks and wake-ups are too short-lived to exist all at once.
    let mut earlier = Vec::new();
    let mut observe = |duration| {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            earlier.push(Snapshot::take(&server));
            thread::sleep(SOON);
        }
    };
    observe(3 * SECOND);
    switches.has_no_conflicts.turn_on();
    observe(8 * SECOND);

    let admin = streams.admin();
    let reset = admin.reset(ORDERS, PAUSED, ResetTo::End).create();
    reset.apply().unwrap();
    admin.pause(ORDERS, PAUSED, None).unwrap();
    for name in members(&server, &published_key(ORDERS)) {
        run_command(&server, &["SADD", &processed_key(PAUSED), &name]);
    }

    // The other messages stay in flight, pending, unread or scheduled.
    switches.hangs.turn_on();
    publish_to_all(&server, &streams, &["e", "f", "g", "h-large"]);
    for topic in [ORDERS, SPREAD] {
        schedule(&server, &streams, topic, "timer", HOUR);
    }
    observe(SECOND);
    publish_to_all(&server, &streams, &["i", "j"]);
    for consumer in FAILING {
        let letters = admin.dead_letters(ORDERS, consumer);
        let page = letters.page(None, 100).unwrap().items;
        let letter = page.iter().find(|l| l.body() == Some(dead[0].as_bytes()));
        letters.replay(&[letter.unwrap().id]).unwrap();
    }
    observe(2 * SECOND);

    let mut snapshot = Snapshot::take(&server);
    switches.has_ended.turn_on();
    for other in earlier.iter().rev() {
        snapshot.add_missing_kinds(other);
    }
    snapshot
}

#[derive(Clone, Default)]
struct Switches {
    has_no_conflicts: Switch,
    hangs: Switch,
    has_ended: Switch,
}

/// Returns the behaviour of the handlers, which also keep the ledger.
fn hook(server: &Arc<PrivateServer>, switches: &Switches) -> Hook {
    let server = Arc::clone(server);
    let switches = switches.clone();
    Arc::new(move |m| {
        let name = name_of(m);
        let consumer = m.consumer();
        if switches.hangs.is_on() || (consumer, &*name) == (CONCURRENT, SLOW) {
            wait_up_to(TOO_LONG, "the snapshot", || switches.has_ended.is_on());
            return Ok(());
        }
        if consumer == BANK && !switches.has_no_conflicts.is_on() {
            run_command(&server, &["INCR", "re:kv:{counts}:contended"]);
        }

        if name.starts_with("dead") && FAILING.contains(&consumer) {
            return Err(REFUSAL).or_dead_letter();
        }
        if name == RETRIED && [WORK_QUEUE, LEASED_QUEUE].contains(&consumer) {
            return Err("busy").or_retry_after(HOUR);
        }
        run_command(&server, &["SADD", &processed_key(consumer), &name]);
        Ok(())
    })
}

fn add_to_ledger(server: &PrivateServer, topic: &str, name: &str) {
    let added = run_command(server, &["SADD", &published_key(topic), name]);
    assert_eq!(added, Reply::Int(1), "{name} is not unique");
}

fn publish(server: &PrivateServer, streams: &Streams, topic: &str, names: &[&str]) {
    let records: Vec<_> = names.iter().map(|name| record_of(name)).collect();
    let results = streams.publisher(topic).unwrap().send_batch(&records);
    for (name, result) in names.iter().zip(results) {
        result.unwrap();
        add_to_ledger(server, topic, name);
    }
}

fn publish_to_all(server: &PrivateServer, streams: &Streams, names: &[&str]) {
    for topic in [ORDERS, SPREAD, PACKED] {
        publish(server, streams, topic, names);
    }
    for name in names {
        run_command(server, &["XADD", "cdc", "*", "value", name]);
        add_to_ledger(server, EXISTING, name);
    }
}

fn schedule(server: &PrivateServer, streams: &Streams, topic: &str, name: &str, delay: Duration) {
    let publisher = streams.publisher(topic).unwrap();
    let when = DeliveryTime::After(delay);
    publisher.schedule(&record_of(name), when).unwrap();
    add_to_ledger(server, topic, name);
}

/// Writes the state that `continue_application` checks.
fn start_application(server: &PrivateServer, streams: &Streams) {
    let publisher = streams.publisher(ORDERS).unwrap();
    let deduped = record_of(DEDUPED).dedupe(DEDUPED, DAY);
    publisher.send(&deduped).unwrap();
    add_to_ledger(server, ORDERS, DEDUPED);

    let timer = record_of(CANCELLED);
    let when = DeliveryTime::After(30 * DAY);
    publisher.schedule_named(CANCELLED, &timer, when).unwrap();

    let payments = streams.idempotency("payments").unwrap();
    let claim = |id| payments.claim(id, DAY).unwrap().acquired().unwrap();
    let _ = claim("completed").complete(DAY).unwrap();
    // Dropping a claim would release it.
    Box::leak(Box::new(claim("claimed")));

    let store = streams.event_store(EVENTS).unwrap();
    store.append_always("ann", &[record_of("opened")]).unwrap();

    #[cfg(feature = "event-sourcing")]
    {
        use streamlane::event_sourcing::ViewStore;
        views(streams).set("ann", &7).unwrap();
    }
}
