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

#[cfg(all(test, not(loom)))]
mod tests {
    use super::{claim_check::PUBLISH_EXTERNAL, dedupe::PUBLISH_DEDUPED};
    use crate::{
        delay, idempotency,
        idempotency::forwarder::FORWARD,
        testing::PrivateServer,
        topic::{create::RAISE_PARTITIONS, limits::RAISE_LIMITS},
    };

    #[test]
    fn script_hashes_match_server() {
        let server = PrivateServer::start().unwrap();
        let [complete, release] = idempotency::SCRIPTS;
        let [due, schedule, cancel] = [&delay::PUBLISH_DUE, &delay::SCHEDULE, &delay::CANCEL];
        for script in [
            &PUBLISH_EXTERNAL,
            &PUBLISH_DEDUPED,
            &FORWARD,
            &RAISE_PARTITIONS,
            &RAISE_LIMITS,
            complete,
            release,
            due,
            schedule,
            cancel,
        ] {
            let known = server.command(&["SCRIPT", "LOAD", script.text]).unwrap();
            assert_eq!(known.text(), script.sha1, "{}", script.text);
            // With a shebang, Redis 7 rejects a script up front when out of memory instead of
            // running part of it.
            assert!(script.text.starts_with("#!lua"));
        }
    }
}
