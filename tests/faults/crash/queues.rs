//! Consumer groups under kills, freezes and outages. Every message is processed or dead-lettered,
//! no retry is lost, and no stray keys remain.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    sync::Arc,
    thread,
    time::Duration,
};

use parking_lot::Mutex;
use streamlane::{
    Consumer, HandlerResult, Message, StreamId,
    config::Delivery,
    testing::{Aof, Direction, Fault, PrivateServer, Relay, Reply, eventually},
};

use super::{PARTITIONS, serial_guard};
use crate::{
    support::{
        event_logs::Logs,
        harness::{Event, Kind, Report, Rules},
        key_audit, number_from_env,
        rng::Rng,
    },
    workload::{
        CONSUMER, SLACK, TOPIC, WAIT_TIMEOUT,
        load::Load,
        open,
        restarts::Restarts,
        stalls,
        worker::{CommitPolicy, HandlerOutcome, QueueMode, RETRIES, Worker, WorkerConfig},
    },
};

/// Maximum delay before a processed entry is acknowledged.
const INTERVAL: Duration = Duration::from_millis(50);
const TTL: Duration = Duration::from_millis(2500);
const RENEW: Duration = Duration::from_millis(250);
/// The load of a [`Fixture`] waits above this backlog.
const MAX_BACKLOG: i64 = 100;
/// A second group on the same topic, whose handler never fails.
pub const CONTROL_GROUP: &str = "audit";

#[test]
fn killed_workers_lose_nothing_and_respect_retry_limit() {
    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(5);
    let mut rng = Rng::new("workers");
    let fixture = Fixture::new(&PrivateServer::start().unwrap().into());
    let members = 2 + rng.below(7) as usize;

    // Some replacements reuse the pod name.
    let worker_config = |n: u64, at: usize| WorkerConfig {
        pod: format!("pod-{at}-{}", n / 3),
        ..fixture.job(format!("life-{n}"))
    };
    let mut workers: Vec<_> = (0..members)
        .map(|at| Worker::start(worker_config(1_000_000 + at as u64, at)))
        .collect();
    workers.iter().for_each(Worker::await_ready);

    // A kill can hit an idle member, so continue until one has caused a redelivery.
    for n in (0..).take_while(|n| *n < kills || !fixture.has_repeated_call()) {
        assert!(n < kills + 100, "the kills should interrupt busy lanes");
        rng.wait_ms(100..500);
        let at = rng.below(members as u64) as usize;
        mem::replace(&mut workers[at], Worker::start(worker_config(n, at))).kill();
        fixture.assert_no_failure_lost();
    }

    fixture.settle(workers);
    fixture.check("workers");
}

#[test]
fn expired_workers_have_no_effect_after_resuming() {
    let _serial = serial_guard();
    let freezes = number_from_env("STREAMLANE_CRASH_KILLS").map_or(2, |kills| kills.div_ceil(10));
    let mut rng = Rng::new("frozen workers");
    let fixture = Fixture::new(&PrivateServer::start().unwrap().into());
    let workers: Vec<_> = (0..3)
        .map(|n| Worker::start(fixture.job(format!("worker-{n}"))))
        .collect();
    workers.iter().for_each(Worker::await_ready);

    // A freeze can hit an idle member, so continue until one has caused a redelivery.
    for n in (0..).take_while(|n| *n < freezes || !fixture.has_repeated_call()) {
        assert!(n < freezes + 100, "the freezes should interrupt busy lanes");
        rng.wait_ms(100..400);
        let zombie = &workers[n as usize % 3];
        zombie.freeze();
        rng.wait_ms(2900..3400);
        fixture.assert_no_failure_lost();
        zombie.thaw();
        rng.wait_ms(100..300);
        fixture.assert_no_failure_lost();
    }

    fixture.settle(workers);
    fixture.check("frozen workers");
}

/// Cycles through server kills, lost replies and connection resets.
#[test]
fn outages_lose_nothing_and_respect_retry_limit() {
    let _serial = serial_guard();
    let outages = number_from_env("STREAMLANE_CRASH_OUTAGES").unwrap_or(3);
    let mut rng = Rng::new("workers through outages");
    let server = PrivateServer::builder().aof(Aof::Always).start().unwrap();
    let relay = Relay::to(&server).unwrap();
    let fixture = Fixture::new(&Arc::new(server));

    let member = |n: u64| WorkerConfig {
        url: relay.url(),
        // Long enough that no lease expires during an outage.
        lease: (Duration::from_secs(20), RENEW),
        ..fixture.job(format!("worker-{n}"))
    };
    let workers: Vec<_> = (0..3).map(|n| Worker::start(member(n))).collect();
    workers.iter().for_each(Worker::await_ready);

    for n in 0..outages {
        rng.wait_ms(200..500);
        match n % 3 {
            0 => fixture.restarts.record(|| {
                fixture.server.kill();
                rng.wait_ms(0..100);
                fixture.server.restart().unwrap();
            }),
            1 => {
                relay.fault_existing(Direction::Replies, Fault::Swallow);
                rng.wait_ms(50..300);
                relay.heal();
                relay.close();
            }
            _ => relay.reset(),
        }

        fixture.load.lock().as_ref().unwrap().resume();
        fixture.assert_no_failure_lost();
    }

    fixture.settle(workers);
    let report = fixture.check("workers through outages");

    // No worker was killed, so only a restart may cause a duplicate.
    fixture.assert_only_restarts_repeat(&report);
}

#[test]
fn leased_queue_keeps_key_order_under_kills() {
    let _serial = serial_guard();
    let kills = number_from_env("STREAMLANE_CRASH_KILLS").unwrap_or(6);
    let mut rng = Rng::new("leased queue");
    let server = PrivateServer::start().unwrap();
    let logs = Logs::of(&server);
    let streams = open(&server.url(), PARTITIONS);
    let load = Load::start(
        &streams,
        &logs.published,
        Duration::from_millis(50),
        PARTITIONS,
    );

    let worker_config = |n: u64| WorkerConfig {
        queue: Some(QueueMode::Leased),
        commit_policy: CommitPolicy::Within(INTERVAL),
        dead_letters: true,
        batches: n % 2 == 1,
        min_partitions: 0,
        work: Duration::from_micros(500),
        lease: (TTL, RENEW),
        ..WorkerConfig::new(&server, &logs, format!("life-{n}"), PARTITIONS)
    };

    let mut workers = [0, 1].map(|n| Worker::start(worker_config(1_000_000 + n)));
    workers.iter().for_each(Worker::await_ready);
    for n in 0..kills {
        rng.wait_ms(100..700);
        let at = rng.below(2) as usize;
        let next = Worker::start(worker_config(n));
        if n % 3 == 1 {
            // Stop gracefully.
            let mut leaves = mem::replace(&mut workers[at], next);
            leaves.await_ready();
            leaves.send_command("stop");
            leaves.await_exit();
        } else {
            mem::replace(&mut workers[at], next).kill();
        }
    }

    eprintln!("leased queue: {}", load.finish());
    let groups = Groups(&server);
    groups.wait_until_drained(CONSUMER);
    let letters = groups.dead_letters();
    let failing: usize = groups.messages(&|key: &[u8]| key.ends_with(b"-0")).len();
    assert_eq!(letters.len(), failing, "one dead letter per failed message");
    groups.wait_until_dead_members_removed(2, &[CONSUMER]);

    for mut worker in workers {
        worker.await_ready();
        worker.send_command("stop");
        worker.await_exit();
    }
    key_audit::assert_only_documented_keys(&server, TOPIC, &[CONSUMER]);

    stalls::check_with_window(&logs, INTERVAL + SLACK);
}

/// Identifies the handler calls of one instance for one message.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CallKey {
    instance: String,
    partition: u32,
    id: (u64, u64),
}

/// A topic under load, with one group subject to faults and one control group.
pub struct Fixture {
    pub server: Arc<PrivateServer>,
    logs: Logs,
    load: Mutex<Option<Load>>,
    control: Consumer,
    control_logs: Logs,
    restarts: Restarts,
}

impl Fixture {
    pub fn new(server: &Arc<PrivateServer>) -> Self {
        let logs = Logs::of(server);
        let streams = open(&server.url(), PARTITIONS);
        let control_logs = Logs {
            published: logs.published.clone(),
            handled: Logs::named(server.dir(), "others-").handled,
        };
        let log = Logs::recorder(&control_logs.handled);
        let control = streams
            .consumer(TOPIC)
            .name(CONTROL_GROUP)
            .delivery(Delivery::WorkQueue)
            .commit_interval(INTERVAL);
        let control = control.handler(move |m: &Message<'_>| -> HandlerResult {
            log.record(&event(
                Kind::Handled,
                m.partition(),
                m.id(),
                m.key().as_bytes(),
            ))?;
            Ok(())
        });

        // The load's thread must not keep the server alive after a panic.
        let weak = Arc::downgrade(server);
        let is_behind = move || weak.upgrade().is_some_and(|s| Groups(&s).is_behind());

        Self {
            control: control.start().unwrap(),
            load: Some(Load::start_limited(
                &streams,
                &logs.published,
                Duration::from_millis(240),
                PARTITIONS,
                is_behind,
            ))
            .into(),
            server: Arc::clone(server),
            logs,
            control_logs,
            restarts: Restarts::default(),
        }
    }

    pub fn job(&self, instance: String) -> WorkerConfig {
        WorkerConfig {
            queue: Some(QueueMode::Work),
            commit_policy: CommitPolicy::Within(INTERVAL),
            min_partitions: 0,
            work: Duration::from_millis(8),
            lease: (TTL, RENEW),
            ..WorkerConfig::new(&self.server, &self.logs, instance, PARTITIONS)
        }
    }

    /// Returns `true` if a message was delivered more often than its handler results require.
    fn has_repeated_call(&self) -> bool {
        let mut calls = BTreeMap::new();
        let mut repeated = false;
        self.logs.each_handled(|e| {
            if e.kind == Kind::Started {
                let needed = match HandlerOutcome::of(&e.key) {
                    HandlerOutcome::Succeeds | HandlerOutcome::DeadLetters => 1,
                    HandlerOutcome::FailsOnce => 2,
                    HandlerOutcome::AlwaysFails => 1 + RETRIES,
                };
                let count = calls.entry((e.partition, e.id)).or_insert(0);
                *count += 1;
                repeated |= *count > needed;
            }
        });
        repeated
    }

    /// Asserts that every failing message is unread, pending, scheduled for retry or dead-lettered.
    #[track_caller]
    pub fn assert_no_failure_lost(&self) {
        const CHECK_SCRIPT: &str = r"
-- KEYS: the retry stream, the scheduled retries, the dead letters, then the partitions.
local accounted = {}
local missing = {}
local function note(fields, from)
  local p, first
  for i = from, #fields - 1, 2 do
    if fields[i] == '!partition' then p = p or fields[i + 1] end
    if fields[i] == '!first' then first = first or fields[i + 1] end
  end
  accounted[p .. ' ' .. first] = true
end
for _, entry in ipairs(redis.call('XRANGE', KEYS[1], '-', '+')) do note(entry[2], 1) end
for _, item in ipairs(redis.call('HVALS', KEYS[2])) do note(cmsgpack.unpack(item), 2) end
for _, letter in ipairs(redis.call('XRANGE', KEYS[3], '-', '+')) do note(letter[2], 1) end

local n = 0
for at = 4, #KEYS do
  local p = at - 4
  local last
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', KEYS[at])) do
    if group[2] == ARGV[1] then last = group[8] end
  end
  for _, entry in ipairs(redis.call('XPENDING', KEYS[at], ARGV[1], '-', '+', 1000000)) do
    accounted[p .. ' ' .. entry[1]] = true
  end
  for _, entry in ipairs(last and redis.call('XRANGE', KEYS[at], '-', last) or {}) do
    local fields = entry[2]
    for i = 1, #fields - 1, 2 do
      if fields[i] == 'k' and string.sub(fields[i + 1], -2) == '-0' then
        n = n + 1
        if not accounted[p .. ' ' .. entry[1]] then missing[#missing + 1] = p .. ' ' .. entry[1] end
      end
    end
  end
end
return {n, missing}";

        let key = |kind: &str| format!("re:{kind}:{{{TOPIC}}}:{CONSUMER}");
        let mut keys = vec![key("rt"), key("ri"), key("d")];
        keys.extend((0..PARTITIONS).map(stream));
        let n = keys.len().to_string();
        let mut eval = vec!["EVAL", CHECK_SCRIPT, &n];
        eval.extend(keys.iter().map(String::as_str));
        eval.push(CONSUMER);

        let eval = self.server.command(&eval).unwrap();
        let missing: Vec<_> = eval.items()[1].items().iter().map(Reply::text).collect();
        assert!(
            missing.is_empty(),
            "acknowledged without a retry or dead letter: {missing:?}"
        );
    }

    /// Stops the load, waits for the groups to drain and remove dead members, then stops the
    /// workers.
    #[track_caller]
    pub fn settle(&self, members: Vec<Worker>) {
        let load = self.load.lock().take().unwrap();
        load.await_batches(3); // For `check_attempts`.
        eprintln!("{}", load.finish());
        let groups = Groups(&self.server);
        groups.wait_until_drained(CONSUMER);
        groups.wait_until_drained(CONTROL_GROUP);
        self.assert_no_failure_lost();
        groups.wait_until_dead_members_removed(members.len(), &[CONSUMER]);
        groups.wait_until_dead_members_removed(1, &[CONTROL_GROUP]);

        for mut worker in members {
            worker.await_ready();
            worker.send_command("stop");
            worker.await_exit();
        }
    }

    /// Checks the event logs and replays the dead letters.
    #[track_caller]
    pub fn check(&self, description: &str) -> Report {
        let groups = Groups(&self.server);
        let letters = groups.dead_letters();
        let record = Logs::recorder(&self.logs.handled);
        for ((partition, id), key) in &letters {
            record
                .record(&event(Kind::DeadLettered, *partition, *id, key))
                .unwrap();
        }

        let expected = self.messages(|key| {
            matches!(
                HandlerOutcome::of(key),
                HandlerOutcome::AlwaysFails | HandlerOutcome::DeadLetters
            )
        });
        assert_eq!(
            letters, expected,
            "{description}: one dead letter per permanent failure"
        );

        self.check_attempts(description);
        let report = self.logs.check(Rules {
            ordered: false,
            exclusive: false,
            // Checked below.
            duplicate_window: Duration::MAX,
            ..Rules::default()
        });
        let ended: BTreeSet<String> = self.ended();
        let frozen = self.calls_spanning_a_freeze();
        for duplicate in &report.duplicates {
            let late = stalls::time_to_commit(duplicate) > INTERVAL + SLACK;
            // A worker frozen at the end of a call cannot detect the takeover. It may finish
            // before or after the new owner.
            let was_resumed = ended.contains(&*duplicate.again_by.instance)
                || frozen.contains(&CallKey {
                    instance: duplicate.first_by.instance.to_string(),
                    partition: duplicate.message.partition,
                    id: duplicate.message.id,
                });
            let was_restarted = self.restarts.explains(duplicate, INTERVAL + SLACK);
            assert!(
                !late || was_resumed || was_restarted,
                "{description}: {duplicate}"
            );
        }

        self.replay(&groups, &letters);
        // Retries and replays must not reach the control group.
        self.assert_only_restarts_repeat(&self.control_logs.check(Rules {
            ordered: false,
            exclusive: false,
            duplicate_window: Duration::MAX,
            ..Rules::default()
        }));
        let _ = self.control.stop();
        key_audit::assert_only_documented_keys(&self.server, TOPIC, &[CONSUMER, CONTROL_GROUP]);
        report
    }

    #[track_caller]
    fn assert_only_restarts_repeat(&self, report: &Report) {
        for duplicate in &report.duplicates {
            let is_explained = self.restarts.explains(duplicate, INTERVAL + SLACK);
            assert!(is_explained, "{duplicate}");
        }
    }

    /// Returns the messages with a matching key, including trimmed ones.
    fn messages(&self, wanted: impl Fn(&[u8]) -> bool) -> BTreeMap<(u32, StreamId), Vec<u8>> {
        let mut all = Groups(&self.server).messages(&wanted);
        self.logs.each_published(|e| {
            if e.kind == Kind::Published && wanted(&e.key) {
                all.insert((e.partition, StreamId::new(e.id.0, e.id.1)), e.key.to_vec());
            }
        });
        all
    }

    /// Returns the instance and message of each call that started before a freeze and finished after it.
    fn calls_spanning_a_freeze(&self) -> BTreeSet<CallKey> {
        let mut freezes = BTreeMap::new();
        let mut at_start = BTreeMap::new();
        let mut spanning = BTreeSet::new();
        self.logs.each_handled(|e| {
            let count = freezes.entry(e.instance.to_string()).or_insert(0);
            let call = CallKey {
                instance: e.instance.to_string(),
                partition: e.partition,
                id: e.id,
            };
            if e.kind == Kind::Killed {
                *count += 1;
            } else if e.kind == Kind::Started {
                at_start.insert(call, *count);
            } else if e.kind == Kind::Handled && at_start[&call] < *count {
                spanning.insert(call);
            }
        });
        spanning
    }

    /// The instances that were killed, or frozen.
    fn ended(&self) -> BTreeSet<String> {
        let mut all = BTreeSet::new();
        self.logs.each_handled(|e| {
            if e.kind == Kind::Killed {
                all.insert(e.instance.to_string());
            }
        });
        all
    }

    /// Asserts that each failing message was attempted `1 + RETRIES` times, plus at most once per
    /// killed or frozen member that received it, and per restart of the server.
    #[track_caller]
    fn check_attempts(&self, description: &str) {
        let ended = self.ended();
        let mut calls: BTreeMap<_, Vec<String>> = BTreeMap::new();
        self.logs.each_handled(|e| {
            if e.kind == Kind::Started && HandlerOutcome::of(&e.key) == HandlerOutcome::AlwaysFails
            {
                let id = StreamId::new(e.id.0, e.id.1);
                calls
                    .entry((e.partition, id))
                    .or_default()
                    .push(e.instance.to_string());
            }
        });
        let bad = self.messages(|key| HandlerOutcome::of(key) == HandlerOutcome::AlwaysFails);
        assert!(bad.len() > 20, "{description}: {}", bad.len());

        let mut more = 0;
        for entry_key in bad.keys() {
            let by = calls.get(entry_key).map_or(&[][..], |by| by);
            let interrupted: BTreeSet<_> = by.iter().filter(|by| ended.contains(*by)).collect();
            let fewest = 1 + RETRIES as usize;
            let allowed = fewest..=fewest + interrupted.len() + self.restarts.count();
            assert!(
                allowed.contains(&by.len()),
                "{description}: {entry_key:?} was tried by {by:?}"
            );
            more += by.len() - fewest;
        }

        eprintln!(
            "{description}: {} messages failed {} times each, plus {more} interrupted calls",
            bad.len(),
            1 + RETRIES
        );
    }

    /// Replays all dead letters to this consumer and asserts that each arrives once, unchanged.
    #[track_caller]
    fn replay(&self, groups: &Groups<'_>, letters: &BTreeMap<(u32, StreamId), Vec<u8>>) {
        let before = groups.lengths();
        let streams = open(&self.server.url(), PARTITIONS);
        let seen = Arc::new(Mutex::new(Vec::new()));
        let all = Arc::clone(&seen);
        let consumer = streams.consumer(TOPIC).name(CONSUMER);
        let consumer = consumer
            .delivery(Delivery::WorkQueue)
            .handler(move |m: &Message<'_>| {
                let identity = ((m.partition(), m.id()), m.key().as_bytes().to_vec());
                all.lock().push((identity, m.body().to_vec()));
                Ok(())
            });
        let consumer = consumer.start().unwrap();
        let admin = streams.admin().dead_letters(TOPIC, CONSUMER);
        let done = admin.replay_all(100_000).unwrap();
        assert_eq!(done.replayed, letters.len() as u64);

        let all_received = || seen.lock().len() >= letters.len();
        assert!(
            eventually(WAIT_TIMEOUT, all_received),
            "received {}",
            seen.lock().len()
        );
        groups.wait_until_drained(CONSUMER);

        let _ = consumer.stop();
        let seen = mem::take(&mut *seen.lock());
        assert_eq!(seen.len(), letters.len(), "each replay is delivered once");
        assert!(seen.iter().all(|(_, body)| body == b"body"));
        let received: BTreeMap<_, _> = seen.into_iter().map(|(identity, _)| identity).collect();
        assert_eq!(received, *letters);
        assert_eq!(
            groups.lengths(),
            before,
            "the replay must not append to the topic"
        );
    }
}

fn event(kind: Kind, partition: u32, id: StreamId, key: &[u8]) -> Event<'_> {
    Event {
        instance: "the test".into(),
        ..Event::now(kind, TOPIC, partition, (id.ms(), id.seq()), key)
    }
}

pub fn stream(partition: u32) -> String {
    format!("re:s:{{{TOPIC}}}:{partition}")
}

/// Queries consumer group state.
pub struct Groups<'a>(pub &'a PrivateServer);

impl Groups<'_> {
    pub fn query(&self, args: &[&str]) -> Reply {
        self.0.command(args).unwrap()
    }

    /// Runs an `XINFO` command and returns two fields of each item.
    pub fn xinfo_fields(&self, query: &[&str], fields: [&str; 2]) -> Vec<[String; 2]> {
        let all = self.query(query);
        let of = |item: &Reply| {
            fields.map(|name| {
                let mut pairs = item.items().chunks(2);
                pairs.find(|p| p[0].text() == name).unwrap()[1].text()
            })
        };
        all.items().iter().map(of).collect()
    }

    /// Returns `true` if the workers have many unread messages and due retries.
    fn is_behind(&self) -> bool {
        const BACKLOG_SCRIPT: &str = r"
local n = redis.call('XLEN', KEYS[1])
for at = 2, #KEYS do
  local last = '0-0'
  for _, group in ipairs(redis.call('XINFO', 'GROUPS', KEYS[at])) do
    if group[2] == ARGV[1] then last = group[8] end
  end
  n = n + #redis.call('XRANGE', KEYS[at], '(' .. last, '+')
end
return n";

        let mut keys = vec![format!("re:rt:{{{TOPIC}}}:{CONSUMER}")];
        keys.extend((0..PARTITIONS).map(stream));
        let n = keys.len().to_string();
        let mut eval = vec!["EVAL", BACKLOG_SCRIPT, &n];
        eval.extend(keys.iter().map(String::as_str));
        eval.push(CONSUMER);

        // The load continues while the server is down.
        let backlog = self.0.command(&eval);
        backlog.is_ok_and(|n| n.int() > Some(MAX_BACKLOG))
    }

    fn lengths(&self) -> Vec<i64> {
        let length = |p| self.query(&["XLEN", &stream(p)]).int().unwrap();
        (0..PARTITIONS).map(length).collect()
    }

    /// Waits until all entries are delivered and acknowledged and no retries remain.
    #[track_caller]
    fn wait_until_drained(&self, group: &str) {
        let [retries, bucket, items] =
            ["rt", "r", "ri"].map(|kind| format!("re:{kind}:{{{TOPIC}}}:{group}"));
        let pending = |key: &str| {
            self.query(&["XPENDING", key, group]).items()[0]
                .int()
                .unwrap()
        };
        let open = || {
            let mut open = Vec::new();
            for key in (0..PARTITIONS).map(stream) {
                let groups =
                    self.xinfo_fields(&["XINFO", "GROUPS", &key], ["name", "last-delivered-id"]);
                let delivered = groups.iter().find(|[name, _]| name == group);
                let last = self.query(&["XREVRANGE", &key, "+", "-", "COUNT", "1"]);
                let last = last.items().first().map(|e| e.items()[0].text());

                // The last delivered entry may have been deleted.
                let parse = |id: &str| id.parse::<streamlane::StreamId>().unwrap();
                if last.as_deref().map(parse) > delivered.map(|[_, id]| parse(id)) {
                    open.push(format!("{key} is read up to {delivered:?} of {last:?}"));
                }

                match pending(&key) {
                    0 => {}
                    n => open.push(format!("{n} pending in {key}")),
                }
            }

            let waits = [
                pending(&retries),
                self.query(&["XLEN", &retries]).int().unwrap(),
                self.query(&["EXISTS", &bucket, &items]).int().unwrap(),
            ];
            if waits != [0; 3] {
                let read = self.xinfo_fields(
                    &["XINFO", "GROUPS", &retries],
                    ["name", "last-delivered-id"],
                );
                let first = self.query(&["XRANGE", &retries, "-", "+", "COUNT", "1"]);
                let first = first.items().first().map(|e| e.items()[0].text());
                open.push(format!(
                    "{retries} starts at {first:?} and is read up to {read:?}; \
                     pending entries, length, delay queue keys: {waits:?}"
                ));
            }

            open
        };

        let done = eventually(WAIT_TIMEOUT, || {
            thread::sleep(Duration::from_millis(100));
            open().is_empty()
        });
        assert!(done, "{group}: {:?}", open());
    }

    /// Waits until each group has at most `live` consumers.
    #[track_caller]
    fn wait_until_dead_members_removed(&self, live: usize, groups: &[&str]) {
        for group in groups {
            let retries = format!("re:rt:{{{TOPIC}}}:{group}");
            for key in (0..PARTITIONS).map(stream).chain([retries]) {
                let known =
                    || self.xinfo_fields(&["XINFO", "CONSUMERS", &key, group], ["name", "pending"]);
                let forgotten = eventually(WAIT_TIMEOUT, || known().len() <= live);
                assert!(forgotten, "{key}: {:?}", known());
            }
        }
    }

    /// Returns the messages with a matching key, by partition and ID.
    fn messages(&self, wanted: &impl Fn(&[u8]) -> bool) -> BTreeMap<(u32, StreamId), Vec<u8>> {
        let mut all = BTreeMap::new();
        for p in 0..PARTITIONS {
            for entry in self.query(&["XRANGE", &stream(p), "-", "+"]).items() {
                let key = field(entry, "k").into_bytes();
                if wanted(&key) {
                    all.insert((p, entry.items()[0].text().parse().unwrap()), key);
                }
            }
        }
        all
    }

    /// Returns the dead-lettered messages and asserts that none is duplicated.
    #[track_caller]
    fn dead_letters(&self) -> BTreeMap<(u32, StreamId), Vec<u8>> {
        let mut all = BTreeMap::new();
        let key = format!("re:d:{{{TOPIC}}}:{CONSUMER}");
        for letter in self.query(&["XRANGE", &key, "-", "+"]).items() {
            let entry_key: (u32, StreamId) = (
                field(letter, "!partition").parse().unwrap(),
                field(letter, "!first").parse().unwrap(),
            );
            let twice = all.insert(entry_key, field(letter, "k").into_bytes());
            assert_eq!(twice, None, "{entry_key:?} was dead-lettered twice");
        }

        all
    }
}

fn field(entry: &Reply, name: &str) -> String {
    let mut pairs = entry.items()[1].items().chunks(2);
    pairs.find(|p| p[0].text() == name).unwrap()[1].text()
}
