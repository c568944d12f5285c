//! The dead letters that commit with a handler's transaction.
//!
//! Redis does not roll back, so a dead letter joins only if the stream would accept it. That is checked for the first
//! one, and again as a condition of the commit. Any other dead letter ends the transaction, and is stored alone.

use std::mem;

use crate::{
    consumer::lane::{Control, PendingDeadLetter, WhenLettersFull},
    error::Result,
    net::{requires_reconnect, scripts::scripts},
    state::{BatchTransaction, Command, Condition, Reply},
};

scripts! {
    DEAD_LETTER_ROOM = "dead_letter_room", "no-writes", [
        clock, memory, "../lane/deliver/prelude/dead_letter"
    ];
    ADD_DEAD_LETTERS = "add_dead_letters", "allow-oom", [
        clock, memory, "../lane/deliver/prelude/dead_letter"
    ];
}

#[derive(Default)]
pub(super) struct JoinedLetters {
    /// The script arguments of each dead letter.
    letters: Vec<Vec<Vec<u8>>>,
    bytes: usize,
    /// How many more may join. `None` until the first one does.
    room: Option<usize>,
}

impl JoinedLetters {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds a dead letter, unless the stream has no room or all would exceed `max_bytes`. The first one blocks for a
    /// round trip. Fails if the connection is lost.
    pub(super) fn try_add(
        &mut self,
        letter: &PendingDeadLetter<'_>,
        max_bytes: usize,
        transaction: &mut BatchTransaction,
        control: &Control,
    ) -> Result<bool> {
        let args = letter.append_args();
        let bytes = self.bytes + args.iter().map(Vec::len).sum::<usize>();
        if bytes > max_bytes {
            return Ok(false);
        }

        let room = match self.room {
            Some(room) => room,
            None => match query_room(transaction, control) {
                Ok(room) => room,
                Err(e) if requires_reconnect(&e) => return Err(e),
                Err(_) => 0, // Storing the dead letter alone reports the cause.
            },
        };
        if room == 0 {
            return Ok(false);
        }

        self.room = Some(room - 1);
        self.bytes = bytes;
        control.env().memory.debit(&args);
        self.letters.push(args);
        Ok(true)
    }

    /// Removes the dead letters, and returns the condition and the command that commit them.
    pub(super) fn take_commit(&mut self, control: &Control) -> Option<(Condition, Command)> {
        if self.letters.is_empty() {
            return None;
        }

        let letters = mem::take(self).letters;
        let count = letters.len();
        let reading = control.env().memory.latest_argument();
        let has_room = Condition::check(read_room(control, &reading), move |r| {
            parse_room(r) >= count
        });

        let add = Command::new("EVAL").arg(ADD_DEAD_LETTERS.text).arg(1);
        let mut add = add.key(&control.env().keys.dead_letters);
        for args in letters {
            add = args.iter().fold(add.arg(args.len()), Command::arg);
        }
        Some((has_room, add.arg(&reading)))
    }
}

fn query_room(transaction: &mut BatchTransaction, control: &Control) -> Result<usize> {
    let (c, by) = transaction.connection();
    let read = |c: &mut _, reading: &str| read_room(control, reading).call(c, by);
    let reply = control.env().memory.with_argument(c, by, read)?;
    Ok(parse_room(&reply))
}

/// The stream is not marked as a key, so it is not watched. The dead letters of other partitions would cause conflicts.
fn read_room(control: &Control, reading: &str) -> Command {
    let settings = control.settings();

    // Any of the dead letters can be that of a request, which has the lower limit.
    let has_requests = control.resources().hooks.replier.is_some();
    let when_full = WhenLettersFull::new(settings.dead_letters_evict, has_requests);
    let read = Command::new("EVAL").arg(DEAD_LETTER_ROOM.text).arg(1);
    read.arg(&control.env().keys.dead_letters)
        .arg(settings.dead_letters_max_len)
        .arg(when_full as u32)
        .arg(reading)
}

fn parse_room(reply: &Reply) -> usize {
    reply.int().and_then(|n| n.try_into().ok()).unwrap_or(0)
}
