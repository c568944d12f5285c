//! Members, pending entries and retries of the consumer group `c`.

use std::time::Duration;

use streamlane::{
    config::{Delivery, OnError},
    consumer::ConsumerBuilder,
    testing::{PrivateServer, Reply},
    *,
};

use super::{
    SHORT, Seen, command_int, exists, mark_each, ms, pending_count, run_command, stream_key,
    wait_until, worker,
};

/// Heartbeat TTL, long enough for a busy machine.
pub const TTL: Duration = ms(2000);
pub const RENEW: Duration = ms(300);

/// Recovery time limit. Generous, but far below the default claim idle time.
pub const RECLAIM_LIMIT: Duration = Duration::from_secs(15);

/// Returns a builder with a short heartbeat TTL and acknowledgement interval.
pub fn member(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = worker(streams, topic).lease_ttl(TTL).lease_renew(RENEW);
    builder.commit_interval(ms(50))
}

/// Leaves entries pending for an external consumer named `tool`, and returns their IDs.
pub fn orphan(server: &PrivateServer, key: &str, count: usize) -> Vec<String> {
    read_as(server, "tool", key, count)
}

pub fn read_as(server: &PrivateServer, name: &str, key: &str, count: usize) -> Vec<String> {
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
pub fn member_names(server: &PrivateServer, key: &str) -> Vec<String> {
    let all = server.command(&["XINFO", "CONSUMERS", key, "c"]).unwrap();
    all.items()
        .iter()
        .map(|c| xinfo_field(c, "name").text())
        .collect()
}

/// Returns a field of an `XINFO` reply.
pub fn xinfo_field(fields: &Reply, name: &str) -> Reply {
    let mut pairs = fields.items().chunks(2);
    pairs.find(|p| p[0].text() == name).unwrap()[1].clone()
}

#[derive(PartialEq, Eq, Debug)]
pub struct PendingEntry {
    pub id: String,
    pub owner: String,
    pub deliveries: i64,
}

/// Returns the pending entries of group `c`.
pub fn pending_entries(server: &PrivateServer, key: &str) -> Vec<PendingEntry> {
    let all = server
        .command(&["XPENDING", key, "c", "-", "+", "10000"])
        .unwrap();
    let entry = |e: &Reply| {
        let e = e.items();
        PendingEntry {
            id: e[0].text(),
            owner: e[1].text(),
            deliveries: e[3].int().unwrap(),
        }
    };
    all.items().iter().map(entry).collect()
}

/// Waits until no entries are pending, then asserts that no retries remain.
#[track_caller]
pub fn assert_drained(server: &PrivateServer, topic: &str, partitions: u32) {
    let retries = format!("re:rt:{{{topic}}}:c");
    let keys = (0..partitions).map(|p| stream_key(topic, p));
    for key in keys.chain([retries.clone()]) {
        wait_until(&format!("nothing pending in {key}"), || {
            // Fails with NOGROUP while a lost group is being recreated.
            let summary = server.command(&["XPENDING", &key, "c"]);
            summary.is_ok_and(|summary| summary.items()[0].int() == Some(0))
        });
    }

    let length = server.command(&["XLEN", &retries]).unwrap();
    assert_eq!(length, Reply::Int(0), "{retries}");
    for key in ["r", "ri"].map(|kind| format!("re:{kind}:{{{topic}}}:c")) {
        assert_eq!(server.command(&["EXISTS", &key]).unwrap(), Reply::Int(0));
    }
}

pub const TICK: Duration = Duration::from_millis(20);

/// An owned copy of a delivered message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Call {
    pub id: StreamId,
    pub partition: u32,
    pub attempt: u32,
    pub body: String,
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
}

/// Returns a handler that records each call and fails if `fails` returns true.
pub fn recording_handler(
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
            fields: m
                .fields()
                .filter(|(name, _)| *name != b"u")
                .map(own)
                .collect(),
        });

        if fails(m) {
            Err("no such account")?;
        }
        Ok(())
    }
}

/// Returns a work queue builder with two retries and a short backoff.
pub fn retrying(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = worker(streams, topic).on_error(OnError::Retry).retries(2);
    builder
        .retry_backoff(TICK)
        .retry_backoff_max(TICK)
        .retry_jitter(0)
}

pub fn bodies(calls: &[Call]) -> Vec<&str> {
    calls.iter().map(|call| &*call.body).collect()
}

/// Waits until consumer `c` has no pending entries or retries.
#[track_caller]
pub fn wait_until_drained(server: &PrivateServer, topic: &str, partitions: u32) {
    wait_until("no pending entries or retries", || {
        let bucket = format!("re:r:{{{topic}}}:c");
        let retries = format!("re:rt:{{{topic}}}:c");
        (0..partitions).all(|p| pending_count(server, &stream_key(topic, p)) == 0)
            && !exists(server, &bucket)
            && command_int(server, &["XLEN", &retries]) == 0
    });
}

/// Assigns the first entry to the consumer `ghost` with the given delivery count. Returns its ID.
pub fn set_delivery_count(server: &PrivateServer, topic: &str, times: &str) -> String {
    let key = stream_key(topic, 0);
    let id = run_command(server, &["XRANGE", &key, "-", "+"]).items()[0].items()[0].text();
    let claim = ["XCLAIM", &key, "c", "ghost", "0", &id];
    run_command(
        server,
        &[&claim[..], &["RETRYCOUNT", times, "JUSTID"]].concat(),
    );
    id
}

/// Leaves all unread entries pending for a dead consumer, creating the group if necessary.
pub fn leave_pending(server: &PrivateServer, topic: &str, ghost: &str) {
    let key = stream_key(topic, 0);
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

/// Returns a builder for a second group, `d`.
pub fn second_group(streams: &Streams, topic: &str) -> ConsumerBuilder {
    let builder = streams.consumer(topic).name("d").block_timeout(SHORT);
    builder.delivery(Delivery::WorkQueue)
}

/// Returns the `last-delivered-id` of group `c`.
pub fn last_delivered(server: &PrivateServer, key: &str) -> Option<String> {
    let groups = server.command(&["XINFO", "GROUPS", key]).ok()?;
    groups.items().iter().find_map(|group| {
        let fields: Vec<String> = group.items().iter().map(Reply::text).collect();
        let field = |name: &str| {
            fields
                .iter()
                .position(|f| f == name)
                .map(|at| &fields[at + 1])
        };
        (field("name")? == "c").then(|| field("last-delivered-id").unwrap().clone())
    })
}

/// Atomically adds entries and delivers them to `member`.
pub fn add_pending_for(
    server: &PrivateServer,
    key: &str,
    member: &str,
    bodies: std::ops::Range<u32>,
) {
    let script =
        "for n = ARGV[2], ARGV[3] - 1 do redis.call('XADD', KEYS[1], '*', 'b', n, 't', 'T') end
        redis.call('XREADGROUP', 'GROUP', 'c', ARGV[1], 'STREAMS', KEYS[1], '>')";
    let from = bodies.start.to_string();
    let to = bodies.end.to_string();
    let add_pending_for = ["EVAL", script, "1", key, member, &from, &to];
    server.command(&add_pending_for).unwrap();
}

/// Makes entries that are pending for `tool` look as if they had been idle for an hour.
pub fn make_idle(server: &PrivateServer, key: &str, ids: &[String]) {
    let mut claim = vec!["XCLAIM", key, "c", "tool", "0"];
    claim.extend(ids.iter().map(String::as_str));
    claim.extend(["IDLE", "3600000", "JUSTID"]);
    run_command(server, &claim);
}

/// Turns a message handler into a batch handler, whose first read takes up to 16 entries instead of one.
pub fn batched(
    handle: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync,
) -> impl Fn(&Batch<'_>) -> HandlerResult + Send + Sync {
    move |batch| mark_each(batch, &handle)
}
