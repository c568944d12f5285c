//! Publishers, the outbox and idempotency. A plain publish is one `XADD`: one write and one read.

mod buffered;
mod claim_check;
mod config;
mod dedicated;
mod dedupe;
mod delayed;
mod encoder;
mod exclusive_connection;
mod json;
mod message;
mod multiplexer;
pub(crate) mod publisher;

pub(crate) use self::{
    buffered::SenderHandle,
    claim_check::ExternalPayloads,
    config::{EncodeBuffers, PublishConfig, dial},
    dedupe::{check_marker, check_ttl},
    encoder::Encoder,
    exclusive_connection::{ExclusiveConnection, error_of, requires_reconnect},
    publisher::Publisher,
};
pub use self::{
    buffered::{BufferedPublisher, CloseReport, FlushReport, Receipt, Undelivered},
    dedicated::DedicatedPublisher,
    dedupe::PublishAck,
    delayed::{DelayBuilder, ScheduledMessage},
    json::{MessageType, WithType},
    message::{DedupeBuilder, PublishBuilder, Record},
};
