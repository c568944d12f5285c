//! Helpers for end-to-end queue tests of failure modes that are common in Redis Streams libraries.

pub(crate) use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

pub(crate) use streamlane::{
    admin::{DeadLetter, DeadLetters},
    consumer::ConsumerBuilder,
    testing::{PrivateServer, Reply},
    *,
};

pub(crate) use super::basics::{pending, stream, worker};
pub(crate) use crate::support::*;

pub(crate) const TICK: Duration = Duration::from_millis(20);

pub(crate) fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(crate) fn run_command(server: &PrivateServer, command: &[&str]) -> Reply {
    server.command(command).unwrap()
}

pub(crate) fn int(server: &PrivateServer, command: &[&str]) -> i64 {
    run_command(server, command).int().unwrap()
}

pub(crate) fn exists(server: &PrivateServer, key: &str) -> bool {
    int(server, &["EXISTS", key]) == 1
}

/// Returns a command's call count, including calls from scripts.
pub(crate) fn call_count(server: &PrivateServer, command: &str) -> u64 {
    let all = run_command(server, &["INFO", "commandstats"]).text();
    let found = all.split(&format!("cmdstat_{command}:calls=")).nth(1);
    found.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
}

/// An owned copy of a delivered message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Call {
    pub(crate) id: StreamId,
    pub(crate) partition: u32,
    pub(crate) attempt: u32,
    pub(crate) body: String,
    pub(crate) fields: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Returns a handler that records each call and fails if `fails` returns true.
pub(crate) fn recording_handler(
    seen: &Seen<Call>,
    fails: impl Fn(&Message<'_>) -> bool + Send + Sync + 'static,
) -> impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static {
    let seen = seen.clone();
    move |m| {
        let own = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
        seen.push(Call {
            id: m.id(),
            partition: m.partition(),
            attempt: m.attempt(),
            body: String::from_utf8_lossy(m.body()).into_owned(),
            fields: m.fields().map(own).collect(),
        });
        if fails(m) {
            Err("no such account")?;
        }
        Ok(())
    }
}

/// Returns a work queue builder with two retries and a short backoff.
pub(crate) fn retrying(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = worker(streams, topic).retry(2);
    builder.retry_delays(TICK, TICK).retry_jitter(0)
}

/// A flag shared with handlers.
#[derive(Clone, Default)]
pub(crate) struct Switch(Arc<AtomicBool>);

impl Switch {
    pub(crate) fn turn_on(&self) {
        self.0.store(true, SeqCst);
    }

    pub(crate) fn is_on(&self) -> bool {
        self.0.load(SeqCst)
    }
}

pub(crate) fn bodies(calls: &[Call]) -> Vec<&str> {
    calls.iter().map(|call| &*call.body).collect()
}

/// Waits until consumer `c` has no pending entries or retries.
#[track_caller]
pub(crate) fn wait_until_drained(server: &PrivateServer, topic: &str, partitions: u32) {
    wait_until("no pending entries or retries", || {
        let bucket = format!("re:r:{{{topic}}}:c");
        let retries = format!("re:rt:{{{topic}}}:c");
        (0..partitions).all(|p| pending(server, &stream(topic, p)) == 0)
            && !exists(server, &bucket)
            && int(server, &["XLEN", &retries]) == 0
    });
}

/// Assigns the first entry to the consumer `ghost` with the given delivery count. Returns its ID.
pub(crate) fn set_delivery_count(server: &PrivateServer, topic: &str, times: &str) -> String {
    let key = stream(topic, 0);
    let id = run_command(server, &["XRANGE", &key, "-", "+"]).items()[0].items()[0].text();
    let claim = ["XCLAIM", &key, "c", "ghost", "0", &id];
    run_command(
        server,
        &[&claim[..], &["RETRYCOUNT", times, "JUSTID"]].concat(),
    );
    id
}

/// Leaves all unread entries pending for a dead consumer, creating the group if necessary.
pub(crate) fn leave_pending(server: &PrivateServer, topic: &str, ghost: &str) {
    let key = stream(topic, 0);
    let _ = server.command(&["XGROUP", "CREATE", &key, "c", "0"]);
    run_command(
        server,
        &[
            "XREADGROUP",
            "GROUP",
            "c",
            ghost,
            "COUNT",
            "10000",
            "STREAMS",
            &key,
            ">",
        ],
    );
}

pub(crate) fn dead_letter_admin(streams: &Streams, topic: &str) -> DeadLetters {
    streams.admin().dead_letters(topic, "c")
}

/// Waits for exactly `n` dead letters and returns them.
#[track_caller]
pub(crate) fn wait_for_dead_letters(streams: &Streams, topic: &str, n: usize) -> Vec<DeadLetter> {
    let all = dead_letter_admin(streams, topic);
    wait_until("dead letters", || all.count().unwrap() >= n as u64);
    let page = all.page(None, 10_000).unwrap();
    assert_eq!(page.letters.len(), n, "{:?}", page.letters);
    page.letters
}
