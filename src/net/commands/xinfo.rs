//! `XINFO GROUPS` and `XINFO CONSUMERS`. The parsers accept unknown fields and any field
//! order.
//!
//! An incomplete group is an error, because trimming must not overlook a group.

use std::time::Duration;

use redis::Value;

use super::request::{Request, request};
use crate::{
    error::{Error, ErrorKind, Result},
    wire::StreamId,
};

/// A consumer group of a stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct GroupInfo {
    pub(crate) name: Vec<u8>,
    pub(crate) members: u64,
    /// `last-delivered-id`.
    pub(crate) delivered: StreamId,
    /// The number of delivered but unacknowledged entries.
    pub(crate) pending: u64,
    /// `entries-read`, if the server knows it. It can be wrong, so only `topic::progress` uses it.
    pub(crate) read: Option<u64>,
    /// `lag`, if the server knows it. It is too high after unread entries were trimmed.
    pub(crate) lag: Option<u64>,
}

impl GroupInfo {
    pub(crate) fn display_name(&self) -> String {
        String::from_utf8_lossy(&self.name).into()
    }
}

/// A member of a group, in one stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberInfo {
    pub(crate) name: String,
    pub(crate) pending: u64,
    /// The time since the member's last read or claim attempt.
    pub(crate) idle: Duration,
}

/// Lists the groups of a stream. A missing stream has none.
pub(crate) fn xinfo_groups(key: impl AsRef<[u8]>) -> Request<Vec<GroupInfo>> {
    request("XINFO", ("GROUPS", key.as_ref()))
        .try_map(|reply| parse_groups(reply).map_err(|e| e.message().into()))
        .allow_missing()
}

/// Lists the members of a group. A missing group has none.
pub(crate) fn xinfo_consumers(key: impl AsRef<[u8]>, group: &str) -> Request<Vec<MemberInfo>> {
    request("XINFO", ("CONSUMERS", key.as_ref(), group))
        .try_map(|reply| parse_members(reply).map_err(|e| e.message().into()))
        .allow_missing()
}

/// Parses an `XINFO GROUPS` reply.
pub(crate) fn parse_groups(reply: Value) -> Result<Vec<GroupInfo>> {
    parse_list(reply, "group", |fields| {
        Some(GroupInfo {
            name: fields.text("name")?.to_vec(),
            members: fields.number("consumers").unwrap_or(0),
            delivered: StreamId::parse(fields.text("last-delivered-id")?)?,
            pending: fields.number("pending")?,
            read: fields.number("entries-read"),
            lag: fields.number("lag"),
        })
    })
}

/// Parses an `XINFO CONSUMERS` reply.
fn parse_members(reply: Value) -> Result<Vec<MemberInfo>> {
    parse_list(reply, "group member", |fields| {
        Some(MemberInfo {
            name: String::from_utf8_lossy(fields.text("name")?).into_owned(),
            pending: fields.number("pending")?,
            idle: Duration::from_millis(fields.number("idle")?),
        })
    })
}

fn parse_list<T>(
    reply: Value,
    description: &str,
    read: impl Fn(&InfoFields) -> Option<T>,
) -> Result<Vec<T>> {
    let items = reply.into_sequence().unwrap_or_default();
    items
        .into_iter()
        .map(|item| {
            read(&InfoFields::new(item)).ok_or_else(|| {
                let description = format!("the reply lacks required fields of a {description}");
                Error::new(ErrorKind::Protocol, "XINFO", description)
            })
        })
        .collect()
}

struct InfoFields(Vec<(Value, Value)>);

impl InfoFields {
    fn new(item: Value) -> Self {
        Self(item.into_map_iter().into_iter().flatten().collect())
    }

    fn get(&self, name: &str) -> Option<&Value> {
        let (_, value) = self
            .0
            .iter()
            .find(|(key, _)| text(key) == Some(name.as_bytes()))?;
        Some(value)
    }

    fn text(&self, name: &str) -> Option<&[u8]> {
        text(self.get(name)?)
    }

    fn number(&self, name: &str) -> Option<u64> {
        redis::from_redis_value_ref(self.get(name)?).ok()
    }
}

fn text(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(text) => Some(text),
        Value::SimpleString(text) => Some(text.as_bytes()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bulk(text: &str) -> Value {
        Value::BulkString(text.as_bytes().to_vec())
    }

    fn simple(text: &str) -> Value {
        Value::SimpleString(text.into())
    }

    /// Returns unknown fields, some with non-string names.
    fn unknown_fields() -> Vec<(Value, Value)> {
        vec![
            (bulk("lag"), Value::Nil),
            (bulk("new"), Value::Array(vec![Value::Int(1), Value::Nil])),
            (Value::Int(7), bulk("0.5")),
            (Value::BulkString(vec![0xff]), Value::Int(1)),
            (simple("more"), Value::Array(vec![bulk("name"), bulk("x")])),
        ]
    }

    /// Returns every rotation of the fields.
    fn shuffled(fields: &[(Value, Value)]) -> Vec<Value> {
        let mut all = Vec::new();
        for turn in 0..fields.len() {
            let mut fields = fields.to_vec();
            fields.rotate_left(turn);
            let flat = fields.iter().flat_map(|(k, v)| [k.clone(), v.clone()]);
            all.push(Value::Array(flat.collect()));
        }
        all
    }

    #[test]
    fn parses_groups_with_unknown_fields() {
        let want = GroupInfo {
            name: b"billing".to_vec(),
            members: 2,
            delivered: StreamId::new(5, 1),
            pending: 3,
            read: None,
            lag: None,
        };

        // The Redis 6.2 encoding, and one that other servers may use.
        for (as_text, pending) in [
            (bulk as fn(&str) -> Value, Value::Int(3)),
            (simple, bulk("3")),
        ] {
            let mut fields = vec![
                (as_text("name"), as_text("billing")),
                (as_text("consumers"), Value::Int(2)),
                (as_text("pending"), pending),
                (as_text("last-delivered-id"), as_text("5-1")),
            ];
            for more in [Vec::new(), unknown_fields()] {
                fields.extend(more);
                let reply = Value::Array(shuffled(&fields));
                let groups = parse_groups(reply).unwrap();
                assert!(groups.iter().all(|g| *g == want), "{groups:?}");
                assert_eq!(groups.len(), fields.len());
            }

            fields.push((bulk("entries-read"), Value::Int(9)));
            let groups = parse_groups(Value::Array(shuffled(&fields))).unwrap();
            assert_eq!(groups[0].read, Some(9));
        }
        assert_eq!(parse_groups(Value::Nil).unwrap(), []);
    }

    #[test]
    fn parses_members_with_unknown_fields() {
        let mut fields = unknown_fields();
        fields.extend([
            (bulk("idle"), Value::Int(1500)),
            (bulk("name"), bulk("m")),
            (bulk("pending"), Value::Int(0)),
        ]);

        let members = parse_members(Value::Array(shuffled(&fields))).unwrap();
        let want = MemberInfo {
            name: "m".into(),
            pending: 0,
            idle: Duration::from_millis(1500),
        };
        assert!(members.iter().all(|m| *m == want), "{members:?}");
    }

    /// Ignoring the group would let trimming delete its unread entries.
    #[test]
    fn incomplete_group_is_an_error() {
        let half = Value::Array(vec![bulk("name"), bulk("half")]);
        for invalid in [half, Value::Int(7), Value::Nil] {
            let e = parse_groups(Value::Array(vec![invalid])).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
        }
    }
}
