//! Hash commands.

use redis::{FromRedisValue, ToRedisArgs};

use super::request::{Request, request};

pub(crate) fn hget<T: FromRedisValue>(
    key: impl AsRef<[u8]>,
    field: impl ToRedisArgs,
) -> Request<Option<T>> {
    request("HGET", (key.as_ref(), field))
}

/// Returns exactly one value per field.
pub(crate) fn hmget(
    key: impl AsRef<[u8]>,
    fields: impl IntoIterator<Item: ToRedisArgs>,
) -> Request<Vec<Option<Vec<u8>>>> {
    let fields = Vec::from_iter(fields);
    let n = fields.len();
    request("HMGET", (key.as_ref(), fields)).try_map(move |values: Vec<_>| match values.len() {
        len if len == n => Ok(values),
        len => Err(format!("{len} values for {n} fields")),
    })
}

pub(crate) fn hgetall<T: FromRedisValue>(key: impl AsRef<[u8]>) -> Request<T> {
    request("HGETALL", key.as_ref())
}

/// The names and values of fields.
pub(crate) type Fields = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns the next cursor, and about `count` fields.
pub(crate) fn hscan(key: &str, cursor: u64, count: usize) -> Request<(u64, Fields)> {
    request("HSCAN", (key, cursor, "COUNT", count))
}

pub(crate) fn hkeys(key: impl AsRef<[u8]>) -> Request<Vec<Vec<u8>>> {
    request("HKEYS", key.as_ref())
}

pub(crate) fn hlen(key: impl AsRef<[u8]>) -> Request<u64> {
    request("HLEN", key.as_ref())
}

/// `pairs` is a `(field, value)` tuple or a list of them.
pub(crate) fn hset(key: impl AsRef<[u8]>, pairs: impl ToRedisArgs) -> Request<()> {
    request("HSET", (key.as_ref(), pairs))
}

pub(crate) fn hsetnx(key: impl AsRef<[u8]>, pair: impl ToRedisArgs) -> Request<()> {
    request("HSETNX", (key.as_ref(), pair))
}

pub(crate) fn hdel(key: impl AsRef<[u8]>, fields: impl ToRedisArgs) -> Request<()> {
    request("HDEL", (key.as_ref(), fields))
}

/// Returns the TTL of a field in milliseconds, or 0 if it has none.
pub(crate) fn hpttl(key: impl AsRef<[u8]>, field: impl ToRedisArgs) -> Request<u64> {
    request("HPTTL", (key.as_ref(), "FIELDS", 1, field))
        .map(|(ms,): (i64,)| u64::try_from(ms).unwrap_or(0))
}
