//! Copies a position to its stream's cluster slot, if the position is stored in another one.
//! It shares the hash of the checkpoints of queues.
//!
//! A failover of the stream's node rolls back this copy, but not the position. The history ID
//! stored beside the position shows a new owner that it must resume from the copy.
//!
//! A lane writes it about every 2 s, or every `block_timeout` while it is idle, and once more when it exits. If that attempt
//! succeeds within 500 ms, a later planned failover or slot migration repeats nothing.

use std::time::Duration;

use super::store::PositionStore;
use crate::{
    base::{Deadline, clock},
    consumer::{
        lane::{Control, LaneContext, report_history_change},
        partition::ReadPosition,
    },
    error::Result,
    net::{
        Connection, HistoryId,
        commands::{Presence, ReplicationId, find_entry, hget, history_id, hset},
        scripts::{EvalMode, scripts, write_despite_oom},
    },
    wire::{MAX_ID_BYTES, StreamId, resp},
};

scripts! {
    COPY_POSITION = "copy_position", "allow-oom", [];
}

/// The stored history ID if `INFO` is unavailable.
const UNKNOWN_HISTORY: u64 = 0;

/// The longest time for which the last copy delays a stop or a handover.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) struct PositionCopy {
    position_field: String,
    history_field: String,
    saved: Option<(HistoryId, StreamId)>,
}

impl PositionCopy {
    pub(super) fn new(partition: u32) -> Self {
        Self {
            position_field: format!("{partition}:position"),
            history_field: format!("{partition}:history"),
            saved: None,
        }
    }

    /// Returns the copy if `stored` may come from another history, and reports a lost entry.
    pub(super) fn load_if_needed(
        &self,
        c: &mut Connection,
        control: &Control,
        store: &PositionStore,
        stored: ReadPosition,
    ) -> Result<Option<StreamId>> {
        let timeout = control.settings().read_timeout;
        let current = encode_history(history_id(c, timeout)?);
        let earlier: Option<u64> = hget(store.meta_key(), &self.history_field).run(c, timeout)?;
        let changed = earlier != Some(current);
        let is_entry = stored.id != StreamId::MIN && !stored.id.is_time_boundary();
        if earlier.is_none() || !is_entry || !changed && current != UNKNOWN_HISTORY {
            return Ok(None);
        }
        let presence = find_entry(c, control.key(), stored.id, None, changed, timeout)?;

        // A position without an ordinal may come from a reset, and need not be the ID of an entry.
        let is_lost = presence == Presence::Missing && stored.ordinal.is_some();
        if presence == Presence::Trimmed || !changed && !is_lost {
            return Ok(None);
        }

        let saved: Option<Vec<u8>> =
            hget(&*control.spec().checkpoints_key, &self.position_field).run(c, timeout)?;
        let saved = saved
            .and_then(|text| StreamId::parse(&text))
            .unwrap_or(StreamId::MIN);
        report_history_change(control, is_lost.then_some(stored.id), saved);
        Ok(Some(saved))
    }

    /// Stores a position that is valid on this connection. Allocates only for a new server.
    pub(super) fn save(
        &mut self,
        c: &mut Connection,
        control: &Control,
        store: &PositionStore,
        id: StreamId,
    ) -> Result<()> {
        let key = control.spec().checkpoints_key.as_bytes();
        let timeout = control.settings().read_timeout;
        let server = history_id(c, timeout)?;
        let mut buf = [0; MAX_ID_BYTES];
        let field = self.position_field.as_bytes();
        let value = id.encode(&mut buf);
        if self.saved.is_none_or(|(earlier, _)| earlier != server) {
            write_despite_oom(c, key, &[hset(key, (field, value)).into_cmd()], timeout)?;
            let history = hset(
                store.meta_key(),
                (&self.history_field, encode_history(server)),
            );
            write_despite_oom(c, store.meta_key(), &[history.into_cmd()], timeout)?;
        } else if self.saved != Some((server, id)) {
            c.request(timeout, |out| {
                resp::encode_command(out, &[b"HSET", key, field, value]);
            })?;
        }

        self.saved = Some((server, id));
        Ok(())
    }

    /// Returns `true` if [`save`](Self::save) has succeeded on this server, so that an update is one command.
    pub(super) fn is_saved_on(&self, server: Option<HistoryId>) -> bool {
        self.saved.is_some_and(|(saved, _)| Some(saved) == server)
    }

    /// Encodes an update to `id` that need not wait for a check, because only the `checked` server accepts it. Returns
    /// `false` if none is needed.
    pub(super) fn encode_update(
        &self,
        out: &mut Vec<u8>,
        control: &Control,
        id: StreamId,
        checked: Option<&ReplicationId>,
    ) -> bool {
        if self.saved.is_none_or(|(_, saved)| saved == id) {
            return false;
        }

        let key = control.spec().checkpoints_key.as_bytes();
        let field = self.position_field.as_bytes();
        let mut buf = [0; MAX_ID_BYTES];
        let value = id.encode(&mut buf);
        let Some(checked) = checked else {
            // Without `INFO`, a check would not reveal a failover either.
            resp::encode_command(out, &[b"HSET", key, field, value]);
            return true;
        };

        COPY_POSITION.begin(out, EvalMode::Eval, 1, 3);
        for arg in [key, field, value, checked] {
            resp::arg(out, arg);
        }
        true
    }

    /// Makes one attempt to store `id` on the `checked` server, unless it is known to be down. A failure only causes
    /// duplicates after a failover or a slot migration.
    pub(crate) fn save_on_exit(
        &self,
        cx: &LaneContext<'_>,
        id: StreamId,
        checked: &ReplicationId,
    ) -> Result<()> {
        let mut update = Vec::new();
        let is_needed = self.encode_update(&mut update, cx.control, id, Some(checked));
        if !is_needed || cx.io.target().outage().is_some() {
            return Ok(());
        }

        // The final commit and the release of the lease need most of the time.
        let time_left = clock::until(cx.control.env().stop_deadline_at(clock::now()));
        let deadline = Deadline::after(EXIT_TIMEOUT.min(time_left / 4));
        let mut c = cx.io.dial_optional(deadline)?;
        c.request(deadline, |out| out.extend_from_slice(&update))?;
        Ok(())
    }

    /// Records that an update has succeeded.
    pub(super) fn confirm_update(&mut self, id: StreamId) {
        self.saved = self.saved.map(|(server, _)| (server, id));
    }
}

fn encode_history(history: HistoryId) -> u64 {
    match history {
        HistoryId::Known(hash) => hash,
        HistoryId::Unknown(_) => UNKNOWN_HISTORY,
    }
}
