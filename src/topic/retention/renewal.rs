//! Renews credit in the background, when half of it is used.
//!
//! Each topic has one task, or one per partition if it is spread. The tasks run in their own pool, so a
//! renewal waits neither for the janitor nor for another server.
//!
//! Callers without credit wait for a renewal, so it must be short. It needs the readers only if the stored messages are
//! near a limit, and leaves trims to the janitor, except for a short one when a reserve is used up.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use super::{
    memory::Memory,
    partition::{MAX_MEASURED_PARTITIONS, Partition, grant_if_small, server_time},
    plan::needs_trim_now,
    usage::Usage,
};
use crate::{
    background::{NextStep, RoundErrors, Task},
    base::{MIN_SILENCE, clock},
    error::{Error, ErrorKind, Result},
    net::{IdleCheck, PooledConnection, STOP, signals::WAKE},
    topic::{RenewalSignal, Topic, TopicClient},
};

/// How long one renewal trims a partition that has used up its reserve.
/// It is short because publishers without credit wait for the renewal.
const MAX_TRIM_TIME: Duration = Duration::from_millis(25);
/// The backoff after a failed renewal. It is short because publishers without credit wait for the next one.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A task only works on request, but its wait needs an end.
const IDLE_TIME: Duration = Duration::from_hours(1);

/// Grants credit for those of the topic's `count` partitions that have none, and starts renewing it. Blocks for a few
/// round trips, and more if the partitions are many, long or half full.
///
/// # Errors
///
/// Fails only if the connection becomes unusable, or a thread cannot be started.
pub(crate) fn grant_first_credit(
    client: &mut TopicClient<'_>,
    topic: &Arc<Topic>,
    count: u32,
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

    // Many partitions on a slow network could use up the time, so the renewer measures the rest.
    let until = clock::after(client.timeout() / 8);
    let mut chunks = partitions.chunks(MAX_MEASURED_PARTITIONS);
    for chunk in &mut chunks {
        grant_credit(client, topic, chunk)?;
        if clock::now() >= until {
            break;
        }
    }
    for partition in chunks.flatten() {
        topic.credit(*partition).request_renewal();
    }
    Ok(())
}

fn grant_credit(
    client: &mut TopicClient<'_>,
    topic: &Arc<Topic>,
    partitions: &[u32],
) -> Result<()> {
    // The first publish to a partition requests a renewal, which reports the error.
    let usages = RoundErrors::default().check(Usage::read(client, topic, partitions))?;
    let mut large = Vec::new();
    for usage in usages.into_iter().flatten().flatten() {
        if !grant_if_small(topic, &usage) {
            large.push(usage.partition);
        }
        notify_janitor(topic, &usage);
    }

    Partition::measure_each(
        &mut client.with_limit(client.deadline().io_timeout()),
        topic,
        &large,
        |_, _, _| Ok(()),
    )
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
        last: u32::MAX,
    };
    pool.spawn(format_args!("topic={}", topic.name), task)?;
    *has_task = true;
    Ok(())
}

/// Requests a trim if the partition has a surplus or is near a limit. The janitor then also scans for consumers, if
/// that is due.
fn notify_janitor(topic: &Arc<Topic>, usage: &Usage) {
    let limits = topic.limits.current();
    if needs_trim_now(usage, &limits) || !usage.is_small(&limits) {
        topic.request_trim(usage.partition);
    }
}

/// Renews the credit of the partitions that share a signal. Ends when the topic is dropped.
struct CreditRenewer {
    topic: Weak<Topic>,
    signal: Arc<RenewalSignal>,
    connection: PooledConnection,
    /// The last partition of the previous step.
    last: u32,
}

impl Task for CreditRenewer {
    fn step(&mut self) -> Option<NextStep> {
        let topic = self.topic.upgrade()?;

        // Clear first, so that a request during the step causes another one.
        self.signal.interrupt.clear(WAKE);
        let partitions = self.take_requests(&topic);
        let started = clock::now();
        let renewed = self.renew_or_borrow(&topic, &partitions);
        let failures = renewed.unwrap_or_else(|mut e| {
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
    /// Returns the partitions of one step. A step is short, so that a caller does not wait for all other partitions.
    fn take_requests(&mut self, topic: &Topic) -> Vec<u32> {
        let mut requests = topic.renewal_requests(&self.signal);
        if requests.len() > MAX_MEASURED_PARTITIONS {
            // Waiting callers come first. Otherwise the partitions take turns, so that busy ones cannot starve the rest.
            requests.sort_by_key(|&(partition, is_awaited)| (!is_awaited, partition <= self.last));
            requests.truncate(MAX_MEASURED_PARTITIONS);
            self.signal.interrupt.set(WAKE);
        }

        let mut partitions = Vec::new();
        for (partition, _) in requests {
            topic.credit(partition).clear_renewal_request();
            partitions.push(partition);
            self.last = partition;
        }
        partitions
    }

    /// Like [`renew`], but uses the idle connection of another service if the server refuses a new one. The task first
    /// connects during a burst, which is when connections run out, and without credit every publish would fail.
    fn renew_or_borrow(
        &mut self,
        topic: &Arc<Topic>,
        partitions: &[u32],
    ) -> Result<Vec<(u32, Error)>> {
        let refused = match renew(&mut self.connection, topic, partitions) {
            Err(e)
                if e.kind() == ErrorKind::Connect
                    && self.connection.target().refusal().is_some() =>
            {
                e
            }
            result => return result,
        };

        for pool in &topic.retention_env().lenders {
            let mut borrowed = pool.connection(self.connection.target(), &Arc::default());
            if borrowed.get(IdleCheck::Open).is_none() {
                continue;
            }

            let result = renew(&mut borrowed, topic, partitions);
            if let Err(e) = &result {
                borrowed.on_error(e);
            }
            borrowed.release();
            return result;
        }
        Err(refused)
    }
}

/// Returns the errors that affect only one partition.
fn renew(
    connection: &mut PooledConnection,
    topic: &Arc<Topic>,
    partitions: &[u32],
) -> Result<Vec<(u32, Error)>> {
    let mut failures = Vec::new();
    if partitions.is_empty() {
        return Ok(failures);
    }

    let timeout = topic.retention_env().timeout;
    let usages = measure(connection, topic, partitions, timeout)?;

    // Small partitions come first, because they need no further round trip.
    let mut large = Vec::new();
    for (&partition, usage) in partitions.iter().zip(usages) {
        match usage {
            Ok(usage) if grant_if_small(topic, &usage) => notify_janitor(topic, &usage),
            Ok(usage) => large.push(usage),
            Err(e) => failures.push((partition, e)),
        }
    }

    if !large.is_empty() {
        let dial_timeout = connection.target().options().add_turn_wait(timeout);
        let c = connection.get_or_connect(dial_timeout)?;
        match renew_large(&mut topic.client(c, timeout), topic, &large, &mut failures) {
            Ok(()) => {}
            Err(e) if e.is_connection_reusable() => {
                failures.extend(large.iter().map(|usage| (usage.partition, e.clone())));
            }
            Err(e) => return Err(e),
        }
    }

    Ok(failures)
}

/// Measures the partitions. An idle connection may be silent, so it gets a short timeout. That leaves time to
/// reconnect while callers still wait.
fn measure(
    connection: &mut PooledConnection,
    topic: &Topic,
    partitions: &[u32],
    timeout: Duration,
) -> Result<Vec<Result<Usage>>> {
    if let Some(c) = connection.get(IdleCheck::Open) {
        match Usage::read(
            &mut topic.client(c, timeout.min(MIN_SILENCE)),
            topic,
            partitions,
        ) {
            Err(e) if !e.is_connection_reusable() => connection.close(),
            usages => return usages,
        }
    }

    let dial_timeout = connection.target().options().add_turn_wait(timeout);
    let c = connection.get_or_connect(dial_timeout)?;
    Usage::read(&mut topic.client(c, timeout), topic, partitions)
}

/// Renews the credit of partitions that are near a limit. Adds the errors that affect only one of them to `failures`.
fn renew_large(
    client: &mut TopicClient<'_>,
    topic: &Arc<Topic>,
    large: &[Usage],
    failures: &mut Vec<(u32, Error)>,
) -> Result<()> {
    // Processed messages count towards the reserve, so on a full server the next credit would depend on the janitor.
    let is_on_full_server = |usage: &Usage| usage.memory.is_some_and(Memory::is_full);
    let mut trim_time = None;
    if large.iter().any(is_on_full_server) {
        if !topic.knows_consumers() {
            topic.load_scan(client)?;
        }
        trim_time = Some(server_time(client)?);
    }

    let partitions: Vec<_> = large.iter().map(|usage| usage.partition).collect();
    Partition::measure_each(client, topic, &partitions, |client, partition, measured| {
        let renewed = measured.and_then(|measured| {
            if let Some(now_ms) = trim_time.filter(|_| is_on_full_server(&measured.usage)) {
                trim_briefly(client, topic, &measured, now_ms)?;
            }
            notify_janitor(topic, &measured.usage);
            Ok(())
        });

        match renewed {
            Err(e) if e.is_connection_reusable() => failures.push((partition, e)),
            renewed => renewed?,
        }
        Ok(())
    })
}

fn trim_briefly(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    partition: &Partition,
    now_ms: u64,
) -> Result<()> {
    let until = clock::after(MAX_TRIM_TIME);
    let has_time = &mut |_| clock::now() < until;
    match partition.trim_and_grant(client, topic, false, now_ms, has_time) {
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
