//! The metadata that a process has cached, and the decision which record applies after a refresh.

use super::{
    effective::RetentionLimits,
    record::{LimitsReply, RetentionRecord},
};
use crate::{base::LogThrottle, config::EntryFormat};

#[derive(Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(super) struct LimitsState {
    /// `None` before the first refresh.
    pub(super) record: Option<RetentionRecord>,
    /// The last format that was recorded.
    pub(super) format: Option<EntryFormat>,
    /// Whether `keep_latest` was recorded with that format.
    pub(super) keeps_latest: bool,
    /// The last layout that was recorded.
    pub(super) co_located: Option<bool>,
    /// The last partition count that was recorded.
    pub(super) recorded_partitions: Option<u32>,
    /// A stream is far longer than the limit, so trimming by length is suspended.
    pub(super) suspended: bool,
    /// The length limit was lowered and the streams have not been within it since. They are expected to be long.
    pub(super) shrinking: bool,
    /// Whether this process has found external payloads in the topic.
    pub(super) has_payloads: bool,
    /// Whether this process has opened an event store on the topic.
    pub(super) has_events: bool,
    /// A transient error has prevented recording the settings, so the next refresh retries.
    pub(super) has_pending_choice: bool,
    /// The highest partition count that a caller has passed.
    pub(super) partitions: u32,
    pub(super) suspended_log: LogThrottle,
    pub(super) write_log: LogThrottle,
}

impl LimitsState {
    pub(super) fn current(&self) -> (RetentionLimits, bool) {
        (self.record.unwrap_or_default().limits(), self.suspended)
    }

    /// Decides which record applies after `reply`, and stores it. `minimum` only counts the first time.
    pub(super) fn merge(
        &mut self,
        reply: &LimitsReply,
        minimum: RetentionRecord,
    ) -> RetentionRecord {
        let stored = reply.stored;
        let version_at_request = reply.known.map(|r| r.version);
        let mut record = match self.record {
            None => stored.max(minimum),
            // The limits were altered or chosen.
            Some(known) if stored.version > known.version => {
                self.shrinking |= stored.limits().is_shorter_than(&known.limits());
                stored
            }
            // Another thread read a newer version during our round trips.
            Some(known)
                if stored.version < known.version && Some(known.version) != version_at_request =>
            {
                known
            }
            Some(known) => stored.max(known),
        };
        if self.has_events {
            record = record.for_events();
        }

        self.record = Some(record);
        record
    }

    /// Suspends trimming by length while a stream is far too long, unless the limit was just lowered.
    pub(super) fn update_suspension(&mut self, is_too_long: bool) {
        self.shrinking &= is_too_long;
        self.suspended = is_too_long && !self.shrinking;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_version_lowers_a_limit() {
        let record = |max_len, version| RetentionRecord {
            max_len: Some(max_len),
            version: Some(version),
            ..RetentionRecord::default()
        };
        let old = Some(record(50, 1));
        let new = Some(record(20, 2));

        // Columns: cached at the request, cached at the reply, stored, resulting `max_len`. The minimum is 30.
        let rows = [
            (None, None, record(10, 1), 30),
            (None, None, record(40, 1), 40),
            (old, old, record(10, 1), 50),
            (old, old, record(10, 2), 10),
            (old, new, record(50, 1), 20),
            (new, new, record(50, 1), 50),
        ];
        for (row, (known, cached, stored, expected)) in rows.into_iter().enumerate() {
            let mut state = LimitsState {
                record: cached,
                ..LimitsState::default()
            };
            let reply = LimitsReply {
                source_id: None,
                stored,
                known,
                partitions: None,
                format: None,
                keeps_latest: false,
                co_located: None,
            };
            assert_eq!(
                state.merge(&reply, record(30, 0)).max_len,
                Some(expected),
                "row {row}"
            );
        }
    }
}
