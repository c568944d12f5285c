//! Publishers and the messages they send.
//!
//! | Publisher | Use it to |
//! |---|---|
//! | [`Publisher`] | Publish from any thread and wait for the stream ID |
//! | [`BufferedPublisher`] | Queue messages in memory and send them in batches |
//!
//! A `Publisher` has `publish` for simple messages, and `send`, `send_batch` and
//! `schedule` for a [`Record`], which can hold a [typed value](Record::typed). A buffered publisher has `enqueue`,
//! which returns before the message is stored. See [publishing](crate::guide::publishing).
//!
//! Code that takes a [`Publish`] or [`Enqueue`] implementation can be [tested without
//! Redis](crate::guide::tutorial#test-without-redis).

// Publishers: `shared` (over the `multiplexer`) and `buffered`. All topics share
// the `connections`. Blocking calls that are not multiplexed use a `topic_writer`. It and the buffered
// sender are each a `chunk_source`. They fill each `chunk`, run it in a `pipeline` on a `topic_connection`, and use
// `recovery` before they resend.
// `recovery` runs a `search`, and `send_result` decides what it shows. The callers of a multiplexer run one together, in
// `shared_search`.
// `call_slots` limits the concurrent calls of a handle.
// Input: `record` and `body`, validated by `context` and `marker`. `routing` selects the
// partition.
// Commands and replies: `encoder` (`XADD`), `claim_check`, `dedupe`, `delayed`,
// `packer`, `durability` and `unconfirmed`.
// Delayed messages: `delay_calls` for publishers, and `delay_changes` for transactions.
// `atomic_write` has the common steps of the outbox, the forwarder and transactional handlers.
// `transactional_call` refuses a publish that bypasses a handler's transaction.
// `traits` lets tests replace a publisher.

mod atomic_write;
mod body;
mod buffered;
mod call_slots;
mod chunk;
mod chunk_source;
mod claim_check;
mod connections;
mod context;
mod dedupe;
mod delay_calls;
mod delay_changes;
pub(crate) mod delayed;
mod durability;
mod encoder;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod marker;
mod multiplexer;
mod packer;
mod pipeline;
pub(crate) mod record;
mod recovery;
pub(crate) mod routing;
mod search;
mod send_result;
pub(crate) mod shared;
mod shared_search;
mod timeouts;
mod topic_connection;
mod topic_writer;
mod traits;
mod transactional_call;
mod unconfirmed;

#[cfg(feature = "admin")]
pub(crate) use self::dedupe::PUBLISH_DEDUPED;
pub(crate) use self::{
    atomic_write::{AtomicWriter, AtomicWriters, RoutedMessage},
    body::PooledBuffer,
    buffered::{BufferedRegistry, BufferedShutdown},
    call_slots::{CallSlot, CallSlots, MAX_CONCURRENT_CALLS},
    connections::PublisherConnections,
    context::{EncodeBuffers, PublishContext},
    delay_changes::{DelayChange, QueueUpdate},
    durability::{
        Barrier, DurableWait, encode_first_wait, exchange_write, needs_wait, replicas_of_node,
    },
    encoder::{APPEND, APPEND_ARGS, Encoder, encode_script_entry, protocol_error},
    marker::{check_marker, check_ttl},
    record::Record,
    send_result::MIN_SERVER_LIMIT,
    shared::Publisher,
    topic_connection::{FORWARD, release_if_large},
    topic_writer::error_of,
    transactional_call::run_transactional_call,
    unconfirmed::not_durable,
};
pub use self::{
    buffered::{BufferedPublisher, CloseReport, FlushReport, Receipt},
    dedupe::PublishAck,
    delayed::{DeliveryTime, ScheduledMessage},
    encoder::append_script,
    record::IntoBytes,
    traits::{Enqueue, Publish},
    unconfirmed::Unconfirmed,
};
#[cfg(feature = "testing")]
pub(crate) use self::{
    marker::reused_id_error, topic_writer::not_sent_error,
    transactional_call::refuse_in_transaction,
};
pub(crate) use crate::net::encode_barrier;
pub use crate::{message::encode::Encode, wire::Partitioner};
