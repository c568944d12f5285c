//! Lets a transactional lane with repeated conflicts *reserve* the keys that it reads. The other lanes of the client
//! delay the commits that write them.
//!
//! Reservations only reduce conflicts: Redis still checks every read. A lane that has one waits only for older ones, so
//! the waits cannot form a cycle. A reservation also expires, because its handler can hang.
//!
//! Reserving keys in Redis would add a check for each written key to every commit. Across clients, such a lane only
//! takes its consumer's priority lock.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    base::{clock, lock::Mutex},
    wire::hash_of,
};

/// The reservations of one client, by ticket. A lower ticket is older.
#[derive(Default)]
pub(crate) struct Reservations(Mutex<BTreeMap<u64, ReservedKeys>>);

struct ReservedKeys {
    hashes: HashSet<u64>,
    expires: Instant,
}

/// One lane's reservation. Released when dropped.
pub(crate) struct Reservation {
    all: Arc<Reservations>,
    ticket: u64,
}

impl Reservations {
    /// Adds a reservation without keys, which has no effect until it is [renewed](Reservation::renew).
    pub(crate) fn open(self: &Arc<Self>) -> Reservation {
        let keys = ReservedKeys {
            hashes: HashSet::new(),
            expires: clock::now(),
        };

        let mut all = self.0.lock();
        let ticket = all.keys().next_back().map_or(0, |newest| newest + 1);
        all.insert(ticket, keys);
        Reservation {
            all: Arc::clone(self),
            ticket,
        }
    }

    /// Returns until when one of the `written` key hashes is reserved, or `None` if the holder of `own` can commit.
    pub(crate) fn reserved_until(
        &self,
        own: Option<&Reservation>,
        written: impl Iterator<Item = u64>,
    ) -> Option<Instant> {
        let all = self.0.lock();
        if all.is_empty() {
            return None;
        }

        let ticket = own.map_or(u64::MAX, |own| own.ticket);
        let older = || all.range(..ticket).map(|(_, keys)| keys);
        let holders =
            written.flat_map(|hash| older().filter(move |keys| keys.hashes.contains(&hash)));
        let latest = holders.map(|keys| keys.expires).max();
        latest.filter(|expires| *expires > clock::now())
    }
}

impl Reservation {
    pub(crate) fn renew(&self, ttl: Duration) {
        if let Some(keys) = self.all.0.lock().get_mut(&self.ticket) {
            keys.expires = clock::after(ttl);
        }
    }

    pub(crate) fn add(&self, key: &[u8]) {
        if let Some(keys) = self.all.0.lock().get_mut(&self.ticket) {
            keys.hashes.insert(hash_of(key));
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.ticket);
    }
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn commit_waits_only_for_an_older_unexpired_reservation_of_its_keys() {
        let all = Arc::<Reservations>::default();
        let must_wait = |own: Option<&Reservation>, key: &[u8]| {
            all.reserved_until(own, [hash_of(key)].into_iter())
                .is_some()
        };
        let [older, newer] = [b"a", b"b"].map(|key| {
            let reservation = all.open();
            reservation.renew(Duration::from_hours(1));
            reservation.add(key);
            reservation
        });
        assert!(must_wait(None, b"a") && must_wait(None, b"b") && !must_wait(None, b"c"));
        assert!(must_wait(Some(&newer), b"a") && !must_wait(Some(&newer), b"b"));
        assert!(!must_wait(Some(&older), b"b"));

        drop(older);
        assert!(!must_wait(None, b"a") && must_wait(Some(&all.open()), b"b"));
        newer.renew(Duration::ZERO);
        assert!(!must_wait(None, b"b"));
    }
}
