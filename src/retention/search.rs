//! Finds consumers of other RedisEvents implementations, which do not register, by scanning for
//! their position keys.

use std::time::{Duration, Instant};

use crate::{
    Result, clock,
    net::Connection,
    wire::{Keys, position_owner},
};

/// The `COUNT` of each `SCAN`.
const STEP: u32 = 500;
/// The delay after a step is this multiple of its duration, to limit server load.
const SHARE: u32 = 4;
/// The minimum delay between steps.
const PAUSE: Duration = Duration::from_millis(2);

/// An incremental `SCAN` for position keys.
#[derive(Debug)]
pub(crate) struct Search {
    cursor: Vec<u8>,
    pattern: String,
    /// The earliest time for the next step.
    pub(crate) next: Instant,
    pub(crate) done: bool,
}

impl Search {
    /// Scans for the consumers of one topic, or of all topics.
    pub(crate) fn new(keys: &Keys, topic: Option<&str>) -> Self {
        Self {
            cursor: b"0".to_vec(),
            pattern: keys.positions_pattern(topic),
            next: clock::now(),
            done: false,
        }
    }

    /// Runs one `SCAN` and returns `(topic, consumer)` pairs, which may repeat across steps.
    pub(crate) fn step(
        &mut self,
        connection: &mut Connection,
        keys: &Keys,
        timeout: Duration,
    ) -> Result<Vec<(String, String)>> {
        let began = clock::now();
        let mut cmd = redis::cmd("SCAN");
        cmd.arg(&self.cursor).arg("MATCH").arg(&self.pattern);
        cmd.arg("COUNT").arg(STEP);
        let (cursor, found): (Vec<u8>, Vec<Vec<u8>>) = connection.ask(&cmd, timeout)?;
        self.done = cursor == b"0";
        self.cursor = cursor;
        let now = clock::now();
        self.next = now + (now.duration_since(began) * SHARE).max(PAUSE);
        let named = found.iter().filter_map(|key| {
            let (topic, consumer) = position_owner(keys, str::from_utf8(key).ok()?)?;
            Some((topic.to_owned(), consumer.to_owned()))
        });
        Ok(named.collect())
    }
}
