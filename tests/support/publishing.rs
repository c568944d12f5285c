//! Publishes test messages through each API.

use std::time::Duration;

use streamlane::{admin::entries::StoredEntry, config::TopicSettings, metrics::PublishStats, *};

use super::{
    HOUR,
    senders::{self, OpenSender},
};

/// Publishes the numbers as message bodies, all with the same key.
pub fn publish(streams: &Streams, topic: &str, range: std::ops::Range<u32>) {
    let publisher = streams.publisher(topic).unwrap();
    for n in range {
        publisher.publish("key", "T", n.to_string()).unwrap();
    }
}

/// Like [`publish`], but without a round trip per message, which is slow on a busy machine.
pub fn publish_batch(streams: &Streams, topic: &str, range: std::ops::Range<u32>) {
    let bodies = super::numbers(range);
    let batch: Vec<_> = bodies
        .iter()
        .map(|body| Record::new("T", body).key("key"))
        .collect();
    for result in streams.publisher(topic).unwrap().send_batch(&batch) {
        result.unwrap();
    }
}

/// Publishes bodies to one partition, in order.
pub fn publish_to(
    streams: &Streams,
    topic: &str,
    partition: u32,
    bodies: &[&str],
) -> Vec<StreamId> {
    let publisher = streams.publisher(topic).unwrap();
    bodies
        .iter()
        .map(|body| {
            let draft = Record::new("T", *body).key("k");
            publisher.send(&draft.partition(partition)).unwrap().id
        })
        .collect()
}

#[track_caller]
pub fn assert_publish_fails<T: std::fmt::Debug>(
    result: Result<T>,
    kind: ErrorKind,
    outcome: Outcome,
) -> Error {
    let e = result.unwrap_err();
    assert_eq!((e.kind(), e.outcome()), (kind, outcome), "{e}");
    e
}

/// Returns the result of a buffered message, which must not be queued after `timeout`.
#[track_caller]
pub fn final_result(mut receipt: publisher::Receipt, timeout: Duration) -> Result<StreamId> {
    let result = receipt.wait(timeout);
    assert!(receipt.is_final(), "{result:?}");
    result
}

/// Returns all messages of a partition.
pub fn stored_messages(streams: &Streams, topic: &str, partition: u32) -> Result<Vec<StoredEntry>> {
    let entries = streams.admin().entries(topic, partition);
    let mut all = Vec::new();
    let mut from = None;
    loop {
        let page = entries.page(from, 10_000)?;
        all.extend(page.items);
        from = page.next;
        if from.is_none() {
            return Ok(all);
        }
    }
}

pub fn publish_stats(streams: &Streams) -> PublishStats {
    streams.publish_stats().pop().unwrap()
}

/// The message fields that every API supports.
#[derive(Clone, Copy, Debug, Default)]
pub struct TestMessage<'a> {
    pub key: &'a str,
    pub body: &'a str,
    pub partition: Option<u32>,
}

impl<'a> TestMessage<'a> {
    pub fn outgoing(self) -> Record<'a> {
        let m = Record::new("T", self.body).key(self.key);
        match self.partition {
            Some(p) => m.partition(p),
            None => m,
        }
    }
}

/// Publishes a message and returns its ID. The event store returns the ID in the state stream.
pub type PublishFn = Box<dyn Fn(TestMessage<'_>) -> Result<StreamId>>;

/// Returns a named publish function for each API that supports the topic.
pub fn publish_apis(streams: &Streams, topic: &str) -> Vec<(&'static str, PublishFn)> {
    let mut apis: Vec<(_, OpenSender)> = vec![
        ("shared", senders::shared),
        ("dedicated", senders::dedicated),
        ("batch", senders::batch),
        ("once", senders::deduplicated),
        ("buffered", senders::buffered),
    ];
    if streams.settings().topic(topic).co_locate_partitions {
        apis.push(("outbox", senders::outbox));
        apis.push(("event store", senders::event_store));
        apis.push(("forwarder", senders::forwarder));
    }

    let open = |(name, open): (_, OpenSender)| {
        let send = open(streams, topic).unwrap();
        let publish: PublishFn = Box::new(move |m| send(&[m.outgoing()]).remove(0));
        (name, publish)
    };
    apis.into_iter().map(open).collect()
}

/// Asserts that no kind of handle can be created with the settings of `streams`.
#[track_caller]
pub fn assert_handles_are_rejected(streams: &Streams, topic: &str) {
    for result in [
        streams.publisher(topic).map(drop),
        streams.buffered(topic).map(drop),
        streams.outbox(topic).map(drop),
        streams.event_store(topic).map(drop),
        streams.forwarder(topic).map(drop),
    ] {
        assert_publish_fails(result, ErrorKind::Config, Outcome::NotApplied);
    }
}

pub const INLINE: usize = 64 * 1024;
pub const MB: usize = 1 << 20;

/// Returns a JSON document of the given size, distinct for each `n`.
pub fn json_document(n: usize, bytes: usize) -> String {
    const PERIOD: usize = 251 * 26;

    let start = format!(r#"{{"n":{n},"text":""#);
    let text = bytes.saturating_sub(start.len() + 2);
    let letters =
        (0..PERIOD.min(text)).map(|i| char::from(b'a' + ((i * 7 + i / 251 + n) % 26) as u8));
    let repeated = letters.collect::<String>().repeat(text.div_ceil(PERIOD));
    start + &repeated[..text] + r#""}"#
}

pub fn claim_check_settings() -> TopicSettings {
    let topic = TopicSettings::default().partitions(1).max_len(1_000_000);
    topic.claim_check_above(64 << 10).claim_check_ttl(HOUR)
}
