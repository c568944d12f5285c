//! Counts a backlog whose slowest reader has no ordinal, for example after a start at a time.
//!
//! The *baseline* is the ordinal of the partition's last entry at an earlier measurement. Until the reader reaches it,
//! all later messages are unprocessed. It is stored in the topic's metadata, so that short-lived publishers share it.
//!
//! The backlog before the baseline is not counted. An estimate from the times in the IDs would be far off after a
//! burst or an idle period.

use super::low_watermark::ReadPartition;
use crate::{
    error::Result,
    net::{
        commands::{self, StreamInfo, if_available},
        scripts::scripts,
    },
    topic::TopicClient,
    wire::{MAX_ORDINAL_BYTES, Ordinal, StreamId, topic::field},
};

scripts! {
    STORE_BASELINE = "store_baseline", "allow-oom", [];
}

/// The baseline of one partition.
pub(super) struct Baseline {
    meta: String,
    field: String,
    stream: StreamInfo,
    stored: Option<Ordinal>,
}

impl Baseline {
    pub(super) fn read(
        client: &mut TopicClient<'_>,
        partition: &ReadPartition<'_>,
    ) -> Result<Self> {
        let location = partition.location;
        let meta = client.keys.topic_meta(location.topic);
        let field = format!("{}:{}", location.partition, field::BACKLOG_BASELINE);
        let value = if_available(client.run(&commands::hget::<Vec<u8>>(&meta, &field)))?;

        // The stream may have been recreated, or lost its newest entries.
        let stream = partition.info;
        let stored = value.flatten().as_deref().and_then(Ordinal::parse);
        let stored = stored.filter(|o| o.id <= stream.last && o.entries <= stream.added);

        Ok(Self {
            meta,
            field,
            stream,
            stored,
        })
    }

    /// Returns whether there is a baseline, and the low watermark `low` has passed it.
    pub(super) fn is_before(&self, low: StreamId) -> bool {
        self.stored.is_some_and(|stored| stored.id < low)
    }

    /// Moves the baseline to the end of the stream, if it is missing or the low watermark `low` has passed it. It
    /// stays as it is if Redis rejects the write.
    pub(super) fn advance(&mut self, client: &mut TopicClient<'_>, low: StreamId) -> Result<()> {
        if self.stored.is_some() && !self.is_before(low) {
            return Ok(());
        }

        let end = Ordinal {
            id: self.stream.last,
            entries: self.stream.added,
        };
        let mut buf = [0; MAX_ORDINAL_BYTES];
        let args = (&self.field, end.encode(&mut buf));
        let store = commands::script::<bool>(&STORE_BASELINE, &self.meta, args);
        if if_available(client.run(&store))? == Some(true) {
            self.stored = Some(end);
        }
        Ok(())
    }

    /// Returns the number of messages that were added after the baseline, if there is one.
    pub(super) fn added_since(&self) -> Option<u64> {
        Some(self.stream.added - self.stored?.entries)
    }
}
