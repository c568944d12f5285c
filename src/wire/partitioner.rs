//! Maps messages to partitions. All RedisEvents clients must use the same mapping to preserve
//! per-key order.

use std::sync::atomic::{AtomicU32, Ordering};

use xxhash_rust::xxh3::xxh3_64;

/// The `Partitioner` name of [`partition_of`].
pub(crate) const XXH3: &str = "xxh3";

/// Returns the XXH3-64 hash of `key` modulo `partitions`. An empty key is hashed like any other.
pub(crate) fn partition_of(key: &[u8], partitions: u32) -> u32 {
    if partitions <= 1 {
        return 0;
    }
    partition_of_hash(hash_of(key), partitions)
}

pub(crate) fn hash_of(key: &[u8]) -> u64 {
    xxh3_64(key)
}

pub(crate) fn partition_of_hash(hash: u64, partitions: u32) -> u32 {
    (hash % u64::from(partitions.max(1))) as u32
}

/// Distributes keyless messages across partitions.
#[derive(Debug, Default)]
pub(crate) struct RoundRobin(AtomicU32);

impl RoundRobin {
    /// Returns the next partition, starting at 1 like other RedisEvents clients. The sequence may
    /// skip when the counter wraps.
    pub(crate) fn next(&self, partitions: u32) -> u32 {
        if partitions <= 1 {
            return 0;
        }
        // Relaxed: the counter does not synchronize other memory.
        let turn = self.0.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        turn % partitions
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn partitions_match_redisevents_vectors() {
        let golden: Value = serde_json::from_str(include_str!("vectors/partition.json")).unwrap();
        let vectors = golden["vectors"].as_array().unwrap();
        assert_eq!(vectors.len(), 48);
        for v in vectors {
            let key = v["key"].as_str().unwrap();
            let number = |field: &str| v[field].as_u64().unwrap();
            assert_eq!(key.len() as u64, number("key_utf8_len"), "{v}");
            let hash = format!("{:016x}", xxh3_64(key.as_bytes()));
            assert_eq!(hash, v["xxh3_64_hex"].as_str().unwrap(), "{v}");
            let partition = partition_of(key.as_bytes(), number("partitions") as u32);
            assert_eq!(u64::from(partition), number("partition"), "{v}");
        }
    }

    #[test]
    fn hash_values_are_stable() {
        for (key, hash) in [
            ("", 0x2d06_8005_38d3_94c2),
            ("a", 0xe6c6_32b6_1e96_4e1f),
            ("abc", 0x78af_5f94_892f_3950),
        ] {
            assert_eq!(xxh3_64(key.as_bytes()), hash, "{key}");
        }
    }

    /// Covers key lengths 0 to 999. The checksum was generated with xxHash 0.8.4.
    #[test]
    fn hashes_match_reference_implementation() {
        let mut sum = Sha256::new();
        for len in 0..1000usize {
            let key: Vec<u8> = (0..len).map(|i| (i * 31 + len * 7) as u8).collect();
            sum.update(xxh3_64(&key).to_le_bytes());
        }
        let reference = "9b4bddbee8d9e238559b3481a2b922e45376b7bcd55ff186f2bf65e8c2d52d23";
        assert_eq!(format!("{:x}", sum.finalize()), reference);
    }

    #[test]
    fn keys_stay_in_range_and_spread_evenly() {
        for partitions in [0, 1] {
            assert_eq!(partition_of(b"order-1", partitions), 0);
        }
        for partitions in [2u32, 3, 8, 10, 16] {
            let mut counts = vec![0u32; partitions as usize];
            for n in 0..100_000 {
                let key = format!("customer-{n:06}");
                counts[partition_of(key.as_bytes(), partitions) as usize] += 1;
            }
            let fair = 100_000 / partitions;
            let even = counts.iter().all(|n| n.abs_diff(fair) <= fair / 10);
            assert!(even, "{counts:?}");
        }
    }

    fn turns(start: u32, partitions: u32, n: usize) -> Vec<u32> {
        let robin = RoundRobin(AtomicU32::new(start));
        (0..n).map(|_| robin.next(partitions)).collect()
    }

    #[test]
    fn round_robin_starts_at_partition_one() {
        assert_eq!(turns(0, 4, 9), [1, 2, 3, 0, 1, 2, 3, 0, 1]);
        assert_eq!(turns(0, 3, 7), [1, 2, 0, 1, 2, 0, 1]);
        assert_eq!(RoundRobin::default().next(2), 1);
        let all = turns(0, 8, 8000);
        assert!((0..8).all(|p| all.iter().filter(|q| **q == p).count() == 1000));
    }

    #[test]
    fn round_robin_wraps_and_does_not_advance_for_one_partition() {
        assert_eq!(turns(u32::MAX - 2, 8, 6), [6, 7, 0, 1, 2, 3]);
        assert!(turns(u32::MAX - 5, 10, 20).iter().all(|p| *p < 10));
        let robin = RoundRobin::default();
        assert_eq!([robin.next(0), robin.next(1), robin.next(4)], [0, 0, 1]);
    }
}
