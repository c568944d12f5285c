//! An independent implementation of the script's assignment algorithm.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::world::{Field, Fields, N};
use crate::wire::{LeaseHolder, PRESENCE};

pub(super) const FOREIGN_FULL: &str = "foreign-full";

/// A live member in the plan.
pub(super) struct PlannedMember<'a> {
    pub(super) value: &'a str,
    pub(super) max: usize,
    pub(super) excluded: BTreeSet<u32>,
    /// The number of partitions planned for the member.
    pub(super) load: usize,
    /// The planned partitions that may still be moved.
    pub(super) movable: Vec<u32>,
}

/// Returns the value by which the consumer with this ownership `hash` sorts a member.
pub(super) fn rank(hash: &str, presence: &str) -> [u8; 20] {
    sha1_smol::Sha1::from(format!("{hash}{presence}"))
        .digest()
        .bytes()
}

/// Returns the planned owner of each assignable partition.
pub(super) fn plan(
    hash: &str,
    fields: &Fields,
    me: &str,
    adopted: &BTreeSet<u32>,
) -> BTreeMap<u32, String> {
    let mut living: Vec<_> = fields
        .iter()
        .filter(|(name, _)| name.starts_with(PRESENCE))
        .collect();
    living.sort_by_key(|(_, field)| &field.value);
    let is_ours = |value: &str| !LeaseHolder::read(value.as_bytes()).incarnation().is_empty();
    let share = (N as usize).div_ceil(living.len());
    let all_ours = living.iter().all(|(_, field)| is_ours(&field.value));
    let floor = if all_ours { 0 } else { share };
    if all_ours {
        living.sort_by_key(|(presence, _)| rank(hash, presence));
    }

    let limits = |presence: &str, field: &Field| {
        let takes = format!("takes:{}", &presence[PRESENCE.len()..]);
        let takes = fields.get(&takes).map(|f| f.value.split(' '));
        let mut takes = takes.into_iter().flatten().flat_map(str::parse::<u32>);
        let max = takes.next().unwrap_or(N) as usize;
        (max, takes.collect::<BTreeSet<_>>(), is_ours(&field.value))
    };

    let mut members: Vec<PlannedMember<'_>> = Vec::new();
    for (presence, field) in living {
        let (max, excluded, own) = limits(presence, field);
        members.push(PlannedMember {
            value: &field.value,
            max: if own { max } else { floor },
            excluded: if own { excluded } else { BTreeSet::new() },
            load: 0,
            movable: Vec::new(),
        });
    }
    let own_index = members.iter().position(|m| m.value == me).unwrap();

    let mut plan: BTreeMap<u32, usize> = BTreeMap::new();
    let mut give = |members: &mut Vec<PlannedMember<'_>>, p: u32, to: usize| {
        plan.insert(p, to);
        members[to].load += 1;
        if to != own_index || !adopted.contains(&p) {
            members[to].movable.push(p);
        }
    };

    let takes = |m: &PlannedMember<'_>, p: u32| m.load < m.max && !m.excluded.contains(&p);
    let least_loaded = |members: &Vec<PlannedMember<'_>>, p: u32| {
        let candidates = (0..members.len()).filter(|i| takes(&members[*i], p));
        candidates.min_by_key(|i| members[*i].load)
    };

    let (owned, free): (Vec<u32>, _) = (0..N).partition(|p| fields.contains_key(&p.to_string()));
    for p in owned {
        let value = &fields[&p.to_string()].value;
        if let Some(owner) = members.iter().position(|m| m.value == value) {
            give(&mut members, p, owner);
        }
    }

    for member in &mut members {
        if fields.contains_key(FOREIGN_FULL) && !is_ours(member.value) {
            member.max = member.max.min(member.load);
        }
    }

    for p in free {
        let wanted = adopted.contains(&p) && takes(&members[own_index], p);
        let to = if wanted {
            Some(own_index)
        } else {
            least_loaded(&members, p)
        };
        if let Some(to) = to {
            give(&mut members, p, to);
        }
    }

    // Move partitions from the most loaded member until no move is possible.
    loop {
        let mut by_load: Vec<usize> = (0..members.len()).collect();
        if all_ours {
            by_load.reverse();
        }
        by_load.sort_by_key(|i| Reverse(members[*i].load));
        let transfer = by_load.into_iter().find_map(|i| {
            let m = &members[i];
            m.movable.iter().enumerate().rev().find_map(|(at, p)| {
                let to = least_loaded(&members, *p)?;
                let margin = if all_ours && to < i { 1 } else { 2 };
                let uneven = m.load > floor && members[to].load + margin <= m.load;
                (m.excluded.contains(p) || m.load > m.max || uneven).then_some((i, at, to))
            })
        });
        let Some((from, at, to)) = transfer else {
            break;
        };

        members[from].load -= 1;
        let p = members[from].movable.remove(at);
        give(&mut members, p, to);
    }

    let value = |(p, i): (u32, usize)| (p, members[i].value.to_owned());
    plan.into_iter().map(value).collect()
}
