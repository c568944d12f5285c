//! Sends `HSCAN` for an index. The server can prepare the next page while the lane delivers this one.

use std::{mem, time::Duration};

use crate::{
    base::Deadline,
    consumer::lane::LaneIo,
    error::{Error, ErrorKind, Result},
    topic::latest::PageSize,
    wire::{
        LatestEntry,
        resp::{self, Cursor, Head, invalid_reply},
    },
};

const OPERATION: &str = "scan";

/// A key and its message.
pub(super) type Value<'a> = (&'a [u8], LatestEntry<'a>);

/// One pass over an index.
pub(super) struct Scanner {
    /// Selects the next page. `None` after the last.
    cursor: Option<Vec<u8>>,
    size: PageSize,
    /// The number of lanes of the reader.
    lanes: usize,
    /// Whether the lane's outstanding request, if it still has one, is for the next page.
    is_sent: bool,
}

impl Scanner {
    pub(super) fn new(lanes: usize) -> Self {
        Self {
            lanes,
            cursor: Some(b"0".to_vec()),
            size: PageSize::default(),
            is_sent: false,
        }
    }

    pub(super) fn is_done(&self) -> bool {
        self.cursor.is_none()
    }

    /// Returns `true` if [`next_page`](Self::next_page) must precede any other request. Call it before each read.
    pub(super) fn awaits_page(&mut self, io: &LaneIo) -> bool {
        self.is_sent &= io.is_outstanding();
        self.is_sent
    }

    /// Returns the values of the next page, without the index's head. With `prefetch`, requests the page after it.
    ///
    /// After an error, the next call repeats the page.
    pub(super) fn next_page<'a>(
        &mut self,
        io: &'a mut LaneIo,
        index: &[u8],
        prefetch: bool,
        timeout: Duration,
    ) -> Result<Vec<Value<'a>>> {
        // After a failure, the pages start small again.
        let mut size = mem::take(&mut self.size);
        if !self.awaits_page(io) {
            let cursor = self.cursor.as_deref().unwrap_or(b"0");
            send(io, index, cursor, size.share(self.lanes), timeout)?;
        }

        self.is_sent = false;
        io.set_outstanding(false);
        let c = io.connection(OPERATION)?;
        c.read_each(Deadline::after(timeout), 1, |_, reply| reply.check())?;

        let bytes = c.last_reply().bytes();
        size.update(size.share(self.lanes), bytes.len());
        let (next, count, at) = parse_head(bytes).ok_or_else(invalid_page)?;
        let next = (next != b"0").then(|| next.to_vec());
        let is_sent = prefetch && next.is_some();
        if let Some(next) = next.as_deref().filter(|_| is_sent) {
            send(io, index, next, size.share(self.lanes), timeout)?;
        }

        let values = parse_values(io.connection(OPERATION)?.last_reply().bytes(), at, count)?;
        *self = Self {
            cursor: next,
            size,
            lanes: self.lanes,
            is_sent,
        };
        Ok(values)
    }
}

fn send(
    io: &mut LaneIo,
    index: &[u8],
    cursor: &[u8],
    count: usize,
    timeout: Duration,
) -> Result<()> {
    let count = count.to_string();
    let encode = |out: &mut Vec<u8>| {
        resp::encode_command(out, &[b"HSCAN", index, cursor, b"COUNT", count.as_bytes()]);
        1
    };
    io.connection(OPERATION)?
        .send_commands(Deadline::after(timeout), encode)?;
    io.set_outstanding(true);
    Ok(())
}

/// Returns the next cursor, the number of fields and their offset.
fn parse_head(reply: &[u8]) -> Option<(&[u8], usize, usize)> {
    let mut c = Cursor::new(reply, 0);
    c.head().ok().filter(|head| *head == Head::Array(2))?;
    let cursor = c.text().ok()??.of(reply);
    let count = c.head().ok()?.following_values() / 2;
    Some((cursor, count, c.at()))
}

fn parse_values(reply: &[u8], at: usize, count: usize) -> Result<Vec<Value<'_>>> {
    let mut c = Cursor::new(reply, at);
    let mut text = || Some(c.text().ok()??.of(reply));

    let mut values = Vec::with_capacity(count);
    for _ in 0..count {
        let (key, value) = text().zip(text()).ok_or_else(invalid_page)?;
        if !key.is_empty() {
            values.push((
                key,
                LatestEntry::parse(value).ok_or_else(corrupt_value_error)?,
            ));
        }
    }
    Ok(values)
}

fn invalid_page() -> Error {
    invalid_reply("something other than a page of a hash")
}

fn corrupt_value_error() -> Error {
    let message = "the hash has a value that is not a message; delete that field";
    Error::new(ErrorKind::Malformed, OPERATION, message)
}
