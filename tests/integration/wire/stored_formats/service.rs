//! The service that writes a snapshot and finishes it. A message's name determines all its fields.
//!
//! Existing snapshots depend on these names and fields, so only add to them.

use std::{sync::Arc, time::Duration};

use streamlane::{
    config::{Delivery, EntryFormat, TopicSettings},
    consumer::ConsumerBuilder,
    state::KeyedState,
    testing::PrivateServer,
    *,
};

use crate::support::*;

pub const ORDERS: &str = "orders";
/// Has its partitions in separate cluster slots.
pub const SPREAD: &str = "spread";
pub const PACKED: &str = "packed";
/// Consists of another application's stream, `cdc`.
pub const EXISTING: &str = "existing";
/// The output of [`BANK`].
pub const RECEIPTS: &str = "receipts";
/// The output of [`FORWARDER`].
pub const COPIES: &str = "copies";
pub const EVENTS: &str = "events";

pub const ORDERED: &str = "ordered";
pub const CONCURRENT: &str = "concurrent";
pub const WORK_QUEUE: &str = "work-queue";
pub const LEASED_QUEUE: &str = "leased-queue";
/// Has a transactional handler.
pub const BANK: &str = "bank";
pub const FORWARDER: &str = "forwarder";
/// An operator has reset and paused it, and it has never run.
pub const PAUSED: &str = "paused";
const EXISTING_QUEUE: &str = "existing-queue";
const RATE_LIMITED: &str = "rate-limited";

/// The topic and name of each consumer.
pub const CONSUMERS: [(&str, &str); 11] = [
    (ORDERS, ORDERED),
    (ORDERS, CONCURRENT),
    (ORDERS, WORK_QUEUE),
    (ORDERS, LEASED_QUEUE),
    (ORDERS, BANK),
    (ORDERS, FORWARDER),
    (ORDERS, PAUSED),
    (SPREAD, RATE_LIMITED),
    (PACKED, "unpacker"),
    (EXISTING, "indexer"),
    (EXISTING, EXISTING_QUEUE),
];

/// The consumers that have dead letters.
pub const FAILING: [&str; 4] = [ORDERED, WORK_QUEUE, LEASED_QUEUE, BANK];
/// The error of those dead letters.
pub const REFUSAL: &str = "refused";

/// A message whose name is also its dedupe ID.
pub const DEDUPED: &str = "deduped";
/// A message that the queues retry.
pub const RETRIED: &str = "retried";
/// A named timer that is never due.
pub const CANCELLED: &str = "cancelled";

/// How often each message has taken effect in [`BANK`].
pub const COUNTS: KeyedState<u64> = KeyedState::new("counts");

/// Runs in every handler, before its effects.
pub type Hook = Arc<dyn Fn(&Message<'_>) -> HandlerResult + Send + Sync>;

/// Returns the ledger's set of the messages that were published or scheduled.
pub fn published_key(topic: &str) -> String {
    format!("ledger:published:{topic}")
}

/// Returns the ledger's set of the messages that were processed before the snapshot.
pub fn processed_key(consumer: &str) -> String {
    format!("ledger:processed:{consumer}")
}

pub fn record_of(name: &str) -> Record<'static> {
    // A large body is stored externally, or makes a packed entry worth compressing.
    let padding = if name.contains("large") { 1100 } else { 0 };
    Record::new("Order", format!("{name}{}", ".".repeat(padding)))
        .key(format!("key-{name}"))
        .correlation_id(format!("request-{name}"))
        .header("name", name.to_owned())
}

pub fn name_of(m: &Message<'_>) -> String {
    let body = String::from_utf8_lossy(m.body());
    body.trim_end_matches('.').to_owned()
}

/// Returns the name of a message if it is intact, and otherwise a description.
pub fn check(m: &Message<'_>) -> String {
    let name = name_of(m);
    let has_fields = m.body() == record_of(&name).body()
        && m.message_type().as_bytes() == b"Order"
        && m.key().as_bytes() == format!("key-{name}").as_bytes()
        && m.correlation_id().as_bytes() == format!("request-{name}").as_bytes()
        && m.header("name").is_some_and(|value| value == *name);
    let is_retry = name == RETRIED && [WORK_QUEUE, LEASED_QUEUE].contains(&m.consumer());
    let has_attempt = !is_retry || m.attempt() > 1;

    if (has_fields || m.topic() == EXISTING) && has_attempt {
        name
    } else {
        format!("damaged: {:?}", m.to_owned())
    }
}

pub fn open_instance(server: &PrivateServer, name: &str) -> Streams {
    let partitions = |count| TopicSettings::default().partitions(count);
    let external = || partitions(2).claim_check_above(1024);
    let existing = TopicSettings::default().stream_keys(["cdc"]);
    let settings = Settings::default()
        .url(server.url())
        .instance_name(name)
        .publish_timeout(WAIT_TIMEOUT)
        .topic_refresh(SHORT)
        .with_topic(ORDERS, external())
        .with_topic(SPREAD, external().co_locate_partitions(false))
        .with_topic(PACKED, partitions(1).format(EntryFormat::Packed))
        .with_topic(EXISTING, existing.body_field("value"))
        .with_topic(RECEIPTS, partitions(1))
        .with_topic(COPIES, partitions(1))
        .with_topic(EVENTS, partitions(1));
    Streams::open(settings).unwrap()
}

pub fn start(
    streams: &Streams,
    topic: &str,
    name: &str,
    hook: &Hook,
    configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder,
) -> Consumer {
    // A server with hash field expiration ignores the snapshot's expiry times, so its leases last this long again.
    let builder = streams.consumer(topic).lease_ttl(Duration::from_secs(4));
    let builder = configure(builder.name(name));
    let builder = match name {
        CONCURRENT => builder.concurrency(4),
        WORK_QUEUE | EXISTING_QUEUE => builder.delivery(Delivery::WorkQueue),
        LEASED_QUEUE => builder.delivery(Delivery::LeasedQueue),
        RATE_LIMITED => builder.rate_limit(10, SECOND),
        _ => builder,
    };

    let hook = Arc::clone(hook);
    let builder = match name {
        BANK => builder.transactional_handler(move |m, tx| {
            // The recorder changes this value to cause conflicts.
            tx.get(COUNTS, "contended")?;
            hook(m)?;

            let name = name_of(m);
            let count = tx.get(COUNTS, &name)?.unwrap_or(0);
            tx.set(COUNTS, &name, &(count + 1))?;
            Ok(tx.send(RECEIPTS, &Record::new("Receipt", name))?)
        }),
        FORWARDER => {
            let copies = streams.forwarder(COPIES).unwrap();
            builder.forwarding_handler(copies, move |m, out| {
                hook(m)?;
                out.push(Record::new("Copy", name_of(m)));
                Ok(())
            })
        }
        _ => builder.handler(move |m| hook(m)),
    };
    builder.start().unwrap()
}

#[cfg(feature = "event-sourcing")]
pub fn views(streams: &Streams) -> event_sourcing::RedisViewStore<u64> {
    let outbox = streams.outbox(EVENTS).unwrap();
    event_sourcing::RedisViewStore::new(outbox, "shop", "totals").unwrap()
}
