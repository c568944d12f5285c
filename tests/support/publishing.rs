//! Publishes test messages through each API.

use std::{
    cell::RefCell,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use streamlane::{
    __private::forward_at, admin::entries::StoredEntry, config::TopicSettings,
    metrics::PublishStats, *,
};

use super::{DAY, HOUR, SHORT, wait_until};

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

/// Source of unique dedupe IDs and positions.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Returns a named publish function for each API.
pub fn publish_apis(streams: &Streams, topic: &str) -> Vec<(&'static str, PublishFn)> {
    let publisher = || streams.publisher(topic).unwrap();
    let shared = publisher();
    let batch = publisher();
    let once = publisher();
    let dedicated = publisher().dedicated();
    let client = streams.clone();
    let name = topic.to_owned();
    let buffered = RefCell::new(streams.buffered(topic).unwrap());

    let next = || NEXT_ID.fetch_add(1, Relaxed);
    let draft = |p: &Publisher, m: TestMessage<'_>, id: Option<&str>| {
        let draft = Record::new("T", m.body).key(m.key);
        let draft = match m.partition {
            Some(p) => draft.partition(p),
            None => draft,
        };
        match id {
            Some(id) => p.send(&draft.dedupe(id, DAY)).map(|p| p.id),
            None => p.send(&draft).map(StreamId::from),
        }
    };

    let only = |mut results: Vec<Result<publisher::PublishAck>>| {
        assert_eq!(results.len(), 1);
        results.remove(0).map(StreamId::from)
    };
    let mut apis: Vec<(_, PublishFn)> = vec![
        ("shared", Box::new(move |m| draft(&shared, m, None))),
        ("dedicated", Box::new(move |m| draft(&dedicated, m, None))),
        (
            "batch",
            Box::new(move |m| only(batch.send_batch(&[m.outgoing()]))),
        ),
        (
            "once",
            Box::new(move |m| draft(&once, m, Some(&next().to_string()))),
        ),
        (
            "buffered",
            Box::new(move |m| {
                let mut receipt = buffered.borrow().enqueue_tracked(&m.outgoing())?;
                let mut result = None;
                wait_until("the receipt or a permanent error", || {
                    let error = buffered.borrow_mut().flush(SHORT).error;
                    let waited = receipt.wait(Duration::ZERO);
                    result = receipt.is_final().then_some(waited);
                    if result.is_none()
                        && let Some(e) = error.filter(|e| !e.is_retryable())
                    {
                        // The publisher keeps the message until the cause is fixed.
                        // Its outcome is unknown if the close interrupts a retry.
                        let closed = buffered.borrow().close(Duration::ZERO);
                        assert_eq!(closed.undelivered.len() + closed.unknown.len(), 1);
                        buffered.replace(client.buffered(&*name).unwrap());
                        result = Some(Err(e));
                    }

                    result.is_some()
                });
                result.unwrap()
            }),
        ),
    ];
    if streams
        .settings()
        .topics
        .get(topic)
        .is_some_and(|t| !t.co_locate_partitions)
    {
        return apis;
    }

    let outbox = streams.outbox(topic).unwrap();
    let store = streams.event_store(topic).unwrap();
    let forwarder = streams.forwarder(topic).unwrap();
    apis.extend::<[(_, PublishFn); 3]>([
        (
            "outbox",
            Box::new(move |m| {
                let commit = outbox.transaction().send(&m.outgoing()).commit()?;
                Ok(commit.committed().unwrap().ids[0])
            }),
        ),
        (
            "event store",
            Box::new(move |m| Ok(store.append_always("s", &[m.outgoing()])?[0])),
        ),
        (
            "forwarder",
            Box::new(move |m| {
                let source = ("s", StreamId::new(next(), 0));
                let ids = forward_at(&forwarder, source, &[m.outgoing()])?;
                Ok(ids.expect("the position is new")[0])
            }),
        ),
    ]);
    apis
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
