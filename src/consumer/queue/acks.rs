//! Acknowledges the finished jobs of a lane's [table](super::jobs).
//!
//! The cost must not grow with the fleet. The summary form of `XPENDING` lists the members, so `ack.lua` uses it only
//! for a batch that is at least as large as the group.

use std::{sync::Arc, time::Duration};

use super::{
    context::{GroupContext, LaneStream},
    in_flight::InFlight,
    jobs::JobKey,
};
use crate::{
    base::log,
    consumer::lane::{LaneContext, commit_on_exit},
    error::{Error, Result},
    net::{
        Connection,
        scripts::{EvalMode, eval, scripts},
    },
    wire::{MAX_ID_BYTES, resp},
};

scripts! {
    ACK = "ack", "allow-oom", [clock, "../leases/prelude/lease", "prelude/group", permission];
}

/// The maximum number of IDs per request, to avoid blocking the server.
const MAX_ACKS_PER_REQUEST: usize = 5000;

/// Sends acknowledgements, for a lane or the reclaimer. Its connection must have the history that the lane has read.
pub(super) struct AckSender {
    group: Arc<GroupContext>,
    in_flight: Arc<InFlight>,
    /// The jobs of the outstanding request, in ascending order, which the script requires.
    sent: Vec<JobKey>,
    /// Whether an acknowledgement succeeded on this connection, which implies that the script is cached.
    has_acked: bool,
}

impl AckSender {
    pub(super) fn new(group: &Arc<GroupContext>, in_flight: &Arc<InFlight>) -> Self {
        Self {
            group: Arc::clone(group),
            in_flight: Arc::clone(in_flight),
            sent: Vec::new(),
            has_acked: false,
        }
    }

    pub(super) fn is_outstanding(&self) -> bool {
        !self.sent.is_empty()
    }

    /// Takes up to [`MAX_ACKS_PER_REQUEST`] finished jobs for the next request.
    pub(super) fn start_request(&mut self) {
        self.abort_request();
        self.in_flight
            .start_ack(&mut self.sent, MAX_ACKS_PER_REQUEST);
    }

    /// Like [`start_request`](Self::start_request), for a request in the same write as a read.
    pub(super) fn start_pipelined_request(&mut self) {
        // A missing script would fail the read too.
        if self.has_acked {
            self.start_request();
        }
    }

    /// Abandons the outstanding request, if there is one. A later request repeats its jobs.
    pub(super) fn abort_request(&mut self) {
        if self.is_outstanding() {
            self.in_flight.jobs().abort_ack(&self.sent);
            self.sent.clear();
        }
    }

    /// Returns `true` if all finished jobs can be sent in the same write as a read.
    pub(super) fn can_pipeline(&self) -> bool {
        self.has_acked && self.in_flight.jobs().count_done() <= MAX_ACKS_PER_REQUEST
    }

    pub(super) fn on_reconnect(&mut self) {
        self.has_acked = false;
    }

    /// Encodes the [started](Self::start_request) request.
    pub(super) fn encode(&self, eval: EvalMode, out: &mut Vec<u8>) {
        let source = LaneStream {
            lane: self.in_flight.lane(),
            stream: self.in_flight.stream(),
        };
        self.group
            .begin_script(&ACK, eval, out, source, &[], self.sent.len());

        let buf = &mut [0; MAX_ID_BYTES];
        for job in &self.sent {
            resp::arg(out, job.id.encode(buf));
        }
    }

    /// Applies the script's reply: removes the jobs from the table, and counts them.
    pub(super) fn apply_reply(&mut self, reply: &[u8]) -> Result<()> {
        let not_owned = reply.iter().filter(|code| **code != b'd').count() as u64;
        // The usual reply has only `d`, and needs no second pass.
        let codes = if not_owned == 0 { &[] } else { reply };
        if reply.len() != self.sent.len() || codes.iter().any(|b| !b"dxy".contains(b)) {
            return Err(Error::script_reply("acknowledge"));
        }

        // An entry that this member has already acknowledged is not owned either.
        let confirmed = self.in_flight.confirm_ack(&self.sent);
        let late = if confirmed.is_repeated { 0 } else { not_owned };
        self.in_flight
            .count_acked(&self.group.env, confirmed.jobs - late);
        if late > 0 {
            let first = codes.iter().position(|code| *code == b'x');
            self.in_flight
                .report_late(late, first.map(|at| self.sent[at].id));
        }

        self.sent.clear();
        Ok(())
    }

    /// Sends the [started](Self::start_request) request, and waits for its reply. Returns `true` if it was full.
    pub(super) fn finish_request(
        &mut self,
        connection: &mut Connection,
        timeout: Duration,
    ) -> Result<bool> {
        if !self.is_outstanding() {
            return Ok(false);
        }

        let is_full = self.sent.len() == MAX_ACKS_PER_REQUEST;
        let reply = eval(connection, timeout, |out, mode| self.encode(mode, out));
        if let Err(e) = reply.and_then(|reply| self.apply_reply(reply.text()?)) {
            self.abort_request();
            return Err(e.with_operation("acknowledge"));
        }

        self.has_acked = true;
        Ok(is_full)
    }

    fn send_all(&mut self, connection: &mut Connection, timeout: Duration) -> Result<()> {
        loop {
            self.start_request();
            if !self.finish_request(connection, timeout)? {
                return Ok(());
            }
        }
    }

    /// Acknowledges the finished jobs on the lane's connection. No read may be outstanding.
    pub(super) fn flush(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        let control = cx.control;
        let connection = cx.io.connection("acknowledge")?;
        self.send_all(connection, control.settings().read_timeout)
            .map_err(|e| control.error_at(control.key(), e))
    }

    /// Acknowledges on a new connection, because the stop signal has closed the lane's own.
    pub(super) fn flush_on_stop(&mut self, cx: &LaneContext<'_>) {
        let control = cx.control;
        // The stop does not wait for a request of the reclaimer, which may fail.
        self.in_flight.jobs().abort_all_acks();
        let unacked = self.in_flight.jobs().count_done();
        if unacked == 0 {
            return;
        }

        let send = |connection: &mut _, timeout| {
            // The reclaimer can have started another request before this attempt.
            self.in_flight.jobs().abort_all_acks();
            self.send_all(connection, timeout)
        };
        if let Err(e) = commit_on_exit(cx, send) {
            log::warn!(
                "cannot acknowledge processed messages, they will be redelivered: {e} \
                 (event=final_commit_failed {control} count={unacked})"
            );
        }
    }
}
