//! Parses the replies to the `XINFO GROUPS` and `XPENDING` that sample a consumer group.

use std::time::Duration;

use redis::{FromRedisValue, Value};

use crate::{base::clock, net::commands, topic::progress::GroupSample, wire::StreamId};

/// A summary of the first pending entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct PendingSample {
    /// The longest idle time.
    pub(crate) oldest_idle: Option<Duration>,
    /// The highest delivery count.
    pub(crate) max_deliveries: Option<u64>,
    /// The second oldest entry. The oldest may be in a long handler call, and this one waits for it.
    pub(crate) waiting: Option<StreamId>,
}

/// Finds a group in an `XINFO GROUPS` reply. Returns `None` if it is absent or the reply is
/// malformed.
pub(crate) fn parse_group(reply: &[u8], name: &[u8]) -> Option<GroupSample> {
    let groups = commands::parse_groups(decode(reply)?).ok()?;
    let group = groups.iter().find(|group| group.name == name)?;
    Some(group.into())
}

/// Summarizes an extended `XPENDING` reply. Returns the default if the reply is malformed.
pub(crate) fn parse_pending(reply: &[u8]) -> PendingSample {
    // ID, member, idle milliseconds and delivery count.
    let entries: Vec<(String, Value, i64, u64)> = decode(reply).unwrap_or_default();
    // An entry that `XNACK` released has no idle time. Its age reveals it if no member claims it.
    let age = |id| {
        clock::wall()
            .duration_since(StreamId::parse(id)?.checked_timestamp()?)
            .ok()
    };
    let idle = entries
        .iter()
        .map(|(id, _, ms, _)| match u64::try_from(*ms) {
            Ok(ms) => Duration::from_millis(ms),
            Err(_) => age(id.as_bytes()).unwrap_or_default(),
        });

    PendingSample {
        oldest_idle: idle.max(),
        max_deliveries: entries.iter().map(|(.., deliveries)| *deliveries).max(),
        waiting: entries
            .get(1)
            .and_then(|(id, ..)| StreamId::parse(id.as_bytes())),
    }
}

/// Decodes a complete reply.
pub(super) fn decode<T: FromRedisValue>(reply: &[u8]) -> Option<T> {
    redis::from_redis_value(redis::parse_redis_value(reply).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_group_by_name() {
        let facts = |name: &str, read: &str| {
            format!(
                "$4\r\nname\r\n${}\r\n{name}\r\n+consumers\r\n:2\r\n+pending\r\n:3\r\n\
             +last-delivered-id\r\n+7-1\r\n+entries-read\r\n{read}\r\n+lag\r\n$-1\r\n",
                name.len()
            )
        };
        let a = facts("other", ":1");
        let b = facts("mine", ":6");
        let reply = format!("*2\r\n*12\r\n{a}*12\r\n{b}");
        let group = parse_group(reply.as_bytes(), b"mine").unwrap();
        let want = GroupSample::new(StreamId::new(7, 1), 3, Some(6));
        assert_eq!(group, want);
        assert_eq!(parse_group(reply.as_bytes(), b"nobody"), None);

        let nil = format!("*1\r\n*12\r\n{}", facts("mine", "$-1"));
        let want = GroupSample::new(StreamId::new(7, 1), 3, None);
        assert_eq!(parse_group(nil.as_bytes(), b"mine"), Some(want));
        for invalid in [
            "*0\r\n",
            "-ERR no\r\n",
            ":1\r\n",
            "*1\r\n:1\r\n",
            "*1\r\n*2\r\n",
        ] {
            assert_eq!(parse_group(invalid.as_bytes(), b"mine"), None, "{invalid}");
        }
    }

    #[test]
    fn pending_summary_reports_maxima() {
        let reply =
            "*2\r\n*4\r\n$3\r\n1-0\r\n+a\r\n:1500\r\n:1\r\n*4\r\n+2-0\r\n+b\r\n:20\r\n:7\r\n";
        let want = PendingSample {
            oldest_idle: Some(Duration::from_millis(1500)),
            max_deliveries: Some(7),
            waiting: Some(StreamId::new(2, 0)),
        };
        assert_eq!(parse_pending(reply.as_bytes()), want);
        let released = parse_pending(b"*1\r\n*4\r\n$3\r\n1-1\r\n$0\r\n\r\n:-1\r\n:1\r\n");
        assert_eq!(released.oldest_idle, Some(Duration::ZERO));

        let id = StreamId::starting_at(clock::wall() - Duration::from_mins(5));
        let old = format!("*1\r\n*4\r\n+{id}\r\n+\r\n:-1\r\n:1\r\n");
        let age = parse_pending(old.as_bytes()).oldest_idle.unwrap();
        assert!((300..600).contains(&age.as_secs()), "{age:?}");

        for none in [
            "*0\r\n",
            "-ERR no\r\n",
            "*1\r\n*3\r\n:1\r\n:2\r\n:3\r\n",
            "*1\r\n",
        ] {
            assert_eq!(
                parse_pending(none.as_bytes()),
                PendingSample::default(),
                "{none}"
            );
        }
    }
}
