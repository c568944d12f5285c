//! Waits until a consumer has processed its backlog.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use super::{lane_set::LaneHandle, state::ConsumerState};
use crate::{
    assignment::LeaseState,
    commands::last_id,
    context::{ConsumerStatus, Context},
    error::{Error, ErrorKind, Result},
    metrics::LaneState,
    net::{Connection, Interrupt, LazyConnection, STOP},
    runtime::{Deadline, log},
    wire::StreamId,
};

const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The longest polling interval, for checks that query the server.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Drains the current lanes, then those that start while other work is outstanding.
pub(super) fn await_drained(
    context: &Context,
    state: &ConsumerState,
    deadline: Deadline,
) -> Result<()> {
    let mut drain = Drain {
        context,
        state,
        deadline,
        connection: LazyConnection::default(),
        drained: BTreeSet::new(),
    };
    let mut remaining = None;
    loop {
        let checked = drain.await_tails().and_then(|()| drain.outstanding_work());
        let description = match (checked, remaining) {
            (Ok(None), _) => break,
            (Ok(Some(description)), _) => description,
            // The deadline passed during a query; report what was left before it.
            (Err(_), Some(description)) if deadline.remaining().is_zero() => description,
            (Err(e), _) => return Err(e),
        };
        if state.lanes.resources().is_none() {
            return Err(Error::new(ErrorKind::Stopped, "drain", description));
        }
        if drain.expires_within(MAX_POLL_INTERVAL) {
            return Err(Error::new(ErrorKind::Timeout, "drain", description));
        }
        remaining = Some(description);
    }
    let (owned, all) = (state.ownership().owned.len(), state.table.len());
    if owned < all as usize {
        log::info!(
            "drained {owned} of {all} partitions; the others are unassigned or owned by \
             other instances (event=partial_drain {state})"
        );
    }
    Ok(())
}

struct Drain<'a> {
    context: &'a Context,
    state: &'a ConsumerState,
    deadline: Deadline,
    connection: LazyConnection,
    /// The partitions that have reached their tail.
    drained: BTreeSet<u32>,
}

/// A lane and the end of its backlog.
struct Backlog {
    lane: Arc<LaneHandle>,
    tail: StreamId,
    /// The last entry may be deleted before the lane reaches it. Two more empty reads also prove
    /// completion, because the second one starts after the tail was queried.
    required_empty_reads: u64,
}

fn empty_reads(lane: &LaneHandle) -> u64 {
    lane.spec.stats.empty_reads.load(Ordering::Relaxed)
}

impl Drain<'_> {
    /// Waits until each current lane has reached the current end of its stream or was revoked.
    fn await_tails(&mut self) -> Result<()> {
        let state = self.state;
        let mut remaining = Vec::new();
        for lane in state.lanes.all() {
            if !self.drained.contains(&lane.spec.partition) {
                remaining.push(Backlog {
                    tail: self.query(|c, timeout| {
                        last_id(&lane.spec.key)
                            .map(Option::unwrap_or_default)
                            .run(c, timeout)
                    })?,
                    required_empty_reads: empty_reads(&lane) + 2,
                    lane,
                });
            }
        }
        let mut interval = POLL_INTERVAL;
        loop {
            for backlog in std::mem::take(&mut remaining) {
                if self.is_processed(&backlog)? {
                    self.drained.insert(backlog.lane.spec.partition);
                } else {
                    remaining.push(backlog);
                }
            }
            remaining.retain(|backlog| state.lanes.is_active(&backlog.lane));
            let stopped = remaining
                .iter()
                .find(|b| b.lane.state() == LaneState::Stopped);
            let Some(backlog) = stopped.or(remaining.first()) else {
                return Ok(());
            };
            let status = state.status(&backlog.lane);
            let summary = format!("{status} is {:?}: {}", status.state, status.reason);
            if stopped.is_some() {
                return Err(Error::new(ErrorKind::Stopped, "drain", summary));
            }
            if state.group.is_some() {
                interval = (interval + POLL_INTERVAL).min(MAX_POLL_INTERVAL);
            }
            if self.expires_within(interval) {
                let count = remaining.len();
                let message = format!("{count} partitions were not drained in time: {summary}");
                return Err(Error::new(ErrorKind::Timeout, "drain", message));
            }
        }
    }

    fn is_processed(&mut self, backlog: &Backlog) -> Result<bool> {
        let spec = &backlog.lane.spec;
        let is_read = empty_reads(&backlog.lane) >= backlog.required_empty_reads;
        let end = if is_read { StreamId::MIN } else { backlog.tail };
        let Some(group) = &self.state.group else {
            return Ok(self.state.position(spec.partition).id >= end);
        };
        let members = self.state.ownership().members;
        self.query(|c, timeout| group.is_drained(c, &spec.key, end, &members, timeout))
    }

    /// Describes the work outside the `drained` partitions that no other instance is doing, if there is any.
    fn outstanding_work(&mut self) -> Result<Option<String>> {
        let (state, drained) = (self.state, &self.drained);
        if state.assignor.lease().is_none() {
            return Ok(None);
        }
        let ownership = state.ownership();
        if ownership.lease_state != LeaseState::Held
            && drained.range(..state.table.len()).count() < state.table.len() as usize
        {
            let lease_state = ownership.lease_state;
            return Ok(Some(format!(
                "this instance holds no leases (lease_state={lease_state:?})"
            )));
        }
        let mut remaining = ownership.owned.clone();
        let max_partitions = state.settings.max_partitions;
        if max_partitions.is_none_or(|max| remaining.len() < max as usize) {
            let unread = ownership.orphaned().into_iter().chain(ownership.unowned());
            remaining.extend(unread.filter(|p| state.is_eligible(*p)));
        }
        remaining.retain(|p| !drained.contains(p));
        if !remaining.is_empty() {
            return Ok(Some(format!(
                "still waiting for leases (partitions={remaining:?}): {ownership}"
            )));
        }
        let Some(group) = state
            .group
            .as_ref()
            .filter(|_| ownership.members.len() <= 1)
        else {
            return Ok(None);
        };
        let retries = self.query(|c, timeout| group.count_retries(c, timeout))?;
        Ok((retries > 0).then(|| format!("retries are still waiting (retries={retries})")))
    }

    /// Runs a query with the remaining time as its timeout. All queries share one connection.
    fn query<T>(&mut self, run: impl FnOnce(&mut Connection, Duration) -> Result<T>) -> Result<T> {
        let (target, remaining) = (&self.state.target, || self.deadline.remaining());
        let dial = || self.context.dial(target, "streams-admin", remaining());
        run(self.connection.get_or_connect(dial)?, remaining())
    }

    /// Sleeps for up to `time`, and returns whether the deadline has passed.
    fn expires_within(&self, time: Duration) -> bool {
        Interrupt::default().sleep(time.min(self.deadline.remaining()), STOP);
        self.deadline.remaining().is_zero()
    }
}
