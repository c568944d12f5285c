//! Parses the reply of the lease renewal script.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use super::{rebalance::RenewalView, stamps::Stamp};
use crate::{
    net::scripts::scripts,
    topic::OwnerEntries,
    wire::{LeaseHolder, PROCESS},
};

scripts! {
    RENEW_LEASES = "renew", "allow-oom", ["clock", "deadline", "map"]
        + ["prelude/expiry", "prelude/fleet", "prelude/plan", "prelude/wakeup"];
}

/// The result of a renewal.
#[derive(Debug)]
pub(super) enum Renewal {
    Renewed(Box<RenewalView>),
    /// A newer process has taken over this instance ID.
    Superseded(LeaseHolder),
    /// Another member has removed this one, because it was silent.
    Removed,
}

/// Parses the reply of `renew.lua`.
pub(super) fn parse_renewal(reply: Value) -> Option<Renewal> {
    if let [Value::BulkString(tag), Value::BulkString(successor)] = reply.as_sequence()? {
        return (tag == b"superseded").then(|| Renewal::Superseded(LeaseHolder::read(successor)));
    }

    if let [Value::BulkString(tag)] = reply.as_sequence()? {
        return (tag == b"removed").then_some(Renewal::Removed);
    }

    let (held, surplus, restored, summary, fields): (String, String, String, String, Value) =
        redis::from_redis_value(reply).ok()?;
    let fields: Vec<(Vec<u8>, Vec<u8>)> = redis::from_redis_value(fields).ok()?;
    let processes = fields
        .iter()
        .filter(|(name, _)| name.starts_with(PROCESS.as_bytes()))
        .map(|(name, token)| {
            (
                String::from_utf8_lossy(name).into(),
                LeaseHolder::read(token),
            )
        })
        .collect();
    let stamps = fields
        .iter()
        .filter_map(|(name, value)| Stamp::parse(name, value))
        .collect();
    let OwnerEntries { owners, members } = OwnerEntries::parse(fields);
    let mut summary = summary.split_ascii_whitespace();
    let next_expiry_ms: f64 = summary.next()?.parse().ok()?;

    Some(Renewal::Renewed(Box::new(RenewalView {
        held: parse_partitions(&held)?,
        surplus: parse_partitions(&surplus)?,
        members,
        owners,
        processes,
        stamps,
        restored: parse_partitions(restored.trim_start_matches('p'))?,
        presence_gone: restored.starts_with('p'),
        // Also None if the expiry is too large to represent.
        next_expiry: Duration::try_from_secs_f64(next_expiry_ms / 1000.0).ok(),
        length: summary.next()?.parse().ok()?,
        now_ms: summary.next()?.parse().ok()?,
        checksum: summary.next()?.parse().ok()?,
        lists_all: summary.next()? == "all",
        removed: summary.map(String::from).collect(),
    })))
}

fn parse_partitions(text: &str) -> Option<BTreeSet<u32>> {
    text.split_ascii_whitespace()
        .map(|n| n.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn out_of_range_expiry_is_ignored() {
        let text = |text: &str| Value::BulkString(text.into());
        let ends = [
            ("-1", None),
            ("0", Some(Duration::ZERO)),
            ("2300", Some(Duration::from_millis(2300))),
            ("inf", None),
            (&*format!("1{:0300}", 0), None),
        ];
        for (end, next_expiry) in ends {
            let summary = format!("{end} 7 1796031745267 0 all");
            let parts = ["0 2", "2", "p", &summary].map(text);
            let reply = [&parts[..], &[Value::Array(Vec::new())]].concat();
            let Some(Renewal::Renewed(view)) = parse_renewal(Value::Array(reply)) else {
                panic!("{end}");
            };
            let view = (view.next_expiry, view.length, view.presence_gone);
            assert_eq!(view, (next_expiry, 7, true), "{end}");
        }
    }
}
