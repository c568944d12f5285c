//! Generic key commands and string commands.

use redis::{ToRedisArgs, Value};

use super::request::{Request, request};

/// Returns whether any of the keys exists.
pub(crate) fn exists(keys: impl ToRedisArgs) -> Request<bool> {
    request("EXISTS", keys).map(|count: u64| count > 0)
}

pub(crate) fn unlink(keys: impl ToRedisArgs) -> Request<u64> {
    request("UNLINK", keys)
}

/// Sets a key unless it exists, and returns its previous value.
pub(crate) fn set_nx_get(key: impl AsRef<[u8]>, value: &str, ttl_ms: u64) -> Request<Value> {
    request("SET", (key.as_ref(), value, "NX", "GET", "PX", ttl_ms))
}

pub(crate) fn getrange(key: impl AsRef<[u8]>, first: usize, last: usize) -> Request<Vec<u8>> {
    request("GETRANGE", (key.as_ref(), first, last))
}

pub(crate) fn memory_usage(key: impl AsRef<[u8]>) -> Request<u64> {
    request("MEMORY", ("USAGE", key.as_ref()))
}

/// Unlike [`memory_usage`], visits every node of a stream. Sampling is far off if message sizes vary.
pub(crate) fn exact_memory_usage(key: impl AsRef<[u8]>) -> Request<u64> {
    request("MEMORY", ("USAGE", key.as_ref(), "SAMPLES", 0)).map(Option::unwrap_or_default)
}

/// `TYPE`. The reply is `none` for a missing key.
pub(crate) fn key_type(key: impl ToRedisArgs) -> Request<String> {
    request("TYPE", key)
}
