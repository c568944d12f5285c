//! Detects and records that a failover lost messages that this process had published or read.
//!
//! The *tail* of a partition is its newest entries, which replication may not have copied yet. The last
//! published ID also bounds the search for a message whose reply was lost.

use std::{
    collections::VecDeque,
    iter,
    sync::{Arc, Weak},
    time::Duration,
};

use crate::{
    background::Round,
    base::{clock, lock::Mutex, random},
    error::Result,
    metrics::{Loss, report_loss},
    net::{
        Connection, HistoryId, Target,
        commands::{Presence, find_entry, history_id},
    },
    wire::StreamId,
};

/// The last ID of each period is kept, because publishing may resume before the next check.
const PERIOD_MS: u64 = 256;
/// Covers 16 s of continuous publishing.
const MAX_SAMPLES: usize = 64;
/// How long a loss degrades health. Equals `EVENT_WINDOW`, which applies to the losses that consumers find.
const LOSS_REPORT_MS: u64 = 600_000;

/// Limits the samples that a burst of connects can displace before the next check.
const MAX_CONNECT_SAMPLES: u64 = 16;

/// Covers the error of estimating the server's clock.
const CLOCK_MARGIN_MS: u64 = 1000;

/// The published IDs and the latest loss of one topic.
#[derive(Debug, Default)]
pub(crate) struct TopicTails {
    partitions: Mutex<Vec<Arc<PartitionTail>>>,
    /// The tails of publishers and of exited lanes.
    watched: Mutex<Vec<Weak<PartitionTail>>>,
    /// The server of the first publish.
    first_server: Mutex<Option<HistoryId>>,
    /// The coarse time and description of the latest loss.
    loss: Mutex<Option<(u64, String)>>,
}

/// Recent IDs that this process published to one partition or read from it.
#[derive(Debug)]
pub(crate) struct PartitionTail {
    partition: u32,
    key: Box<[u8]>,
    target: Arc<Target>,
    /// Never held across a round trip.
    ids: Mutex<RecentIds>,
    /// The server at the last check.
    server: Mutex<Option<HistoryId>>,
}

/// Identifies a write, so that its entry can be found if the reply is lost.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stamp {
    pub(crate) partition: u32,
    /// A 63-bit integer, which Redis stores compactly.
    pub(crate) token: u64,
    /// An ID that was returned before the write, or 0-0.
    previous: StreamId,
    /// The coarse time before the write.
    sent_ms: u64,
    /// How far the clock of the server that returned `previous` is ahead of the coarse clock. A negative offset
    /// wraps around, so add it with `wrapping_add`.
    clock_offset_ms: Option<u64>,
}

impl Stamp {
    /// Returns an ID that precedes the entry, if it was stored. `now_ms` is the time that the server has just reported.
    ///
    /// For a quiet publisher, `previous` is far back or trimmed, so the time of the write is a better bound. After a
    /// failover, either server can have stored the entry, so the slower clock counts.
    pub(crate) fn bound(&self, now_ms: Option<u64>) -> StreamId {
        let Some(now_ms) = now_ms else {
            return self.previous;
        };

        let here = now_ms.saturating_sub(clock::coarse_ms().saturating_sub(self.sent_ms));
        let there = self
            .clock_offset_ms
            .map_or(here, |offset| self.sent_ms.wrapping_add(offset));
        let by_time = StreamId::new(here.min(there).saturating_sub(CLOCK_MARGIN_MS), 0);
        if self.previous.ms() > here + CLOCK_MARGIN_MS {
            // This server may have lost `previous`, and then generates lower IDs.
            return by_time;
        }
        by_time.max(self.previous)
    }
}

#[derive(Debug)]
struct RecentIds {
    /// 0-0 if there is none.
    last: StreamId,
    /// Newest first.
    samples: VecDeque<StreamId>,
    /// The samples taken for new connections since the last check.
    connect_samples: u64,
    next_token: u64,
    /// See [`Stamp`].
    clock_offset_ms: Option<u64>,
}

impl RecentIds {
    #[cold]
    fn sample_last(&mut self) {
        self.samples.truncate(MAX_SAMPLES - 1);
        self.samples.push_front(self.last);
    }
}

impl TopicTails {
    /// Records the server's history ID. Call before the first publish.
    pub(crate) fn init(&self, c: &mut Connection, timeout: Duration) -> Result<()> {
        if self.first_server.lock().is_none() {
            let server = history_id(c, timeout)?;
            self.first_server.lock().get_or_insert(server);
        }
        Ok(())
    }

    /// Samples the latest IDs before a publisher uses a new connection. After a fast failover, the next
    /// publish would overwrite them.
    pub(crate) fn on_connect(&self) {
        for tail in &*self.partitions.lock() {
            let mut ids = tail.ids.lock();
            let is_new = ids.last != StreamId::MIN && ids.samples.front() != Some(&ids.last);
            if is_new && ids.connect_samples < MAX_CONNECT_SAMPLES {
                ids.connect_samples += 1;
                ids.sample_last();
            }
        }
    }

    /// Returns the tail of each stream.
    pub(crate) fn for_streams(
        &self,
        streams: &[Box<[u8]>],
        target: &Target,
    ) -> Vec<Arc<PartitionTail>> {
        let mut all = self.partitions.lock();
        for key in streams.iter().skip(all.len()) {
            let tail = self.watch(
                all.len() as u32,
                key,
                target,
                *self.first_server.lock(),
                StreamId::MIN,
            );
            all.push(tail);
        }

        all.clone()
    }

    /// Watches an entry that was seen on `server`, for as long as the result exists.
    pub(crate) fn watch(
        &self,
        partition: u32,
        key: &[u8],
        target: &Target,
        server: Option<HistoryId>,
        id: StreamId,
    ) -> Arc<PartitionTail> {
        let tail = Arc::new(PartitionTail {
            partition,
            key: key.into(),
            target: target.for_key(key),
            ids: Mutex::new(RecentIds {
                last: id,
                samples: VecDeque::with_capacity(MAX_SAMPLES),
                connect_samples: 0,
                next_token: u64::from_ne_bytes(random::bytes()) >> 2,
                clock_offset_ms: None,
            }),
            server: Mutex::new(server),
        });
        self.watched.lock().push(Arc::downgrade(&tail));
        tail
    }

    /// Reports recorded messages that are missing. Sends no commands unless the server has changed.
    ///
    /// Returns `false` if a partition could not be checked.
    pub(crate) fn check(&self, round: &mut Round, topic: &str) -> bool {
        let mut watched = self.watched.lock();
        watched.retain(|tail| tail.strong_count() > 0);
        let tails: Vec<_> = watched.iter().filter_map(Weak::upgrade).collect();
        drop(watched);

        let (mut reachable, skipped): (Vec<_>, Vec<_>) = tails
            .into_iter()
            .filter(|tail| tail.ids.lock().last != StreamId::MIN)
            .partition(|tail| tail.target.outage().is_none());

        let mut first = None;
        let timeout = round.timeout();
        let failed = round.for_each_server(
            &mut reachable,
            |tail| &tail.target,
            |c, tails, _| {
                for tail in tails {
                    if let Some(id) = tail.find_lost(c, timeout)? {
                        first.get_or_insert((tail.partition, id));
                    }
                }
                Ok(())
            },
        );

        if let Some((partition, id)) = first {
            self.record_loss(topic, partition, id);
            report_loss(
                Loss::Tail(id),
                None,
                format_args!("topic={topic} partition={partition}"),
            );
        }

        skipped.is_empty() && failed.is_empty()
    }

    /// Forgets the published IDs of a deleted topic.
    pub(crate) fn clear(&self) {
        for tail in self.watched.lock().iter().filter_map(Weak::upgrade) {
            tail.clear();
        }
    }

    pub(crate) fn record_loss(&self, topic: &str, partition: u32, id: StreamId) {
        let text = format!(
            "a failover or restart of Redis lost messages of {topic}[{partition}], including {id}"
        );
        *self.loss.lock() = Some((clock::coarse_ms(), text));
    }

    /// Describes a recent loss, for the health report.
    pub(crate) fn recent_loss(&self) -> Option<String> {
        let (at_ms, text) = self.loss.lock().clone()?;
        (clock::coarse_ms().saturating_sub(at_ms) < LOSS_REPORT_MS).then_some(text)
    }
}

impl PartitionTail {
    /// Records a stored message. Concurrent calls may overwrite each other; any recent ID is sufficient.
    #[inline]
    pub(crate) fn record(&self, id: StreamId) {
        let mut ids = self.ids.lock();
        if ids.last.ms() / PERIOD_MS != id.ms() / PERIOD_MS {
            ids.sample_last();
            ids.clock_offset_ms = Some(id.ms().wrapping_sub(clock::coarse_ms()));
        }
        ids.last = id;
    }

    /// Returns the stamp for a write that follows.
    #[inline]
    pub(crate) fn stamp(&self) -> Stamp {
        let mut ids = self.ids.lock();
        ids.next_token += 1;
        Stamp {
            partition: self.partition,
            token: ids.next_token,
            previous: ids.last,
            sent_ms: clock::coarse_ms(),
            clock_offset_ms: ids.clock_offset_ms,
        }
    }

    fn clear(&self) {
        let mut ids = self.ids.lock();
        ids.last = StreamId::MIN;
        ids.samples.clear();
    }

    /// After a change of server, returns the newest recorded ID that the new server never had.
    fn find_lost(&self, c: &mut Connection, timeout: Duration) -> Result<Option<StreamId>> {
        let server = history_id(c, timeout)?;
        let earlier = *self.server.lock();
        self.ids.lock().connect_samples = 0;
        if earlier == Some(server) {
            return Ok(None);
        }

        let changed = earlier.is_some_and(|earlier| server.has_changed_from(earlier));
        let ids = self.ids.lock();
        let samples: Vec<_> = iter::once(&ids.last).chain(&ids.samples).copied().collect();
        drop(ids);

        let mut lost = None;
        for id in samples.into_iter().filter(|id| *id != StreamId::MIN) {
            if find_entry(c, &self.key, id, None, changed, timeout)? == Presence::Missing {
                lost = Some(id);
                self.clear();
                break;
            }
        }

        *self.server.lock() = Some(server);
        Ok(lost)
    }
}

#[cfg(test)]
impl Stamp {
    pub(crate) fn with_token(partition: u32, token: u64) -> Self {
        Self {
            partition,
            token,
            previous: StreamId::MIN,
            sent_ms: 0,
            clock_offset_ms: None,
        }
    }
}
