//! Publishers and the messages they send.
//!
//! | Publisher | Use it to |
//! |---|---|
//! | [`Publisher`] | Publish from any thread and wait for the stream ID |
//! | [`DedicatedPublisher`] | Give one thread its own connection |
//! | [`BufferedPublisher`] | Queue messages in memory and send them in batches |
//!
//! [`PublishBuilder`] adds headers, deduplication or a delay to one message. Batches consist of
//! [`Record`]s. See [publishing](crate::guide::publishing).
//!
//! Code that takes a [`Publish`] or [`Enqueue`] implementation can be [tested without
//! Redis](crate::guide::testing).

// Publishers: `publisher` (shared, over the `multiplexer`), `dedicated` and `buffered`. Requests that
// are not multiplexed use an `exclusive_connection`. All topics share the `connections`.
// Input: `record`, `builder` and `typed`, validated by `config` and `marker`. `routing` selects the
// partition.
// Commands and replies: `encoder` (`XADD`), `batch_trim`, `claim_check`, `dedupe`, `delayed` and
// `durability`.

mod batch_trim;
mod buffered;
mod builder;
mod claim_check;
mod config;
mod connections;
mod dedicated;
mod dedupe;
mod delayed;
mod durability;
mod encoder;
mod exclusive_connection;
mod marker;
mod multiplexer;
pub(crate) mod publisher;
mod record;
pub(crate) mod routing;
mod traits;
mod typed;

pub(crate) use self::{
    buffered::SenderHandle,
    config::{EncodeBuffers, PublishConfig, dial, lock_until},
    connections::PublisherConnections,
    durability::{DurableWait, not_durable},
    encoder::{Encoder, protocol_error},
    exclusive_connection::{ExclusiveConnection, error_of, requires_reconnect},
    marker::{check_marker, check_ttl},
    publisher::Publisher,
};
pub use self::{
    buffered::{BufferedPublisher, CloseReport, FlushReport, Receipt, Undelivered},
    builder::{DedupeBuilder, DelayBuilder, PublishBuilder},
    dedicated::DedicatedPublisher,
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    durability::Unconfirmed,
    record::Record,
    traits::{Enqueue, Publish},
    typed::{MessageType, TypedMessage, WithType},
};
pub use crate::{message::encode::Encode, wire::Partitioner};
