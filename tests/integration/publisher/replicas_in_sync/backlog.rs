//! The chunks of a buffered backlog share their waits.

use streamlane::{
    config::{BufferedPublisherSettings, EntryFormat, TopicSettings},
    publisher::BufferedPublisher,
    testing::{Direction, Fault, Relay},
    *,
};

use super::{TOPIC, fixtures::*};
use crate::support::{replication::Replicated, *};

const CHUNK: u32 = 50;
const CHUNKS: u32 = 40;
const PARTITIONS: u32 = 4;
/// The last partition receives no message before this one, which is in the middle of a chunk and of a wait.
const FIRST_OF_LAST_PARTITION: u32 = 12 * CHUNK + 27;
const TOPICS: [&str; 2] = [TOPIC, "packed"];

/// A backlog whose sender waits behind a stalled link.
struct Backlog<'a> {
    pair: &'a Replicated,
    /// The relay between the client and the primary.
    relay: &'a Relay,
    topic: &'a str,
    buffered: BufferedPublisher,
}

impl Backlog<'_> {
    /// Lets the sender continue until it waits for a part of the backlog.
    fn advance(&self) {
        let length = || stream_len(&self.pair.primary, self.topic, 1);
        self.pair.slow_down(ms(250));
        wait_until("a part of the backlog", || length() > 0);
        self.pair.stall();
    }

    /// Applies ACL rules until they have made the server reject a write.
    fn reject_with(&mut self, rules: &[&str]) {
        let set_rules = |rules: &[&str]| {
            let command = [&["ACL", "SETUSER", "default"], rules].concat();
            run_command(&self.pair.primary, &command);
        };
        set_rules(rules);
        self.pair.catch_up();
        wait_until("a rejected write", || {
            let error = self.buffered.flush(SOON).error;
            error.is_some_and(|e| e.kind() == ErrorKind::Server)
        });
        set_rules(&["+@all", "allkeys"]);
    }
}

/// Records the number of messages at the start of each span, and `None` at its end.
#[derive(Clone, Default)]
struct SpanCounts(Seen<Option<usize>>);

impl trace::SpanHooks for SpanCounts {
    fn start(&self, span: &trace::Span<'_>) -> u64 {
        self.0.push(Some(span.messages));
        0
    }

    fn end(&self, _: u64, _: &trace::SpanEnd<'_>) {
        self.0.push(None);
    }
}

fn partition_of(n: u32) -> u32 {
    n % (PARTITIONS - u32::from(n < FIRST_OF_LAST_PARTITION))
}

/// Asserts that a backlog is stored once, in order and with the IDs of its receipts, although `disturb` runs first.
/// Returns the number of `WAIT`s for each of [`TOPICS`].
fn send_backlogs(disturb: impl Fn(&mut Backlog<'_>)) -> [u64; 2] {
    send_traced_backlogs(None, disturb)
}

fn send_traced_backlogs(spans: Option<SpanCounts>, disturb: impl Fn(&mut Backlog<'_>)) -> [u64; 2] {
    let pair = Replicated::start();
    let relay = Relay::to(&pair.primary).unwrap();
    let mut settings = Settings::default().url(relay.url());
    let plain = TopicSettings::default().partitions(PARTITIONS);
    let packed = plain.clone().format(EntryFormat::Packed);
    for (name, topic) in TOPICS.into_iter().zip([plain, packed]) {
        let buffered = BufferedPublisherSettings::default().batch_size(CHUNK);
        settings = settings.with_buffered_publisher(name, buffered);
        settings = settings.with_topic(name, topic);
    }
    let (streams, _publisher) = open_in_sync(&pair.primary, settings.publish_timeout(TOO_LONG));
    if let Some(spans) = spans {
        streams.trace_spans(spans).unwrap();
    }

    TOPICS.map(|topic| {
        let buffered = streams.buffered(topic).unwrap();
        let enqueue = |n: u32| {
            let (key, body) = (partition_of(n).to_string(), n.to_string());
            let record = Record::new("T", &body).key(&key).partition(partition_of(n));
            buffered.enqueue_tracked(&record).unwrap()
        };

        pair.stall();
        let mut receipts = vec![enqueue(0)];
        wait_until("the first message", || {
            stream_len(&pair.primary, topic, 0) == 1
        });
        receipts.extend((1..=CHUNKS * CHUNK).map(enqueue));

        let before = call_count(&pair.primary, "wait");
        let mut backlog = Backlog {
            pair: &pair,
            relay: &relay,
            topic,
            buffered,
        };
        disturb(&mut backlog);
        pair.catch_up();

        let mut expected = vec![Vec::new(); PARTITIONS as usize];
        for (n, receipt) in (0..).zip(receipts) {
            let id = final_result(receipt, WAIT_TIMEOUT).unwrap();
            expected[partition_of(n) as usize].push((id, n.to_string().into_bytes()));
        }
        let waits = call_count(&pair.primary, "wait") - before;

        let reader = Streams::open(streams.settings().clone().url(pair.primary.url())).unwrap();
        for (partition, expected) in (0..).zip(expected) {
            let [on_replica, on_primary] =
                [&pair.replica, &pair.primary].map(|server| stream_len(server, topic, partition));
            assert_eq!(on_replica, on_primary, "{topic}[{partition}]");

            let stored = stored_messages(&reader, topic, partition).unwrap();
            assert_eq!(stored.len(), expected.len(), "{topic}[{partition}]");
            for (message, (id, body)) in stored.iter().zip(expected) {
                let found = (message.id(), message.body());
                assert_eq!(found, (id, &*body), "{topic}[{partition}]");
            }
        }
        waits
    })
}

#[test]
fn backlog_needs_fewer_waits_than_chunks() {
    let spans = SpanCounts::default();
    for hooks in [None, Some(spans.clone())] {
        let is_traced = hooks.is_some();
        for (topic, waits) in TOPICS.into_iter().zip(send_traced_backlogs(hooks, |_| ())) {
            let expected = 1..u64::from(CHUNKS);
            assert!(
                expected.contains(&waits),
                "{topic}: {waits} WAITs, traced: {is_traced}"
            );
        }
    }

    // Each message is in one span, and no span is inside another.
    let starts = spans.0.all();
    let (open, closed): (Vec<_>, Vec<_>) = starts.chunks(2).map(|pair| (pair[0], pair[1])).unzip();
    assert!(closed.iter().all(Option::is_none));
    let messages: usize = open.into_iter().map(Option::unwrap).sum();
    assert_eq!(messages, TOPICS.len() * (1 + CHUNKS * CHUNK) as usize);
}

#[test]
fn backlog_survives_a_connection_that_is_killed_during_a_wait() {
    send_backlogs(|backlog| {
        backlog.advance();
        kill_connections(&backlog.pair.primary, "streams-sender");
    });
}

#[test]
fn backlog_survives_a_connection_that_is_cut_between_two_waits() {
    send_backlogs(|backlog| {
        let cut = Fault::CutAfter(6000);
        backlog.relay.fault_existing(Direction::Requests, cut);
    });
}

#[test]
fn chunks_before_a_lost_connection_still_wait_for_the_replica() {
    let pair = Replicated::start();
    let relay = Relay::to(&pair.primary).unwrap();
    let buffered = BufferedPublisherSettings::default().batch_size(CHUNK);
    let settings =
        limited_settings(&relay.url(), TOO_LONG).with_buffered_publisher(TOPIC, buffered);
    let (streams, _publisher) = open_in_sync(&pair.primary, settings);
    let mut buffered = streams.buffered(TOPIC).unwrap();
    let enqueue = || buffered.enqueue_tracked(&Record::new("T", "")).unwrap();
    final_result(enqueue(), WAIT_TIMEOUT).unwrap();

    // The backlog grows while the replica has confirmed a message, and the client has no reply yet.
    relay.fault(Direction::Replies, Fault::BlackHole);
    let held = enqueue();
    wait_until("the held message", || {
        stream_len(&pair.replica, TOPIC, 0) == 2
    });
    wait_for_acknowledgement(&pair.primary);
    let mut backlog: Vec<_> = (0..CHUNKS * CHUNK).map(|_| enqueue()).collect();

    pair.stall();
    let waits = call_count(&pair.primary, "wait");
    relay.fault_existing(Direction::Requests, Fault::CutAfter(12_000));
    relay.fault(Direction::Replies, Fault::Pass);
    final_result(held, WAIT_TIMEOUT).unwrap();
    wait_until("a repeated wait", || {
        call_count(&pair.primary, "wait") > waits + 1
    });

    assert!(stream_len(&pair.primary, TOPIC, 0) > 2);
    assert!(backlog[0].wait(SOON).is_err());
    pair.catch_up();
    buffered.flush(WAIT_TIMEOUT).into_result().unwrap();
    assert_eq!(
        stream_len(&pair.replica, TOPIC, 0),
        i64::from(2 + CHUNKS * CHUNK)
    );
}

#[test]
fn backlog_survives_a_denied_xadd() {
    send_backlogs(|backlog| {
        backlog.advance();
        backlog.reject_with(&["-xadd"]);
    });
}

#[test]
fn backlog_survives_a_rejection_between_two_waits() {
    let other_keys = format!("~*[^{}]", PARTITIONS - 1);
    send_backlogs(|backlog| backlog.reject_with(&["resetkeys", &other_keys]));
}
