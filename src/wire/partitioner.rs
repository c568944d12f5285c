//! Maps messages to partitions. All RedisEvents clients must use the same mapping to preserve
//! per-key order.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    base::{random, unwind},
    error::{Error, ErrorKind, Result},
};

/// Maps message keys to partitions, instead of the default XXH3 hash.
///
/// Set it with [`TopicSettings::partitioner`](crate::config::TopicSettings::partitioner).
///
/// The topic records its name permanently, and refuses publishers that have another. Consumers do not need it.
/// `streamlane topics create` takes the name as `--partitioner`.
///
/// # Examples
///
/// ```
/// use streamlane::{config::TopicSettings, publisher::Partitioner};
///
/// /// Keeps all keys of a tenant, such as `acme/order-7`, in one partition.
/// struct ByTenant;
///
/// impl Partitioner for ByTenant {
///     fn name(&self) -> &'static str {
///         "tenant-v1"
///     }
///
///     fn partition(&self, key: &[u8], partitions: u32) -> u32 {
///         let tenant = key.iter().take_while(|byte| **byte != b'/');
///         tenant.fold(0_u32, |hash, byte| hash.wrapping_mul(31) ^ u32::from(*byte)) % partitions
///     }
/// }
///
/// let orders = TopicSettings::default().partitioner(ByTenant); // Pass this to `Settings::with_topic`.
/// ```
pub trait Partitioner: Send + Sync + 'static {
    /// Returns the name that is recorded with the topic. Publishers with another name are rejected.
    ///
    /// Change the name whenever the mapping changes. `xxh3` is reserved.
    fn name(&self) -> &'static str;

    /// Returns the partition for `key`, which must be less than `partitions`.
    ///
    /// To keep per-key order, the result must depend only on the arguments. This method runs on the
    /// publishing thread, or on the sender thread of a buffered publisher, and must not block. It is
    /// not called for a message with an empty key or an explicit partition.
    ///
    /// If it panics or the result is out of range, the message fails with [`ErrorKind::Argument`].
    fn partition(&self, key: &[u8], partitions: u32) -> u32;
}

/// A user's [`Partitioner`], compared and formatted by name.
#[derive(Clone)]
pub(crate) struct CustomPartitioner(Arc<dyn Partitioner>);

impl CustomPartitioner {
    pub(crate) fn new(partitioner: impl Partitioner) -> Self {
        Self(Arc::new(partitioner))
    }

    pub(crate) fn name(&self) -> &'static str {
        self.0.name()
    }

    #[inline(never)]
    pub(crate) fn partition(&self, key: &[u8], partitions: u32) -> Result<u32> {
        let problem = match unwind::catch(|| self.0.partition(key, partitions)) {
            Ok(p) if p < partitions => return Ok(p),
            Ok(p) => format!("returned partition {p}, but the topic has {partitions} partitions"),
            Err(cause) => format!("panicked: {cause}"),
        };
        let reason = format!("partitioner {self:?} {problem}");
        Err(Error::new(ErrorKind::Argument, "publish", reason))
    }
}

impl PartialEq for CustomPartitioner {
    fn eq(&self, other: &Self) -> bool {
        self.name() == other.name()
    }
}

impl fmt::Debug for CustomPartitioner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}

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
#[derive(Debug)]
pub(crate) struct RoundRobin(AtomicU32);

/// Starts at a random partition, so that short-lived processes do not all use the same one.
impl Default for RoundRobin {
    fn default() -> Self {
        Self::starting_at(u32::from_ne_bytes(random::bytes()))
    }
}

impl RoundRobin {
    pub(crate) fn starting_at(turn: u32) -> Self {
        Self(AtomicU32::new(turn))
    }

    /// Returns the next partition. The sequence may skip when the counter wraps.
    pub(crate) fn next(&self, partitions: u32) -> u32 {
        if partitions <= 1 {
            return 0;
        }
        // Relaxed: the counter does not synchronize other memory.
        self.0.fetch_add(1, Ordering::Relaxed) % partitions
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
        assert_eq!(hex::encode(sum.finalize()), reference);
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
        let robin = RoundRobin::starting_at(start);
        (0..n).map(|_| robin.next(partitions)).collect()
    }

    #[test]
    fn round_robin_visits_partitions_in_turn() {
        assert_eq!(turns(1, 4, 9), [1, 2, 3, 0, 1, 2, 3, 0, 1]);
        assert_eq!(turns(1, 3, 7), [1, 2, 0, 1, 2, 0, 1]);
        let all = turns(0, 8, 8000);
        assert!((0..8).all(|p| all.iter().filter(|q| **q == p).count() == 1000));
    }

    #[test]
    fn round_robin_wraps_and_does_not_advance_for_one_partition() {
        assert_eq!(turns(u32::MAX - 1, 8, 6), [6, 7, 0, 1, 2, 3]);
        assert!(turns(u32::MAX - 5, 10, 20).iter().all(|p| *p < 10));
        let robin = RoundRobin::starting_at(1);
        assert_eq!([robin.next(0), robin.next(1), robin.next(4)], [0, 0, 1]);
    }
}
