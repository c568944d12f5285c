//! Static assignment: computes an instance's partition range from its index and the instance count.

use std::ops::Range;

/// This instance's index and the total instance count.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct InstanceSlot {
    pub(crate) index: u32,
    pub(crate) count: u32,
}

impl InstanceSlot {
    /// Takes the index from the numeric suffix of a `StatefulSet` pod name, such as `svc-3`.
    pub(crate) fn of_pod(pod: &str, count: u32) -> Option<Self> {
        let (stem, number) = pod.trim().rsplit_once('-')?;
        if stem.is_empty() || !number.bytes().all(|b| b.is_ascii_digit()) {
            return None;
        }

        let index = number.parse().ok()?;
        Some(Self { index, count })
    }

    /// Returns the partitions assigned to this instance.
    pub(crate) fn range(self, partitions: u32) -> Range<u32> {
        if self.index >= self.count {
            return partitions..partitions;
        }
        let each = partitions / self.count;
        let remainder = partitions % self.count;
        let start = self.index * each + self.index.min(remainder);
        start..start + each + u32::from(self.index < remainder)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_every_partition_once_and_evenly() {
        for (partitions, count) in [(1, 1), (8, 1), (8, 4), (8, 3), (2, 5), (64, 7)] {
            let range = |index| InstanceSlot { index, count }.range(partitions);
            assert!((0..count).flat_map(range).eq(0..partitions));
            let sizes: Vec<_> = (0..count).map(|i| range(i).len()).collect();
            assert!(sizes.is_sorted_by(|a, b| a >= b) && sizes[0] - sizes[sizes.len() - 1] <= 1);
            assert!(range(count).is_empty());
        }
    }

    #[test]
    fn index_is_the_suffix_of_the_pod_name() {
        let index = |pod| InstanceSlot::of_pod(pod, 4).map(|slot| slot.index);
        assert_eq!(
            ["svc-0", " a-b-12 ", "svc--3"].map(index),
            [0, 12, 3].map(Some)
        );

        for pod in [
            "svc",
            "svc-",
            "-3",
            "svc-+3",
            "svc- 3",
            "svc-7d9f",
            "svc-99999999999",
        ] {
            assert_eq!(index(pod), None, "{pod}");
        }
    }
}
