//! The assignment of hash slots to cluster nodes.

use std::{
    collections::{BTreeSet, HashSet},
    ops::RangeInclusive,
};

use redis::Value;

use crate::{config::Address, error::Redirect};

const LAST_SLOT: u16 = 16_383;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct SlotMap {
    /// Slot ranges and their primaries.
    ranges: Vec<(RangeInclusive<u16>, Address)>,
    /// All nodes, including replicas.
    nodes: Vec<Address>,
    /// The IDs of all nodes.
    ids: BTreeSet<String>,
}

impl SlotMap {
    /// Assigns all slots to the only node of a cluster. Pass the dialled address, because port
    /// forwarding can make the advertised one wrong.
    pub(super) fn into_single_node(self, address: &Address) -> Self {
        Self {
            ranges: vec![(0..=LAST_SLOT, address.clone())],
            nodes: vec![address.clone()],
            ids: self.ids,
        }
    }

    /// Parses a `CLUSTER SLOTS` reply from the node at `endpoint`.
    pub(super) fn parse(slots: &Value, endpoint: &str) -> Option<Self> {
        let mut map = Self::default();
        for range in as_array(slots)? {
            let [first, last, nodes @ ..] = as_array(range)? else {
                return None;
            };

            let first = as_u16(first)?;
            let last = as_u16(last)?;
            for (i, node) in nodes.iter().enumerate() {
                let [host, port, rest @ ..] = as_array(node)? else {
                    return None;
                };

                let id = rest.first().map(redis::from_redis_value_ref::<String>);
                map.ids.extend(id.and_then(Result::ok));
                let port = as_u16(port)?;
                let host: Option<String> = redis::from_redis_value_ref(host).ok()?;
                let Some(address) = parse_address(host.as_deref().unwrap_or(""), port, endpoint)
                else {
                    continue;
                };
                if i == 0 {
                    map.ranges.push((first..=last, address.clone()));
                }
                if !map.nodes.contains(&address) {
                    map.nodes.push(address);
                }
            }
        }

        Some(map)
    }

    pub(super) fn owner(&self, slot: u16) -> Option<&Address> {
        let range = self.ranges.iter().find(|(slots, _)| slots.contains(&slot));
        range.map(|(_, address)| address)
    }

    pub(super) fn nodes(&self) -> &[Address] {
        &self.nodes
    }

    pub(super) fn ids(&self) -> &BTreeSet<String> {
        &self.ids
    }

    /// Returns the primaries that serve no slot in `new`, each with the new owner of one of its slots.
    pub(super) fn replaced_in(&self, new: &Self) -> Vec<(Address, Address)> {
        let replaced = |slot| {
            let old = self.owner(slot)?;
            let is_primary = new.ranges.iter().any(|(_, owner)| owner == old);
            let successor = new.owner(slot).filter(|_| !is_primary)?;
            Some((old.clone(), successor.clone()))
        };
        let slots = self.one_slot_per_primary();
        slots.into_iter().filter_map(replaced).collect()
    }

    pub(super) fn one_slot_per_primary(&self) -> Vec<u16> {
        let mut seen = HashSet::new();
        let firsts = self.ranges.iter().filter(|(_, owner)| seen.insert(owner));
        firsts.map(|(slots, _)| *slots.start()).collect()
    }

    pub(super) fn assign(&mut self, slot: u16, to: Address) {
        if self.owner(slot) == Some(&to) {
            return;
        }

        let old = self
            .ranges
            .iter()
            .position(|(slots, _)| slots.contains(&slot));
        if let Some(index) = old {
            // The previous owner keeps the rest of its range.
            let (slots, from) = self.ranges.swap_remove(index);
            let (first, last) = slots.into_inner();
            if first < slot {
                self.ranges.push((first..=slot - 1, from.clone()));
            }
            if slot < last {
                self.ranges.push((slot + 1..=last, from));
            }
        }

        if !self.nodes.contains(&to) {
            self.nodes.push(to.clone());
        }
        self.ranges.push((slot..=slot, to));
    }
}

fn as_array(value: &Value) -> Option<&[Value]> {
    match value {
        Value::Array(values) => Some(values),
        _ => None,
    }
}

fn as_u16(value: &Value) -> Option<u16> {
    redis::from_redis_value_ref(value).ok()
}

/// Resolves an advertised address. An empty host means the queried node's host; `?` means unknown.
fn parse_address(host: &str, port: u16, queried: &str) -> Option<Address> {
    let host = match host {
        "" if queried.starts_with('/') => return Some(Address::Unix(queried.into())),
        "" => queried.rsplit_once(':')?.0.trim_matches(['[', ']']),
        "?" => return None,
        host => host,
    };
    (port != 0).then(|| Address::Tcp {
        host: host.into(),
        port,
    })
}

/// Returns the node that `redirect` names. `queried` is the endpoint that sent it.
pub(super) fn redirect_target(redirect: &Redirect<'_>, queried: Option<&str>) -> Option<Address> {
    parse_address(redirect.host, redirect.port, queried.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(host: &str, port: u16) -> Address {
        let host = host.into();
        Address::Tcp { host, port }
    }

    #[test]
    fn parses_cluster_slots_reply() {
        let node = |host: Value, port| Value::Array(vec![host, Value::Int(port), Value::Nil]);
        let text = |t: &str| Value::BulkString(t.into());
        let range = |first, last, nodes: Vec<Value>| {
            let slots = [Value::Int(first), Value::Int(last)];
            Value::Array(slots.into_iter().chain(nodes).collect())
        };
        let reply = Value::Array(vec![
            // Includes empty, nil and unknown (`?`) hosts.
            range(
                0,
                9,
                vec![node(text(""), 7000), node(text("10.0.0.2"), 7001)],
            ),
            range(10, 12, vec![node(Value::Nil, 7000)]),
            range(13, 13, vec![node(text("?"), 7002)]),
            range(20, 16_383, vec![node(text("redis-2"), 7001)]),
        ]);

        let map = SlotMap::parse(&reply, "[::1]:7000").unwrap();
        let owner = |slot| map.owner(slot).cloned();
        let local = Some(at("::1", 7000));
        assert_eq!(
            [owner(0), owner(9), owner(12)],
            [local.clone(), local.clone(), local]
        );
        assert_eq!([owner(13), owner(15)], [None, None]);
        assert_eq!(owner(16_383), Some(at("redis-2", 7001)));
        let nodes = [at("::1", 7000), at("10.0.0.2", 7001), at("redis-2", 7001)];
        assert_eq!(map.nodes, nodes);

        for invalid in [Value::Okay, Value::Array(vec![Value::Int(1)]), Value::Nil] {
            assert!(SlotMap::parse(&invalid, "a:1").is_none(), "{invalid:?}");
        }
    }
}
