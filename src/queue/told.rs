//! Parsers for `XINFO GROUPS` and `XINFO CONSUMERS`. They accept unknown fields and any field
//! order.
//!
//! An incomplete group is an error, because trimming must not overlook a group.

use std::time::Duration;

use redis::Value;

use crate::{
    Result, StreamId,
    error::{Error, ErrorKind},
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
    /// `entries-read`, if the server knows it.
    pub(crate) read: Option<u64>,
}

/// A member of a group, in one stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberInfo {
    pub(crate) name: String,
    pub(crate) pending: u64,
    /// The time since the member's last read or claim attempt.
    pub(crate) idle: Duration,
}

/// Parses an `XINFO GROUPS` reply.
pub(crate) fn groups_in(answer: Value) -> Result<Vec<GroupInfo>> {
    all_in(answer, "group", |facts| {
        Some(GroupInfo {
            name: facts.text("name")?.to_vec(),
            members: facts.number("consumers").unwrap_or(0),
            delivered: StreamId::parse(facts.text("last-delivered-id")?)?,
            pending: facts.number("pending")?,
            read: facts.number("entries-read"),
        })
    })
}

/// Parses an `XINFO CONSUMERS` reply.
pub(crate) fn members_in(answer: Value) -> Result<Vec<MemberInfo>> {
    all_in(answer, "group member", |facts| {
        Some(MemberInfo {
            name: String::from_utf8_lossy(facts.text("name")?).into_owned(),
            pending: facts.number("pending")?,
            idle: Duration::from_millis(facts.number("idle")?),
        })
    })
}

fn all_in<T>(answer: Value, what: &str, read: impl Fn(&Facts) -> Option<T>) -> Result<Vec<T>> {
    let items = match answer {
        Value::Array(items) | Value::Set(items) => items,
        _ => Vec::new(),
    };
    let each = items.into_iter().map(|item| {
        read(&Facts::of(item)).ok_or_else(|| {
            let what = format!("the reply lacks required fields of a {what}");
            Error::new(ErrorKind::Protocol, "XINFO", what)
        })
    });
    each.collect()
}

struct Facts(Vec<(Value, Value)>);

impl Facts {
    fn of(item: Value) -> Self {
        Self(match item {
            Value::Map(pairs) => pairs,
            Value::Array(all) => {
                let mut all = all.into_iter();
                std::iter::from_fn(|| Some((all.next()?, all.next()?))).collect()
            }
            _ => Vec::new(),
        })
    }

    fn get(&self, name: &str) -> Option<&Value> {
        let mut pairs = self.0.iter();
        let found = pairs.find(|(key, _)| text(key) == Some(name.as_bytes()));
        found.map(|(_, value)| value)
    }

    fn text(&self, name: &str) -> Option<&[u8]> {
        text(self.get(name)?)
    }

    fn number(&self, name: &str) -> Option<u64> {
        match self.get(name)? {
            Value::Int(n) => u64::try_from(*n).ok(),
            other => str::from_utf8(text(other)?).ok()?.parse().ok(),
        }
    }
}

fn text(value: &Value) -> Option<&[u8]> {
    match value {
        Value::BulkString(text) => Some(text),
        Value::SimpleString(text) | Value::VerbatimString { text, .. } => Some(text.as_bytes()),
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
    fn unheard_of() -> Vec<(Value, Value)> {
        vec![
            (bulk("lag"), Value::Nil),
            (bulk("new"), Value::Array(vec![Value::Int(1), Value::Nil])),
            (Value::Int(7), Value::Double(0.5)),
            (Value::BulkString(vec![0xff]), Value::Boolean(true)),
            (simple("more"), Value::Map(vec![(bulk("name"), bulk("x"))])),
        ]
    }

    /// Returns every rotation of the fields, in RESP2 and RESP3 form.
    fn shuffled(facts: &[(Value, Value)]) -> Vec<Value> {
        let mut all = Vec::new();
        for turn in 0..facts.len() {
            let mut facts = facts.to_vec();
            facts.rotate_left(turn);
            let flat = facts.iter().flat_map(|(k, v)| [k.clone(), v.clone()]);
            all.push(Value::Array(flat.collect()));
            all.push(Value::Map(facts));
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
        };
        // The Redis 6.2 encoding, and one that other servers may use.
        for (as_text, pending) in [
            (bulk as fn(&str) -> Value, Value::Int(3)),
            (simple, bulk("3")),
        ] {
            let mut facts = vec![
                (as_text("name"), as_text("billing")),
                (as_text("consumers"), Value::Int(2)),
                (as_text("pending"), pending),
                (as_text("last-delivered-id"), as_text("5-1")),
            ];
            for more in [Vec::new(), unheard_of()] {
                facts.extend(more);
                let answer = Value::Array(shuffled(&facts));
                let groups = groups_in(answer).unwrap();
                assert!(groups.iter().all(|g| *g == want), "{groups:?}");
                assert_eq!(groups.len(), 2 * facts.len());
            }
            facts.push((bulk("entries-read"), Value::Int(9)));
            let groups = groups_in(Value::Array(vec![Value::Map(facts)])).unwrap();
            assert_eq!(groups[0].read, Some(9));
        }
        assert_eq!(groups_in(Value::Nil).unwrap(), []);
    }

    #[test]
    fn parses_members_with_unknown_fields() {
        let mut facts = unheard_of();
        facts.extend([
            (bulk("idle"), Value::Int(1500)),
            (bulk("name"), bulk("m")),
            (bulk("pending"), Value::Int(0)),
        ]);
        let members = members_in(Value::Array(shuffled(&facts))).unwrap();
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
        for odd in [half, Value::Int(7), Value::Nil] {
            let e = groups_in(Value::Array(vec![odd])).unwrap_err();
            assert_eq!(e.kind(), ErrorKind::Protocol, "{e}");
        }
    }
}
