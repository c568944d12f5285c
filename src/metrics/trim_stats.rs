//! Counters for messages trimmed by this process.

use std::{collections::BTreeMap, sync::Arc};

use super::loss::{Loss, report_loss};
use crate::base::lock::Mutex;

/// Why messages were deleted from a partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum TrimReason {
    /// `Admin::trim` shortened the partition to a length, or a `drop_oldest` topic made room for new messages at
    /// `clamp_release_threshold`. Excludes trimming by `XADD`, which Redis does not report.
    MaxLen,
    /// All consumers had processed the messages. A `reject` topic deleted them because of `max_len` or to free memory,
    /// or trimming by age stopped at the slowest consumer's position.
    MinId,
    /// The messages were older than `retention`, or than the age passed to `Admin::trim`.
    Age,
    /// The messages were processed and deleted under [`AckDelete`](crate::config::AckDelete). With
    /// `immediate`, every acknowledged message counts, even if it was already deleted.
    Ack,
}

impl TrimReason {
    /// All reasons, in the order `maxlen`, `minid`, `age`, `ack`.
    pub const ALL: [Self; 4] = [Self::MaxLen, Self::MinId, Self::Age, Self::Ack];

    /// Returns the value used in metric labels.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::MaxLen => "maxlen",
            Self::MinId => "minid",
            Self::Age => "age",
            Self::Ack => "ack",
        }
    }
}

/// Trim counters for one partition since the client was opened; see
/// [`Streams::trim_stats`](crate::Streams::trim_stats).
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct TrimStats {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// Messages deleted before a consumer read them, because it lagged too far behind.
    pub unread: u64,
    /// Per consumer, how often it lagged so far that trimming stopped protecting its unread
    /// messages.
    pub released: BTreeMap<String, u64>,
    /// For each consumer, the number of messages that any process had removed before its first start here.
    pub before_start: BTreeMap<String, u64>,
    messages: [u64; 4],
    attempts: [u64; 4],
}

impl TrimStats {
    /// Returns the number of messages deleted for `reason`.
    pub fn messages(&self, reason: TrimReason) -> u64 {
        self.messages[reason as usize]
    }

    /// Returns the number of trims for `reason`, including those that deleted nothing.
    pub fn attempts(&self, reason: TrimReason) -> u64 {
        self.attempts[reason as usize]
    }
}

/// The counters of one partition. Its topic and number are set only in snapshots.
#[derive(Debug, Default)]
pub(crate) struct PartitionTrims(Mutex<TrimStats>);

impl PartitionTrims {
    /// Records one trim that deleted `messages` entries.
    pub(crate) fn add(&self, reason: TrimReason, messages: u64) {
        let mut stats = self.0.lock();
        stats.messages[reason as usize] += messages;
        stats.attempts[reason as usize] += 1;
    }

    pub(crate) fn add_unread(&self, messages: u64) {
        self.0.lock().unread += messages;
    }

    /// Records that trimming stopped protecting this consumer's unread messages.
    pub(crate) fn record_release(&self, consumer: &str) {
        *self.0.lock().released.entry(consumer.into()).or_default() += 1;
    }
}

/// Trim counters by partition. The lock only guards the lookup; frequent callers cache the result.
#[derive(Debug, Default)]
pub(crate) struct TrimCounters(Mutex<BTreeMap<(String, u32), Arc<PartitionTrims>>>);

impl TrimCounters {
    pub(crate) fn for_partition(&self, topic: &str, partition: u32) -> Arc<PartitionTrims> {
        let mut all = self.0.lock();
        Arc::clone(all.entry((topic.to_owned(), partition)).or_default())
    }

    /// Counts and logs the messages that a new consumer starting from the beginning will never receive.
    pub(crate) fn report_trimmed_before_start(
        &self,
        topic: &str,
        partition: u32,
        consumer: &str,
        count: u64,
    ) {
        let trims = self.for_partition(topic, partition);
        let reported = trims.0.lock().before_start.insert(consumer.into(), count);
        if reported != Some(count) {
            let context = format_args!("topic={topic} partition={partition} consumer={consumer}");
            report_loss(Loss::BeforeStart(count), None, context);
        }
    }

    pub(crate) fn topics(&self) -> Vec<String> {
        let all = self.0.lock();
        all.keys().map(|(topic, _)| topic.clone()).collect()
    }

    /// Removes a topic's counters, except those still referenced elsewhere.
    pub(crate) fn remove_topic(&self, topic: &str) {
        let mut all = self.0.lock();
        all.retain(|(name, _), trims| name != topic || Arc::strong_count(trims) > 1);
    }

    /// Returns all counters, sorted by topic and partition.
    pub(crate) fn snapshot(&self) -> Vec<TrimStats> {
        let all = self.0.lock();
        all.iter()
            .map(|((topic, partition), trims)| TrimStats {
                topic: topic.clone(),
                partition: *partition,
                ..trims.0.lock().clone()
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trims_are_counted_by_partition_and_reason() {
        let all = TrimCounters::default();
        all.for_partition("b", 0).add(TrimReason::Ack, 1);
        for (i, reason) in (1..).zip(TrimReason::ALL) {
            all.for_partition("a", 1).add(reason, i);
        }

        all.for_partition("a", 1).add(TrimReason::Age, 10);
        all.for_partition("a", 1).add_unread(7);
        all.for_partition("a", 1).record_release("slow");
        all.for_partition("a", 1).record_release("slow");
        let [a, b] = &all.snapshot()[..] else {
            panic!("expected two partitions");
        };

        assert_eq!((&*a.topic, a.partition, a.unread), ("a", 1, 7));
        let counts = TrimReason::ALL.map(|r| (r.as_str(), a.messages(r), a.attempts(r)));
        let want = [
            ("maxlen", 1, 1),
            ("minid", 2, 1),
            ("age", 13, 2),
            ("ack", 4, 1),
        ];
        assert_eq!(counts, want);
        assert_eq!(a.released, BTreeMap::from([("slow".into(), 2)]));
        assert_eq!((&*b.topic, b.messages(TrimReason::Ack)), ("b", 1));
    }

    #[test]
    fn removing_topic_keeps_referenced_counters() {
        let all = TrimCounters::default();
        let held = all.for_partition("a", 0);
        all.for_partition("a", 1);
        all.for_partition("b", 0);
        all.remove_topic("a");
        all.remove_topic("c");
        assert_eq!(all.topics(), ["a", "b"]);
        drop(held);
        all.remove_topic("a");
        assert_eq!(all.topics(), ["b"]);
    }
}
