//! A uniform interface for publishing numbers through each publish API.

use std::time::Duration;

use streamlane::{
    __private::forward_at,
    MessageType, Record, Result, StreamId, Streams,
    publisher::{PublishAck, Receipt},
    state::{AppendResult, Command, Condition},
    testing::{PrivateServer, Reply},
};

use super::PARTITIONS;
use crate::workload::WAIT_TIMEOUT;

/// A publish API. Each uses a topic with its own name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PublishApi {
    /// Many threads, one connection.
    Shared,
    Dedicated,
    Batch,
    Json,
    JsonBatch,
    Buffered,
    /// Publishes with a dedupe ID.
    Dedupe,
    DedupeBatch,
    Outbox,
    EventStore,
    Forwarder,
}

/// Publishes numbers and returns one result per number.
pub type PublishFn = Box<dyn FnMut(&[u64]) -> Vec<Result<Stored>> + Send>;

/// A successful publish.
#[derive(Clone, Copy, Debug)]
pub struct Stored {
    /// The entry ID, if the API returns it.
    pub id: Option<StreamId>,
    /// Whether it was stored by an earlier call.
    pub duplicate: bool,
}

/// Size of each publisher's number range.
const RANGE_SIZE: u64 = 1_000_000;
/// Batch size of the batch APIs.
const BATCH: u64 = 8;
/// How long dedupe ids are remembered.
const TTL: Duration = Duration::from_hours(1);
/// All messages share one key, which preserves each publisher's order.
const KEY: &str = "k";
/// Name of the forwarder source and of the state key.
const NAME: &str = "numbers";

impl PublishApi {
    pub const ALL: [Self; 11] = [
        Self::Shared,
        Self::Dedicated,
        Self::Batch,
        Self::Json,
        Self::JsonBatch,
        Self::Buffered,
        Self::Dedupe,
        Self::DedupeBatch,
        Self::Outbox,
        Self::EventStore,
        Self::Forwarder,
    ];

    pub fn topic(self) -> String {
        format!("{self:?}")
    }

    /// The key of a partition.
    pub fn stream(self, partition: u32) -> String {
        format!("re:s:{{{}}}:{partition}", self.topic())
    }

    /// Returns whether an unknown outcome can be retried without creating a duplicate.
    pub fn is_idempotent(self) -> bool {
        use PublishApi::{Dedupe, DedupeBatch, EventStore, Forwarder, Outbox};
        matches!(self, Dedupe | DedupeBatch | Outbox | EventStore | Forwarder)
    }

    /// Returns whether the API finds out by itself whether a message was stored.
    pub fn resends(self) -> bool {
        !matches!(self, Self::Outbox | Self::EventStore | Self::Forwarder)
    }

    pub fn batch_size(self) -> u64 {
        use PublishApi::{Batch, Buffered, DedupeBatch, JsonBatch};
        match self {
            Batch | Buffered | JsonBatch | DedupeBatch => BATCH,
            _ => 1,
        }
    }

    /// Returns the index of the publisher whose range contains `number`.
    pub fn publisher_of(number: u64) -> usize {
        (number / RANGE_SIZE) as usize
    }

    /// Returns the start of a publisher's number range.
    pub fn first_of(index: usize) -> u64 {
        index as u64 * RANGE_SIZE
    }

    /// Returns one publish function per thread.
    pub fn publish_fns(self, streams: &Streams) -> Vec<PublishFn> {
        let topic = self.topic();
        if self == Self::Shared {
            let publisher = streams.publisher(topic).unwrap();
            let publish_fn = |p| {
                let publisher = publisher.clone();
                one_by_one(move |_, body| {
                    let message = Record::new("T", body).key(KEY).partition(p);
                    publisher.send(&message).map(from_ack)
                })
            };
            return (0..PARTITIONS).map(publish_fn).collect();
        }

        vec![self.publish_fn(streams, topic)]
    }

    fn publish_fn(self, streams: &Streams, topic: String) -> PublishFn {
        match self {
            Self::Shared | Self::Dedicated => {
                let publisher = streams.publisher(topic).unwrap().dedicated();
                one_by_one(move |_, body| publisher.publish(KEY, "T", body).map(newly_stored))
            }
            Self::Batch | Self::DedupeBatch => {
                let publisher = streams.publisher(topic).unwrap();
                Box::new(move |numbers| {
                    let bodies = texts(numbers);
                    let message = |body| {
                        let m = Record::new("T", body).key(KEY);
                        if self.is_idempotent() {
                            m.dedupe(body, TTL)
                        } else {
                            m
                        }
                    };
                    let messages: Vec<_> = bodies.iter().map(message).collect();
                    let mut results = Vec::new();
                    // Each result is checked below.
                    let _ = publisher.send_batch_into(&messages, &mut results);
                    results.into_iter().map(|r| r.map(from_ack)).collect()
                })
            }
            Self::Json => {
                let publisher = streams.publisher(topic).unwrap();
                let record = |n| Record::typed(&Number(n)).unwrap().key(KEY);
                one_by_one(move |n, _| publisher.send(&record(n)).map(from_ack))
            }
            Self::JsonBatch => {
                let publisher = streams.publisher(topic).unwrap();
                Box::new(move |numbers| {
                    let record = |n| Record::json("T", n).unwrap().key(KEY);
                    let results =
                        publisher.send_batch(&numbers.iter().map(record).collect::<Vec<_>>());
                    results.into_iter().map(|r| r.map(from_ack)).collect()
                })
            }
            Self::Buffered => {
                let publisher = streams.buffered(topic).unwrap();
                Box::new(move |numbers| {
                    let bodies = texts(numbers);
                    let enqueue =
                        |body| publisher.enqueue_tracked(&Record::new("T", body).key(KEY));
                    let receipts: Vec<_> = bodies.iter().map(enqueue).collect();
                    let wait = |r: Result<Receipt>| {
                        crate::support::final_result(r?, WAIT_TIMEOUT).map(newly_stored)
                    };
                    receipts.into_iter().map(wait).collect()
                })
            }
            Self::Dedupe => {
                let publisher = streams.publisher(topic).unwrap();
                one_by_one(move |_, body| {
                    let message = Record::new("T", body).key(KEY).dedupe(body, TTL);
                    publisher.send(&message).map(from_ack)
                })
            }
            Self::Outbox => {
                let outbox = streams.outbox(topic).unwrap();
                let key = outbox.state_key(NAME).unwrap();
                one_by_one(move |n, body| {
                    let not_published = Condition::hash_not_exists(&key, n);
                    let set = Command::new("HSET").key(&key).arg(n).arg("");
                    let message = Record::new("T", body).key(KEY);
                    let transaction = outbox.transaction().when(not_published).command(set);
                    let commit = transaction.send(&message).commit()?;
                    Ok(commit
                        .committed()
                        .map_or(DUPLICATE, |done| newly_stored(done.ids[0])))
                })
            }
            Self::EventStore => {
                let store = streams.event_store(topic).unwrap();
                // The returned IDs belong to the state stream, not the topic.
                one_by_one(move |n, body| {
                    match store.append(NAME, n, &[Record::new("T", body)])? {
                        AppendResult::Appended(_) => Ok(Stored {
                            id: None,
                            duplicate: false,
                        }),
                        AppendResult::Conflict => Ok(DUPLICATE),
                    }
                })
            }
            Self::Forwarder => {
                let forwarder = streams.forwarder(topic).unwrap();
                one_by_one(move |n, body| {
                    let source = (NAME, position(n));
                    let message = Record::new("T", body).key(KEY);
                    let ids = forward_at(&forwarder, source, &[message])?;
                    Ok(ids.map_or(DUPLICATE, |ids| newly_stored(ids[0])))
                })
            }
        }
    }

    /// Asserts that the stored state matches the published numbers.
    #[track_caller]
    pub fn check_state(self, server: &PrivateServer, expected: &[u64]) {
        let state = |description: &str| format!("re:{{{}}}:state:{description}", self.topic());
        let query = |command: &[&str]| server.command(command).unwrap();
        let number = |text: &Reply| text.text().parse::<u64>().unwrap();
        let kept: Vec<_> = match self {
            Self::Outbox => {
                let all = query(&["HKEYS", &state(NAME)]);
                let mut kept: Vec<_> = all.items().iter().map(number).collect();
                kept.sort_unstable();
                kept
            }
            Self::EventStore => {
                let all = query(&["XRANGE", &state(NAME), "-", "+"]);
                let body = |e: &Reply| number(&e.items()[1].items()[1]);
                all.items().iter().map(body).collect()
            }
            Self::Forwarder => {
                let mark = query(&["HGET", &state("forward:high-water"), NAME]).text();
                assert_eq!(mark, position(expected.len() as u64 - 1).to_string());
                return;
            }
            _ => return,
        };
        assert_eq!(kept, expected, "{self:?}: state and stream");
    }
}

fn position(n: u64) -> StreamId {
    StreamId::new(n + 1, 0)
}

fn texts(numbers: &[u64]) -> Vec<String> {
    numbers.iter().map(u64::to_string).collect()
}

/// Stored by an earlier call, with an unknown ID.
const DUPLICATE: Stored = Stored {
    id: None,
    duplicate: true,
};

#[derive(serde::Serialize)]
struct Number(u64);

impl MessageType for Number {
    const MESSAGE_TYPE: &'static str = "T";
}

fn newly_stored(id: StreamId) -> Stored {
    Stored {
        id: Some(id),
        duplicate: false,
    }
}

fn from_ack(published: PublishAck) -> Stored {
    Stored {
        id: Some(published.id),
        duplicate: published.repeated,
    }
}

fn one_by_one(mut publish: impl FnMut(u64, &str) -> Result<Stored> + Send + 'static) -> PublishFn {
    Box::new(move |numbers| {
        let each = numbers.iter().map(|n| publish(*n, &n.to_string()));
        each.collect()
    })
}
