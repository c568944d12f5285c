//! Finds consumers of other RedisEvents implementations, which do not register, by scanning for
//! their position keys.

use std::time::{Duration, Instant};

use crate::{
    base::clock,
    error::Result,
    net::{Connection, commands},
    wire::{Keys, position_owner},
};

/// The `COUNT` of one `SCAN` call.
const SCAN_COUNT: u32 = 500;
/// A step ends after this many `SCAN` calls or after [`MAX_STEP_TIME`].
const MAX_CALLS_PER_STEP: u32 = 20;
const MAX_STEP_TIME: Duration = Duration::from_millis(100);
/// Keeps repeated scans at roughly 1 % of the server's time, however many keys it has.
const COOLDOWN_PER_CALL: Duration = Duration::from_millis(25);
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
        let mut found = Vec::new();
        for _ in 0..MAX_CALLS_PER_STEP {
            let request = commands::scan_page(self.cursor, &self.pattern, SCAN_COUNT);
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
        self.next = now + (now.duration_since(began) * DELAY_FACTOR).max(MIN_DELAY);
        let named = found.iter().filter_map(|key| {
            let (topic, consumer) = position_owner(keys, str::from_utf8(key).ok()?)?;
            Some((topic.to_owned(), consumer.to_owned()))
        });
        Ok(named.collect())
    }
}
