//! Sorted set commands.

use redis::ToRedisArgs;

use super::{
    Work,
    request::{Request, request},
};

/// Members with their scores.
type Scored = Vec<(Vec<u8>, f64)>;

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

pub(crate) fn zmscore(key: &str, members: &[&str]) -> Request<Vec<Option<f64>>> {
    request("ZMSCORE", (key, members))
}

/// Lowers the score of a member. Does nothing if it is missing or has a lower score.
pub(crate) fn zadd_lower(key: impl AsRef<[u8]>, score: u64, member: &str) -> Request<()> {
    request("ZADD", (key.as_ref(), "XX", "LT", score, member))
}

/// Returns the members and scores in an inclusive range. Negative ranks count from the end.
pub(crate) fn zrange_by_rank(key: impl AsRef<[u8]>, first: i64, last: i64) -> Request<Scored> {
    request("ZRANGE", (key.as_ref(), first, last, "WITHSCORES"))
}

/// Returns the next cursor, which is 0 at the end, and some members. A scan can return a member more than once.
pub(crate) fn zscan(key: &str, cursor: u64) -> Request<(u64, Scored)> {
    request("ZSCAN", (key, cursor, "COUNT", Work::KEY.per_round_trip()))
}

pub(crate) fn zrange_by_lex(key: &str, after: Option<&str>, limit: usize) -> Request<Vec<Vec<u8>>> {
    let start = after.map_or("-".into(), |member| format!("({member}"));
    request("ZRANGE", (key, start, "+", "BYLEX", "LIMIT", 0, limit))
}
