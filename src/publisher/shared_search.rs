//! One search per partition for all callers of a multiplexed connection that has failed.
//!
//! Each caller registers its message and waits for its turn. The first one connects, closes the old connection, and
//! searches for all messages that are registered by then. It also waits for the replicas to have them. The others only
//! read its findings. If it fails or runs out of time, the next caller searches. The connection of a search then
//! carries the resends.

use std::{collections::HashMap, sync::Arc};

use super::{
    call_slots::{CallSlot, CallSlots},
    encoder::Encoder,
    recovery::{conclude, inquire},
    search::Search,
    send_result::{Doubt, Evidence, RoutedResult, SendResult},
    timeouts::Timeouts,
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
    by_stream: Mutex<HashMap<Box<[u8]>, Arc<PartitionSearch>>>,
}

#[derive(Default)]
struct PartitionSearch {
    doubts: Mutex<Vec<Doubt>>,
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
    /// The last sends of the messages that it covers.
    tokens: Vec<u64>,
    evidence: Evidence,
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
    ) -> RoutedResult {
        // After a caller's own timeout, the connection is still in use.
        if !deadline.remaining().is_zero() {
            let stream = encoder.stream(doubt.stamp.partition);
            let partition = Arc::clone(self.by_stream.lock().entry(stream.into()).or_default());
            partition.doubts.lock().push(Doubt::clone(&doubt));

            let mut unconfirmed = None;
            match partition.wait_for_search(
                &self.pool,
                encoder,
                &doubt,
                &mut unconfirmed,
                reuse,
                deadline,
            ) {
                Ok(search) => return conclude(encoder, &doubt, &search.evidence),
                Err(e) => {
                    // The caller's error then has the ID.
                    if let Some(evidence) = unconfirmed
                        && let SendResult::InDoubt(found) =
                            conclude(encoder, &doubt, &evidence).result
                    {
                        doubt = found;
                    }
                    doubt.cause = Some(e);
                }
            }
        }
        RoutedResult::new(doubt.stamp.partition, SendResult::InDoubt(doubt))
    }
}

impl PartitionSearch {
    /// Returns a search that covers `doubt`, and runs it unless another caller has. Sets `unconfirmed` if a search has
    /// found the message, but its wait has failed.
    fn wait_for_search(
        &self,
        pool: &Pool,
        encoder: &Encoder,
        doubt: &Doubt,
        unconfirmed: &mut Option<Evidence>,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> Result<Arc<CompletedSearch>> {
        let partition = doubt.stamp.partition;
        let mut turn = self
            .turn
            .acquire_after("the search of another caller", deadline)?;
        loop {
            let mut completed = turn.completed.iter();
            if let Some(search) =
                completed.find(|search| search.tokens.contains(&doubt.stamp.token))
            {
                return Ok(Arc::clone(search));
            }

            let e = match self.search(&mut turn.dialer, pool, encoder, partition, reuse, deadline) {
                Err(e) => e,
                Ok(search) => {
                    let Some(Err(e)) = search.evidence.wait.clone() else {
                        turn.completed.push(Arc::new(search));
                        continue;
                    };
                    if search.evidence.locate(doubt).is_some() {
                        *unconfirmed = Some(search.evidence);
                    }
                    e
                }
            };

            let e = encoder.add_context(e, partition);
            if !e.is_retryable() || !turn.retries.back_off(&e, deadline) {
                return Err(e);
            }
        }
    }

    fn search(
        &self,
        dialer: &mut Dialer,
        pool: &Pool,
        encoder: &Encoder,
        partition: u32,
        reuse: &dyn Fn(Connection),
        deadline: Deadline,
    ) -> Result<CompletedSearch> {
        // Use a new connection, because the idle ones have probably failed too.
        let target = encoder.target(partition);
        let mut connection = encoder
            .context()
            .dial(dialer, &target, Some(pool), None, deadline)?;

        let mut search = Search {
            connection: &mut connection,
            encoder,
            partition,
            timeouts: &|| Timeouts::of_call(0, deadline),
        };
        let (evidence, doubts) =
            inquire(&mut search, &mut Vec::new(), &|| self.doubts.lock().clone())?;

        match evidence.wait {
            Some(Err(_)) => {}
            // The resends may get no other connection.
            _ if target.refusal().is_some() => pool.put(connection, clock::coarse_ms()),
            _ => reuse(connection),
        }
        Ok(CompletedSearch {
            tokens: doubts.iter().map(|doubt| doubt.stamp.token).collect(),
            evidence,
        })
    }
}
