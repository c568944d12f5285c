//! One search per partition for all callers of a multiplexed connection that has failed.
//!
//! Each caller registers its message and waits for its turn. The first one connects, closes the old connection, and
//! searches for all messages that are registered by then. It also waits for the replicas to have them. The others only
//! read its findings. If it fails or runs out of time, the next caller searches. The connection of a search then
//! carries the resends.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{
    call_slots::{CallSlot, CallSlots},
    durability::{DurableWait, needs_wait},
    encoder::Encoder,
    recovery::{Doubt, SendResult},
    search::{Findings, OldConnection, Search, Wanted},
};
use crate::{
    base::{Deadline, clock, lock::Mutex},
    error::Result,
    net::{Connection, Dialer, Pool, RedirectState},
};

/// The searches for the messages of one connection.
pub(super) struct SharedSearch {
    /// Lends a connection if the server refuses a new one.
    pool: Arc<Pool>,
    by_stream: Mutex<BTreeMap<Box<[u8]>, Arc<PartitionSearch>>>,
}

#[derive(Default)]
struct PartitionSearch {
    wanted: Mutex<Vec<Wanted>>,
    /// Held by the caller that searches.
    turn: CallSlots<Turn>,
}

#[derive(Default)]
struct Turn {
    dialer: Dialer,
    /// Shared, so that the rate of attempts does not grow with the number of callers.
    retries: RedirectState,
    completed: Vec<Arc<CompletedSearch>>,
}

impl CallSlot for Turn {}

struct CompletedSearch {
    tokens: BTreeSet<u64>,
    findings: Findings,
    old: OldConnection,
}

impl SharedSearch {
    pub(super) fn new(pool: &Arc<Pool>) -> Self {
        Self {
            pool: Arc::clone(pool),
            by_stream: Mutex::default(),
        }
    }

    /// Finds out whether a message was stored and is durable. It stays in doubt if that is impossible before the deadline.
    /// `reuse` receives the connection of a completed search.
    #[cold]
    pub(super) fn resolve(
        &self,
        encoder: &Encoder,
        mut doubt: Box<Doubt>,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> SendResult {
        // After a caller's own timeout, the connection is still in use.
        if deadline.remaining().is_zero() {
            return SendResult::InDoubt(doubt);
        }

        let stream = encoder.stream(doubt.stamp.partition);
        let partition = Arc::clone(self.by_stream.lock().entry(stream.into()).or_default());
        partition.wanted.lock().push(doubt.wanted());

        partition
            .resolve(&self.pool, encoder, &mut doubt, reuse, deadline)
            .unwrap_or_else(|e| {
                doubt.cause = Some(e);
                SendResult::InDoubt(doubt)
            })
    }
}

impl PartitionSearch {
    fn resolve(
        &self,
        pool: &Pool,
        encoder: &Encoder,
        doubt: &mut Doubt,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> Result<SendResult> {
        let mut turn = self
            .turn
            .acquire_after("the search of another caller", deadline)?;
        loop {
            let mut completed = turn.completed.iter();
            if let Some(search) =
                completed.find(|search| search.tokens.contains(&doubt.stamp.token))
            {
                // Deciding can call a logger or trace hook, which must not delay the other callers.
                let search = Arc::clone(search);
                drop(turn);
                return Ok(doubt.decide(encoder, &search.findings, search.old));
            }

            match self.search(&mut turn.dialer, pool, encoder, doubt, reuse, deadline) {
                Ok(search) => turn.completed.push(Arc::new(search)),
                Err(e) => {
                    let e = encoder.add_context(e, doubt.stamp.partition);
                    if !e.is_retryable() || !turn.retries.back_off(&e, deadline) {
                        return Err(e);
                    }
                }
            }
        }
    }

    fn search(
        &self,
        dialer: &mut Dialer,
        pool: &Pool,
        encoder: &Encoder,
        doubt: &mut Doubt,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> Result<CompletedSearch> {
        // Use a new connection, because the idle ones have probably failed too.
        let context = encoder.context();
        let partition = doubt.stamp.partition;
        let target = encoder.target(partition);
        let mut connection = context.dial(dialer, &target, Some(pool), None, deadline)?;

        let mut search = Search {
            connection: &mut connection,
            encoder,
            partition,
            reply_deadline: &|| deadline.for_attempt(),
        };
        let mut wanted = self.wanted.lock().clone();
        let (old, findings) = if search.proves_miss(&doubt.error, &wanted)? {
            (OldConnection::Closed, Findings::default())
        } else {
            let old = search.close(doubt.error.details(), doubt.late_until)?;
            wanted.clone_from(&self.wanted.lock());
            (old, search.find(&wanted)?)
        };

        let durability = context.topic.settings.durability();
        let has_found = wanted.iter().any(|w| findings.id_of(*w).is_some());
        if has_found && needs_wait(durability, &connection) {
            let mut wait = DurableWait::new(durability, &mut connection);
            let waited = wait
                .write_barrier(
                    encoder.barrier_key(partition),
                    encoder.stream(partition),
                    deadline,
                )
                .and_then(|()| wait.run(deadline));

            // The caller's error then has the ID.
            if waited.is_err()
                && findings.id_of(doubt.wanted()).is_some()
                && let SendResult::Stored(ack) = doubt.decide(encoder, &findings, old)
            {
                doubt.ack = Some(ack);
            }
            waited?;
        }

        if target.refusal().is_some() {
            // The resends may get no other connection.
            pool.put(connection, clock::coarse_ms());
        } else {
            reuse(connection);
        }

        Ok(CompletedSearch {
            tokens: wanted.iter().map(|message| message.stamp.token).collect(),
            findings,
            old,
        })
    }
}
