//! Renews credit in the background, when half of it is used.
//!
//! Each topic has one task, or one per partition if it is spread. The tasks run in their own pool, so a
//! renewal waits neither for the janitor nor for another server.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    partition::{Partition, grant_if_small},
    plan::{Expiry, has_surplus},
    usage::Usage,
};
use crate::{
    background::{NextStep, RoundErrors, Task, WAKE},
    base::{Deadline, MIN_SILENCE, clock},
    error::{Error, Result},
    net::{Connection, PooledConnection, STOP},
    topic::{RenewalSignal, ScanState, Topic},
};

/// How long one renewal trims a partition that is about to use up its reserve.
const MAX_TRIM_TIME: Duration = Duration::from_millis(25);
/// The backoff after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A task only works on request, but its wait needs an end.
const IDLE_TIME: Duration = Duration::from_hours(1);

/// Grants credit for those of the topic's `count` partitions that have none, and starts renewing it. Blocks for up to
/// four round trips, and several more for each partition that is half full.
///
/// # Errors
///
/// Fails only if the connection becomes unusable, or a thread cannot be started.
pub(crate) fn grant_first_credit(
    c: &mut Connection,
    topic: &Arc<Topic>,
    count: u32,
    by: Deadline,
) -> Result<()> {
    if !topic.limits.current().rejects() {
        return Ok(());
    }

    let mut partitions = Vec::new();
    for partition in 0..count {
        start_renewer(topic, partition)?;
        if !topic.credit(partition).is_available() {
            partitions.push(partition);
        }
    }

    // The first publish to a partition requests a renewal, which reports the error.
    let mut errors = RoundErrors::default();
    let usages = errors.check(Usage::read(c, topic, &partitions, by))?;
    for usage in usages.into_iter().flatten().flatten() {
        if !grant_if_small(topic, &usage) {
            let measured = errors.check(Partition::with_usage(c, topic, usage, by.io_timeout()))?;
            if let Some(partition) = measured {
                partition.grant_before_trim(topic);
            }
        }
        notify_janitor(topic, &usage);
    }

    Ok(())
}

/// Starts the task that renews a partition's credit, unless it is running.
pub(super) fn start_renewer(topic: &Arc<Topic>, partition: u32) -> Result<()> {
    let signal = Arc::clone(&topic.credit(partition).signal);
    let mut has_task = signal.has_task.lock();
    if *has_task {
        return Ok(());
    }

    let pool = &topic.retention_env().renewers;
    let server = topic.target.for_key(topic.stream(partition).as_bytes());
    let task = CreditRenewer {
        topic: Arc::downgrade(topic),
        signal: Arc::clone(&signal),
        connection: pool.connection(&server, &signal.interrupt),
    };
    pool.spawn(format_args!("topic={}", topic.name), task)?;
    *has_task = true;
    Ok(())
}

/// Requests a trim if the partition has a surplus or is near a limit. The janitor then also scans for consumers, if
/// that is due.
fn notify_janitor(topic: &Arc<Topic>, usage: &Usage) {
    let limits = topic.limits.current();
    if has_surplus(usage, &limits) || !usage.is_small(&limits) {
        topic.request_trim(usage.partition);
    }
}

/// Renews the credit of the partitions that share a signal. Ends when the topic is dropped.
struct CreditRenewer {
    topic: Weak<Topic>,
    signal: Arc<RenewalSignal>,
    connection: PooledConnection,
}

impl Task for CreditRenewer {
    fn step(&mut self) -> Option<NextStep> {
        let topic = self.topic.upgrade()?;

        // Clear first, so that a request during the step causes another one.
        self.signal.interrupt.clear(WAKE);
        let partitions = topic.take_renewal_requests(&self.signal);
        let started = clock::now();
        let failures = self.renew(&topic, &partitions).unwrap_or_else(|mut e| {
            self.connection.on_error(&e);
            if topic.is_spread_over_cluster() && e.is_retryable() {
                e = e.into_node_failure();
            }
            partitions.iter().map(|p| (*p, e.clone())).collect()
        });
        if failures.is_empty() {
            return Some(NextStep::at(clock::after(IDLE_TIME), STOP | WAKE));
        }

        for (partition, e) in failures {
            topic.credit(partition).fail_renewal(started, e);
        }
        Some(NextStep::at(clock::after(RETRY_DELAY), STOP))
    }

    fn connection(&mut self) -> &mut PooledConnection {
        &mut self.connection
    }
}

impl CreditRenewer {
    /// Returns the errors that affect only one partition.
    fn renew(&mut self, topic: &Arc<Topic>, partitions: &[u32]) -> Result<Vec<(u32, Error)>> {
        let mut failures = Vec::new();
        if partitions.is_empty() {
            return Ok(failures);
        }

        let timeout = topic.retention_env().timeout;
        let usages = self.measure(topic, partitions, timeout)?;

        // Small partitions come first, because they need no further round trip.
        let mut large = Vec::new();
        for (&partition, usage) in partitions.iter().zip(usages) {
            match usage {
                Ok(usage) if grant_if_small(topic, &usage) => notify_janitor(topic, &usage),
                Ok(usage) => large.push(usage),
                Err(e) => failures.push((partition, e)),
            }
        }

        for usage in large {
            let c = self.connection.get_or_connect(timeout)?;
            match renew_large(c, topic, usage, timeout) {
                Ok(()) => notify_janitor(topic, &usage),
                Err(e) if e.is_connection_reusable() => failures.push((usage.partition, e)),
                Err(e) => return Err(e),
            }
        }

        Ok(failures)
    }

    /// Measures the partitions. An idle connection may be silent, so it gets a short timeout. That leaves time to
    /// reconnect while callers still wait.
    fn measure(
        &mut self,
        topic: &Topic,
        partitions: &[u32],
        timeout: Duration,
    ) -> Result<Vec<Result<Usage>>> {
        if let Some(c) = self.connection.get() {
            match Usage::read(c, topic, partitions, timeout.min(MIN_SILENCE).into()) {
                Err(e) if !e.is_connection_reusable() => self.connection.close(),
                usages => return usages,
            }
        }

        let c = self.connection.get_or_connect(timeout)?;
        Usage::read(c, topic, partitions, timeout.into())
    }
}

/// Renews the credit of a partition that is near a limit. On a full server, also trims it briefly.
fn renew_large(c: &mut Connection, topic: &Topic, usage: Usage, timeout: Duration) -> Result<()> {
    if usage.memory.is_none_or(|m| !m.is_full()) {
        Partition::with_usage(c, topic, usage, timeout)?.grant_before_trim(topic);
        return Ok(());
    }

    // Processed messages count towards the reserve, so the next credit would otherwise depend on the janitor.
    if topic.scan_state() != ScanState::Sufficient {
        topic.load_scan(c, timeout)?;
    }
    let partition = Partition::measure(c, topic, usage.partition, timeout.into())?;
    let until = clock::after(MAX_TRIM_TIME);
    match partition.trim_and_grant(c, topic, Expiry::default(), Some(until), timeout) {
        // A publisher receives this error, although it has not requested a trim.
        Err(e) if e.is_denied() => {
            let cause = e.message();
            let message = format!(
                "the server is low on memory, and processed messages cannot be deleted: {cause}"
            );
            Err(e.with_message(message))
        }
        trimmed => trimmed.map(drop),
    }
}
