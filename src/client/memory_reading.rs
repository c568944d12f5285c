//! Reads the server's memory for the scripts that keep a consumer's dead letters and retries within their budget.
//!
//! Some managed services forbid `INFO` in scripts, so the scripts receive a reading as their last argument. The budget
//! applies only above 256 KiB. A consumer therefore sends no `INFO` until a script requests a reading.

use std::time::{Duration, Instant};

use crate::{
    base::{Deadline, clock, lock::Mutex},
    error::Result,
    net::{
        Connection,
        commands::{self, MemoryInfo, if_available},
    },
};

const MAX_AGE: Duration = Duration::from_secs(1);
/// A reading also expires once the consumer has stored the free memory divided by this, so that many consumers
/// together cannot fill the server between two readings.
const CREDIT_DIVISOR: u64 = 64;
/// Keeps small dead letters on a full server from taking a reading each.
const MIN_CREDIT_BYTES: u64 = 64 << 10;

/// The latest memory figures of the server that has a consumer's dead letters and retries.
#[derive(Debug)]
pub(crate) struct MemoryReading {
    /// Selects the cluster node.
    key: Box<[u8]>,
    /// `None` until a script has requested a reading.
    latest: Mutex<Option<Reading>>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    memory: MemoryInfo,
    expires: Instant,
    /// The bytes that may still be stored before the next reading.
    credit: u64,
}

impl MemoryReading {
    pub(crate) fn new(key: &str) -> Self {
        Self {
            key: key.as_bytes().into(),
            latest: Mutex::default(),
        }
    }

    /// Calls `run_script` with the argument of `prelude/memory.lua`, and again if the script requests the first reading.
    /// Renewing an expired reading blocks for one round trip. A server that denies `INFO` counts as unlimited.
    pub(crate) fn with_argument<T>(
        &self,
        c: &mut Connection,
        by: impl Into<Deadline> + Copy,
        mut run_script: impl FnMut(&mut Connection, &str) -> Result<T>,
    ) -> Result<T> {
        let latest = *self.latest.lock();
        let memory = match latest {
            None => match run_script(c, "") {
                Err(e) if e.server_code() == Some("NEEDSREADING") => self.read(c, by.into())?,
                result => return result,
            },
            Some(reading) if reading.credit > 0 && clock::now() < reading.expires => reading.memory,
            Some(_) => self.read(c, by.into())?,
        };
        run_script(c, &encode(memory))
    }

    /// Returns the argument for a script that cannot be repeated. Without a reading, the server counts as unlimited.
    pub(crate) fn latest_argument(&self) -> String {
        let latest = *self.latest.lock();
        encode(latest.map_or_default(|reading| reading.memory))
    }

    /// Counts the script arguments of a dead letter or retry against the latest reading.
    pub(crate) fn debit(&self, args: &[Vec<u8>]) {
        if let Some(reading) = &mut *self.latest.lock() {
            let bytes: usize = args.iter().map(Vec::len).sum();
            reading.credit = reading.credit.saturating_sub(bytes as u64);
        }
    }

    fn read(&self, c: &mut Connection, by: Deadline) -> Result<MemoryInfo> {
        let request = commands::server_memory(c.routing_key(&self.key));
        let memory = if_available(request.run(c, by))?.unwrap_or_default();
        let credit = match memory.limit {
            0 => u64::MAX,
            limit => (limit.saturating_sub(memory.used) / CREDIT_DIVISOR).max(MIN_CREDIT_BYTES),
        };
        *self.latest.lock() = Some(Reading {
            memory,
            expires: clock::after(MAX_AGE),
            credit,
        });
        Ok(memory)
    }
}

fn encode(memory: MemoryInfo) -> String {
    format!("{} {}", memory.used, memory.limit)
}
