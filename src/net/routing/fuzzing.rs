//! Fuzz checks of the replies of a cluster.

use redis::Value;

use super::slot_map::{SlotMap, redirect_target};
use crate::{config::Address, error::Error};

const ENDPOINT: &str = "10.0.0.1:7000";

/// Checks that a redirect changes the owner of its slot, and of no other.
pub(crate) fn error(error: &Error) {
    let Some(redirect) = error.redirect() else {
        return;
    };
    let Some(target) = redirect_target(&redirect, Some(ENDPOINT)) else {
        return;
    };

    let old_owner = Address::Unix("/old".into());
    let old = SlotMap::default().into_single_node(&old_owner);
    let mut new = old.clone();
    new.assign(redirect.slot, target.clone());

    assert_eq!(new.owner(redirect.slot), Some(&target));
    for slot in [redirect.slot.wrapping_sub(1), redirect.slot.wrapping_add(1)] {
        assert_eq!(new.owner(slot), old.owner(slot));
    }
}

/// Checks that each owner in a reply to `CLUSTER SLOTS` is a known node, and does not replace itself.
pub(crate) fn slots(value: &Value) {
    let Some(map) = SlotMap::parse(value, ENDPOINT) else {
        return;
    };

    for slot in map.one_slot_per_primary() {
        assert!(
            map.owner(slot)
                .is_none_or(|owner| map.nodes().contains(owner))
        );
    }
    assert_eq!(map.replaced_in(&map), []);
}
