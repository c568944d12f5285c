//! Consumer instances that share the leases of eight partitions.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use sha2::{Digest, Sha256};
use streamlane::{consumer::ConsumerBuilder, testing::PrivateServer, *};

use super::{
    Seen, WAIT_TIMEOUT, ms, open, publish_to, run_command, settings, stream_key, wait_until,
};

/// Long enough for renewals on a busy machine, short enough to wait for expiry.
pub const TTL: Duration = ms(2500);
pub const RENEW: Duration = ms(400);

/// A consumer instance that records the partition and body of each message.
pub struct Member {
    pub streams: Streams,
    pub consumer: Consumer,
    pub seen: Seen<(u32, String)>,
}

impl Member {
    pub fn owned_count(&self) -> usize {
        self.consumer.owned().len()
    }

    /// Returns the partitions for which this instance runs a lane.
    pub fn lanes(&self) -> Vec<u32> {
        let lanes = self.consumer.partitions();
        lanes
            .iter()
            .filter_map(|p| p.partition.partition())
            .collect()
    }

    pub fn connects(&self, partition: u32) -> Option<u64> {
        let all = self.consumer.partitions();
        all.iter()
            .find(|p| p.partition == partition)
            .map(|p| p.connects)
    }
}

pub fn member_builder(url: &str, pod: &str, topic: &str) -> (Streams, ConsumerBuilder) {
    let streams = Streams::open(settings(url, topic, 8).instance_name(pod)).unwrap();
    let builder = streams
        .consumer(topic)
        .name("c")
        .lease_ttl(TTL)
        .lease_renew(RENEW);
    (
        streams,
        builder.commit_interval(ms(100)).block_timeout(ms(2000)),
    )
}

pub fn join_as(
    url: &str,
    pod: &str,
    topic: &str,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> Member {
    let (streams, builder) = member_builder(url, pod, topic);
    let seen = Seen::default();
    let all = seen.clone();
    let consumer = configure(builder).handler(move |m: &Message<'_>| {
        all.push((
            m.partition(),
            String::from_utf8_lossy(m.body()).into_owned(),
        ));
        Ok(())
    });

    Member {
        consumer: consumer.start().unwrap(),
        streams,
        seen,
    }
}

pub fn join(url: &str, pod: &str, topic: &str) -> Member {
    join_as(url, pod, topic, |b| b)
}

/// Returns the value by which consumer `c` sorts its instances. The first get the partitions that do not divide evenly.
pub fn rank(topic: &str, pod: &str) -> [u8; 20] {
    let mut bytes = Sha256::digest(pod);
    bytes[6] = bytes[6] & 0x0f | 0x80;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    for group in [0..4, 4..6, 6..8] {
        bytes[group].reverse();
    }
    let groups = [0..4, 4..6, 6..8, 8..10, 10..16].map(|group| hex::encode(&bytes[group]));
    let instance_id = groups.join("-");

    let text = format!("re:o:{{{topic}}}:ci:{instance_id}");
    sha1_smol::Sha1::from(text).digest().bytes()
}

/// Returns two instance names for consumer `c`. While both run, the first owns a topic's only partition.
pub fn owner_and_standby(topic: &str) -> [&'static str; 2] {
    let mut pods = ["a", "b"];
    pods.sort_by_key(|pod| rank(topic, pod));
    pods
}

/// Waits until all eight partitions have one owner and the members' counts differ by at most one.
#[track_caller]
pub fn wait_until_balanced(members: &[&Member]) {
    let is_balanced = || {
        let all: Vec<u32> = members.iter().flat_map(|m| m.consumer.owned()).collect();
        let lanes: Vec<u32> = members.iter().flat_map(|m| m.lanes()).collect();
        let sizes = || members.iter().map(|m| m.owned_count());
        let covers_all = |v: &[u32]| v.len() == 8 && v.iter().collect::<BTreeSet<_>>().len() == 8;
        covers_all(&all)
            && covers_all(&lanes)
            && sizes().max().unwrap() - sizes().min().unwrap() <= 1
    };

    let initial: Vec<_> = members.iter().map(|m| m.consumer.owned()).collect();
    let in_time = testing::eventually(WAIT_TIMEOUT, is_balanced);
    assert!(
        in_time,
        "from {initial:?} to {:?}",
        members
            .iter()
            .map(|m| (m.consumer.owned(), m.lanes()))
            .collect::<Vec<_>>()
    );
}

pub fn fill(server: &PrivateServer, topic: &str, bodies: &[&str]) {
    let streams = open(&server.url(), topic, 8);
    for p in 0..8 {
        publish_to(&streams, topic, p, bodies);
    }
}

/// Returns the names of the leases and heartbeats.
pub fn lease_fields(server: &PrivateServer, topic: &str) -> Vec<String> {
    let all = server
        .command(&["HKEYS", &format!("re:o:{{{topic}}}:c")])
        .unwrap();
    let names = all.items().iter().map(testing::Reply::text);
    names
        .filter(|name| !name.starts_with("process:") && !name.starts_with("stamp:"))
        .filter(|name| name != "summary")
        .collect()
}

/// A member with a slow handler that records the start time of each call.
pub struct SlowMember {
    pub streams: Streams,
    pub consumer: Consumer,
    pub calls: Seen<Instant>,
}

impl SlowMember {
    /// Counts the handler calls that started in `from..to`.
    pub fn calls_between(&self, from: Instant, to: Instant) -> usize {
        let all = self.calls.all();
        all.iter().filter(|at| (from..to).contains(*at)).count()
    }

    /// Waits for the next handler call and returns the elapsed time.
    #[track_caller]
    pub fn wait_for_call(&self) -> Duration {
        let begun = Instant::now();
        let before = self.calls.len();
        wait_until("a call", || self.calls.len() > before);
        begun.elapsed()
    }
}

pub fn slow_member(url: &str, topic: &str, work: Duration) -> SlowMember {
    slow_member_with(url, topic, |b| b, move || thread::sleep(work))
}

pub fn slow_member_with(
    url: &str,
    topic: &str,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
    work: impl Fn() + Send + Sync + 'static,
) -> SlowMember {
    let (streams, builder) = member_builder(url, "slow", topic);
    let calls = Seen::default();
    let all = calls.clone();
    let consumer = configure(builder).handler(move |_: &Message<'_>| {
        all.push(Instant::now());
        work();
        Ok(())
    });

    SlowMember {
        consumer: consumer.start().unwrap(),
        streams,
        calls,
    }
}

/// Publishes `each` messages to each of the eight partitions.
pub fn fill_backlog(server: &PrivateServer, topic: &str, each: usize) {
    let bodies: Vec<_> = (0..each).map(|n| n.to_string()).collect();
    let publisher = open(&server.url(), topic, 8).publisher(topic).unwrap();
    for p in 0..8 {
        let record = |body| Record::new("T", body).key("k").partition(p);
        let batch: Vec<_> = bodies.iter().map(record).collect();
        for result in publisher.send_batch(&batch) {
            result.unwrap();
        }
    }
}

/// Returns the ID of the last entry in each of the eight partitions.
pub fn last_ids(server: &PrivateServer, topic: &str) -> Vec<Option<StreamId>> {
    let last = |p| {
        let reply = run_command(
            server,
            &["XREVRANGE", &stream_key(topic, p), "+", "-", "COUNT", "1"],
        );
        reply.items().first()?.items()[0].text().parse().ok()
    };
    (0..8).map(last).collect()
}

/// Returns the keys of the ownership hash and the expiry set.
pub fn lease_keys(topic: &str) -> [String; 2] {
    ["o", "e"].map(|kind| format!("re:{kind}:{{{topic}}}:c"))
}

/// Returns a function that restores the current leases and closes all connections, like a failover
/// to a replica that has received no later writes.
pub fn save_leases(server: &PrivateServer, topic: &str) -> impl FnOnce() {
    let [owners, expiries] = lease_keys(topic);
    run_command(server, &["COPY", &owners, "owners"]);
    run_command(server, &["COPY", &expiries, "expiries"]);
    move || {
        let mut client = server.client().unwrap();
        for command in [
            "MULTI",
            &format!("COPY owners {owners} REPLACE"),
            &format!("COPY expiries {expiries} REPLACE"),
            "CLIENT KILL TYPE normal",
            "EXEC",
        ] {
            let words: Vec<_> = command.split(' ').collect();
            client.command(&words).unwrap();
        }
    }
}

/// Extends all leases and heartbeats to [`TTL`], like renewals whose replies are lost.
pub fn extend_leases(server: &PrivateServer, topic: &str) {
    const EXTEND: &str = "
        for _, field in ipairs(redis.call('HKEYS', KEYS[1])) do
          if redis.pcall('HPEXPIRE', KEYS[1], ARGV[1], 'FIELDS', 1, field).err then
            redis.call('ZADD', KEYS[2], 'XX', redis.call('TIME')[1] * 1000 + ARGV[1], field)
          end
        end
        redis.call('PEXPIRE', KEYS[1], ARGV[1], 'GT')
        redis.call('PEXPIRE', KEYS[2], ARGV[1], 'GT')";
    let [owners, expiries] = lease_keys(topic);
    let ttl_ms = TTL.as_millis().to_string();
    run_command(server, &["EVAL", EXTEND, "2", &owners, &expiries, &ttl_ms]);
}

/// Stores the entries of a RedisEvents member that holds `partitions`, and never renews them.
pub fn add_foreign_member(server: &PrivateServer, topic: &str, ttl_ms: &str, partitions: &[&str]) {
    const ADD: &str = "
        for _, field in ipairs({'i:f', unpack(ARGV, 2)}) do
          redis.call('HSET', KEYS[1], field, 'f|foreign')
          if redis.pcall('HPEXPIRE', KEYS[1], ARGV[1], 'FIELDS', 1, field).err then
            redis.call('ZADD', KEYS[2], redis.call('TIME')[1] * 1000 + ARGV[1], field)
          end
        end";
    let [owners, expiries] = lease_keys(topic);
    let eval = ["EVAL", ADD, "2", &owners, &expiries, ttl_ms];
    run_command(server, &[&eval, partitions].concat());
}
