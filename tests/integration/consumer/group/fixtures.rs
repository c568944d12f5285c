//! Helpers for the consumer group failure tests.

#[path = "../../../common/leftovers.rs"]
pub(crate) mod leftovers;

pub(crate) use std::time::Duration;

pub(crate) use streamlane::{
    admin::DeadLetter,
    consumer::ConsumerBuilder,
    testing::{PrivateServer, Reply},
    *,
};

pub(crate) use super::basics::{SHORT, as_pod, pending, stream, worker};
pub(crate) use crate::{assignment::leases::ms, support::*};

/// Heartbeat TTL, long enough for a busy machine.
pub(crate) const TTL: Duration = ms(2000);
pub(crate) const RENEW: Duration = ms(300);
/// Recovery time limit. Generous, but far below the default claim idle time.
pub(crate) const RECOVERY_LIMIT: Duration = Duration::from_secs(15);

/// Returns a builder with a short heartbeat TTL and acknowledgement interval.
pub(crate) fn member(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = worker(streams, topic).lease_ttl(TTL).lease_renew(RENEW);
    builder.persist_interval(ms(50))
}

pub(crate) fn text(m: &Message<'_>) -> String {
    String::from_utf8_lossy(m.body()).into_owned()
}

/// Returns `from..to` as strings.
pub(crate) fn numbers(from: u32, to: u32) -> Vec<String> {
    (from..to).map(|n| n.to_string()).collect()
}

/// Sorts bodies numerically.
pub(crate) fn sort_numeric(mut bodies: Vec<String>) -> Vec<String> {
    bodies.sort_by_key(|n| n.parse::<u32>().unwrap());
    bodies
}

/// Leaves entries pending for an external consumer named `tool`, and returns their IDs.
pub(crate) fn orphan(server: &PrivateServer, key: &str, count: usize) -> Vec<String> {
    read_as(server, "tool", key, count)
}

pub(crate) fn read_as(server: &PrivateServer, name: &str, key: &str, count: usize) -> Vec<String> {
    // The group may already exist.
    let _ = server.command(&["XGROUP", "CREATE", key, "c", "0", "MKSTREAM"]);
    let count = count.to_string();
    let read = [
        "XREADGROUP",
        "GROUP",
        "c",
        name,
        "COUNT",
        &count,
        "STREAMS",
        key,
        ">",
    ];
    let read = server.command(&read).unwrap();
    let entries = read.items()[0].items()[1].items();
    entries.iter().map(|e| e.items()[0].text()).collect()
}

/// Returns the consumer names in group `c`.
pub(crate) fn member_names(server: &PrivateServer, key: &str) -> Vec<String> {
    let all = server.command(&["XINFO", "CONSUMERS", key, "c"]).unwrap();
    all.items()
        .iter()
        .map(|c| field(c, "name").text())
        .collect()
}

/// Returns a field of an `XINFO` reply.
pub(crate) fn field(fields: &Reply, name: &str) -> Reply {
    let mut pairs = fields.items().chunks(2);
    pairs.find(|p| p[0].text() == name).unwrap()[1].clone()
}

/// Returns the ID, consumer and delivery count of each pending entry.
pub(crate) fn pending_entries(server: &PrivateServer, key: &str) -> Vec<(String, String, i64)> {
    let all = server
        .command(&["XPENDING", key, "c", "-", "+", "10000"])
        .unwrap();
    let entry = |e: &Reply| {
        let e = e.items();
        (e[0].text(), e[1].text(), e[3].int().unwrap())
    };
    all.items().iter().map(entry).collect()
}

/// The dead letters of the consumer `c`.
pub(crate) fn read_dead_letters(streams: &Streams, topic: &str) -> Vec<DeadLetter> {
    let all = streams.admin().dead_letters(topic, "c");
    all.page(None, 10_000).unwrap().letters
}

/// Waits until no entries are pending, then asserts that no retries remain.
#[track_caller]
pub(crate) fn assert_drained(server: &PrivateServer, topic: &str, partitions: u32) {
    let retries = format!("re:rt:{{{topic}}}:c");
    let keys = (0..partitions).map(|p| stream(topic, p));
    for key in keys.chain([retries.clone()]) {
        wait_until(&format!("nothing pending in {key}"), || {
            pending(server, &key) == 0
        });
    }
    let length = server.command(&["XLEN", &retries]).unwrap();
    assert_eq!(length, Reply::Int(0), "{retries}");
    for key in ["r", "ri"].map(|kind| format!("re:{kind}:{{{topic}}}:c")) {
        assert_eq!(server.command(&["EXISTS", &key]).unwrap(), Reply::Int(0));
    }
}
