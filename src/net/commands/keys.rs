//! Generic key commands and string commands.

use std::time::Duration;

use redis::{ToRedisArgs, Value};

use super::{
    request::{Request, request},
    work::Work,
};

/// Returns whether any of the keys exists.
pub(crate) fn exists(keys: impl ToRedisArgs) -> Request<bool> {
    request("EXISTS", keys).map(|count: u64| count > 0)
}

pub(crate) fn unlink(keys: impl ToRedisArgs) -> Request<u64> {
    request("UNLINK", keys)
}

/// Returns when a key expires, in Unix milliseconds: -1 if it is permanent, and -2 if it is missing.
pub(crate) fn pexpiretime(key: impl AsRef<[u8]>) -> Request<i64> {
    request("PEXPIRETIME", key.as_ref())
}

/// Returns the time until a key expires, or `None` if it is permanent or missing.
pub(crate) fn pttl(key: impl AsRef<[u8]>) -> Request<Option<Duration>> {
    request("PTTL", key.as_ref()).map(|ms: i64| ms.try_into().ok().map(Duration::from_millis))
}

/// When the key of a `SET` expires.
#[derive(Clone, Copy)]
pub(crate) enum Expiry {
    Never,
    Keep,
    AfterMs(u64),
    /// A Unix time.
    AtMs(u64),
}

/// Returns whether the key was set. An existing key is set only with `may_replace`.
pub(crate) fn set(key: &[u8], value: &[u8], expiry: Expiry, may_replace: bool) -> Request<bool> {
    let set = request("SET", (key, value, (!may_replace).then_some("NX")));
    match expiry {
        Expiry::Never => set,
        Expiry::Keep => set.arg("KEEPTTL"),
        Expiry::AfterMs(ms) => set.arg(("PX", ms)),
        Expiry::AtMs(ms) => set.arg(("PXAT", ms)),
    }
}

/// Sends a `SET` that creates no key. An existing one becomes empty, and expires within a second.
pub(crate) fn try_set(key: &[u8]) -> Request<()> {
    request("SET", (key, "", "XX", "PX", 1000))
}

/// Sets a key unless it exists, and returns its previous value.
pub(crate) fn set_nx_get(key: impl AsRef<[u8]>, value: &str, ttl_ms: u64) -> Request<Value> {
    request("SET", (key.as_ref(), value, "NX", "GET", "PX", ttl_ms))
}

pub(crate) fn get(key: impl AsRef<[u8]>) -> Request<Option<Vec<u8>>> {
    request("GET", key.as_ref())
}

pub(crate) fn strlen(key: impl AsRef<[u8]>) -> Request<usize> {
    request("STRLEN", key.as_ref())
}

pub(crate) fn getrange(key: impl AsRef<[u8]>, first: usize, last: usize) -> Request<Vec<u8>> {
    request("GETRANGE", (key.as_ref(), first, last))
}

pub(crate) fn memory_usage(key: impl AsRef<[u8]>) -> Request<u64> {
    request("MEMORY", ("USAGE", key.as_ref()))
}

/// Like [`memory_usage`], with more samples, because sizes vary. Returns 0 for a missing key.
pub(crate) fn sampled_memory_usage(key: impl AsRef<[u8]>) -> Request<u64> {
    request("MEMORY", ("USAGE", key.as_ref(), "SAMPLES", 200))
        .map(Option::unwrap_or_default)
        .with_work(Work::SCRIPT)
}

/// `TYPE`. The reply is `none` for a missing key.
pub(crate) fn key_type(key: impl ToRedisArgs) -> Request<String> {
    request("TYPE", key)
}

/// Returns `None` for each key that is not a string.
pub(crate) fn mget(keys: &[&[u8]]) -> Request<Vec<Option<Vec<u8>>>> {
    let count = keys.len();
    request("MGET", keys).try_map(move |values: Vec<_>| match values.len() {
        n if n == count => Ok(values),
        n => Err(format!("{n} values for {count} keys")),
    })
}
