//! Fetches external payloads (`ClaimCheck`) in chunks, to avoid blocking the server.

use std::{fmt, time::Duration};

use redis::{Cmd, Value};

use super::{Admin, AdminContext, DEFAULT_TIMEOUT, stored::StoredEntry};
use crate::{
    error::{Error, Result, ServerErrorKind},
    net::Connection,
    runtime::Deadline,
    wire::PayloadRef,
};

/// A page ends early once it reaches this size.
pub(super) const MAX_PAGE_BYTES: usize = 16 << 20;
/// Pages omit payloads larger than this.
const MAX_PAGED_PAYLOAD: usize = 1 << 20;
/// Bytes requested per round trip.
const CHUNK_BYTES: usize = 1 << 20;

/// The state of an externally stored message body (`ClaimCheck`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PayloadState {
    /// The payload was fetched.
    Fetched,
    /// The payload was not fetched. Contains its size in bytes.
    ///
    /// Either it exceeds 1 MiB and must be read with [`Admin::entry`], or
    /// [`Admin::without_payloads`] was used. In the second case its existence was not checked.
    NotFetched(usize),
    /// The payload expired (`PayloadTtlSeconds`), was deleted or was overwritten. Contains its
    /// original size in bytes.
    Missing(usize),
}

impl fmt::Display for PayloadState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fetched => f.write_str("stored externally"),
            Self::NotFetched(n) => write!(f, "{n} bytes, stored externally, not fetched"),
            Self::Missing(n) => {
                write!(
                    f,
                    "missing: {n} bytes, stored externally, expired or deleted"
                )
            }
        }
    }
}

/// An external payload, possibly only partly fetched.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PayloadFetch {
    key: Vec<u8>,
    /// The expected size in bytes. Never zero.
    len: usize,
    /// The bytes fetched so far. `None` if the key is missing or has the wrong type or length.
    fetched: Option<Vec<u8>>,
}

impl PayloadFetch {
    /// `prefix` is the key prefix of the topic's payloads.
    pub(super) fn new(prefix: &str, reference: PayloadRef) -> Self {
        Self {
            key: [prefix.as_bytes(), reference.id()].concat(),
            len: reference.len(),
            fetched: Some(Vec::new()),
        }
    }

    pub(super) fn state(&self) -> PayloadState {
        match &self.fetched {
            None => PayloadState::Missing(self.len),
            Some(bytes) if bytes.len() == self.len => PayloadState::Fetched,
            Some(_) => PayloadState::NotFetched(self.len),
        }
    }

    pub(super) fn body(&self) -> Option<&[u8]> {
        let fetched = self.fetched.as_deref();
        fetched.filter(|_| self.state() == PayloadState::Fetched)
    }

    fn is_unfetched(&self) -> bool {
        matches!(self.state(), PayloadState::NotFetched(_))
    }

    /// Returns the offset and length of the next chunk.
    fn next_chunk(&self) -> (usize, usize) {
        let from = self.fetched.as_ref().map_or(0, Vec::len);
        (from, (self.len - from).min(CHUNK_BYTES))
    }

    fn next_command(&self) -> Cmd {
        let (from, n) = self.next_chunk();
        self.range(from, n)
    }

    /// Builds a `GETRANGE`. The last chunk requests one extra byte to detect an oversized value.
    fn range(&self, from: usize, n: usize) -> Cmd {
        let is_last = from + n == self.len;
        let mut cmd = redis::cmd("GETRANGE");
        let last = from + n - usize::from(!is_last);
        cmd.arg(&self.key).arg(from).arg(last);
        cmd
    }

    fn append_reply(&mut self, reply: Result<Value>) -> Result<()> {
        let (_, n) = self.next_chunk();
        let next_chunk = self.bytes_of(reply, n)?;
        match (next_chunk, &mut self.fetched) {
            (Some(next_chunk), Some(fetched)) => fetched.extend_from_slice(&next_chunk),
            _ => self.fetched = None,
        }
        Ok(())
    }

    /// Returns the bytes of the reply if it has the expected length.
    fn bytes_of(&self, reply: Result<Value>, n: usize) -> Result<Option<Vec<u8>>> {
        match reply {
            Ok(Value::BulkString(bytes)) if bytes.len() == n => Ok(Some(bytes)),
            Err(e) if e.server_code() != Some("WRONGTYPE") => {
                Err(with_acl_hint(e).with_key(&self.key))
            }
            _ => Ok(None),
        }
    }
}

#[cold]
fn with_acl_hint(e: Error) -> Error {
    if e.server_error_kind() != Some(ServerErrorKind::NoPermission) {
        return e;
    }
    let message = format!(
        "{}; reading external payloads requires ACL SETUSER <user> +getrange",
        e.message()
    );
    e.with_message(message)
}

/// Fetches the payloads, about 1 MiB per round trip.
fn fetch(c: &mut Connection, mut left: Vec<&mut PayloadFetch>, timeout: Duration) -> Result<()> {
    while !left.is_empty() {
        let (mut cmds, mut bytes) = (Vec::new(), 0);
        for payload in &left {
            bytes += payload.next_chunk().1;
            if bytes > CHUNK_BYTES && !cmds.is_empty() {
                break;
            }
            cmds.push(payload.next_command());
        }
        let replies = c.pipeline(&cmds, timeout)?;
        for (payload, reply) in left.iter_mut().zip(replies) {
            payload.append_reply(reply)?;
        }
        left.retain(|payload| payload.is_unfetched());
    }
    Ok(())
}

/// Checks that each payload exists by reading its last byte.
fn check_exist(
    c: &mut Connection,
    payloads: Vec<&mut PayloadFetch>,
    timeout: Duration,
) -> Result<()> {
    let cmds: Vec<_> = payloads.iter().map(|p| p.range(p.len - 1, 1)).collect();
    for (payload, reply) in payloads.into_iter().zip(c.pipeline(&cmds, timeout)?) {
        if payload.bytes_of(reply, 1)?.is_none() {
            payload.fetched = None;
        }
    }
    Ok(())
}

/// Returns how many leading entries fit in a page, optionally counting unfetched payloads.
pub(super) fn page_len(entries: &[StoredEntry], with_payloads: bool) -> usize {
    let mut bytes = 0;
    let fits = |entry: &&StoredEntry| {
        let has_room = bytes < MAX_PAGE_BYTES;
        let payload = entry
            .payload
            .as_ref()
            .filter(|p| with_payloads && is_small(p));
        bytes += entry.size() + payload.map_or(0, |payload| payload.len);
        has_room
    };
    entries.iter().take_while(fits).count()
}

/// Returns whether the payload is unfetched and small enough to include in a page.
fn is_small(payload: &PayloadFetch) -> bool {
    payload.is_unfetched() && payload.len <= MAX_PAGED_PAYLOAD
}

/// Fetches the payloads of the leading entries that fit in a page, and returns the number of those
/// entries. Large payloads are only checked for existence.
pub(super) fn fetch_page(
    c: &mut Connection,
    entries: &mut [StoredEntry],
    timeout: Duration,
) -> Result<usize> {
    let n = page_len(entries, true);
    let page = entries[..n].iter_mut();
    let payloads = page.filter_map(|entry| entry.payload.as_mut());
    let (small, large) = payloads
        .filter(|p| p.is_unfetched())
        .partition(|p| is_small(p));
    fetch(c, small, timeout)?;
    check_exist(c, large, timeout)?;
    Ok(n)
}

impl AdminContext {
    /// Fetches the external payload of an entry, regardless of its size.
    pub(super) fn fetch_full_payload(&self, entry: &mut StoredEntry) -> Result<()> {
        match entry
            .payload
            .as_mut()
            .filter(|payload| payload.is_unfetched())
        {
            None => Ok(()),
            Some(payload) => {
                let mut c = self.connect_for_key(&payload.key, Deadline::after(DEFAULT_TIMEOUT))?;
                fetch(&mut c, vec![payload], DEFAULT_TIMEOUT)
            }
        }
    }
}

impl Admin {
    /// Returns an `Admin` that reads entries without their external payloads (`ClaimCheck`).
    ///
    /// Use it to filter many entries and then [fetch](Self::fetch_payloads) only the payloads you
    /// need.
    ///
    /// ```no_run
    /// use streamlane::Streams;
    ///
    /// # fn main() -> Result<(), streamlane::Error> {
    /// # let streams = Streams::connect("redis://127.0.0.1:6379")?;
    /// let admin = streams.admin().without_payloads();
    /// let mut entries = admin.recent("orders", 1000)?;
    /// entries.retain(|entry| entry.key() == Some(b"customer-7"));
    /// while !entries.is_empty() {
    ///     let page = admin.fetch_payloads(&mut entries)?;
    ///     for entry in entries.drain(..page) {
    ///         println!("{entry}");
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn without_payloads(&self) -> Self {
        self.with(|shared| shared.fetch_payloads = false)
    }

    /// Fetches the [unfetched](PayloadState::NotFetched) payloads of the leading entries, up to 16 MiB in
    /// total.
    ///
    /// All entries must belong to one topic. Returns the number of entries covered, which is at
    /// least 1 for a non-empty slice. Payloads over 1 MiB are skipped; read them with
    /// [`entry`](Self::entry). Blocks for one round trip per MiB, each at most 30 s.
    ///
    /// # Errors
    ///
    /// Fails if Redis is unreachable or returns an error.
    pub fn fetch_payloads(&self, entries: &mut [StoredEntry]) -> Result<usize> {
        let mut payloads = entries.iter().filter_map(|entry| entry.payload.as_ref());
        let Some(first) = payloads.find(|p| p.is_unfetched()) else {
            return Ok(entries.len());
        };
        let key = first.key.clone();
        let mut fetch = || {
            let deadline = Deadline::after(DEFAULT_TIMEOUT);
            let mut c = self.shared.connect_for_key(&key, deadline)?;
            fetch_page(&mut c, entries, DEFAULT_TIMEOUT)
        };
        fetch().map_err(|e| e.with_operation("fetch external payloads"))
    }
}
