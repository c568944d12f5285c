//! Scans a server for RedisEvents consumers, which do not register, and registers them.
//!
//! The times of the last and the next scan are recorded with each topic, so that one process scans for all, and a
//! restart does not repeat the scan.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use crate::{
    base::{clock, log},
    error::Result,
    net::{Connection, commands::if_available},
    topic::{ConsumerScan, ScanRecord, Topic, TopicClient, register_found},
    wire::Keys,
};

/// Below the shortest interval of trims by age and acknowledgement, so that a small server is normally scanned
/// before each.
const MIN_SCAN_INTERVAL: Duration = Duration::from_millis(900);
/// How far ahead a running scan postpones those of other processes. They take over if this process exits.
const CLAIM_MS: u64 = 10_000;

/// One scan for the consumers of all topics.
struct Scan {
    cursor: ConsumerScan,
    /// The names of consumers, by topic.
    found: HashMap<String, BTreeSet<String>>,
    /// When its latest step ended, in Unix milliseconds.
    at_ms: u64,
    is_denied: bool,
}

impl Scan {
    /// A running scan becomes outdated if no topic continues it.
    fn is_outdated(&self) -> bool {
        if self.cursor.done {
            return self.record().is_due();
        }
        self.cursor.next.elapsed() > ScanRecord::MAX_INTERVAL
    }

    fn record(&self) -> ScanRecord {
        let interval = self
            .cursor
            .cooldown()
            .clamp(MIN_SCAN_INTERVAL, ScanRecord::MAX_INTERVAL);
        ScanRecord {
            scanned_ms: Some(self.at_ms),
            next_ms: self.at_ms + clock::ceil_ms(interval),
            is_shared: false,
        }
    }
}

/// The latest scan of one server.
#[derive(Default)]
pub(super) struct Discovery {
    scan: Option<Scan>,
    was_denied: bool,
}

impl Discovery {
    /// Returns when the running scan may continue.
    pub(super) fn next_step(&self) -> Option<Instant> {
        let cursor = &self.scan.as_ref()?.cursor;
        (!cursor.done).then_some(cursor.next)
    }

    /// Continues the scan, or starts one unless the last is recent. A scan that the ACL denies counts as complete.
    pub(super) fn step(
        &mut self,
        c: &mut Connection,
        keys: &Keys,
        timeout: Duration,
    ) -> Result<()> {
        self.scan.take_if(|scan| scan.is_outdated());
        let scan = self.scan.get_or_insert_with(|| Scan {
            cursor: ConsumerScan::new(keys, None),
            found: HashMap::new(),
            at_ms: 0,
            is_denied: false,
        });
        if scan.cursor.done || scan.cursor.next > clock::now() {
            return Ok(());
        }

        match scan.cursor.step(c, keys, timeout) {
            Ok(found) => {
                for (topic, consumer) in found {
                    scan.found.entry(topic).or_default().insert(consumer);
                }
            }
            Err(e) if e.is_permanent_rejection() => {
                if !self.was_denied {
                    self.was_denied = true;
                    log::warn!(
                        "cannot scan for RedisEvents consumers, so trimming does not wait for them: {e} \
                         (event=consumer_scan_failed); if any read these topics, grant +scan"
                    );
                }
                scan.is_denied = true;
                scan.cursor.done = true;
            }
            Err(e) => {
                self.scan = None; // The cursor is not valid on another server.
                return Err(e);
            }
        }

        scan.at_ms = clock::unix_ms(clock::wall());
        Ok(())
    }

    /// Registers the topic's consumers and records the scan if it is complete. Otherwise postpones the scans of other
    /// processes.
    pub(super) fn apply(&self, client: &mut TopicClient<'_>, topic: &Topic) -> Result<()> {
        let Some(scan) = &self.scan else {
            return Ok(());
        };

        let mut record = topic.scan();
        if scan.cursor.done {
            record = ScanRecord {
                is_shared: record.is_shared,
                ..scan.record()
            };
            if let Some(names) = scan.found.get(&topic.name) {
                register_found(client, names)?;
            }
        } else if record.next_ms < scan.at_ms + CLAIM_MS / 2 {
            record.next_ms = scan.at_ms + CLAIM_MS;
        } else {
            return Ok(());
        }

        // Another process may have the permission to scan.
        if !scan.is_denied {
            if_available(record.write(client))?;
        }
        topic.set_scan(record);
        Ok(())
    }
}
