//! The request and the reply of `renew.lua`.

use std::{collections::BTreeSet, fmt::Display, time::Duration};

use redis::Value;

use super::{client::LeaseClient, rebalance::RenewalView, stamps::Stamp};
use crate::{
    base::clock,
    error::{Error, Result},
    net::scripts::scripts,
    topic::OwnerEntries,
    wire::{LeaseHolder, PROCESS},
};

scripts! {
    RENEW_LEASES = "renew", "allow-oom", [clock, deadline, map,
        "prelude/expiry", "prelude/fleet", "prelude/plan", "prelude/wakeup"];
}

/// What the script needs to know of the member's [state](super).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// The member replaces any earlier process with its instance ID.
    First,
    /// The previous renewal is still valid, so the member restores the leases that Redis has lost.
    Again,
    /// The member has given up its partitions.
    Back,
}

/// Renews a member's heartbeat and leases, and acquires its share of the free partitions.
pub(super) struct RenewRequest {
    /// The number of partitions to assign, which is 0 in a work queue.
    pub(super) partitions: u32,
    pub(super) phase: Phase,
    pub(super) max_partitions: u32,
    /// If `false`, the renewal neither acquires partitions nor reports a surplus.
    pub(super) may_acquire: bool,
    /// The member's leases. Only [`Phase::Again`] uses them.
    pub(super) held: BTreeSet<u32>,
    /// The partitions to acquire and keep regardless of the plan.
    pub(super) adopted: BTreeSet<u32>,
    /// The partitions that the plan must not give to this member.
    pub(super) excluded: BTreeSet<u32>,
    /// The partitions not to acquire yet, because a foreign member may still read them.
    pub(super) deferred: BTreeSet<u32>,
    pub(super) process_field: String,
    /// Whether the reply must list all members, even in a large fleet.
    pub(super) wants_members: bool,
    /// `None` if the member has no takeover timeout.
    pub(super) stamp: Option<String>,
    /// The members to remove if they still have these stamps.
    pub(super) silent: Vec<Stamp>,
}

impl RenewRequest {
    pub(super) fn send(&self, client: &mut LeaseClient, timeout: Duration) -> Result<Renewal> {
        const OPERATION: &str = "renew leases";

        let args = self.encode(client.lease().token());
        let requested_ms = clock::boot_ms();
        let reply = client.call(&RENEW_LEASES, &args[..], OPERATION, timeout)?;

        let invalid = || client.lease().with_context(Error::script_reply(OPERATION));
        let renewal = parse_renewal(reply).ok_or_else(invalid)?;
        if let Renewal::Renewed(view) = &renewal {
            client.set_server_time(view.now_ms, requested_ms);
        }
        Ok(renewal)
    }

    /// Returns the script's own arguments, in the order in which its first lines name them.
    pub(super) fn encode(&self, me: &LeaseHolder) -> [String; 14] {
        let phase = match self.phase {
            Phase::First => "first",
            Phase::Again => "again",
            Phase::Back => "back",
        };
        [
            self.partitions.to_string(),
            me.presence(),
            me.as_str().into(),
            phase.into(),
            self.max_partitions.to_string(),
            u8::from(self.may_acquire).to_string(),
            space_separated(&self.held),
            space_separated(&self.adopted),
            space_separated(&self.excluded),
            space_separated(&self.deferred),
            self.process_field.clone(),
            u8::from(self.wants_members).to_string(),
            self.stamp.clone().unwrap_or_default(),
            space_separated(&self.silent),
        ]
    }
}

fn space_separated(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<_> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(" ")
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
