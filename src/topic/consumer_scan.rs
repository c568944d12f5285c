//! Finds consumers of other RedisEvents implementations, which do not register, by scanning for
//! their position keys. Also has the record of a topic's scans.
//!
//! A scan visits the keys of every application on the server, so services scan only for a topic that is known to be shared.

use std::time::{Duration, Instant};

use super::{client::TopicClient, consumer_registry::Registry};
use crate::{
    base::clock,
    error::Result,
    net::{Connection, commands, scripts::write_despite_oom},
    wire::{ExistingStreams, Keys, decimal, position_owner, topic::field},
};

/// A step ends after this many `SCAN` calls or after [`MAX_STEP_TIME`].
const MAX_CALLS_PER_STEP: u32 = 20;
/// Limits how long a scan of a slow or distant server delays the other work of its thread.
const MAX_STEP_TIME: Duration = Duration::from_millis(100);
/// Keeps repeated scans at roughly 0.1 % of the server's time, until their interval reaches its maximum.
const COOLDOWN_PER_CALL: Duration = Duration::from_millis(250);
/// The delay after a step is this multiple of its duration, to limit server load.
const DELAY_FACTOR: u32 = 4;
/// The minimum delay between steps.
const MIN_DELAY: Duration = Duration::from_millis(2);

/// An incremental `SCAN` for position keys.
#[derive(Debug)]
pub(crate) struct ConsumerScan {
    cursor: u64,
    pattern: String,
    calls: u32,
    /// The earliest time for the next step.
    pub(crate) next: Instant,
    pub(crate) done: bool,
}

impl ConsumerScan {
    /// Scans for the consumers of one topic, or of all topics.
    pub(crate) fn new(keys: &Keys, topic: Option<&str>) -> Self {
        Self {
            cursor: 0,
            pattern: keys.consumers_pattern(topic),
            next: clock::now(),
            done: false,
            calls: 0,
        }
    }

    /// How long to wait after this scan before starting another.
    pub(crate) fn cooldown(&self) -> Duration {
        COOLDOWN_PER_CALL * self.calls
    }

    /// Continues the scan and returns the (topic, consumer) pairs found, possibly with duplicates.
    /// Blocks for a few round trips and sets `next` to the earliest time for another step.
    pub(crate) fn step(
        &mut self,
        connection: &mut Connection,
        keys: &Keys,
        timeout: Duration,
    ) -> Result<Vec<(String, String)>> {
        let began = clock::now();
        let paused_before = connection.paused();
        let mut found = Vec::new();
        for _ in 0..MAX_CALLS_PER_STEP {
            let request = commands::scan_page(self.cursor, &self.pattern);
            let (cursor, page) = request.run(connection, timeout)?;
            self.done = cursor == 0;
            self.cursor = cursor;
            self.calls += 1;
            found.extend(page);
            if self.done || began.elapsed() >= MAX_STEP_TIME {
                break;
            }
        }

        let now = clock::now();
        let paused = connection.paused().saturating_sub(paused_before);
        self.next = now + delay_after(now.duration_since(began), paused);

        let named = found.iter().filter_map(|key| {
            let (topic, consumer) = position_owner(keys, str::from_utf8(key).ok()?)?;
            Some((topic.to_owned(), consumer.to_owned()))
        });
        Ok(named.collect())
    }
}

/// Returns the delay after a step. The gaps between its requests count towards the delay, and not as work.
fn delay_after(elapsed: Duration, paused: Duration) -> Duration {
    let work = elapsed.saturating_sub(paused);
    (work * DELAY_FACTOR).saturating_sub(paused).max(MIN_DELAY)
}

/// The scans of a topic by any process. Times are Unix milliseconds.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ScanRecord {
    pub(crate) scanned_ms: Option<u64>,
    pub(crate) next_ms: u64,
    /// Whether the topic is marked as shared, RedisEvents has created it, or one of its consumers is registered.
    pub(crate) is_shared: bool,
}

impl ScanRecord {
    /// Caps the time between scans, and so how long a new consumer stays unknown. Must stay below `MAX_AGE`.
    pub(crate) const MAX_INTERVAL: Duration = Duration::from_mins(10);
    /// How long a scan counts as recent. It allows for the duration of the next one.
    const MAX_AGE: Duration = Duration::from_mins(15);

    /// Reads the stored fields and the topic's registry, in two round trips.
    pub(crate) fn read(client: &mut TopicClient<'_>) -> Result<Self> {
        let record = client.run(&Self::request(client.keys, client.topic))?;
        Ok(record.with_registry(&Registry::read(client)?))
    }

    /// Reads the stored fields. Complete the result with [`Self::with_registry`].
    pub(crate) fn request(keys: &Keys, topic: &str) -> commands::Request<Self> {
        let fields = [
            field::SCANNED,
            field::NEXT_SCAN,
            field::SHARED,
            // Only this library writes the remaining fields.
            field::PARTITIONER,
            field::PARTITIONER_OPEN,
            ExistingStreams::FIELDS[0],
        ];
        commands::hmget(keys.topic_meta(topic), fields).map(|values| {
            let time = |i: usize| decimal::parse(values[i].as_deref()?);
            let has_foreign_metadata = values[3..].iter().all(Option::is_none);
            Self {
                scanned_ms: time(0),
                next_ms: time(1).unwrap_or(0),
                is_shared: values[2].is_some() || has_foreign_metadata,
            }
        })
    }

    pub(crate) fn with_registry(mut self, registry: &Registry) -> Self {
        self.is_shared |= !registry.found.is_empty();
        self
    }

    pub(crate) fn write(self, client: &mut TopicClient<'_>) -> Result<()> {
        let meta = client.keys.topic_meta(client.topic);
        let scanned = self.scanned_ms.map(|ms| (field::SCANNED, ms));
        let write = commands::hset(&meta, ((field::NEXT_SCAN, self.next_ms), scanned));
        write_despite_oom(
            client.connection,
            meta.as_bytes(),
            &[write.into_cmd()],
            client.timeout(),
        )?;
        Ok(())
    }

    /// Returns whether the next scan is due. A time that is too far ahead comes from a wrong clock, and counts as due.
    pub(crate) fn is_due(self) -> bool {
        let wait_ms = self.next_ms.saturating_sub(clock::unix_ms(clock::wall()));
        wait_ms == 0 || wait_ms > clock::ceil_ms(Self::MAX_AGE)
    }

    /// Returns whether the topic's registry can be trusted to list its consumers.
    pub(crate) fn knows_consumers(self) -> bool {
        let now_ms = clock::unix_ms(clock::wall());
        let is_recent = |ms| now_ms.abs_diff(ms) < clock::ceil_ms(Self::MAX_AGE);
        !self.is_shared || self.scanned_ms.is_some_and(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_within_a_step_do_not_slow_the_scan() {
        let work = Duration::from_millis(20);
        for paused in [0, 2, 40].map(Duration::from_millis) {
            assert_eq!(
                paused + delay_after(work + paused, paused),
                work * DELAY_FACTOR
            );
        }
        assert_eq!(delay_after(work, work), MIN_DELAY);
    }
}
