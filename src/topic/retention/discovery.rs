//! Scans a server for RedisEvents consumers, which do not register, and registers them.
//!
//! A scan can miss a consumer that starts while it runs. It therefore only justifies deleting, by age or
//! acknowledgement, the entries that existed before it began.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use crate::{
    base::{clock, log},
    error::Result,
    net::Connection,
    topic::{ConsumerScan, Topic, register_found},
    wire::Keys,
};

const MIN_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Except for `ack_delete`, scans are this many cooldowns apart, because every process makes them.
const COOLDOWN_FACTOR: u32 = 10;
const MAX_SCAN_INTERVAL: Duration = Duration::from_mins(10);
/// How long a scan counts as recent after the next one is due.
const SCAN_GRACE: Duration = Duration::from_mins(1);

/// One scan for the consumers of all topics.
struct Scan {
    cursor: ConsumerScan,
    began: Instant,
    /// The names of consumers, by topic.
    found: BTreeMap<String, BTreeSet<String>>,
}

impl Scan {
    fn interval(&self, factor: u32) -> Duration {
        (self.cursor.cooldown() * factor).clamp(MIN_SCAN_INTERVAL, MAX_SCAN_INTERVAL)
    }
}

/// The scans of one server.
#[derive(Default)]
pub(super) struct Discovery {
    running: Option<Scan>,
    complete: Option<Scan>,
    was_denied: bool,
}

impl Discovery {
    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Returns when the next step or scan may start.
    pub(super) fn next_step(&self, is_urgent: bool) -> Option<Instant> {
        if let Some(running) = &self.running {
            return Some(running.cursor.next);
        }

        let complete = self.complete.as_ref()?;
        let factor = if is_urgent { 1 } else { COOLDOWN_FACTOR };
        Some(complete.cursor.next + complete.interval(factor))
    }

    /// Starts or continues a scan, if that is due. A scan that the ACL denies counts as complete.
    pub(super) fn step(
        &mut self,
        c: &mut Connection,
        keys: &Keys,
        is_urgent: bool,
        timeout: Duration,
    ) -> Result<()> {
        if self.next_step(is_urgent) > Some(clock::now()) {
            return Ok(());
        }

        let mut scan = self.running.take().unwrap_or_else(|| Scan {
            cursor: ConsumerScan::new(keys, None),
            began: clock::now(),
            found: BTreeMap::new(),
        });
        match scan.cursor.step(c, keys, timeout) {
            Err(e) if e.is_permanent_rejection() => {
                if !self.was_denied {
                    self.was_denied = true;
                    log::warn!(
                        "cannot scan for RedisEvents consumers, so trimming does not wait for them: {e} \
                         (event=consumer_scan_failed); if any read these topics, grant +scan"
                    );
                }
                scan.cursor.done = true;
            }
            found => {
                for (topic, consumer) in found? {
                    scan.found.entry(topic).or_default().insert(consumer);
                }
            }
        }

        if scan.cursor.done {
            self.complete = Some(scan);
        } else {
            self.running = Some(scan);
        }
        Ok(())
    }

    /// Registers the topic's consumers, unless `applied` is the start of the last complete scan. Then updates it.
    pub(super) fn apply(
        &self,
        c: &mut Connection,
        topic: &Topic,
        applied: &mut Option<Instant>,
        timeout: Duration,
    ) -> Result<()> {
        let Some(scan) = self
            .complete
            .as_ref()
            .filter(|scan| Some(scan.began) != *applied)
        else {
            return Ok(());
        };

        if let Some(names) = scan.found.get(&topic.name) {
            register_found(c, &topic.keys, &topic.name, names, timeout)?;
        }

        topic.note_scan(scan.cursor.next + scan.interval(COOLDOWN_FACTOR) + SCAN_GRACE);
        *applied = Some(scan.began);
        Ok(())
    }
}

/// Scans on the caller's thread for at most about `limit`, and returns whether the scan is complete.
pub(super) fn scan_now(c: &mut Connection, topic: &Topic, limit: Duration) -> Result<bool> {
    let mut discovery = Discovery::default();
    let mut applied = None;
    let until = clock::after(limit);
    let timeout = limit.max(MIN_SCAN_INTERVAL);
    topic.note_scan(clock::now());

    loop {
        discovery.step(c, &topic.keys, false, timeout)?;
        match &mut discovery.running {
            Some(scan) if clock::now() < until => scan.cursor.next = clock::now(),
            _ => break,
        }
    }

    match discovery.apply(c, topic, &mut applied, timeout) {
        Err(e) if !e.is_connection_reusable() => Err(e),
        _ => Ok(applied.is_some()), // The janitor reports an error.
    }
}
