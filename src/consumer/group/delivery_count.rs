//! Keeps reads that never reach the handler from counting towards `MaxDeliveries`.
//!
//! Redis increments an entry's delivery count on every `XREADGROUP`, even if the reply is lost. The lane therefore
//! decrements the count before it rereads a pending entry, and increments it just before the handler call. If the
//! handler returns and the entry stays pending, the increment is undone. All state is in Redis, so this also holds
//! across restarts. The first read of an entry always counts and needs no extra command.

use super::ack_tracker::AckTracker;
use crate::{
    consumer::lane::Lane,
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::Connection,
    runtime::log,
    scripts::{SET_PENDING_COUNTS, with_eval_fallback},
    wire::StreamId,
};

/// Limits how long one script call blocks the server.
const MAX_ENTRIES_PER_CALL: usize = 500;

/// Whether the delivery counts in Redis include the current delivery of a batch of reread entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Redelivery {
    Uncounted,
    Counted,
}

impl AckTracker {
    /// Cancels out the increment that the next read of pending entries will cause.
    pub(super) fn discount_next_read(lane: &mut Lane<Self>) -> Result<()> {
        let next = lane
            .tracker
            .pending_counts
            .iter()
            .take(lane.reader.next_count() as usize);
        let counts: Vec<_> = next.map(|(id, n)| (*id, n.saturating_sub(1))).collect();
        for counts in counts.chunks(MAX_ENTRIES_PER_CALL) {
            match Self::store_counts(lane, counts) {
                // Reading pending entries must keep working without the XCLAIM permission.
                Err(e) if e.server_error_kind() == Some(ServerErrorKind::NoPermission) => break,
                deleted => Self::report_deleted(lane, &deleted?),
            }
        }
        Ok(())
    }

    /// Counts or uncounts the current delivery of the unprocessed entries. A failure does not hold up the handler.
    #[cold]
    pub(super) fn set_redelivery(lane: &mut Lane<Self>, state: Redelivery) {
        let counts = lane.tracker.change_redelivery(state);
        if counts.is_empty() {
            return;
        }
        if let Err(e) = lane
            .connect()
            .and_then(|()| Self::store_counts(lane, &counts))
        {
            log::debug!("{lane}: cannot update delivery counts: {e}");
            if !e.is_connection_reusable() {
                lane.reader.disconnect();
            }
        }
    }

    /// Uncounts the current delivery when the lane stops cleanly, which closes the lane's own connection.
    pub(super) fn uncount_on_stop(lane: &mut Lane<Self>) {
        let counts = lane.tracker.change_redelivery(Redelivery::Uncounted);
        if counts.is_empty() {
            return;
        }
        let connection = lane.reader.dial_separate(lane.config.read.connect_timeout);
        let stream = lane.reader.key();
        if let Err(e) =
            connection.and_then(|mut c| lane.tracker.set_counts(&mut c, stream, &counts))
        {
            log::debug!("{lane}: cannot update delivery counts: {e}");
        }
    }

    /// Returns the counts to store for the new state; empty if nothing changes.
    fn change_redelivery(&mut self, state: Redelivery) -> Vec<(StreamId, u32)> {
        if self.redelivery.is_none_or(|current| current == state) {
            return Vec::new();
        }
        self.redelivery = Some(state);
        let increment = u32::from(state == Redelivery::Counted);
        let unprocessed = self.info.iter().skip(self.acked_end);
        unprocessed
            .filter(|known| known.prior_deliveries > 0)
            .map(|known| {
                (
                    known.entry,
                    known.prior_deliveries.saturating_add(increment),
                )
            })
            .collect()
    }

    fn store_counts(lane: &mut Lane<Self>, counts: &[(StreamId, u32)]) -> Result<Vec<StreamId>> {
        let (Some(connection), stream) = lane.reader.connection_and_key() else {
            return Err(Error::new(
                ErrorKind::Io,
                "set delivery counts",
                "not connected",
            ));
        };
        lane.tracker.set_counts(connection, stream, counts)
    }

    /// Runs [`SET_PENDING_COUNTS`] and returns the IDs of deleted entries.
    fn set_counts(
        &self,
        connection: &mut Connection,
        stream: &[u8],
        counts: &[(StreamId, u32)],
    ) -> Result<Vec<StreamId>> {
        let member = &self.shared.member;
        let mut deleted = Vec::new();
        for counts in counts.chunks(MAX_ENTRIES_PER_CALL) {
            let ids: Vec<Vec<u8>> = with_eval_fallback(|form| {
                let mut cmd = SET_PENDING_COUNTS.on_key(form, stream, &[]);
                cmd.arg(&*member.group).arg(&*member.name);
                for (id, count) in counts {
                    cmd.arg(id.to_string()).arg(count);
                }
                connection.query(&cmd, self.shared.timeout)
            })?;
            deleted.extend(ids.iter().filter_map(|id| StreamId::parse(id)));
        }
        Ok(deleted)
    }
}
