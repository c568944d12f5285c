//! Buffers the IDs of processed entries until the next `XACK`.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use crate::{
    Result, StreamId, TrimReason, clock,
    consume::Lane,
    error::{Error, ErrorKind, Outcome},
    log,
    monitor::count,
    net::{
        Connection, Inbox, resp,
        script::{Form, by_hash_first},
    },
    quiet::HeldBack,
    wire::ID_MAX,
};

use super::{
    group::Group,
    plan::{GroupPlan, Source},
    scripts::ACK,
};

/// The maximum number of IDs per request, to avoid blocking the server.
const AT_ONCE: usize = 5000;

/// IDs of processed entries. Each stays buffered until the server confirms its acknowledgement.
#[derive(Debug, Default)]
pub(super) struct Debts {
    ids: Vec<StreamId>,
    /// The number of IDs in the outstanding request.
    asked: usize,
    /// A reply was lost, so some IDs may already be acknowledged.
    doubtful: bool,
}

/// The result of acknowledging entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Settled {
    pub(super) acked: u64,
    /// The number of entries that this member no longer owned.
    pub(super) late: u64,
    /// The first such entry, if known.
    pub(super) first_late: Option<StreamId>,
}

impl Debts {
    pub(super) fn add(&mut self, id: StreamId) {
        self.ids.push(id);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn are_few(&self) -> bool {
        self.ids.len() <= AT_ONCE
    }

    pub(super) fn is_asked(&self) -> bool {
        self.asked > 0
    }

    /// Abandons the outstanding request, noting whether it may have been applied.
    pub(super) fn unasked(&mut self, outcome: Outcome) {
        self.doubtful |= self.asked > 0 && outcome != Outcome::NotApplied;
        self.asked = 0;
    }

    /// Encodes an acknowledgement of up to [`AT_ONCE`] IDs.
    pub(super) fn render(
        &mut self,
        plan: &GroupPlan,
        form: Form,
        out: &mut Vec<u8>,
        of: (Source, &[u8]),
    ) {
        self.ids.sort_unstable(); // The script requires ascending IDs.
        self.asked = self.ids.len().min(AT_ONCE);
        plan.begin((&ACK, form), out, of, &[], self.asked);
        for id in &self.ids[..self.asked] {
            resp::arg(out, id.encode(&mut [0; ID_MAX]));
        }
    }

    /// Applies the script's reply and removes the IDs it covers.
    pub(super) fn settle(&mut self, answer: &[u8]) -> Result<Settled> {
        if answer.len() != self.asked || answer.iter().any(|b| !b"dxy".contains(b)) {
            let what = "unexpected script reply";
            return Err(Error::new(ErrorKind::Protocol, "acknowledge", what));
        }
        let known = answer.iter().position(|letter| *letter == b'x');
        let late = answer.iter().filter(|letter| **letter != b'd').count() as u64;
        let mut found = Settled {
            acked: self.asked as u64 - late,
            late,
            first_late: known.map(|at| self.ids[at]),
        };
        if std::mem::take(&mut self.doubtful) {
            // The request whose reply was lost may have acknowledged them, so do not count them as
            // late.
            found = Settled {
                acked: self.asked as u64,
                ..Settled::default()
            };
        }
        self.ids.drain(..self.asked);
        self.asked = 0;
        Ok(found)
    }

    /// Removes and returns all buffered IDs.
    pub(super) fn forget(&mut self) -> Vec<StreamId> {
        self.asked = 0;
        std::mem::take(&mut self.ids)
    }
}

impl Group {
    /// Acknowledges all buffered IDs on the lane's connection. No read may be outstanding.
    pub(super) fn pay_now(lane: &mut Lane<Self>) -> Result<()> {
        if lane.progress.debts.is_empty() {
            return Ok(());
        }
        let Lane {
            progress,
            reader,
            inbox,
            commands,
            plan,
            ..
        } = lane;
        let (Some(connection), key) = reader.connection_to() else {
            return Err(Error::new(ErrorKind::Io, "acknowledge", "not connected"));
        };
        let paid = progress.pay(connection, key, (commands, inbox), plan.read.slack);
        let paid = paid.map_err(|e| plan.target.about(e.on_key(key)))?;
        lane.progress.has_acked = true;
        Self::heed_settled(lane, paid);
        Ok(())
    }

    pub(super) fn pay(
        &mut self,
        connection: &mut Connection,
        stream: &[u8],
        (commands, inbox): (&mut Vec<u8>, &mut Inbox),
        timeout: Duration,
    ) -> Result<Settled> {
        let mut all = Settled::default();
        while !self.debts.is_empty() {
            let some = self.pay_some(connection, stream, (commands, inbox), timeout)?;
            all.acked += some.acked;
            all.late += some.late;
            all.first_late = all.first_late.or(some.first_late);
        }
        Ok(all)
    }

    fn pay_some(
        &mut self,
        connection: &mut Connection,
        stream: &[u8],
        (commands, inbox): (&mut Vec<u8>, &mut Inbox),
        timeout: Duration,
    ) -> Result<Settled> {
        let Self {
            plan,
            source,
            debts,
            ..
        } = self;
        let paid = by_hash_first(|form| {
            commands.clear();
            debts.render(plan, form, commands, (*source, stream));
            let mut settled = Ok(Settled::default());
            inbox.exchange(connection, commands, 1, timeout, |_, answer| {
                settled = debts.settle(answer);
            })?;
            settled
        });
        debts.unasked(
            paid.as_ref()
                .map_or_else(Error::outcome, |_| Outcome::Applied),
        );
        self.next_ack_ms = clock::coarse_ms() + self.plan.ack_ms();
        paid.map_err(|e| {
            let keys = [&*String::from_utf8_lossy(stream)];
            ACK.saying_what_to_grant(e.during("acknowledge"), &keys)
        })
    }

    /// Tries to acknowledge in the middle of a batch. On failure, the IDs stay buffered.
    pub(super) fn pay_meanwhile(lane: &mut Lane<Self>) {
        if !lane.reader.is_connected() || lane.reader.is_outstanding() {
            return;
        }
        if let Err(e) = Self::pay_now(lane) {
            log::debug!("acknowledgement deferred: {e} ({lane})");
            lane.progress.heed_refusal(&e);
            lane.progress.next_ack_ms = clock::coarse_ms() + lane.progress.plan.ack_ms();
            if !e.keeps_connection() {
                lane.reader.disconnect();
            }
        }
    }

    /// Counts acknowledged entries as trimmed, under `AckDelete::Immediate`.
    pub(super) fn count_deleted(&self, acked: u64) {
        if let Some(deleted) = &self.deleted
            && acked > 0
            && self.plan.deletes_on_ack.load(Relaxed)
        {
            deleted.add(TrimReason::Ack, acked);
        }
    }

    /// Counts acknowledgements and warns about entries that another member had claimed.
    pub(super) fn heed_settled(lane: &mut Lane<Self>, settled: Settled) {
        count(&lane.monitor.acked, settled.acked);
        lane.progress.count_deleted(settled.acked);
        let (many, first) = (settled.late, settled.first_late);
        if many == 0 {
            return;
        }
        let first = first.map_or("unknown".into(), |id| id.to_string());
        count(&lane.monitor.late, many);
        if let Some(held) = lane.progress.quiet_late.permit() {
            log::warn!(
                "another member claimed messages that were processed here, so they are \
                 processed twice (event=ack_too_late {lane} count={many} first={first}){}; \
                 check whether this process was suspended, or raise Claim:IdleMs",
                HeldBack(held)
            );
        }
    }
}
