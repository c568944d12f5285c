//! Publishers, the outbox and idempotency. A plain publish is one `XADD`: one write and one read.

pub(crate) mod bucket;
mod buffered;
mod command;
mod condition;
mod counts;
mod dedicated;
mod delayed;
mod encoder;
mod ensure;
mod forwarder;
mod idempotency;
mod json;
mod limits;
mod line;
mod link;
mod message;
mod once;
mod outbox;
mod partitions;
mod payload;
mod plan;
mod publisher;
mod registry;
mod state_store;
mod transaction;
mod unread;
mod unrecorded;
mod verdict;

pub(crate) use bucket::{SchedulerConfig, SchedulerHandle};
pub(crate) use buffered::SenderHandle;
pub use buffered::{BufferedPublisher, CloseReport, FlushReport, Receipt, Undelivered};
pub use command::{Command, Reply, ToArg};
pub use condition::Condition;
pub use counts::PublishStats;
pub(crate) use counts::{PublishCounts, PublishCountsByTopic};
pub use dedicated::DedicatedPublisher;
pub use delayed::{DelayBuilder, ScheduledMessage};
use ensure::StreamKeys;
pub(crate) use ensure::{
    ClientRole, TopicRef, ensure_topic, infer_partition_count, restore_metadata,
};
pub use forwarder::{ForwardResult, Forwarder, SourcePosition};
pub(crate) use idempotency::RELEASE;
pub use idempotency::{Claim, ClaimResult, Completion, Idempotency};
pub use json::{MessageType, WithType};
pub use limits::RetentionLimits;
pub(crate) use limits::{LimitsCache, RetentionRecord};
pub use message::{DedupeBuilder, PublishBuilder, Record};
pub use once::PublishAck;
pub use outbox::{CommitResult, Committed, Outbox, PartialFailure, Transaction};
pub(crate) use partitions::{GROWN, PartitionCount};
pub(crate) use plan::PublishConfig;
pub use publisher::Publisher;
pub(crate) use registry::TopicRegistry;
pub use state_store::{AppendResult, StateEvent, StateStore};
pub(crate) use unread::PartitionList;
pub(crate) use unrecorded::{StreamProbe, count_streams};
use {counts::PublishCounter, encoder::Encoder, plan::EncodeBuffers};

#[cfg(all(test, not(loom)))]
mod tests {
    use super::{
        bucket, ensure::RAISE_PARTITIONS, forwarder::FORWARD, idempotency, limits::RAISE_LIMITS,
        once::PUBLISH_DEDUPED, payload::PUBLISH_EXTERNAL,
    };
    use crate::testing::PrivateServer;

    #[test]
    fn script_hashes_match_server() {
        let server = PrivateServer::start().unwrap();
        let [complete, release] = idempotency::SCRIPTS;
        let [due, schedule, cancel] = [&bucket::PUBLISH_DUE, &bucket::SCHEDULE, &bucket::CANCEL];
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
