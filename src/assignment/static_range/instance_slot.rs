//! Static assignment: computes an instance's partition range from its index and the instance count.

use std::{fmt::Write as _, ops::Range};

use crate::runtime::log::Level;

/// This instance's index and the total instance count.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct InstanceSlot {
    index: u32,
    count: u32,
    pod: Option<String>,
}

/// A log level and message.
pub(crate) type Notice = (Level, String);

impl InstanceSlot {
    /// Without an `index`, uses the pod name's numeric suffix, or else 0 with a notice.
    pub(crate) fn resolve(
        count: u32,
        index: Option<u32>,
        pod: Option<String>,
    ) -> (Self, Option<Notice>) {
        let pod = pod.map(|pod| pod.trim().to_owned());
        let index = index.or_else(|| ordinal(pod.as_deref()?));
        let notice = index.is_none().then(|| {
            let level = if count > 1 { Level::Warn } else { Level::Info };
            (
                level,
                "assuming instance 0, because instance_name has no numeric suffix".into(),
            )
        });
        let index = index.unwrap_or(0);
        (Self { index, count, pod }, notice)
    }

    /// Returns the partitions assigned to this instance.
    pub(crate) fn range(&self, partitions: u32) -> Range<u32> {
        if self.index >= self.count {
            return partitions..partitions;
        }
        let (each, remainder) = (partitions / self.count, partitions % self.count);
        let start = self.index * each + self.index.min(remainder);
        start..start + each + u32::from(self.index < remainder)
    }

    /// Returns the index of the instance that owns `partition`.
    fn owner(&self, partition: u32, partitions: u32) -> u32 {
        let (each, remainder) = (partitions / self.count, partitions % self.count);
        let in_larger_ranges = (each + 1) * remainder;
        if partition < in_larger_ranges {
            partition / (each + 1)
        } else {
            remainder + (partition - in_larger_ranges) / each
        }
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Returns warnings about instances that get no partitions.
    pub(super) fn warnings(&self, partitions: u32) -> Vec<Notice> {
        let (index, count) = (self.index, self.count);
        let mut notices = Vec::new();
        if index >= count {
            let description = format!(
                "instance {index} owns no partitions, because its index is not below the \
                 instance count {count}; set the count in `assignment` to the number of \
                 running instances"
            );
            notices.push((Level::Error, description));
        }
        if partitions < count {
            let description = format!(
                "there are {partitions} partitions for {count} instances, so instances \
                 {partitions} and above are idle"
            );
            notices.push((Level::Warn, description));
        }
        notices
    }

    /// Formats the intended assignment as one line.
    pub(crate) fn summary(&self, partitions: u32) -> String {
        let mut line = format!(
            "instance {}/{} (pod {}) owns partitions [{}] of {partitions} | full map:",
            self.index,
            self.count,
            self.pod.as_deref().unwrap_or("unknown"),
            comma_separated(self.range(partitions))
        );
        for p in 0..partitions {
            let _ = write!(line, " {p}->{}", self.name(self.owner(p, partitions)));
        }
        line
    }

    /// Derives another instance's name from this pod's name.
    fn name(&self, index: u32) -> String {
        match self.pod.as_deref() {
            // Only possible if the pod's suffix equals its index.
            Some(pod) if ordinal(pod) == Some(self.index) => {
                let stem = pod.trim_end_matches(|c: char| c.is_ascii_digit());
                format!("{stem}{index}")
            }
            Some(pod) if index == self.index => pod.to_owned(),
            _ => format!("i{index}"),
        }
    }
}

/// Parses the numeric suffix of a `StatefulSet` pod name, such as `svc-3`.
fn ordinal(pod: &str) -> Option<u32> {
    let (stem, number) = pod.rsplit_once('-')?;
    digits(number).filter(|_| !stem.is_empty())
}

/// Parses a number that consists only of digits.
fn digits(text: &str) -> Option<u32> {
    let plain = text.bytes().all(|b| b.is_ascii_digit());
    text.parse().ok().filter(|_| plain)
}

pub(super) fn comma_separated(partitions: impl IntoIterator<Item: ToString>) -> String {
    let partitions: Vec<_> = partitions.into_iter().map(|p| p.to_string()).collect();
    partitions.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slot(index: u32, count: u32, pod: Option<&str>) -> InstanceSlot {
        InstanceSlot {
            index,
            count,
            pod: pod.map(str::to_owned),
        }
    }

    #[test]
    fn ranges_cover_every_partition_once_and_evenly() {
        for (partitions, count) in [
            (1, 1),
            (8, 1),
            (8, 4),
            (8, 3),
            (4, 2),
            (5, 2),
            (2, 4),
            (65_536, 7),
            (3, u32::MAX),
        ] {
            let mut next = 0;
            let mut sizes = Vec::new();
            for i in 0..count.min(partitions + 2) {
                let me = slot(i, count, None);
                let range = me.range(partitions);
                assert_eq!(range.start, next, "{i}/{count} of {partitions}");
                next = range.end;
                sizes.push(range.len());
                for p in range {
                    assert_eq!(me.owner(p, partitions), i, "{p} of {partitions}/{count}");
                }
            }
            assert_eq!(next, partitions);
            let (min, max) = (sizes.iter().min().unwrap(), sizes.iter().max().unwrap());
            assert!(max - min <= 1, "{sizes:?}");
        }
        let of = |i, count, n| slot(i, count, None).range(n).collect::<Vec<_>>();
        assert_eq!([of(0, 2, 4), of(1, 2, 4)], [[0, 1], [2, 3]]);
        assert_eq!((of(0, 2, 5), of(1, 2, 5)), (vec![0, 1, 2], vec![3, 4]));
    }

    #[test]
    fn summary_derives_instance_names_from_pod_name() {
        for (slot, partitions, line) in [
            (
                slot(0, 2, Some("svc-0")),
                4,
                "instance 0/2 (pod svc-0) owns partitions [0,1] of 4 | full map: 0->svc-0 1->svc-0 \
                 2->svc-1 3->svc-1",
            ),
            (
                slot(1, 2, Some("a-7d4f8b-x2k9p")),
                2,
                "instance 1/2 (pod a-7d4f8b-x2k9p) owns partitions [1] of 2 | full map: 0->i0 \
                 1->a-7d4f8b-x2k9p",
            ),
            (
                slot(0, 3, Some("svc-5")),
                3,
                "instance 0/3 (pod svc-5) owns partitions [0] of 3 | full map: 0->svc-5 1->i1 2->i2",
            ),
            (
                slot(2, 2, None),
                2,
                "instance 2/2 (pod unknown) owns partitions [] of 2 | full map: 0->i0 1->i1",
            ),
            (
                slot(3, 4, Some("svc--3")),
                2,
                "instance 3/4 (pod svc--3) owns partitions [] of 2 | full map: 0->svc--0 1->svc--1",
            ),
        ] {
            assert_eq!(slot.summary(partitions), line);
        }
    }

    #[test]
    fn parses_statefulset_ordinal() {
        for (pod, number) in [
            ("svc-0", Some(0)),
            ("svc-12", Some(12)),
            ("bet-processing-3", Some(3)),
            ("svc--3", Some(3)),
            ("svc-abc", None),
            ("", None),
            ("  ", None),
            ("svc", None),
            ("-0", None),
            ("svc-", None),
            ("svc-7d4f8b-x2k9p", None),
            ("svc- 3", None),
            ("svc-+3", None),
            ("svc-99999999999", None),
        ] {
            assert_eq!(ordinal(pod), number, "{pod:?}");
        }
    }

    #[test]
    fn index_defaults_to_the_suffix_of_the_pod_name() {
        for (count, index, pod, found, level) in [
            (9, Some(8), Some("svc-4"), 8, None),
            (9, None, Some(" svc-4 "), 4, None),
            (2, None, Some("svc-5"), 5, None),
            (2, None, Some("svc-x"), 0, Some(Level::Warn)),
            (1, None, None, 0, Some(Level::Info)),
        ] {
            let (slot, notice) = InstanceSlot::resolve(count, index, pod.map(Into::into));
            assert_eq!((slot.index, slot.count), (found, count), "{pod:?}");
            assert_eq!(notice.map(|(level, _)| level), level, "{pod:?}");
        }
    }

    #[test]
    fn warns_about_instances_without_partitions() {
        let levels =
            |p: &InstanceSlot, n| -> Vec<_> { p.warnings(n).iter().map(|r| r.0).collect() };
        assert!(levels(&slot(1, 2, None), 2).is_empty());
        assert_eq!(levels(&slot(0, 3, None), 2), [Level::Warn]);
        let stray = slot(5, 2, Some("svc-5"));
        assert!(stray.range(8).is_empty());
        assert_eq!(levels(&stray, 8), [Level::Error]);
        assert!(stray.warnings(8)[0].1.contains("assignment"));
    }
}
