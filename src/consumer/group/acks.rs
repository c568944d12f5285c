//! Buffers the IDs of processed entries until the next `XACK`.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use super::{
    ack_tracker::AckTracker,
    shared::{GroupContext, LaneSource},
};
use crate::{
    consumer::lane::Lane,
    error::{Error, ErrorKind, Outcome, Result},
    metrics::{TrimReason, count},
    net::{Connection, ShortReplyReader},
    resp,
    runtime::{Suppressed, clock, log},
    scripts::{ACK, EvalMode, with_eval_fallback},
    wire::{MAX_ID_BYTES, StreamId},
};

/// The maximum number of IDs per request, to avoid blocking the server.
const MAX_ACKS_PER_REQUEST: usize = 5000;

/// IDs of processed entries. Each stays buffered until the server confirms its acknowledgement.
#[derive(Debug, Default)]
pub(super) struct AckBuffer {
    ids: Vec<StreamId>,
    /// The number of IDs in the outstanding request.
    in_flight: usize,
    /// A reply was lost, so some IDs may already be acknowledged.
    maybe_applied: bool,
}

/// The result of acknowledging entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct AckResult {
    pub(super) acked: u64,
    /// The number of entries that this member no longer owned.
    pub(super) late: u64,
    /// The first such entry, if known.
    pub(super) first_late: Option<StreamId>,
}

impl AckBuffer {
    pub(super) fn add(&mut self, id: StreamId) {
        self.ids.push(id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn fits_one_request(&self) -> bool {
        self.ids.len() <= MAX_ACKS_PER_REQUEST
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Abandons the outstanding request, noting whether it may have been applied.
    pub(super) fn abort_request(&mut self, outcome: Outcome) {
        self.maybe_applied |= self.in_flight > 0 && outcome != Outcome::NotApplied;
        self.in_flight = 0;
    }

    /// Encodes an acknowledgement of up to [`MAX_ACKS_PER_REQUEST`] IDs.
    pub(super) fn render(
        &mut self,
        plan: &GroupContext,
        form: EvalMode,
        out: &mut Vec<u8>,
        source_key: (LaneSource, &[u8]),
    ) {
        self.ids.sort_unstable(); // The script requires ascending IDs.
        self.in_flight = self.ids.len().min(MAX_ACKS_PER_REQUEST);
        plan.begin_script((&ACK, form), out, source_key, &[], self.in_flight);
        for id in &self.ids[..self.in_flight] {
            resp::arg(out, id.encode(&mut [0; MAX_ID_BYTES]));
        }
    }

    /// Applies the script's reply and removes the IDs it covers.
    pub(super) fn apply_reply(&mut self, reply: &[u8]) -> Result<AckResult> {
        if reply.len() != self.in_flight || reply.iter().any(|b| !b"dxy".contains(b)) {
            let description = "unexpected script reply";
            return Err(Error::new(ErrorKind::Protocol, "acknowledge", description));
        }
        let known = reply.iter().position(|code| *code == b'x');
        let late = reply.iter().filter(|code| **code != b'd').count() as u64;
        let mut found = AckResult {
            acked: self.in_flight as u64 - late,
            late,
            first_late: known.map(|at| self.ids[at]),
        };
        if std::mem::take(&mut self.maybe_applied) {
            // The request whose reply was lost may have acknowledged them, so do not count them as
            // late.
            found = AckResult {
                acked: self.in_flight as u64,
                ..AckResult::default()
            };
        }
        self.ids.drain(..self.in_flight);
        self.in_flight = 0;
        Ok(found)
    }

    /// Removes and returns all buffered IDs.
    pub(super) fn take_all(&mut self) -> Vec<StreamId> {
        self.in_flight = 0;
        std::mem::take(&mut self.ids)
    }
}

impl AckTracker {
    /// Acknowledges all buffered IDs on the lane's connection. No read may be outstanding.
    pub(super) fn flush_acks(lane: &mut Lane<Self>) -> Result<()> {
        if lane.tracker.acks.is_empty() {
            return Ok(());
        }
        let Lane {
            tracker: progress,
            reader,
            replies: inbox,
            commands,
            config: plan,
            ..
        } = lane;
        let (Some(connection), key) = reader.connection_and_key() else {
            return Err(Error::new(ErrorKind::Io, "acknowledge", "not connected"));
        };
        let sent = progress.send_acks(connection, key, (commands, inbox), plan.read.slack);
        let sent = sent.map_err(|e| plan.target.add_context(e.with_key(key)))?;
        lane.tracker.has_acked = true;
        Self::record_acks(lane, sent);
        Ok(())
    }

    pub(super) fn send_acks(
        &mut self,
        connection: &mut Connection,
        stream: &[u8],
        (commands, replies): (&mut Vec<u8>, &mut ShortReplyReader),
        timeout: Duration,
    ) -> Result<AckResult> {
        let mut all = AckResult::default();
        while !self.acks.is_empty() {
            let some = self.send_ack_chunk(connection, stream, (commands, replies), timeout)?;
            all.acked += some.acked;
            all.late += some.late;
            all.first_late = all.first_late.or(some.first_late);
        }
        Ok(all)
    }

    fn send_ack_chunk(
        &mut self,
        connection: &mut Connection,
        stream: &[u8],
        (commands, replies): (&mut Vec<u8>, &mut ShortReplyReader),
        timeout: Duration,
    ) -> Result<AckResult> {
        let Self {
            shared: plan,
            source,
            acks: debts,
            ..
        } = self;
        let sent = with_eval_fallback(|form| {
            commands.clear();
            debts.render(plan, form, commands, (*source, stream));
            let mut result = Ok(AckResult::default());
            replies.exchange(connection, commands, 1, timeout, |_, reply| {
                result = debts.apply_reply(reply);
            })?;
            result
        });
        debts.abort_request(
            sent.as_ref()
                .map_or_else(Error::outcome, |_| Outcome::Applied),
        );
        self.next_ack_ms = clock::coarse_ms() + self.shared.ack_ms();
        sent.map_err(|e| {
            let keys = [&*String::from_utf8_lossy(stream)];
            ACK.with_acl_hint(e.with_operation("acknowledge"), &keys)
        })
    }

    /// Tries to acknowledge in the middle of a batch. On failure, the IDs stay buffered.
    pub(super) fn try_flush_acks(lane: &mut Lane<Self>) {
        if !lane.reader.is_connected() || lane.reader.is_outstanding() {
            return;
        }
        if let Err(e) = Self::flush_acks(lane) {
            log::debug!("acknowledgement deferred: {e} ({lane})");
            lane.tracker.check_lease_error(&e);
            lane.tracker.next_ack_ms = clock::coarse_ms() + lane.tracker.shared.ack_ms();
            if !e.is_connection_reusable() {
                lane.reader.disconnect();
            }
        }
    }

    /// Counts acknowledged entries as trimmed, under `AckDelete::Immediate`.
    pub(super) fn count_deleted(&self, acked: u64) {
        if let Some(deleted) = &self.deleted
            && acked > 0
            && self.shared.deletes_on_ack.load(Relaxed)
        {
            deleted.add(TrimReason::Ack, acked);
        }
    }

    /// Counts acknowledgements and warns about entries that another member had claimed.
    pub(super) fn record_acks(lane: &mut Lane<Self>, result: AckResult) {
        count(&lane.stats.acked, result.acked);
        lane.tracker.count_deleted(result.acked);
        let (late, first) = (result.late, result.first_late);
        if late == 0 {
            return;
        }
        let first = first.map_or("unknown".into(), |id| id.to_string());
        count(&lane.stats.late_acks, late);
        if let Some(suppressed) = lane.tracker.late_throttle.permit() {
            log::warn!(
                "another member claimed messages that were processed here, so they are \
                 processed twice (event=ack_too_late {lane} count={late} first={first}){}; \
                 check whether this process was suspended, or raise Claim:IdleMs",
                Suppressed(suppressed)
            );
        }
    }
}
