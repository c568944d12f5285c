//! Fuzz checks of the reply to a renewal, which contains the hash of the leases.

use redis::Value;

use super::{
    local_members::LocalMembers,
    renew::{Renewal, parse_renewal},
    stamps::stamps_to_watch,
};
use crate::wire::{LeaseHolder, fuzzing::Pair, topic::MAX_PARTITIONS};

/// Checks that no field of another client makes a renewal fail.
pub(crate) fn fields(fields: &[Pair]) {
    let bulk = |bytes: &[u8]| Value::BulkString(bytes.to_vec());
    let hash = fields
        .iter()
        .flat_map(|(name, value)| [bulk(name), bulk(value)]);
    let mut items = ["0 1", "", "", "30000 4 1 1 all"]
        .map(|text| bulk(text.as_bytes()))
        .to_vec();
    items.push(Value::Array(hash.collect()));

    let renewal = parse_renewal(Value::Array(items));
    assert!(matches!(renewal, Some(Renewal::Renewed(_))));
    check(renewal);
}

pub(crate) fn reply(value: &Value) {
    check(parse_renewal(value.clone()));
}

fn check(renewal: Option<Renewal>) {
    let Some(Renewal::Renewed(view)) = renewal else {
        return;
    };
    assert!(view.owners.keys().all(|p| *p < MAX_PARTITIONS));

    let me = LeaseHolder::read(b"me");
    assert!(stamps_to_watch(&view.stamps, &view.owners, &me, |_| true).is_subset(&view.stamps));

    // A process of another host must never count as exited.
    let mut members = LocalMembers::default();
    members.update(&view.processes);
    assert!(members.find_exited().is_none());
}
