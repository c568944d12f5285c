//! One path with its own topic and client.

use std::{
    fmt,
    sync::{
        OnceLock,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use streamlane::{
    __private::open_as_remote,
    admin::entries::StoredEntry,
    config::{BufferedPublisherSettings, TopicSettings},
    metrics::Value,
    publisher::DeliveryTime,
    testing::PrivateServer,
    *,
};

use super::{
    WritePath::{self, *},
    writers::{self, WriteResult, Writer},
};
use crate::support::{timers::IN_AN_HOUR, *};

pub const MAX_MESSAGE_BYTES: usize = 2 * INLINE;
const CLAIM_CHECK_ABOVE: usize = 1024;

/// The start of each message's name, which is in no other command.
pub const NAME_PREFIX: &str = "note-";

/// What differs between the cases of a path.
#[derive(Clone)]
pub struct Setup {
    pub topic: TopicSettings,
    /// The address that the client uses instead of the server's.
    pub url: Option<String>,
    /// Limits each call, including the wait for a buffered message or a reply.
    pub timeout: Duration,
    pub topic_refresh: Duration,
    pub due: DeliveryTime,
    /// Whether the client requires an AOF, as a release build does.
    pub is_remote: bool,
}

impl Default for Setup {
    fn default() -> Self {
        Self {
            topic: TopicSettings::default(),
            url: None,
            timeout: WAIT_TIMEOUT,
            topic_refresh: Settings::default().topic_refresh,
            due: IN_AN_HOUR,
            is_remote: false,
        }
    }
}

/// A message, wherever its path stores it.
#[derive(Clone, PartialEq, Debug)]
pub struct Stored {
    pub body: String,
    pub traceparent: Option<String>,
}

impl Stored {
    pub fn new(body: &[u8], traceparent: Option<impl ToString>) -> Self {
        Self {
            body: String::from_utf8_lossy(body).into_owned(),
            traceparent: traceparent.map(|text| text.to_string()),
        }
    }

    fn of_entry(entry: &StoredEntry) -> Self {
        Self::new(entry.body(), entry.traceparent())
    }
}

pub fn name_of(body: &[u8]) -> String {
    let name = body.split(|byte| *byte == b' ').next();
    String::from_utf8_lossy(name.unwrap()).into_owned()
}

pub struct Case<'a> {
    pub path: WritePath,
    pub server: &'a PrivateServer,
    pub topic: String,
    pub setup: Setup,
    writer: OnceLock<Writer>,
    /// The client under test.
    pub streams: Streams,
    /// Prepares writes, answers requests and reads the results. It has no faults, and waits for no replica.
    pub observer: Streams,
    /// The replies and replays that the observer has received.
    pub received: Seen<Stored>,
    next_name: AtomicU32,
}

impl<'a> Case<'a> {
    /// Opens the clients, but no handle.
    pub fn new(path: WritePath, server: &'a PrivateServer, setup: &Setup) -> Self {
        let topic = unique_topic();
        let mut of_topic = setup.topic.clone().partitions(1);
        if path == ClaimChecked {
            of_topic = of_topic.claim_check_above(CLAIM_CHECK_ABOVE as _);
        }
        let input = writers::input_topic(&topic);
        let of_input = TopicSettings::default().partitions(1).wait_for_replicas(0);
        let common = Settings::default().with_topic(input, of_input);

        let observer = common
            .clone()
            .url(format!("{}?allowDataLoss=true", server.tcp_url()))
            .publish_timeout(WAIT_TIMEOUT)
            .with_topic(&*topic, of_topic.clone().wait_for_replicas(0));
        let buffered = BufferedPublisherSettings::default().delivery_timeout(setup.timeout);
        let client = common
            .url(setup.url.clone().unwrap_or_else(|| server.tcp_url()))
            .publish_timeout(setup.timeout)
            .topic_refresh(setup.topic_refresh)
            .max_message_bytes(MAX_MESSAGE_BYTES as _)
            .with_buffered_publisher(&*topic, buffered)
            .with_topic(&*topic, of_topic);
        let open = if setup.is_remote {
            open_as_remote
        } else {
            Streams::open
        };

        Self {
            path,
            server,
            topic,
            setup: setup.clone(),
            writer: OnceLock::new(),
            streams: open(client).unwrap(),
            observer: Streams::open(observer).unwrap(),
            received: Seen::default(),
            next_name: AtomicU32::new(0),
        }
    }

    /// Returns the smallest body that selects the path.
    pub fn body_bytes(path: WritePath) -> usize {
        match path {
            Large => INLINE + 1,
            ClaimChecked => CLAIM_CHECK_ABOVE + 1,
            _ => 0,
        }
    }

    /// Returns a message with the key `k`. Its type, and the start of its body, are a new name.
    pub fn record(&self) -> Record<'static> {
        self.record_of_size(Self::body_bytes(self.path))
    }

    pub fn record_of_size(&self, bytes: usize) -> Record<'static> {
        let name = format!("{NAME_PREFIX}{}", self.next_name.fetch_add(1, Relaxed));
        let body = name.clone() + &" ".repeat(bytes.saturating_sub(name.len()));
        Record::new(name, body).key("k")
    }

    /// Creates the handle or starts the consumer, unless an earlier call has.
    pub fn open(&self) -> Result<&Writer> {
        if self.writer.get().is_none() {
            let _ = self.writer.set(writers::open(self)?);
        }
        Ok(self.writer.get().unwrap())
    }

    /// Writes the messages, in one call if the path allows that, and returns the result of each.
    pub fn write_all(&self, records: &[Record<'static>]) -> Vec<WriteResult> {
        match self.open() {
            Ok(write) => write(records),
            Err(e) => vec![Err(e.into()); records.len()],
        }
    }

    pub fn write(&self, record: Record<'static>) -> WriteResult {
        self.write_all(&[record]).remove(0)
    }

    /// Returns the messages that the path has stored, in order.
    pub fn stored(&self) -> Vec<Stored> {
        let entries = || stored_messages(&self.observer, &self.topic, 0).unwrap_or_default();
        match self.path {
            Shared | Dedicated | Large | ClaimChecked | Deduplicated | Batch | Buffered
            | Outbox | Update | EventStore | Forwarder | HandlerOutput | DueTimer | Request
            | TransactionalRequest => entries().iter().map(Stored::of_entry).collect(),
            Timer | NamedTimer | OutboxTimer | OutboxNamedTimer | HandlerTimer
            | HandlerNamedTimer => {
                let timers = self.observer.admin().delayed(&*self.topic);
                let timers = timers.page(None, 10_000).map_or_default(|page| page.items);
                let timers = timers.iter().map(|timer| Stored::of_entry(&timer.message));
                timers.collect()
            }
            Reply => self.received.all(),
            // A reply is committed together with its effect, so a repeated commit shows in the list of effects.
            TransactionalReply => {
                let key = format!("re:{{{}}}:state:{}", self.topic, writers::EFFECTS);
                let effects = run_command(self.server, &["LRANGE", &key, "0", "-1"]);
                let replies = self.received.all();
                let with_trace = |body: String| {
                    let reply = replies.iter().find(|reply| reply.body == body);
                    let traceparent = reply.and_then(|reply| reply.traceparent.clone());
                    Stored { body, traceparent }
                };
                let names = effects.items().iter().map(testing::Reply::text);
                names.map(with_trace).collect()
            }
            ReplayToTopic => {
                let mut replays = entries();
                replays.retain(|entry| entry.headers().get(writers::FIRST_ID).unwrap().is_some());
                replays.iter().map(Stored::of_entry).collect()
            }
            ReplayToConsumer => {
                writers::dead_letter(&self.observer, &self.topic, &self.received, &[]);
                self.received.all()
            }
        }
    }

    /// Asserts that `replica` has all the topic's messages, timers and replays.
    #[track_caller]
    pub fn assert_is_on(&self, replica: &PrivateServer) {
        let topic = &self.topic;
        let sizes = |server| {
            [
                ["XLEN", &stream_key(topic, 0)],
                ["ZCARD", &format!("re:dl:{{{topic}}}")],
                ["XLEN", &format!("re:rt:{{{topic}}}:c")],
            ]
            .map(|command| command_int(server, &command))
        };
        assert_eq!(sizes(replica), sizes(self.server), "not on the replica");
    }

    /// Returns the client's counter for the topic, or the number of values in its histogram.
    pub fn metric(&self, name: &str) -> u64 {
        let mut sum = 0;
        self.streams.metrics().visit(&mut |sample| {
            if sample.instrument.name == name && sample.labels.contains(&("topic", &self.topic)) {
                match sample.value {
                    Value::Counter(count) | Value::Histogram { count, .. } => sum += count,
                    other => panic!("{name} is {other:?}"),
                }
            }
        });
        sum
    }
}

impl fmt::Debug for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
