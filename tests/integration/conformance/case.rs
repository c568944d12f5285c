//! A private server with one topic, and a handler whose result is chosen by each message.

use std::time::{Duration, Instant};

use streamlane::{
    admin::dead_letters::DeadLetter,
    config::TopicSettings,
    consumer::{ConsumerBuilder, LaneState},
    producer::{Publish, Record},
    testing::{Disposition, MemoryPublisher, PrivateServer, Reply, TestConsumer, TestMessage},
    *,
};

use super::Instance;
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
    /// The handler calls of all instances, in the order in which they started.
    pub calls: Seen<Call>,
    /// The calls that succeeded, in the order in which they returned.
    pub processed: Seen<Call>,
    /// Holds the calls for `hold` messages.
    pub gate: HandlerGate,
    published: Seen<TestMessage>,
}

/// One message that was passed to the handler.
#[derive(Clone, Debug)]
pub struct Call {
    pub pod: String,
    pub partition: u32,
    pub id: StreamId,
    pub body: String,
    pub attempt: u32,
    pub started: Instant,
}

impl Call {
    fn new(pod: &str, m: &Message<'_>) -> Self {
        Self {
            pod: pod.into(),
            partition: m.partition(),
            id: m.id(),
            body: body_text(m),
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
    let (word, failures) = body.split_once(' ').unwrap_or((&body, ""));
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

impl Case {
    pub fn new(mode: Mode, partitions: u32) -> Self {
        let topic = TopicSettings::default().partitions(partitions);
        Self::with_topic(mode, topic.max_len(1_000_000))
    }

    pub fn with_topic(mode: Mode, of_topic: TopicSettings) -> Self {
        let (server, topic) = (server(), unique_topic());
        let settings = Settings::default().connection_string(server.url());
        let settings = settings.with_topic(&topic, of_topic.clone());
        let streams = Streams::open(settings.clone()).unwrap();
        streams.admin().create(&topic, of_topic).unwrap();
        Self {
            mode,
            topic,
            settings,
            streams,
            server,
            calls: Seen::default(),
            processed: Seen::default(),
            gate: HandlerGate::default(),
            published: Seen::default(),
        }
    }

    /// Publishes one message for each body, with the body as its type.
    pub fn publish(&self, partition: u32, bodies: &[impl AsRef<str>]) -> Vec<StreamId> {
        let records = bodies
            .iter()
            .map(|body| Record::new(body.as_ref(), body.as_ref()));
        records
            .map(|r| self.send(&r.key("k").partition(partition)))
            .collect()
    }

    /// Publishes a record, which must have a partition. In the retry modes, schedules a retry of it instead.
    pub fn send(&self, record: &Record<'_>) -> StreamId {
        let memory = MemoryPublisher::with_settings(&self.settings, &self.topic).unwrap();
        memory.send(record).unwrap();
        let message = memory.take_messages().remove(0);
        if self.mode.is_retry || self.mode.is_double {
            return self.add(message);
        }
        let id = self
            .streams
            .publisher(&self.topic)
            .unwrap()
            .send(record)
            .unwrap()
            .id;
        self.published.push(message.with_id(id));
        id
    }

    /// Stores a message with the next ID, even at `maxmemory`.
    fn add(&self, message: TestMessage) -> StreamId {
        const SCHEDULE: &str = "#!lua flags=allow-oom
            redis.call('HSET', KEYS[2], ARGV[2], cmsgpack.pack({'1', '', '~', '!', '4', '!partition', ARGV[1],
                '!first', ARGV[2], '!attempts', '0', unpack(ARGV, 4)}))
            redis.call('ZADD', KEYS[1], ARGV[3], ARGV[2])";
        let nth = self.published.len() as u64 + 1;
        let id = StreamId::new(PAST_MS + nth, 0);
        let (topic, m) = (&self.topic, message.message());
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
            "use `expect`, or add an exception to the row"
        );
        let streams = Streams::open(self.settings.clone().pod_name(pod))?;
        let builder = configure(self.mode.configure(streams.consumer(&self.topic)));
        Instance::start(self.mode, streams, builder, self.record(pod, handler))
    }

    fn record<H: Fn(&Message<'_>) -> HandlerResult + Send + Sync>(
        &self,
        pod: &str,
        handler: H,
    ) -> impl Fn(&Message<'_>) -> HandlerResult + Send + Sync + use<H> {
        let (pod, calls, processed) = (pod.to_owned(), self.calls.clone(), self.processed.clone());
        move |m| {
            let call = Call::new(&pod, m);
            calls.push(call.clone());
            handler(m).map(|()| processed.push(call))
        }
    }

    /// Consumes the published messages with the default handler, and checks what becomes of each. This is the only
    /// way to consume that the test doubles support.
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
            let (mode, handler) = (self.mode, self.record("a", self.handler()));
            let configure = |b| mode.set_handler(configure(mode.configure(b)), handler);
            let mut consumer =
                TestConsumer::with_settings(&self.settings, &self.topic, configure).unwrap();
            let reports = consumer.deliver_all(&published);
            assert_eq!(
                Vec::from_iter(reports.iter().map(|r| r.disposition)),
                expected
            );
            return reports.iter().map(|r| r.errors.len() as u64).sum();
        }
        let with = |wanted: &[Disposition]| {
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
        let counts = [Processed, Filtered, Skipped, DeadLettered].map(|d| with(&[d]).len() as u64);
        let counters = || {
            let lanes = instance.streams.partitions();
            let lanes = lanes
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
            for (_, id) in with(wanted) {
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
        assert_eq!(ids(self.processed.all()), with(&[Processed]));
        let letters = self
            .dead_letters()
            .into_iter()
            .map(|l| (l.partition, l.first_id));
        assert_eq!(sorted(letters.collect()), with(&[DeadLettered]));
        let unprocessed = with(&[Blocked, PartitionStopped, ConsumerFailed, Pending]);
        assert_eq!(ids(self.restart()), unprocessed);
        instance.total(|p| p.failures)
    }

    /// Processes the backlog with a new instance, and returns its calls. They all succeed, and are not added to
    /// `calls`.
    #[track_caller]
    pub fn restart(&self) -> Vec<Call> {
        let streams = Streams::open(self.settings.clone().pod_name("a")).unwrap();
        let builder = self.mode.configure(streams.consumer(&self.topic));
        let calls = Seen::default();
        let record = calls.clone();
        let handler = move |m: &Message<'_>| {
            record.push(Call::new("a", m));
            Ok(())
        };
        Instance::start(self.mode, streams, builder, handler)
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

    pub fn dead_letters(&self) -> Vec<DeadLetter> {
        read_dead_letters(&self.streams, &self.topic)
    }

    /// Returns the log lines about this topic that contain all of `texts`.
    pub fn logged(&self, texts: &[&str]) -> Vec<String> {
        logged(&[&[&*format!("topic={} ", self.topic)], texts].concat())
    }
}

/// Returns the sorted bodies of the calls.
pub fn bodies(calls: &[Call]) -> Vec<&str> {
    sorted(calls.iter().map(|call| &*call.body).collect())
}
