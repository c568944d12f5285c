//! Reads the ownership hash directly from Redis.

use std::collections::{BTreeMap, BTreeSet};

use streamlane::testing::{PrivateServer, Reply};

use super::PARTITIONS;
use crate::workload::ownership_key;

/// Members and partition owners. The values include the epoch, so restarts of a pod are distinct.
#[derive(Debug, Default)]
pub struct LeaseTable {
    pub members: BTreeSet<String>,
    pub owners: BTreeMap<u32, String>,
}

impl LeaseTable {
    pub fn read(server: &PrivateServer) -> Self {
        let all = server.command(&["HGETALL", &ownership_key()]).unwrap();
        let mut claims = Self::default();
        for pair in all.items().as_chunks::<2>().0 {
            let [name, value] = [&pair[0], &pair[1]].map(Reply::text);
            if name.starts_with("i:") {
                claims.members.insert(value);
            } else if let Ok(p) = name.parse() {
                claims.owners.insert(p, value);
            }
        }

        claims
    }

    /// Returns the partitions that `pod` owns.
    pub fn of(&self, pod: &str) -> Vec<u32> {
        let pod = format!("|{pod}#");
        let of = self.owners.iter().filter(|(_, value)| value.contains(&pod));
        of.map(|(p, _)| *p).collect()
    }

    /// Returns the sorted partition counts of the members, or `None` if a partition has no live
    /// owner.
    pub fn shares(&self) -> Option<Vec<usize>> {
        let fully_assigned = self.owners.len() as u32 == PARTITIONS;
        let alive = self.owners.values().all(|o| self.members.contains(o));
        let share = |m: &String| self.owners.values().filter(|o| *o == m).count();
        let mut shares: Vec<usize> = self.members.iter().map(share).collect();
        shares.sort_unstable();
        (fully_assigned && alive).then_some(shares)
    }

    /// Returns whether all partitions are spread over `members` members, with counts differing by
    /// at most one.
    pub fn is_balanced(&self, members: usize) -> bool {
        let even = |s: Vec<usize>| s.len() == members && s[members - 1] - s[0] <= 1;
        self.shares().is_some_and(even)
    }
}
