//! Admits or rejects an append for which this process has no credit. A caller only waits for the next renewal.

use std::{sync::Arc, time::Duration};

use super::{
    partition::{Partition, grant_if_small},
    renewal::start_renewer,
    usage::Usage,
};
use crate::{
    base::{Deadline, clock},
    error::{Error, ErrorKind, Outcome, Result},
    metrics::Backlog,
    net::Interrupt,
    topic::{Measurement, Size, Topic, TopicClient, TopicId},
};

/// How often a full partition is measured while a message waits for room.
/// A shorter interval adds load, and a longer one rejects messages after there is room again.
pub(crate) const FULL_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns once a message, batch or transaction may be appended to a partition. Without credit, blocks until it is
/// renewed. A handler also waits for a partition to make room on a full server.
///
/// # Errors
///
/// Fails with [`ErrorKind::TopicFull`], or if the renewal fails or does not finish in time. An abort of `interrupt` ends
/// the wait.
#[cold]
pub(crate) fn admit(
    topic: &Arc<Topic>,
    partition: u32,
    by: Deadline,
    interrupt: Option<&Interrupt>,
) -> Result<()> {
    let credit = topic.credit(partition);
    let has_credit = || credit.is_available();
    let is_full = |m: &Measurement| m.backlog.is_full();
    while let Some(backlog) = wait_for_credit(topic, partition, has_credit, is_full, by, interrupt)?
    {
        // A handler whose output for one message exceeds the reserve would otherwise fail halfway on every attempt.
        let waits = backlog.exceeds_reserve && TopicId::is_handler_thread();
        if !waits || by.remaining() < 2 * FULL_POLL_INTERVAL {
            credit.note_rejection();
            return Err(backlog.to_error());
        }
        Interrupt::default().pause(FULL_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns once a delayed message of `bytes` may be scheduled. A delay queue has a reserve like a partition.
pub(crate) fn admit_delayed(
    topic: &Arc<Topic>,
    partition: u32,
    bytes: usize,
    by: Deadline,
) -> Result<()> {
    let queue = topic.delay_queue_credit(partition);
    let has_credit = || queue.delayed.is_available();
    let is_full = |m: &Measurement| m.is_delay_queue_full;
    let full = match wait_for_credit(topic, partition, has_credit, is_full, by, None) {
        // The scheduler reports a stream key of the wrong type.
        Err(e) if e.is_wrong_type() => None,
        full => full?,
    };
    if let Some(backlog) = full {
        let message = format!(
            "the server uses {}% of maxmemory, and the delayed messages of {} have used up their reserve; \
             wait until they are due and the consumers catch up, or raise maxmemory",
            backlog.memory_percent().unwrap_or_default(),
            topic.name
        );
        return Err(Error::new(ErrorKind::TopicFull, "publish", message));
    }

    let is_low = queue.delayed.debit(Size::of_messages(1, bytes).bytes);
    if is_low {
        topic.credit(partition).request_renewal();
    }
    Ok(())
}

/// Waits for renewals until the caller may append. Returns the backlog instead if a measurement finds no room.
fn wait_for_credit(
    topic: &Arc<Topic>,
    partition: u32,
    has_credit: impl Fn() -> bool,
    is_full: fn(&Measurement) -> bool,
    by: Deadline,
    interrupt: Option<&Interrupt>,
) -> Result<Option<Backlog>> {
    let credit = topic.credit(partition);
    let mut since = None;
    let mut last_error: Option<Error> = None;
    loop {
        let seen = credit.renewals();
        if has_credit() || !topic.limits.current().rejects() || topic.id.is_handled_by_this_thread()
        {
            return Ok(None);
        }

        let is_late = by.remaining().is_zero();
        if let Some(e) = last_error.filter(|e| is_late || !should_wait_after(e)) {
            return Err(e.with_outcome(Outcome::NotApplied));
        }
        if let Some(latest) = credit
            .latest()
            .filter(|m| is_full(m) && (is_late || is_recent(m)))
        {
            return Ok(Some(latest.backlog));
        }
        if is_late {
            let waited = by.timeout().as_millis();
            let reason = format!("waited {waited} ms for a measurement of the backlog");
            return Err(Error::new(ErrorKind::Timeout, "publish", reason));
        }
        if interrupt.is_some_and(Interrupt::is_aborted) {
            return Err(Error::new(ErrorKind::Stopped, "publish", "interrupted"));
        }

        start_renewer(topic, partition)?;
        let since = *since.get_or_insert_with(clock::now);
        last_error = credit.wait_for_renewal(seen, since, by.remaining(), interrupt);
    }
}

/// Returns whether to wait for another renewal after `e`. A cluster node that is down must not delay the messages of a
/// batch for other nodes.
fn should_wait_after(e: &Error) -> bool {
    e.is_retryable() && !e.is_node_failure()
}

fn is_recent(measurement: &Measurement) -> bool {
    clock::coarse_ms() < measurement.at_ms + clock::ceil_ms(FULL_POLL_INTERVAL)
}

/// Returns whether a partition has reached its backlog limit. For a background thread: without credit, it measures
/// on the given connection.
pub(crate) fn is_at_limit(
    client: &mut TopicClient<'_>,
    topic: &Topic,
    partition: u32,
) -> Result<bool> {
    let credit = topic.credit(partition);
    if credit.is_available() {
        return Ok(false);
    }
    if let Some(latest) = credit
        .latest()
        .filter(|m| m.backlog.is_full() && is_recent(m))
    {
        return Ok(latest.backlog.is_at_limit());
    }

    let usage = Usage::read(client, topic, &[partition])?.remove(0)?;
    if grant_if_small(topic, &usage) {
        return Ok(false);
    }

    let measured = Partition::measure(client, topic, partition)?;
    measured.grant_before_trim(topic);
    Ok(measured.backlog.is_at_limit())
}
