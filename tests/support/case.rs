//! A private server with one topic, and a handler whose result is chosen by each message.

use std::{
    slice,
    time::{Duration, Instant},
};

use streamlane::{
    admin::dead_letters::DeadLetter,
    config::{OnError, TopicSettings},
    consumer::{ConsumerBuilder, LaneState},
    publisher::Publish,
    testing::{
        DeliveryReport, Disposition, MemoryPublisher, PrivateServer, Reply, TestConsumer,
        TestMessage,
    },
    *,
};

use super::{
    harness::PrivateCluster,
    instance::Instance,
    replication::{replicated_pair, wait_for_acknowledgement},
    traffic::{Pace, Traffic},
};
use crate::support::*;

/// The fixture of one cell. Its consumer is named `c`.
pub struct Case {
    pub mode: Mode,
    /// Unique within the process.
    pub topic: String,
    /// The settings of new instances.
    pub settings: Settings,
    /// For publishing and admin calls. Each instance has its own client.
    pub streams: Streams,
    pub server: PrivateServer,
    replica: Option<PrivateServer>,
    /// The handler calls of all instances, in the order in which they started.
    pub calls: Seen<Call>,
    /// The calls that succeeded, in the order in which they returned.
    pub processed: Seen<Call>,
    /// Holds the calls for `hold` messages.
    pub gate: HandlerGate,
    /// Holds the calls for traffic, which are not recorded.
    pub pace: Pace,
    published: Seen<TestMessage>,
    /// Without stored progress, a restart continues after the last of these positions.
    stopped_at: Seen<Vec<StreamId>>,
    /// The reports of the `TestConsumer`, in the order of `published`.
    reports: Seen<DeliveryReport>,
}

/// One message that was passed to the handler.
#[derive(Clone, Debug)]
pub struct Call {
    pub pod: String,
    pub partition: u32,
    pub id: StreamId,
    pub key: String,
    pub body: String,
    pub fields: Vec<(Vec<u8>, Vec<u8>)>,
    pub is_malformed: bool,
    pub attempt: u32,
    pub started: Instant,
}

impl Call {
    fn new(pod: &str, m: &Message<'_>) -> Self {
        Self {
            pod: pod.into(),
            partition: m.partition(),
            id: m.id(),
            key: m.key().to_string(),
            body: body_text(m),
            fields: m
                .fields()
                // A dead letter has no token, and has an external body inline.
                .filter(|(name, _)| !matches!(*name, b"u" | b"x"))
                .map(|(name, value)| {
                    (
                        name,
                        if name == b"b" && value.is_empty() {
                            m.body()
                        } else {
                            value
                        },
                    )
                })
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            is_malformed: m.malformed().is_some(),
            attempt: m.attempt(),
            started: Instant::now(),
        }
    }
}

/// The delay that a `later` message requests.
pub const LATER: Duration = ms(50);

/// The default handler. The first word of the body selects the result. With a number as the second word, only that
/// many attempts fail.
fn obey(gate: &HandlerGate, m: &Message<'_>) -> HandlerResult {
    let body = body_text(m);
    let mut words = body.split(' ');
    let word = words.next().unwrap_or_default();
    let failures = words.next().unwrap_or_default();
    match word {
        _ if failures.parse().is_ok_and(|n| m.attempt() > n) => Ok(()),
        "fail" => Err(LedgerDown)?,
        "block" => Err(LedgerDown).or_block(),
        "stop" => Err(LedgerDown).or_stop(),
        "dead" => Err(LedgerDown).or_dead_letter(),
        "later" => Err(LedgerDown).or_retry_after(LATER),
        "panic" => panic!("out of ink"),
        "hold" => gate.enter(m),
        _ => Ok(()),
    }
}

/// Starts the primary of a mode, and its replica if it has one.
pub fn start_servers(mode: Mode) -> (PrivateServer, Option<PrivateServer>) {
    capture_logs();
    let mut servers = match mode.layout {
        Layout::Cluster | Layout::SpreadCluster => {
            PrivateCluster::start(1, mode.has_replica.into())
                .unwrap()
                .into_nodes()
        }
        _ if mode.has_replica => replicated_pair(PrivateServer::builder()).into(),
        _ => vec![server()],
    };
    let primary = servers.remove(0);
    if mode.has_replica {
        wait_for_acknowledgement(&primary);
    }
    (primary, servers.pop())
}

impl Case {
    pub fn new(mode: Mode, partitions: u32) -> Self {
        let topic = TopicSettings::default().partitions(partitions);
        Self::with_topic(mode, topic.max_len(1_000_000))
    }

    /// Like [`new`](Self::new), but an ordered consumer finds replayed messages quickly.
    pub fn for_replays(mode: Mode, partitions: u32) -> Self {
        let mut case = Self::new(mode, partitions);
        case.settings = case.settings.clone().topic_refresh(SHORT);
        case
    }

    pub fn with_topic(mode: Mode, of_topic: TopicSettings) -> Self {
        let of_topic = mode.topic(of_topic);
        let (server, replica) = start_servers(mode);
        let topic = unique_topic();
        let settings = Settings::default()
            .url(server.url())
            .with_topic(&topic, of_topic.clone());
        let streams = Streams::open(settings.clone()).unwrap();
        let partitions = of_topic.partitions;
        streams.admin().create(&topic, of_topic).unwrap();

        if mode.is_trimmed {
            for partition in 0..partitions.unwrap() {
                publish_to(&streams, &topic, partition, &["expired"; 7]);
                let key = stream_key(&topic, partition);
                run_command(&server, &["XTRIM", &key, "MAXLEN", "0"]);
            }
        }

        Self {
            mode,
            topic,
            settings,
            streams,
            server,
            replica,
            calls: Seen::default(),
            processed: Seen::default(),
            gate: HandlerGate::default(),
            pace: Pace::default(),
            published: Seen::default(),
            stopped_at: Seen::default(),
            reports: Seen::default(),
        }
    }

    /// Publishes one message for each body, with the body as its type.
    pub fn publish(&self, partition: u32, bodies: &[impl AsRef<str>]) -> Vec<StreamId> {
        let records: Vec<_> = bodies
            .iter()
            .map(|body| Record::new(body.as_ref(), body.as_ref()))
            .map(|r| r.key("k").partition(partition))
            .collect();
        self.send_all(&records)
    }

    /// Publishes a record, which must have a partition. In the retry modes, schedules a retry of it instead.
    pub fn send(&self, record: &Record<'_>) -> StreamId {
        self.send_all(slice::from_ref(record))[0]
    }

    /// Like [`send`](Self::send), but sets up only one publisher. On a packed topic, the records share entries.
    pub fn send_all(&self, records: &[Record<'_>]) -> Vec<StreamId> {
        let mut settings = self.settings.clone();
        settings.topics.get_mut(&self.topic).unwrap().keep_latest = false;
        let memory = MemoryPublisher::with_settings(&settings, &self.topic).unwrap();
        let messages = records.iter().map(|record| {
            memory.send(record).unwrap();
            memory.take_messages().remove(0)
        });
        if self.mode.is_retry || self.mode.is_double {
            return messages.map(|message| self.add(message)).collect();
        }

        if self.mode.has_external_bodies {
            return messages.map(|m| self.append_external(m)).collect();
        }
        if self.mode.keeps_latest {
            return messages.map(|m| self.append_latest(m)).collect();
        }

        let publisher = self.streams.publisher(&self.topic).unwrap();
        let acks = if self.mode.is_packed {
            publisher.send_batch(records)
        } else {
            records.iter().map(|r| publisher.send(r)).collect()
        };

        let ids: Vec<_> = acks.into_iter().map(|ack| ack.unwrap().id).collect();
        for (message, id) in messages.zip(&ids) {
            self.published.push(message.with_id(*id));
        }
        ids
    }

    /// Stores a message with an external body. A publisher does that only above 1 KiB.
    fn append_external(&self, message: TestMessage) -> StreamId {
        const APPEND: &str = "#!lua flags=allow-oom
            redis.call('SET', KEYS[2], ARGV[1])
            return redis.call('XADD', KEYS[1], '*', unpack(ARGV, 2))";

        let m = message.message();
        let stream = self.stream_key(m.partition());
        let name = format!("{:032x}", self.published.len());
        let payload = self.payload_prefix(m.partition()) + &name;
        let reference = format!("{name} {}", m.body().len());

        let start = ["EVAL", APPEND, "2", &stream, &payload].map(str::as_bytes);
        let mut command = Vec::from(start);
        command.extend([m.body(), b"b", b""]);
        let others = m.fields().filter(|(name, _)| *name != b"b");
        command.extend(others.flat_map(<[_; 2]>::from));
        if !m.body().is_empty() {
            command.extend([b"x", reference.as_bytes()]);
        }

        let id = self
            .server
            .command(&command)
            .unwrap()
            .text()
            .parse()
            .unwrap();
        self.published.push(message.with_id(id));
        id
    }

    /// Stores a message and its index entry as other clients do. A publisher would refuse to choose the partition.
    fn append_latest(&self, message: TestMessage) -> StreamId {
        let m = message.message();
        let mut entry = Vec::new();
        for (name, value) in m.fields() {
            let value = if name == b"k" && value.is_empty() {
                b"k"
            } else {
                value
            };
            for text in [name, value] {
                entry.push(0xdb); // A MessagePack string.
                entry.extend((text.len() as u32).to_be_bytes());
                entry.extend(text);
            }
        }

        let stream = self.stream_key(m.partition());
        let index = format!(
            "re:xl:{{{}}}:{}",
            self.hash_tag(m.partition()),
            m.partition()
        );
        let start = [
            "EVAL",
            publisher::append_script(),
            "2",
            &stream,
            &index,
            "0",
            "",
            "0",
        ];
        let command = [&start.map(str::as_bytes)[..], &[&entry]].concat();
        let id = self
            .server
            .command(&command)
            .unwrap()
            .text()
            .parse()
            .unwrap();
        self.published.push(message.with_id(id));
        id
    }

    /// Appends messages to the partition's stream, even in the retry modes.
    pub fn append_bodies(&self, partition: u32, bodies: &[&str]) {
        if !self.mode.keeps_latest {
            publish_to(&self.streams, &self.topic, partition, bodies);
            return;
        }
        for body in bodies {
            let message = TestMessage::from_fields([("b", *body), ("t", "T"), ("k", "k")]);
            self.append_latest(message.with_partition(partition));
        }
    }

    pub fn stream_key(&self, partition: u32) -> String {
        let existing = &self.settings.topics[&self.topic].stream_keys;
        match existing.get(partition as usize) {
            Some(key) => key.clone(),
            None if !self.mode.layout.is_spread() => stream_key(&self.topic, partition),
            None => format!("re:s:{}:{partition}", self.topic),
        }
    }

    /// Returns the start of the keys of a partition's external bodies.
    pub fn payload_prefix(&self, partition: u32) -> String {
        format!("re:x:{{{}}}:", self.hash_tag(partition))
    }

    fn hash_tag(&self, partition: u32) -> String {
        match self.mode.layout {
            Layout::CoLocated | Layout::Cluster => self.topic.clone(),
            Layout::Spread | Layout::SpreadCluster => self.stream_key(partition),
        }
    }

    /// Stores an entry whose field names and values are separated by spaces, even at `maxmemory`.
    pub fn append(&self, partition: u32, fields: &str) -> StreamId {
        self.append_fields(partition, &fields.split(' ').collect::<Vec<_>>())
    }

    pub fn append_fields(&self, partition: u32, fields: &[&str]) -> StreamId {
        const XADD: &str = "#!lua flags=allow-oom
            return redis.call('XADD', KEYS[1], '*', unpack(ARGV))";

        const PACK: &str = r"#!lua flags=allow-oom
            local ms, offset = string.match(redis.call('XINFO', 'STREAM', KEYS[1])[8], '(%d+)-(%d+)')
            local block = '*' .. #ARGV .. '\r\n'
            for _, arg in ipairs(ARGV) do block = block .. '$' .. #arg .. '\r\n' .. arg .. '\r\n' end
            local id = math.max(ms, redis.call('TIME')[1] * 1000) .. '-' .. offset + 1
            return redis.call('XADD', KEYS[1], id, 'packed', 1, 'messages', block)";

        let message = TestMessage::from_fields(fields.chunks(2).map(|pair| (pair[0], pair[1])))
            .with_partition(partition);
        if self.mode.is_retry || self.mode.is_double {
            return self.add(message);
        }

        let key = self.stream_key(partition);
        let script = if self.mode.is_packed { PACK } else { XADD };
        let id = command_text(
            &self.server,
            &[&["EVAL", script, "1", &key], fields].concat(),
        );
        self.published.push(message.with_id(id.parse().unwrap()));
        id.parse().unwrap()
    }

    /// Gives a message the next ID, and keeps it for the `TestConsumer` or schedules it as a retry that is due.
    fn add(&self, message: TestMessage) -> StreamId {
        const SCHEDULE: &str = "#!lua flags=allow-oom
            redis.call('HSET', KEYS[2], ARGV[2], cmsgpack.pack({'1', '!', '4', '!partition', ARGV[1],
                '!first', ARGV[2], '!attempts', '0', unpack(ARGV, 4)}))
            redis.call('ZADD', KEYS[1], ARGV[3], ARGV[2])";

        let nth = self.published.len() as u64 + 1;
        let id = StreamId::new(PAST_MS + nth, 0);
        let topic = &self.topic;
        let m = message.message();
        if self.mode.is_retry {
            let words = format!(
                "2 re:r:{{{topic}}}:c re:ri:{{{topic}}}:c {} {id} {nth}",
                m.partition()
            );
            let start = ["EVAL", SCHEDULE]
                .into_iter()
                .chain(words.split(' '))
                .map(str::as_bytes);
            let command: Vec<_> = start.chain(m.fields().flat_map(<[_; 2]>::from)).collect();
            self.server.command(&command).unwrap();
        }

        self.published.push(message.with_id(id));
        id
    }

    /// If the mode has a distance, keeps the consumer that far behind in partition 0 until the result is dropped.
    #[must_use]
    pub fn start_traffic(&self) -> Option<Traffic> {
        let distance = self.mode.distance?;
        let publisher = self.streams.publisher(&self.topic).unwrap();
        Some(Traffic::start(publisher, &self.pace, distance))
    }

    /// Waits until the messages that are stored now are committed. Unlike `Instance::wait_until_committed`, it returns
    /// under traffic.
    #[track_caller]
    pub fn wait_until_backlog_is_committed(&self) {
        let admin = self.streams.admin();
        let partitions = || admin.progress(&self.topic, "c").unwrap().partitions;
        let before = partitions();
        wait_until("the backlog to be committed", || {
            let mut pairs = partitions().into_iter().zip(&before);
            pairs.all(|(now, before)| now.is_caught_up() || now.oldest > before.tail)
        });
    }

    /// Runs a command whose arguments are separated by spaces.
    pub fn redis(&self, command: &str) -> Reply {
        run_command(&self.server, &command.split(' ').collect::<Vec<_>>())
    }

    /// Returns the default handler.
    pub fn handler(&self) -> impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + use<> {
        let gate = self.gate.clone();
        move |m| obey(&gate, m)
    }

    /// Starts instance `a` with the default handler.
    #[track_caller]
    pub fn start(&self, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Instance {
        self.start_as("a", configure, self.handler()).unwrap()
    }

    /// Starts an instance with this pod name. The calls of `handler` are recorded.
    pub fn start_as(
        &self,
        pod: &str,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
        handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> Result<Instance> {
        assert!(
            !self.mode.is_double,
            "use `expect`, `consume` or `run`, or add an exception to the row"
        );
        let streams = Streams::open(self.settings.clone().instance_name(pod))?;
        let builder = configure(self.mode.builder(&streams, &self.topic));
        let mut instance = Instance::start(self.mode, streams, builder, self.record(pod, handler))?;
        instance.stopped_at = self.stopped_at.clone();
        Ok(instance)
    }

    fn record<H: Fn(&Message<'_>) -> HandlerResult + Send + Sync>(
        &self,
        pod: &str,
        handler: H,
    ) -> impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + use<H> {
        let pod = pod.to_owned();
        let calls = self.calls.clone();
        let processed = self.processed.clone();
        let pace = self.pace.clone();
        move |m| {
            if let Some(result) = pace.handle(m) {
                return result;
            }

            let call = Call::new(&pod, m);
            calls.push(call.clone());
            handler(m)?;
            processed.push(call);
            Ok(())
        }
    }

    /// Consumes the published messages with the handler that `configure` sets. Returns the number of dead letters.
    #[track_caller]
    pub fn run(&self, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> usize {
        let configure = |builder| configure(self.mode.configure(builder));
        if !self.mode.is_double {
            let consumer = configure(self.streams.consumer(&self.topic))
                .start()
                .unwrap();
            consumer.drain(WAIT_TIMEOUT).unwrap();
            return self.dead_letters().len();
        }

        let mut consumer =
            TestConsumer::with_settings(&self.settings, &self.topic, configure).unwrap();
        let reports = consumer.deliver_all(&self.published.all());
        for report in &reports {
            self.reports.push(report.clone());
        }

        reports
            .iter()
            .filter(|r| r.disposition == Disposition::DeadLettered)
            .count()
    }

    /// Like [`run`](Self::run), but calls `handler` in the way of the mode, and records the calls.
    #[track_caller]
    pub fn consume(
        &self,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
        handler: impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + 'static,
    ) -> usize {
        if self.mode.is_double {
            return self.run(|b| {
                self.mode
                    .set_handler(configure(b), self.record("a", handler))
            });
        }
        self.start_as("a", configure, handler).unwrap().finish();
        self.dead_letters().len()
    }

    /// Consumes the published messages with the default handler, and checks what becomes of each.
    ///
    /// Returns the number of failed calls.
    #[track_caller]
    pub fn expect(
        &self,
        configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
        expected: &[Disposition],
    ) -> u64 {
        use Disposition::*;

        let published = self.published.all();
        assert_eq!(published.len(), expected.len());
        if self.mode.is_double {
            self.consume(configure, self.handler());
            let reports = self.reports.all();
            assert_eq!(
                reports.iter().map(|r| r.disposition).collect::<Vec<_>>(),
                expected
            );
            return reports.iter().map(|r| r.errors.len() as u64).sum();
        }

        let ids_with = |wanted: &[Disposition]| {
            let matching = published
                .iter()
                .zip(expected)
                .filter(|(_, d)| wanted.contains(d));
            sorted(
                matching
                    .map(|(m, _)| (m.message().partition(), m.message().id()))
                    .collect(),
            )
        };

        let instance = self.start(configure);
        let counts =
            [Processed, Filtered, Skipped, DeadLettered].map(|d| ids_with(&[d]).len() as u64);
        let counters = || {
            let partitions = instance.streams.partitions();
            let lanes = partitions
                .iter()
                .map(|p| [p.handled, p.filtered, p.skipped, p.dead_lettered]);
            lanes.fold([0; 4], |sum, lane| {
                std::array::from_fn(|i| sum[i] + lane[i])
            })
        };
        testing::eventually(WAIT_TIMEOUT, || counters() == counts);
        assert_eq!(counters(), counts, "{:?}", self.calls.all());

        for (wanted, state) in [
            (&[Blocked][..], LaneState::Blocked),
            (&[PartitionStopped, ConsumerFailed], LaneState::Stopped),
        ] {
            for (_, id) in ids_with(wanted) {
                wait_until(&format!("a lane to be {state:?} at {id}"), || {
                    let mut lanes = instance.streams.partitions().into_iter();
                    lanes.any(|p| p.state == state && p.reason.contains(&id.to_string()))
                });
            }
        }

        let report = instance.stop();
        assert!(report.uncommitted.is_empty() && report.still_running.is_empty());
        assert_eq!(counters(), counts);
        let ids = |calls: Vec<Call>| sorted(calls.iter().map(|c| (c.partition, c.id)).collect());
        assert_eq!(ids(self.processed.all()), ids_with(&[Processed]));

        if self.mode.is_transactional {
            self.assert_one_effect_each(&ids_with(&[Processed]));
        }

        let letters = self
            .dead_letters()
            .into_iter()
            .map(|l| (l.partition, l.first_id));
        assert_eq!(sorted(letters.collect()), ids_with(&[DeadLettered]));

        let unprocessed = ids_with(&[Blocked, PartitionStopped, ConsumerFailed, Pending]);
        let mut redelivered = ids(self.restart());

        // A position cannot be between a filtered message and an unprocessed one.
        redelivered.retain(|id| unprocessed.is_empty() || !ids_with(&[Filtered]).contains(id));
        if self.mode.is_keyed() {
            let is_held = |id: &(u32, _)| unprocessed.iter().any(|u| u.0 == id.0 && u < id);
            redelivered.retain(|id| unprocessed.contains(id) || !is_held(id));
        }
        assert_eq!(redelivered, unprocessed);
        instance.total(|p| p.failures)
    }

    /// Asserts that the transactional handler took effect once for each partition and ID, and for no others.
    #[track_caller]
    fn assert_one_effect_each(&self, processed: &[(u32, StreamId)]) {
        let reply = self.redis(&format!("HGETALL {}", self.mode.effects_key(&self.topic)));
        let counts = reply
            .items()
            .chunks(2)
            .map(|pair| format!("{} {}", pair[0].text(), pair[1].text()));
        let once = processed
            .iter()
            .map(|(partition, id)| format!("{partition} {id} 1"));
        assert_eq!(sorted(counts.collect()), sorted(once.collect()));
    }

    /// Processes the backlog with a new instance, and returns its calls. They all succeed, and are not added to
    /// `calls`.
    #[track_caller]
    pub fn restart(&self) -> Vec<Call> {
        let streams = Streams::open(self.settings.clone().instance_name("a")).unwrap();
        // A batch handler also receives malformed entries.
        let mode = Mode {
            delivery: self.mode.delivery,
            ..Mode::BATCH
        };
        let builder = if self.mode.stores_progress() {
            mode.configure(streams.consumer(&self.topic))
        } else {
            let positions = self.stopped_at.all().pop().unwrap();
            streams.reader(&self.topic).start_after(positions)
        };

        let calls = Seen::default();
        let record = calls.clone();
        let handler = move |m: &Message<'_>| {
            record.push(Call::new("a", m));
            Ok(())
        };
        Instance::start(mode, streams, builder, handler)
            .unwrap()
            .finish();
        calls.all()
    }

    /// Returns the attempt number of each call for this body.
    pub fn attempts(&self, body: &str) -> Vec<u32> {
        let calls = self
            .calls
            .all()
            .into_iter()
            .filter(|call| call.body == body);
        calls.map(|call| call.attempt).collect()
    }

    /// Asserts that the retries of the message with this body waited at least this long.
    #[track_caller]
    pub fn assert_retry_delays(&self, body: &str, minimums: &[Duration]) {
        let calls: Vec<_> = self
            .calls
            .all()
            .into_iter()
            .filter(|call| call.body == body)
            .collect();

        // Redis measures the delay in whole milliseconds.
        let mut delays = calls
            .windows(2)
            .map(|c| c[1].started - c[0].started + ms(2))
            .collect::<Vec<_>>();
        if self.mode.is_double {
            let index = self
                .published
                .all()
                .iter()
                .position(|m| m.message().id() == calls[0].id);
            delays = self.reports.all().swap_remove(index.unwrap()).retry_delays;
        }

        let are_long_enough = delays.iter().zip(minimums).all(|(delay, min)| delay >= min);
        assert!(
            delays.len() == minimums.len() && are_long_enough,
            "{delays:?}"
        );
    }

    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        read_dead_letters(&self.streams, &self.topic)
    }

    /// Asserts that exactly one log line about this topic contains all of `texts`, and returns it.
    #[track_caller]
    pub fn only_line(&self, texts: &[&str]) -> String {
        let mut lines = self.logged(texts);
        assert_eq!(lines.len(), 1, "{texts:?}: {lines:#?}");
        lines.remove(0)
    }

    /// Returns the warnings about this topic.
    pub fn unexpected_warnings(&self) -> Vec<String> {
        self.logged(&["WARN"])
    }

    /// Returns the log lines about this topic that contain all of `texts`.
    pub fn logged(&self, texts: &[&str]) -> Vec<String> {
        logged(&[&[&*format!("topic={} ", self.topic)], texts].concat())
    }
}

/// Returns the policies of the mode that retry and then dead-letter.
pub fn retrying_policies(mode: Mode) -> impl Iterator<Item = OnError> {
    [OnError::DeadLetter]
        .into_iter()
        .chain(mode.is_queue().then_some(OnError::Retry))
}

/// Selects one of the [`retrying_policies`], with short delays.
pub fn retrying(policy: OnError, retries: u32) -> impl Fn(ConsumerBuilder) -> ConsumerBuilder {
    let policy = match policy {
        OnError::Retry => OnError::Retry,
        _ => OnError::DeadLetter,
    };
    move |builder| {
        builder
            .on_error(policy)
            .retries(retries)
            .retry_backoff(ms(1))
            .retry_backoff_max(ms(1))
    }
}

#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in: {text}");
    }
}

/// Returns the sorted bodies of the calls.
pub fn bodies(calls: &[Call]) -> Vec<&str> {
    sorted(calls.iter().map(|call| &*call.body).collect())
}
