//! Position commits: a fenced script under leases, otherwise a plain `HSET` as in RedisEvents.
//! Encoding does not allocate.

use std::time::Duration;

use super::PositionStore;
use crate::{
    commands,
    consumer::ordered::{commit_scripts::PositionCommit, resets::StoredMarker},
    error::{Error, ErrorKind, Result, ServerErrorKind},
    net::{Connection, ShortReplyReader},
    position::Position,
    resp,
    runtime::{clock, clock::IsoTimestamp, log},
    scripts::{COMMIT_POSITIONS, EvalMode, SET_POSITION, with_eval_fallback},
    wire::{MAX_ORDINAL_BYTES, MAX_POSITION_BYTES, Ordinal, PositionValue, ResetMarker, StreamId},
};

/// Diagnostic fields are written once per this many commits.
const DIAGNOSTICS_EVERY: u32 = 10;

impl PositionStore {
    /// Overwrites a position, even backwards, and deletes its reset marker. Blocks for one or two
    /// round trips.
    pub(crate) fn force_commit(
        &self,
        connection: &mut Connection,
        partition: u32,
        marker: Option<&StoredMarker>,
        position: StreamId,
        timeout: Duration,
    ) -> Result<PositionCommit> {
        let value = PositionValue {
            id: position,
            writer: self.instance,
        };
        let (number, mut buf) = (partition.to_string(), [0; MAX_POSITION_BYTES]);
        let value = value.encode(&mut buf);
        let (me, mode) = self.lease_args();
        let marker = marker.map_or(&b""[..], |m| &m.value);
        let moved = with_eval_fallback(|form| {
            let (name, script) = SET_POSITION.command_and_script(form);
            let mut cmd = redis::cmd(name);
            cmd.arg(script).arg(3).arg(self.key());
            cmd.arg(&*self.ownership_key).arg(&*self.expiries_key);
            cmd.arg(me).arg(mode).arg(&*number).arg(value).arg(marker);
            connection.query::<String>(&cmd, timeout)
        });
        let add_context = |e: Error| e.with_operation("move the position").with_key(self.key());
        match moved {
            Ok(code) => parse_single_result(code.as_bytes()).map_err(add_context),
            Err(e)
                if self.lease.is_none()
                    && e.server_error_kind() == Some(ServerErrorKind::NoPermission) =>
            {
                let e = add_context(
                    SET_POSITION.with_acl_hint(e, &[&String::from_utf8_lossy(self.key())]),
                );
                log::warn!(
                    "scripts are not permitted, moving the position without checking for a newer \
                 reset: {e} (event=reset_unchecked partition={partition})"
                );
                let store = commands::hset(self.key(), (partition, value));
                let marker = format!("{}{partition}", ResetMarker::FIELD);
                let delete = commands::hdel(self.key(), marker);
                let done = commands::run_each(connection, [store, delete], timeout)?;
                done.into_iter()
                    .collect::<Result<Vec<_>>>()
                    .map_err(add_context)?;
                Ok(PositionCommit::Stored)
            }
            Err(e) => Err(add_context(e)),
        }
    }

    /// Commits positions and calls `each` with the index and result of each one. Blocks for one
    /// round trip, or two if the script is not cached.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply.
    pub(crate) fn store(
        &mut self,
        connection: &mut Connection,
        (commands, reply_reader): (&mut Vec<u8>, &mut ShortReplyReader),
        positions: &[(u32, Position)],
        timeout: Duration,
        mut each: impl FnMut(usize, PositionCommit),
    ) -> Result<()> {
        with_eval_fallback(|form| {
            commands.clear();
            let n = self.render_as(form, commands, positions);
            let mut parsed = Ok(());
            reply_reader.exchange(connection, commands, n, timeout, |i, reply| {
                if i == 0 {
                    parsed = self.parse_results(reply, positions.len(), &mut each);
                }
                if let Some((p, _)) = positions.get(i) {
                    self.check_conflict(*p, reply);
                }
            })?;
            parsed
        })
    }

    /// Encodes a commit, assuming that the script is cached, and returns the number of replies.
    ///
    /// Pass the first reply to [`parse_results`](Self::parse_results), and reply `i` to [`check_conflict`](Self::check_conflict) for
    /// position `i`.
    pub(crate) fn render(&mut self, out: &mut Vec<u8>, positions: &[(u32, Position)]) -> usize {
        self.render_as(EvalMode::EvalSha, out, positions)
    }

    /// Parses the results of `n` positions from the first reply.
    pub(crate) fn parse_results(
        &self,
        reply: &[u8],
        n: usize,
        mut each: impl FnMut(usize, PositionCommit),
    ) -> Result<()> {
        if self.lease.is_none() {
            (0..n).for_each(|i| each(i, PositionCommit::Stored));
            return Ok(());
        }
        if reply.len() != n {
            return Err(invalid_script_reply());
        }
        for (i, code) in reply.iter().enumerate() {
            each(
                i,
                PositionCommit::from_code(*code).ok_or_else(invalid_script_reply)?,
            );
        }
        Ok(())
    }

    /// Checks a position's previous value for a conflicting writer.
    pub(crate) fn check_conflict(&self, partition: u32, reply: &[u8]) {
        if let Some(rivals) = &self.conflicts {
            rivals.observe(partition, reply);
        }
    }

    fn render_as(
        &mut self,
        form: EvalMode,
        out: &mut Vec<u8>,
        positions: &[(u32, Position)],
    ) -> usize {
        let diagnostics = self.flushes.is_multiple_of(DIAGNOSTICS_EVERY);
        self.flushes = self.flushes.wrapping_add(1);
        let mut replies = 1;
        if self.conflicts.is_some() {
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
                self.arg(out, format_args!("{}", IsoTimestamp(clock::wall())));
                self.arg(out, format_args!("{p}:instanceId"));
                resp::arg(out, &self.instance.encode());
            }
        }
        replies
    }

    fn render_script(&self, form: EvalMode, out: &mut Vec<u8>, positions: &[(u32, Position)]) {
        COMMIT_POSITIONS.begin(out, form, 4, 2 + 3 * positions.len());
        resp::arg(out, &self.positions_key);
        resp::arg(out, &self.meta_key);
        resp::arg(out, &self.ownership_key);
        resp::arg(out, &self.expiries_key);
        let (me, mode) = self.lease_args();
        resp::arg(out, me.as_bytes());
        resp::arg(out, mode.as_bytes());
        for (p, s) in positions {
            resp::arg_number(out, u64::from(*p));
            self.value(out, *s);
            ordinal(out, *s);
        }
    }

    fn value(&self, out: &mut Vec<u8>, position: Position) {
        let value = PositionValue {
            id: position.id,
            writer: self.instance,
        };
        resp::arg(out, value.encode(&mut [0; MAX_POSITION_BYTES]));
    }

    /// Returns the lease token (empty without leases) and the expiry mode, as script arguments.
    pub(super) fn lease_args(&self) -> (&str, &'static str) {
        match &self.lease {
            Some(lease) if lease.has_field_ttl() => (lease.claimant().as_str(), "f"),
            Some(lease) => (lease.claimant().as_str(), "s"),
            None => ("", "s"),
        }
    }
}

/// Appends the position's ordinal, or an empty argument if it is unknown.
pub(super) fn ordinal(out: &mut Vec<u8>, position: Position) {
    match position.ordinal {
        Some(entries) => {
            let id = position.id;
            resp::arg(
                out,
                Ordinal { id, entries }.encode(&mut [0; MAX_ORDINAL_BYTES]),
            );
        }
        None => resp::arg(out, b""),
    }
}

/// Parses the result of a single commit.
pub(super) fn parse_single_result(reply: &[u8]) -> Result<PositionCommit> {
    match reply {
        [code] => PositionCommit::from_code(*code).ok_or_else(invalid_script_reply),
        _ => Err(invalid_script_reply()),
    }
}

pub(super) fn invalid_script_reply() -> Error {
    let description = "unexpected script reply";
    Error::new(ErrorKind::Protocol, "store positions", description)
}
