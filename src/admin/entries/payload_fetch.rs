//! The state of one external payload (`claim_check_above`) that is fetched in chunks.

use std::{fmt, time::Duration};

use crate::{
    error::Result,
    net::{
        Connection,
        commands::{self, Request},
    },
    wire::PayloadRef,
};

/// Bytes requested per round trip.
const CHUNK_BYTES: usize = 1 << 20;

/// The state of an externally stored message body (`claim_check_above`).
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum PayloadState {
    /// The payload was fetched.
    Fetched,
    /// The payload was not fetched, because of [`Admin::without_payloads`](crate::admin::Admin::without_payloads).
    /// Contains its size in bytes.
    NotFetched(usize),
    /// The payload expired (`claim_check_ttl`), was deleted or was overwritten. Contains its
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

    pub(super) fn key(&self) -> &[u8] {
        &self.key
    }

    /// Returns the size if the payload is unfetched, and otherwise 0.
    pub(super) fn unfetched_len(&self) -> usize {
        if self.is_unfetched() { self.len } else { 0 }
    }

    pub(super) fn is_unfetched(&self) -> bool {
        matches!(self.state(), PayloadState::NotFetched(_))
    }

    /// Returns the offset and length of the next chunk.
    fn next_chunk(&self) -> (usize, usize) {
        let from = self.fetched.as_ref().map_or(0, Vec::len);
        (from, (self.len - from).min(CHUNK_BYTES))
    }

    /// Builds a `GETRANGE`. The last chunk requests one extra byte to detect an oversized value.
    fn range(&self, from: usize, n: usize) -> Request<Vec<u8>> {
        let is_last = from + n == self.len;
        commands::getrange(&self.key, from, from + n - usize::from(!is_last))
    }

    /// Returns the bytes of the reply if it has the expected length.
    fn bytes_of(&self, reply: Result<Vec<u8>>, n: usize) -> Result<Option<Vec<u8>>> {
        match reply {
            Ok(bytes) if bytes.len() == n => Ok(Some(bytes)),
            Err(e) if e.server_code() != Some("WRONGTYPE") => Err(e.with_key(&self.key)),
            _ => Ok(None),
        }
    }
}

/// Fetches the payloads, about 1 MiB per round trip.
pub(super) fn fetch(
    connection: &mut Connection,
    mut left: Vec<&mut PayloadFetch>,
    timeout: Duration,
) -> Result<()> {
    while !left.is_empty() {
        let mut requests = Vec::new();
        let mut bytes = 0;
        for payload in &left {
            let (from, n) = payload.next_chunk();
            bytes += n;
            if bytes > CHUNK_BYTES && !requests.is_empty() {
                break;
            }
            requests.push(payload.range(from, n));
        }

        let replies = commands::run_each(connection, requests, timeout)?;
        for (payload, reply) in left.iter_mut().zip(replies) {
            let (_, expected_len) = payload.next_chunk();
            let chunk = payload.bytes_of(reply, expected_len)?;
            match (chunk, &mut payload.fetched) {
                (Some(chunk), Some(fetched)) => fetched.extend(chunk),
                _ => payload.fetched = None,
            }
        }
        left.retain(|payload| payload.is_unfetched());
    }

    Ok(())
}
