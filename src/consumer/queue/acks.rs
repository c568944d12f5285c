//! Buffers the IDs of processed entries until they are acknowledged.

use std::{
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use super::context::{GroupContext, LaneStream, UnackedIds};
use crate::{
    base::{LogThrottle, clock, log},
    consumer::lane::{Control, LaneId, LaneIo},
    error::{Error, Outcome, Result},
    metrics::{LaneCounter, PartitionTrims, TrimReason},
    net::{
        Connection,
        scripts::{ACK, EvalMode, eval},
    },
    wire::{MAX_ID_BYTES, StreamId, resp},
};

/// The maximum number of IDs per request, to avoid blocking the server.
pub(super) const MAX_ACKS_PER_REQUEST: usize = 5000;

/// IDs of processed entries. Each stays buffered until the server confirms its acknowledgement.
pub(super) struct AckBuffer {
    group: Arc<GroupContext>,
    lane: LaneId,
    ids: Arc<UnackedIds>,

    /// The number of IDs in the outstanding request.
    in_flight: usize,
    /// A reply was lost, so some IDs may already be acknowledged.
    maybe_applied: bool,
    /// Whether an acknowledgement succeeded on this connection, which implies that the script is cached.
    has_acked: bool,
    /// When to flush in the middle of a batch, on the coarse clock.
    due_ms: u64,
    /// Trim counters, if acknowledging deletes entries.
    deleted: Option<Arc<PartitionTrims>>,
    late_throttle: LogThrottle,
}

/// The result of acknowledging entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct AckResult {
    acked: u64,
    /// The number of entries that this member no longer owned.
    late: u64,
    /// The first such entry, if known.
    first_late: Option<StreamId>,
}

impl AckBuffer {
    pub(super) fn new(group: Arc<GroupContext>, lane: LaneId) -> Self {
        Self {
            deleted: group.trim_counters(lane),
            ids: group.register_ack_buffer(lane),
            group,
            lane,

            in_flight: 0,
            maybe_applied: false,
            has_acked: false,
            due_ms: 0,
            late_throttle: LogThrottle::default(),
        }
    }

    pub(super) fn add(&mut self, id: StreamId) {
        self.ids.lock().push(id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.lock().is_empty()
    }

    pub(super) fn is_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Removes and returns all buffered IDs.
    pub(super) fn take_all(&mut self) -> Vec<StreamId> {
        self.in_flight = 0;
        std::mem::take(&mut self.ids.lock())
    }

    /// Abandons the outstanding request, noting whether it may have been applied.
    pub(super) fn abort_request(&mut self, outcome: Outcome) {
        self.maybe_applied |= self.in_flight > 0 && outcome != Outcome::NotApplied;
        self.in_flight = 0;
    }

    /// Returns `true` if all buffered IDs can be sent in the same write as a read.
    pub(super) fn can_pipeline(&self) -> bool {
        self.has_acked && self.ids.lock().len() <= MAX_ACKS_PER_REQUEST
    }

    #[inline]
    pub(super) fn is_due(&self) -> bool {
        clock::coarse_ms() >= self.due_ms
    }

    pub(super) fn on_reconnect(&mut self) {
        self.has_acked = false;
        self.abort_request(Outcome::Unknown);
    }

    /// Encodes an acknowledgement of up to [`MAX_ACKS_PER_REQUEST`] IDs.
    pub(super) fn encode(&mut self, eval: EvalMode, out: &mut Vec<u8>, stream: &[u8]) {
        self.due_ms = clock::coarse_ms() + self.group.ack_ms();
        self.ids.lock().sort_unstable(); // The script requires ascending IDs.
        self.in_flight = self.ids.lock().len().min(MAX_ACKS_PER_REQUEST);

        let source = LaneStream {
            lane: self.lane,
            stream,
        };
        self.group
            .begin_script(&ACK, eval, out, source, &[], self.in_flight);
        let buf = &mut [0; MAX_ID_BYTES];
        for id in &self.ids.lock()[..self.in_flight] {
            resp::arg(out, id.encode(buf));
        }
    }

    /// Applies the script's reply and removes the IDs it covers.
    pub(super) fn apply_reply(&mut self, reply: &[u8]) -> Result<AckResult> {
        let late = reply.iter().filter(|code| **code != b'd').count() as u64;
        let codes = if late == 0 { &[] } else { reply };
        if reply.len() != self.in_flight || codes.iter().any(|b| !b"dxy".contains(b)) {
            return Err(Error::script_reply("acknowledge"));
        }

        let first_late = codes.iter().position(|code| *code == b'x');
        let mut found = AckResult {
            acked: self.in_flight as u64 - late,
            late,
            first_late: first_late.map(|at| self.ids.lock()[at]),
        };
        let maybe_applied = std::mem::take(&mut self.maybe_applied);
        if maybe_applied || self.group.has_reclaimer_acked.load(SeqCst) {
            // Another request of this member may have acknowledged them, so do not count them as late.
            found = AckResult {
                acked: self.in_flight as u64,
                ..AckResult::default()
            };
        }

        self.ids.lock().drain(..self.in_flight);
        self.in_flight = 0;
        Ok(found)
    }

    /// Acknowledges all buffered IDs on the lane's connection. No read may be outstanding.
    pub(super) fn flush(&mut self, io: &mut LaneIo, control: &Control) -> Result<()> {
        if self.is_empty() {
            return Ok(());
        }
        let connection = io.connection("acknowledge")?;
        self.send(connection, control, control.settings().read_timeout)
            .map_err(|e| control.error_at(control.key(), e))?;
        self.has_acked = true;
        Ok(())
    }

    /// Tries to acknowledge in the middle of a batch. On failure, the IDs stay buffered.
    pub(super) fn try_flush(&mut self, io: &mut LaneIo, control: &Control) {
        if io.is_connected()
            && !io.is_outstanding()
            && let Err(e) = self.flush(io, control)
        {
            log::debug!("acknowledgement deferred: {e} ({control})");
            self.group.check_lease_error(&e);
            io.disconnect_if_broken(&e);
        }
    }

    /// Acknowledges on a new connection, because the stop signal has closed the lane's own.
    pub(super) fn flush_on_stop(&mut self, io: &LaneIo, control: &Control) {
        // The stop may have interrupted the read that carried an acknowledgement.
        self.abort_request(Outcome::Unknown);
        let unacked = self.ids.lock().len();
        if unacked == 0 {
            return;
        }

        let send = |connection: &mut _, timeout| self.send(connection, control, timeout);
        if let Err(e) = control.commit_on_exit(io, send) {
            log::warn!(
                "cannot acknowledge processed messages, they will be redelivered: {e} \
                 (event=final_commit_failed {control} count={unacked})"
            );
        }
    }

    fn send(
        &mut self,
        connection: &mut Connection,
        control: &Control,
        timeout: Duration,
    ) -> Result<()> {
        while !self.is_empty() {
            let reply = eval(connection, timeout, |out, mode| {
                self.encode(mode, out, control.key());
            });
            let sent = reply.and_then(|reply| self.apply_reply(reply.text()?));
            self.due_ms = clock::coarse_ms() + self.group.ack_ms();
            let result = sent.map_err(|e| {
                self.abort_request(e.outcome());
                e.with_operation("acknowledge")
            })?;
            self.record(control, result);
        }

        Ok(())
    }

    /// Counts acknowledged entries, also as trimmed under `AckDelete::Immediate`.
    pub(super) fn count(&self, control: &Control, acked: u64) {
        control.stats().add(LaneCounter::Acked, acked);
        if let Some(deleted) = &self.deleted
            && acked > 0
            && self.group.deletes_on_ack()
        {
            deleted.add(TrimReason::Ack, acked);
        }
    }

    /// Counts acknowledgements and warns about entries that another member had claimed.
    pub(super) fn record(&mut self, control: &Control, result: AckResult) {
        self.count(control, result.acked);
        if result.late > 0 {
            self.report_late(control, result.late, result.first_late);
        }
    }

    #[cold]
    pub(super) fn report_late(&mut self, control: &Control, late: u64, first: Option<StreamId>) {
        let first = first.map_or("unknown".into(), |id| id.to_string());
        control.stats().add(LaneCounter::LateAcks, late);
        log::warn_throttled!(
            self.late_throttle,
            "another member claimed messages that were processed here, so they are \
                 processed twice (event=ack_too_late {control} count={late} first={first}){suppressed}; \
                 check whether this process was suspended, or raise claim_idle",
        );
    }
}
