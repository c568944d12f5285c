//! Runs the script that writes a dead letter and commits its position.

use std::time::Duration;

use super::{
    PositionStore,
    write::{invalid_script_reply, ordinal},
};
use crate::{
    consumer::{lane::StoredDeadLetter, ordered::commit_scripts::PositionCommit},
    error::{Error, ErrorKind, Result},
    net::{Connection, ShortReplyReader},
    position::Position,
    resp,
    scripts::{DEAD_LETTER_AND_COMMIT, EvalMode, with_eval_fallback},
    wire::{DeadLetterMetadata, MAX_FIELDS},
};

/// The arguments for dead-lettering one message.
pub(crate) struct DeadLetterRequest<'a> {
    pub(crate) letter: DeadLetterMetadata<'a>,
    /// The message's fields in order, up to the field limit.
    pub(crate) fields: &'a [(&'a [u8], &'a [u8])],
    /// The position to commit; `None` if positions are not persisted.
    pub(crate) position: Option<Position>,
    /// The time since the first and since the last failure.
    pub(crate) ago: [Duration; 2],
    /// Maximum number and age of dead letters. A zero age means no age limit.
    pub(crate) retention: (u64, Duration),
}

impl PositionStore {
    /// Writes the dead letter and commits the position in one script. Allocates, and blocks for one
    /// round trip, or two if the script is not cached.
    ///
    /// # Errors
    ///
    /// The caller must disconnect after any error other than a server error reply. Retrying does
    /// not create a duplicate.
    pub(crate) fn dead_letter(
        &mut self,
        connection: &mut Connection,
        replies: &mut ShortReplyReader,
        request: &DeadLetterRequest<'_>,
        timeout: Duration,
    ) -> Result<(PositionCommit, Option<StoredDeadLetter>)> {
        let mut commands = Vec::new();
        let done = with_eval_fallback(|form| {
            commands.clear();
            self.encode_dead_letter(form, &mut commands, request);
            let mut result = Err(invalid_script_reply());
            replies.exchange(connection, &commands, 1, timeout, |_, reply| {
                result = parse_reply(reply);
            })?;
            result
        });
        done.map_err(|e| {
            let key = |key: &[u8]| String::from_utf8_lossy(key).into_owned();
            DEAD_LETTER_AND_COMMIT.with_acl_hint(
                e,
                &[&key(&self.dead_letters_key), &key(&self.positions_key)],
            )
        })
    }

    fn encode_dead_letter(
        &self,
        form: EvalMode,
        out: &mut Vec<u8>,
        request: &DeadLetterRequest<'_>,
    ) {
        let DeadLetterRequest { letter, fields, .. } = request;
        debug_assert!(fields.len() <= MAX_FIELDS);
        let own = letter.pairs();
        DEAD_LETTER_AND_COMMIT.begin(out, form, 6, 11 + 2 * (own.len() + fields.len()));
        for key in [
            &self.positions_key,
            &self.meta_key,
            &self.ownership_key,
            &self.expiries_key,
            &self.dead_letters_key,
            &self.dead_letters_meta_key,
        ] {
            resp::arg(out, key);
        }
        let (me, mode) = self.lease_args();
        resp::arg(out, me.as_bytes());
        resp::arg(out, mode.as_bytes());
        resp::arg_number(out, u64::from(letter.partition));
        if let Some(position) = request.position {
            resp::arg(out, &self.value_of(position.id));
            ordinal(out, position);
        } else {
            resp::arg(out, b"");
            resp::arg(out, b"");
        }
        resp::arg(out, letter.last.to_string().as_bytes());
        let (max, age) = request.retention;
        resp::arg_number(out, max);
        for span in [age, request.ago[0], request.ago[1]] {
            resp::arg_number(out, u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
        }
        resp::arg_number(out, letter.metadata_count() as u64);
        for (name, value) in &own {
            resp::arg(out, name.as_bytes());
            resp::arg(out, value.as_bytes());
        }
        for (name, value) in *fields {
            resp::arg(out, name);
            resp::arg(out, value);
        }
    }
}

fn parse_reply(reply: &[u8]) -> Result<(PositionCommit, Option<StoredDeadLetter>)> {
    let (code, written) = reply.split_first().ok_or_else(invalid_script_reply)?;
    let commit = PositionCommit::from_code(*code).ok_or_else(invalid_script_reply)?;
    let written = match commit {
        PositionCommit::Stored => Some(StoredDeadLetter::parse(written).ok_or_else(|| {
            let description = "the reply has no dead letter ID";
            Error::new(ErrorKind::Protocol, "store a dead letter", description)
        })?),
        _ => None,
    };
    Ok((commit, written))
}
