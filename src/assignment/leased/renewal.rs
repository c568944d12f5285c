//! Parses the reply of the lease renewal script.

use std::{collections::BTreeSet, time::Duration};

use redis::Value;

use super::rebalance::RenewalView;
use crate::wire::{LeaseHolder, PRESENCE};

/// The result of a renewal.
#[derive(Debug)]
pub(super) enum Renewal {
    Renewed(RenewalView),
    /// A newer process has taken over this instance ID.
    Superseded(LeaseHolder),
}

/// Parses the reply of `renew_leases.lua`.
pub(super) fn parse_renewal(reply: Value) -> Option<Renewal> {
    let Value::Array(parts) = reply else {
        return None;
    };
    let mut parts = parts.into_iter();
    let held = text(&parts.next()?)?;
    if held == "superseded" {
        let successor = text(&parts.next()?)?;
        return Some(Renewal::Superseded(LeaseHolder::read(successor.as_bytes())));
    }
    let surplus = text(&parts.next()?)?;
    let restored = text(&parts.next()?)?;
    let (presence_gone, restored) = match restored.strip_prefix('p') {
        Some(rest) => (true, rest),
        None => (false, &*restored),
    };
    let times = text(&parts.next()?)?;
    let mut times = times.split(' ');
    let [next_expiry, length, now_ms] = std::array::from_fn(|_| times.next().unwrap_or_default());
    let next_expiry: f64 = next_expiry.parse().ok()?;
    let Value::Array(fields) = parts.next()? else {
        return None;
    };
    let mut view = RenewalView {
        held: numbers(&held)?,
        surplus: numbers(&surplus)?,
        restored: numbers(restored)?,
        presence_gone,
        // Also None if the expiry is too large to represent.
        next_expiry: Duration::try_from_secs_f64(next_expiry / 1000.0).ok(),
        length: length.parse().ok()?,
        now_ms: now_ms.parse().ok()?,
        ..RenewalView::default()
    };
    for pair in fields.chunks_exact(2) {
        let (field, claimant) = (
            text(&pair[0])?,
            LeaseHolder::read(text(&pair[1])?.as_bytes()),
        );
        if field.starts_with(PRESENCE) {
            view.members.insert(claimant);
        } else if let Ok(p) = field.parse() {
            view.owners.insert(p, claimant);
        }
    }
    Some(Renewal::Renewed(view))
}

fn text(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::SimpleString(text) => Some(text.clone()),
        _ => None,
    }
}

fn numbers(text: &str) -> Option<BTreeSet<u32>> {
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
            let times = format!("{end} 7 1796031745267");
            let parts = ["0 2", "2", "p", &times].map(text);
            let reply = [&parts[..], &[Value::Array(Vec::new())]].concat();
            let Some(Renewal::Renewed(view)) = parse_renewal(Value::Array(reply)) else {
                panic!("{end}");
            };
            let view = (view.next_expiry, view.length, view.presence_gone);
            assert_eq!(view, (next_expiry, 7, true), "{end}");
        }
    }
}
