//! Applies cuts to a stream, and counts the deleted messages.

use super::plan::{Cut, Reason};
use crate::{
    config::Trim,
    error::Result,
    metrics::{PartitionTrims, TrimReason},
    net::{
        Connection,
        commands::{self, StreamInfo, TrimOptions},
        scripts::scripts,
    },
    topic::TopicClient,
    wire::StreamId,
};

scripts! {
    TRIM_PROCESSED = "trim_processed", "allow-oom", [map];
    TRIM_PACKED = "trim_packed", "allow-oom", [
        map, stream_id, work, "../../net/commands/prelude/packed", "../../net/commands/prelude/packed_trim"
    ];
}

pub(super) struct Trimmer<'a> {
    pub(super) stream: &'a [u8],
    pub(super) is_packed: bool,
    pub(super) trim: Trim,
    pub(super) counts: &'a PartitionTrims,
}

impl Trimmer<'_> {
    /// Returns the number of deleted messages. After an error, some may have been deleted. `should_continue` is called
    /// between steps.
    pub(super) fn apply(
        &self,
        client: &mut TopicClient<'_>,
        cut: Cut,
        should_continue: &mut dyn FnMut(u64) -> bool,
    ) -> Result<u64> {
        let (exact, counted_as) = match cut.reason {
            Reason::Ack => (true, TrimReason::Ack),
            Reason::Age => (self.trim != Trim::Approx, TrimReason::Age),
            Reason::AgeUpToPosition => (self.trim != Trim::Approx, TrimReason::MinId),
            Reason::Length | Reason::Memory => (self.trim == Trim::Exact, TrimReason::MinId),
            Reason::BeforeForced => (true, TrimReason::MinId),
            Reason::Headroom => (self.trim == Trim::Exact, TrimReason::MaxLen),
        };

        let Self {
            stream, is_packed, ..
        } = *self;
        let options = TrimOptions {
            exact,
            timeout: client.timeout(),
        };
        let c = &mut *client.connection;
        let deleted = if cut.keep == 0 && !is_packed {
            commands::trim(c, stream, cut.before, options, should_continue)?
        } else {
            let surplus = Surplus {
                before: cut.before,
                keep: cut.keep,
                added: None,
            };
            trim_processed(c, stream, is_packed, surplus, options, should_continue)?
        };

        self.counts.add(counted_as, deleted);
        Ok(deleted)
    }
}

/// The messages that [`trim_processed`] deletes.
#[derive(Clone, Copy)]
pub(crate) struct Surplus {
    /// The lowest ID to keep.
    pub(crate) before: StreamId,
    /// The minimum number of messages that remain.
    pub(crate) keep: u64,
    /// An earlier value of [`StreamInfo::added`]. The messages that were added since remain in addition to `keep`.
    pub(crate) added: Option<u64>,
}

/// Deletes the oldest messages, and returns their number. The timeout is for each round trip, and `should_continue` is
/// called between them.
pub(crate) fn trim_processed(
    c: &mut Connection,
    stream: &[u8],
    is_packed: bool,
    Surplus {
        before,
        keep,
        added,
    }: Surplus,
    TrimOptions { exact, timeout }: TrimOptions,
    should_continue: &mut dyn FnMut(u64) -> bool,
) -> Result<u64> {
    if before == StreamId::MIN {
        return Ok(0);
    }

    let mut within_node = "~";
    if exact && !is_packed {
        // `XTRIM` within a node that has deleted entries can corrupt it; see `commands::trim`.
        let info = StreamInfo::without_bodies(c, stream, timeout)?;
        within_node = if info.deleted < info.first {
            "="
        } else {
            "xdel"
        };
    }

    let script = if is_packed {
        &TRIM_PACKED
    } else {
        &TRIM_PROCESSED
    };
    let added = added.map_or(String::new(), |n| n.to_string());
    let args = (before.to_string(), keep, added, within_node);
    let mut deleted = 0;
    loop {
        let step: u64 = script.invoke(c, stream, &args, timeout)?;
        deleted += step;
        if step == 0 || !should_continue(deleted) {
            return Ok(deleted);
        }
    }
}
