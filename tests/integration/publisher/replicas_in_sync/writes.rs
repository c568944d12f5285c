//! A table of all acknowledged writes.

#[cfg(feature = "event-sourcing")]
use streamlane::event_sourcing::{RedisViewStore, StoreError, ViewStore};
use streamlane::{
    admin::dead_letters::DeadLetters, config::OnError, publisher::ScheduledMessage, *,
};

use super::{TOPIC, fixtures::open_without_waits};
use crate::support::{timers::IN_AN_HOUR, *};

/// The data that the writes refer to.
pub struct Prepared {
    timer: ScheduledMessage,
    dead_letter: StreamId,
}

impl Prepared {
    /// Stores two dead letters, a timer and an event, without waiting for replicas.
    pub fn store(url: &str) -> Self {
        let streams = open_without_waits(url);
        publish(&streams, TOPIC, 0..2);
        let consumer = streams.consumer(TOPIC).name("c");
        let consumer = consumer.on_error(OnError::DeadLetter).retries(0);
        let consumer = consumer.handler(|_| Err("rejected".into())).start();
        consumer.unwrap().drain(WAIT_TIMEOUT).unwrap();

        let store = streams.event_store(TOPIC).unwrap();
        store.append_always("prepared", &[record()]).unwrap();
        let publisher = streams.publisher(TOPIC).unwrap();
        Self {
            timer: publisher.schedule(&record(), IN_AN_HOUR).unwrap(),
            dead_letter: wait_for_dead_letters(&streams, TOPIC, 2)[0].id,
        }
    }
}

pub type Write = (&'static str, fn(&Streams, &Prepared) -> Result<()>);

/// The writes that change nothing when they are repeated.
pub const IDEMPOTENT_WRITES: &[Write] = &[
    ("dedupe", |streams, _| {
        let record = record().dedupe("retried", DAY);
        streams.publisher(TOPIC)?.send(&record).map(drop)
    }),
    ("cancel", |streams, prepared| {
        streams.publisher(TOPIC)?.cancel(&prepared.timer).map(drop)
    }),
    ("wait_until_durable", |streams, _| {
        let store = streams.event_store(TOPIC)?;
        assert!(store.wait_until_durable("prepared", 1)?);
        Ok(())
    }),
    ("replay", |streams, prepared| {
        let ids = [prepared.dead_letter];
        dead_letters(streams).replay(&ids).map(drop)
    }),
    ("replay_all", |streams, _| {
        let letters = dead_letters(streams).to_all_consumers();
        letters.replay_all(1000).map(drop)
    }),
    #[cfg(feature = "event-sourcing")]
    ("view set", |streams, _| {
        views(streams)?.set("view", &1).map_err(request_error)
    }),
    #[cfg(feature = "event-sourcing")]
    ("view delete", |streams, _| {
        views(streams)?.delete("view").map_err(request_error)
    }),
];

pub type Call<'a> = Box<dyn Fn() -> Result<()> + 'a>;

/// Returns a named call for each kind of write.
pub fn all_writes<'a>(
    streams: &'a Streams,
    prepared: &'a Prepared,
) -> Vec<(&'static str, Call<'a>)> {
    let mut calls: Vec<(_, Call<'a>)> = Vec::new();
    for (name, publish) in publish_apis(streams, TOPIC) {
        let call = move || publish(TestMessage::default()).map(drop);
        calls.push((name, Box::new(call)));
    }

    let publisher = streams.publisher(TOPIC).unwrap();
    let schedule = move || publisher.schedule(&record(), IN_AN_HOUR).map(drop);
    calls.push(("schedule", Box::new(schedule)));
    for &(name, write) in IDEMPOTENT_WRITES {
        calls.push((name, Box::new(move || write(streams, prepared))));
    }
    calls
}

/// Asserts that each write and its repetition succeed, apart from the `skipped` ones.
#[track_caller]
pub fn assert_all_writes_succeed(streams: &Streams, prepared: &Prepared, skipped: &[&str]) {
    let mut writes = all_writes(streams, prepared);
    writes.retain(|(name, _)| !skipped.contains(name));
    for (name, call) in writes {
        for attempt in 1..=2 {
            call().unwrap_or_else(|e| panic!("{name}, attempt {attempt}: {e}"));
        }
    }
}

fn record() -> Record<'static> {
    Record::new("T", "")
}

fn dead_letters(streams: &Streams) -> DeadLetters {
    let timeout = streams.settings().publish_timeout;
    let admin = streams.admin().with_timeout(timeout);
    admin.dead_letters(TOPIC, "c")
}

#[cfg(feature = "event-sourcing")]
fn views(streams: &Streams) -> Result<RedisViewStore<u32>> {
    Ok(RedisViewStore::new(streams.outbox(TOPIC)?, "service", "views").unwrap())
}

#[cfg(feature = "event-sourcing")]
fn request_error(e: StoreError) -> Error {
    match e {
        StoreError::Request(e) => e,
        other => panic!("{other}"),
    }
}
