//! Sorted set commands.

use redis::ToRedisArgs;

use super::request::{Request, request};

/// Adds `(score, member)` pairs and returns the number of new members.
pub(crate) fn zadd(key: impl AsRef<[u8]>, pairs: impl ToRedisArgs) -> Request<u64> {
    request("ZADD", (key.as_ref(), pairs))
}

pub(crate) fn zrem(key: impl AsRef<[u8]>, members: impl ToRedisArgs) -> Request<()> {
    request("ZREM", (key.as_ref(), members))
}

pub(crate) fn zcard(key: impl AsRef<[u8]>) -> Request<u64> {
    request("ZCARD", key.as_ref())
}

pub(crate) fn zscore(key: impl AsRef<[u8]>, member: impl ToRedisArgs) -> Request<Option<f64>> {
    request("ZSCORE", (key.as_ref(), member))
}

/// Returns the members up to rank `last`; -1 selects all.
pub(crate) fn zrange_with_scores(key: impl AsRef<[u8]>, last: i64) -> Request<Vec<(Vec<u8>, f64)>> {
    request("ZRANGE", (key.as_ref(), 0, last, "WITHSCORES"))
}

pub(crate) fn zrange_by_lex(key: &str, after: Option<&str>, limit: usize) -> Request<Vec<Vec<u8>>> {
    let start = after.map_or("-".into(), |member| format!("({member}"));
    request("ZRANGE", (key, start, "+", "BYLEX", "LIMIT", 0, limit))
}

pub(crate) fn zrangebyscore(key: impl AsRef<[u8]>, max: u64) -> Request<Vec<Vec<u8>>> {
    request("ZRANGEBYSCORE", (key.as_ref(), "-inf", max))
}
