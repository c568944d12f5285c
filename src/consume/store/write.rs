//! Position commits: a fenced script under leases, otherwise a plain `HSET` as in RedisEvents.
//! Encoding does not allocate.

use std::time::Duration;

use crate::{
    Error, Result, StreamId,
    clock::{self, RoundTrip},
    error::{ErrorKind, ServerClass},
    log,
    net::{
        Connection, Inbox, resp,
        script::{Form, by_hash_first},
    },
    position::Snapshot,
    wire::{ORDINAL_MAX, Ordinal, POSITION_MAX, PositionValue, ResetMarker},
};

use super::{
    super::{
        fenced::{Fate, MOVE, STORE},
        resets::Marker,
    },
    PositionStore,
};

/// Diagnostic fields are written once per this many commits.
const DIAGNOSTICS_EVERY: u32 = 10;

impl PositionStore {
    /// Overwrites a position, even backwards, and deletes its reset marker. Blocks for one or two
    /// round trips.
    pub(in crate::consume) fn relocate(
        &self,
        connection: &mut Connection,
        partition: u32,
        marker: Option<&Marker>,
        position: StreamId,
        timeout: Duration,
    ) -> Result<Fate> {
        let value = PositionValue {
            id: position,
            writer: self.instance,
        };
        let (number, mut buf) = (partition.to_string(), [0; POSITION_MAX]);
        let value = value.encode(&mut buf);
        let (me, mode) = self.claim();
        let marker = marker.map_or(&b""[..], |m| &m.value);
        let moved = by_hash_first(|form| {
            let (name, script) = MOVE.named(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(script).arg(3).arg(self.key());
            cmd.arg(&*self.ownership_key).arg(&*self.expiries_key);
            cmd.arg(me).arg(mode).arg(&*number).arg(value).arg(marker);
            connection.ask::<String>(&cmd, timeout)
        });
        let about = |e: Error| e.during("move the position").on_key(self.key());
        match moved {
            Ok(letter) => only_fate(letter.as_bytes()).map_err(about),
            Err(e)
                if self.lease.is_none() && e.server_class() == Some(ServerClass::NoPermission) =>
            {
                let e =
                    about(MOVE.saying_what_to_grant(e, &[&String::from_utf8_lossy(self.key())]));
                log::warn!(
                    "scripts are not permitted, moving the position without checking for a newer \
                 reset: {e} (event=reset_unchecked partition={partition})"
                );
                let mut store = redis::cmd("HSET");
                store.arg(self.key()).arg(&*number).arg(value);
                let mut delete = redis::cmd("HDEL");
                delete.arg(self.key());
                delete.arg(format!("{}{partition}", ResetMarker::FIELD));
                let done = connection.pipeline(&[store, delete], timeout)?;
                done.into_iter()
                    .collect::<Result<Vec<_>>>()
                    .map_err(about)?;
                Ok(Fate::Stored)
            }
            Err(e) => Err(about(e)),
        }
    }

    /// Commits positions and calls `each` with the index and result of each one. Blocks for one
    /// round trip, or two if the script is not cached.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(in crate::consume) fn store(
        &mut self,
        connection: &mut Connection,
        (commands, inbox): (&mut Vec<u8>, &mut Inbox),
        positions: &[(u32, Snapshot)],
        timeout: Duration,
        mut each: impl FnMut(usize, Fate),
    ) -> Result<()> {
        by_hash_first(|form| {
            commands.clear();
            let n = self.render_as(form, commands, positions);
            let mut told = Ok(());
            inbox.exchange(connection, commands, n, timeout, |i, reply| {
                if i == 0 {
                    told = self.fates(reply, positions.len(), &mut each);
                }
                if let Some((p, _)) = positions.get(i) {
                    self.heed(*p, reply);
                }
            })?;
            told
        })
    }

    /// Encodes a commit, assuming that the script is cached, and returns the number of replies.
    ///
    /// Pass the first reply to [`fates`](Self::fates), and reply `i` to [`heed`](Self::heed) for
    /// position `i`.
    pub(in crate::consume) fn render(
        &mut self,
        out: &mut Vec<u8>,
        positions: &[(u32, Snapshot)],
    ) -> usize {
        self.render_as(Form::Known, out, positions)
    }

    /// Parses the results of `n` positions from the first reply.
    pub(in crate::consume) fn fates(
        &self,
        reply: &[u8],
        n: usize,
        mut each: impl FnMut(usize, Fate),
    ) -> Result<()> {
        if self.lease.is_none() {
            (0..n).for_each(|i| each(i, Fate::Stored));
            return Ok(());
        }
        if reply.len() != n {
            return Err(not_fates());
        }
        for (i, letter) in reply.iter().enumerate() {
            each(i, Fate::of(*letter).ok_or_else(not_fates)?);
        }
        Ok(())
    }

    /// Checks a position's previous value for a conflicting writer.
    pub(in crate::consume) fn heed(&self, partition: u32, reply: &[u8]) {
        if let Some(rivals) = &self.rivals {
            rivals.saw(partition, reply);
        }
    }

    fn render_as(&mut self, form: Form, out: &mut Vec<u8>, positions: &[(u32, Snapshot)]) -> usize {
        let diagnostics = self.flushes.is_multiple_of(DIAGNOSTICS_EVERY);
        self.flushes = self.flushes.wrapping_add(1);
        let mut replies = 1;
        if self.rivals.is_some() {
            // Read the previous values to detect conflicting writers.
            replies += positions.len();
            for (p, _) in positions {
                resp::command(out, 3);
                resp::arg(out, b"HGET");
                resp::arg(out, &self.positions_key);
                resp::arg_number(out, u64::from(*p));
            }
        }
        if self.lease.is_some() {
            self.render_script(form, out, positions);
        } else {
            resp::command(out, 2 + 2 * positions.len());
            resp::arg(out, b"HSET");
            resp::arg(out, &self.positions_key);
            for (p, s) in positions {
                resp::arg_number(out, u64::from(*p));
                self.value(out, *s);
            }
        }
        let ordinals = match self.lease {
            None => positions
                .iter()
                .filter(|(_, s)| s.ordinal.is_some())
                .count(),
            Some(_) => 0, // The script writes the ordinals.
        };
        let fields = ordinals + if diagnostics { 2 * positions.len() } else { 0 };
        if fields == 0 {
            return replies;
        }
        replies += 1;
        resp::command(out, 2 + 2 * fields);
        resp::arg(out, b"HSET");
        resp::arg(out, &self.meta_key);
        for (p, s) in positions {
            if ordinals > 0 && s.ordinal.is_some() {
                self.arg(out, format_args!("{p}:ordinal"));
                ordinal(out, *s);
            }
            if diagnostics {
                self.arg(out, format_args!("{p}:updatedUtc"));
                self.arg(out, format_args!("{}", RoundTrip(clock::wall())));
                self.arg(out, format_args!("{p}:instanceId"));
                resp::arg(out, &self.instance.encode());
            }
        }
        replies
    }

    fn render_script(&self, form: Form, out: &mut Vec<u8>, positions: &[(u32, Snapshot)]) {
        STORE.begin(out, form, 4, 2 + 3 * positions.len());
        resp::arg(out, &self.positions_key);
        resp::arg(out, &self.meta_key);
        resp::arg(out, &self.ownership_key);
        resp::arg(out, &self.expiries_key);
        let (me, mode) = self.claim();
        resp::arg(out, me.as_bytes());
        resp::arg(out, mode.as_bytes());
        for (p, s) in positions {
            resp::arg_number(out, u64::from(*p));
            self.value(out, *s);
            ordinal(out, *s);
        }
    }

    fn value(&self, out: &mut Vec<u8>, position: Snapshot) {
        let value = PositionValue {
            id: position.id,
            writer: self.instance,
        };
        resp::arg(out, value.encode(&mut [0; POSITION_MAX]));
    }

    /// Returns the lease token (empty without leases) and the expiry mode, as script arguments.
    pub(super) fn claim(&self) -> (&str, &'static str) {
        match &self.lease {
            Some(lease) if lease.by_field() => (lease.claimant().as_str(), "f"),
            Some(lease) => (lease.claimant().as_str(), "s"),
            None => ("", "s"),
        }
    }
}

/// Appends the position's ordinal, or an empty argument if it is unknown.
pub(super) fn ordinal(out: &mut Vec<u8>, position: Snapshot) {
    match position.ordinal {
        Some(entries) => {
            let id = position.id;
            resp::arg(out, Ordinal { id, entries }.encode(&mut [0; ORDINAL_MAX]));
        }
        None => resp::arg(out, b""),
    }
}

/// Parses the result of a single commit.
pub(super) fn only_fate(reply: &[u8]) -> Result<Fate> {
    match reply {
        [letter] => Fate::of(*letter).ok_or_else(not_fates),
        _ => Err(not_fates()),
    }
}

pub(super) fn not_fates() -> Error {
    let what = "unexpected script reply";
    Error::new(ErrorKind::Protocol, "store positions", what)
}
