//! Runs a transactional handler: calls it for consecutive messages and commits their effects together.
//!
//! After a conflict, the dispatcher delivers the uncommitted messages again. [`Contention`] decides how.

use std::{
    ops::Range,
    slice,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use super::{
    contention::{AttemptResult, CONFLICTS_BEFORE_LOCK, Contention},
    joined_letters::JoinedLetters,
    mark::{Mark, MarkStore},
    reservations::{Reservation, Reservations},
};
use crate::{
    base::{clock, random},
    consumer::{
        lane::{
            Control, FetchedBatch, FinalFailure, JoinPolicy, StoredDeadLetter, Transacted,
            TransactionCall,
        },
        partition::ReadPosition,
        positions::CrashCounts,
    },
    error::{Error, ErrorKind, Result},
    handler::{Action, Failure, HandlerResult},
    net::{
        commands::{self, lock::Lock},
        signals::LOST,
    },
    publisher::{DeliveryTime, MIN_SERVER_LIMIT, Record},
    state::{
        BatchTransaction, Command, CommitGuard, Condition, PendingReply, Reply, StateKey,
        StateValue, TransactionBackend, TransactionScope, conflict_backoff,
    },
    wire::StreamId,
};

/// A transaction is committed early once it has this size.
const MAX_BYTES: usize = 512 * 1024;
const KEEPS_CHANGING: &str = "another client keeps changing a value that the handler reads; \
    shorten the handler, or run it with the same Streams as the consumer that writes the value";
const ENDED: &str = "the transaction has ended, and the message will be delivered again";

/// The transactions of one lane.
pub(crate) struct Transactions {
    pub(crate) marks: MarkStore,
    lock_key: String,
    lock_token: String,
    guard_key: String,
    reservations: Arc<Reservations>,
    /// Kept between attempts, because a commit that is already in flight can still defeat the first one.
    reservation: Option<Reservation>,
    contention: Contention,
    /// Whether the last commit found the priority lock held by another lane. Set by the commit's condition.
    is_locked_out: Arc<AtomicBool>,
}

/// Where the messages of an attempt come from.
#[derive(Clone, Copy)]
pub(crate) enum Origin<'a> {
    /// The partition. Only its failed messages can join a transaction.
    Stream {
        /// The ordinal before the batch.
        base: Option<u64>,
        policy: &'a JoinPolicy<'a>,
        crashes: &'a CrashCounts,
    },
    /// This entry of the retry stream.
    Replay(StreamId),
}

impl Transactions {
    pub(crate) fn new(
        scope: &TransactionScope,
        reservations: &Arc<Reservations>,
        control: &Control,
    ) -> Self {
        let env = control.env();
        let lock_token = hex::encode(random::bytes::<8>());
        Self {
            marks: MarkStore::new(scope, control),
            lock_key: env.key_names.priority_lock(&env.topic, &env.name),
            guard_key: env.key_names.replies(&env.topic).guard(&lock_token),
            lock_token,
            reservations: Arc::clone(reservations),
            reservation: None,
            contention: Contention::new(),
            is_locked_out: Arc::default(),
        }
    }

    /// See [`Transactor::transact`](crate::consumer::lane::Transactor::transact).
    pub(crate) fn run(
        &mut self,
        origin: Origin<'_>,
        batch: &FetchedBatch,
        range: Range<usize>,
        control: &Control,
        call: &mut TransactionCall<'_>,
    ) -> (Transacted, HandlerResult) {
        let needs_lock = self.contention.needs_lock();
        let was_locked_out = self.is_locked_out.swap(false, Relaxed);
        let ready = if needs_lock {
            self.wait_for_lock(control)
        } else if was_locked_out {
            self.wait_for_release(control)
        } else {
            self.marks.transaction().map(|_| true)
        };
        match ready {
            Ok(true) => {}
            Ok(false) => return (Transacted::default(), Ok(())),
            Err(e) => {
                self.marks.fail_transaction(control, &e);
                return (Transacted::default(), Ok(()));
            }
        }

        if self.contention.needs_reservation() {
            let ttl = self.contention.priority_ttl();
            let open = || self.reservations.open();
            self.reservation.get_or_insert_with(open).renew(ttl);
        }

        let (limit, open_ms) = self.contention.limits();
        let started_ms = clock::coarse_ms();
        let mut attempt = Attempt {
            next: self.marks.mark(),
            batch,
            remaining: range.start..range.end.min(range.start + limit),
            lane: self,
            control,
            origin,
            committed: Transacted::default(),
            failures: Vec::new(),
            letters: JoinedLetters::default(),
            pending: 0,
            replies: None,
            first_pending: StreamId::MIN,
            last_pending: StreamId::MIN,
            end: None,
        };
        let result = attempt.run(call, started_ms + open_ms);
        let committed = attempt.committed;
        let pending = attempt.pending;
        let mut end = attempt.end;
        let elapsed = Duration::from_millis(clock::coarse_ms() - started_ms);

        let is_stuck = committed.messages == 0 && matches!(end, Some(End::Conflict));
        let outcome = if !is_stuck {
            AttemptResult::Settled
        } else if self.is_locked_out.load(Relaxed) {
            AttemptResult::LockedOut
        } else {
            AttemptResult::Conflict
        };
        let must_block = self.contention.record(outcome, elapsed);
        if must_block {
            end = Some(End::Failed(block(control, conflict(KEEPS_CHANGING))));
        }

        if !self.contention.needs_reservation() {
            self.reservation = None;
        }
        if let Ok(transaction) = self.marks.transaction() {
            if needs_lock && !self.contention.needs_lock() {
                let (c, deadline) = transaction.connection();
                // The lock also expires, and the next commit reports a broken connection.
                let _ = Lock::new(&self.lock_key, &self.lock_token)
                    .release()
                    .run(c, deadline);
            }
            if let Err(e) = transaction.clear() {
                self.marks.fail_transaction(control, &e);
                end = Some(End::Interrupted);
            }
        }

        match end {
            None => {
                self.contention.grow();
                (committed, result)
            }
            Some(End::Failed(failure)) => (committed, Err(failure)),
            Some(End::Interrupted | End::Late) => (committed, Ok(())),
            Some(End::Conflict | End::Rejected) => {
                self.contention.shrink(pending);
                if let Some(delay) = self.contention.backoff() {
                    control.sleep(delay);
                }
                (committed, Ok(()))
            }
        }
    }

    pub(crate) fn has_priority(&self) -> bool {
        self.contention.needs_lock()
    }

    /// Adds a key that the handler is about to read to the reservation, if there is one.
    fn reserve(&self, key: &[u8]) {
        if let Some(reservation) = &self.reservation {
            reservation.add(key);
        }
    }

    /// Waits while another lane has reserved a key that the next commit writes. Renewals and later reservations do not
    /// extend the deadline, so readers cannot starve a writer.
    fn wait_for_readers(&mut self, control: &Control) {
        let Ok(transaction) = self.marks.transaction() else {
            return;
        };
        let own = self.reservation.as_ref();
        let reserved_until = || {
            self.reservations
                .reserved_until(own, transaction.written_keys())
        };
        let Some(deadline) = reserved_until() else {
            return;
        };

        while control.may_deliver() && clock::now() < deadline && reserved_until().is_some() {
            control.sleep(conflict_backoff(CONFLICTS_BEFORE_LOCK));
        }
    }

    /// Acquires or renews the priority lock. Returns `false` if the lane is interrupted first.
    #[cold]
    fn wait_for_lock(&mut self, control: &Control) -> Result<bool> {
        let ttl = self.contention.priority_ttl();
        let acquire = Lock::new(&self.lock_key, &self.lock_token).acquire(ttl);
        while control.may_deliver() {
            let (c, deadline) = self.marks.transaction()?.connection();
            if acquire.run(c, deadline)? {
                return Ok(true);
            }
            control.sleep(conflict_backoff(CONFLICTS_BEFORE_LOCK));
        }
        Ok(false)
    }

    /// Waits until no lane holds the priority lock. Returns `false` if the lane is interrupted first.
    #[cold]
    fn wait_for_release(&mut self, control: &Control) -> Result<bool> {
        let holder = commands::get(&self.lock_key);
        while control.may_deliver() {
            let (c, deadline) = self.marks.transaction()?.connection();
            if holder.run(c, deadline)?.is_none() {
                return Ok(true);
            }
            control.sleep(conflict_backoff(CONFLICTS_BEFORE_LOCK));
        }
        Ok(false)
    }
}

/// Why an attempt ends regardless of the handler's result.
enum End {
    Conflict,
    /// Redis refused the transaction because of one of several messages.
    Rejected,
    /// A request can no longer commit, and the next attempt skips it.
    Late,
    /// The lane no longer holds the mark or the partition.
    Interrupted,
    /// The first uncommitted message has failed.
    Failed(Failure),
}

/// One pass over consecutive messages. It commits early if a message reads the write of an earlier one.
struct Attempt<'a> {
    lane: &'a mut Transactions,
    control: &'a Control,
    batch: &'a FetchedBatch,
    /// The indexes of the current message and of those that may follow it.
    remaining: Range<usize>,
    /// The mark after the pending messages.
    next: Mark,
    origin: Origin<'a>,
    committed: Transacted,
    /// The number of messages that have succeeded or joined, and are not committed.
    pending: usize,
    /// When the first reply of those messages was added, and their first deadline on the server's clock.
    replies: Option<(Instant, u64)>,
    /// The pending messages that have failed, and their dead letters.
    failures: Vec<FinalFailure>,
    letters: JoinedLetters,
    first_pending: StreamId,
    last_pending: StreamId,
    end: Option<End>,
}

impl Attempt<'_> {
    /// Returns the failure of the handler, which applies only if `end` stays `None`.
    fn run(&mut self, call: &mut TransactionCall<'_>, until_ms: u64) -> HandlerResult {
        let mut result = Ok(());
        for index in self.remaining.clone() {
            self.remaining.start = index;
            let record = &self.batch.records()[index];
            result = call(record, self);
            let transaction = self.lane.marks.transaction();
            if self.end.is_some() {
                return result;
            }
            let Ok(transaction) = transaction else {
                return result;
            };

            transaction.complete(result.is_ok().then_some(record.id));
            let bytes = transaction.completed_bytes();
            result = result.or_else(|failure| self.join(index, failure));
            if self.end.is_some() {
                return result;
            }
            if result.is_err() {
                break;
            }

            let is_due = bytes + self.letters.bytes() >= MAX_BYTES || self.is_reply_due(record.id);
            self.add_pending(index);
            if is_due || clock::coarse_ms() >= until_ms || !self.control.may_deliver() {
                break;
            }
        }

        let _ = self.commit(); // Sets `end`.
        result
    }

    /// Returns whether the pending replies must not wait for another call. `id` is any message of the attempt.
    fn is_reply_due(&self, id: StreamId) -> bool {
        self.replies.is_some_and(|(since, deadline_us)| {
            let replier = self.control.resources().replier();
            replier.is_some_and(|replier| {
                replier
                    .transactional()
                    .must_commit(id, deadline_us, since.elapsed())
            })
        })
    }

    /// Lets a failed message join the transaction, or else returns its failure.
    #[cold]
    fn join(&mut self, index: usize, failure: Failure) -> HandlerResult {
        let Origin::Stream {
            policy, crashes, ..
        } = self.origin
        else {
            return Err(failure);
        };

        let control = self.control;
        let failed = policy.judge(index, failure)?;
        let joined = policy.dead_message(&failed).map_or(Ok(true), |message| {
            let unfinished = crashes.unfinished(message.record.id);
            let letter = message.dead_letter(control).after_crashes(unfinished);
            let transaction = self.lane.marks.transaction()?;
            self.letters
                .try_add(&letter, MAX_BYTES, transaction, control)
        });

        match joined {
            Ok(true) => {
                self.failures.push(failed);
                return Ok(());
            }
            Ok(false) => {}
            Err(e) => {
                self.lane.marks.fail_transaction(control, &e);
                self.end = Some(End::Interrupted);
            }
        }
        Err(failed.failure)
    }

    fn add_pending(&mut self, index: usize) {
        let batch = self.batch;
        let record = &self.batch.records()[index];
        if self.pending == 0 {
            self.first_pending = record.id;
        }

        self.pending += 1;
        self.last_pending = record.id;
        match self.origin {
            Origin::Replay(entry) => self.next.replay = entry,
            Origin::Stream { base, .. } => {
                let (id, nth) = batch
                    .last_before(index + 1)
                    .unwrap_or((record.id, record.nth));
                let ordinal = base.map(|n| n + u64::from(nth));
                self.next = self.next.at(ReadPosition { id, ordinal });
            }
        }
    }

    /// Commits the pending messages. After an error, `end` is set.
    fn commit(&mut self) -> Result<()> {
        let lane = &mut *self.lane;
        if self.pending == 0 && lane.marks.transaction().is_ok_and(|t| t.is_empty()) {
            return Ok(());
        }

        lane.wait_for_readers(self.control);

        // With `handler_timeout`, a late result must not be committed. The mark prevents that only after the next owner
        // has claimed it.
        if self.control.has_signal(LOST) && self.control.settings().handler_timeout.is_some() {
            self.end = Some(End::Interrupted);
            return Err(conflict(ENDED));
        }

        let token = lane.lock_token.clone();
        let is_locked_out = Arc::clone(&lane.is_locked_out);
        let is_unlocked = Condition::check(Command::new("GET").key(&lane.lock_key), move |reply| {
            let is_held = reply
                .text()
                .is_some_and(|holder| holder != token.as_bytes());
            is_locked_out.store(is_held, Relaxed);
            !is_held
        });
        let (has_room, letters) = self.letters.take_commit(self.control).unzip();
        let replies = self.replies.take().and_then(|_| {
            let transaction = lane.marks.transaction().ok()?;
            Some((
                transaction.guard(&lane.guard_key)?,
                transaction.reply_count(),
                clock::now(),
            ))
        });
        let is_in_time = replies.as_ref().map(|(guard, ..)| guard.condition());
        let conditions = has_room
            .into_iter()
            .chain(is_in_time)
            .chain([is_unlocked])
            .collect();
        let ids = (self.first_pending, self.last_pending);
        let result = lane
            .marks
            .commit(self.control, self.next, conditions, letters, ids);
        if let Ok(Some(letters)) = &result {
            self.committed.messages += std::mem::take(&mut self.pending);
            self.committed.failed += self.failures.len();
            if let Origin::Stream { policy, .. } = self.origin {
                let stored = letters.items().iter().filter_map(Reply::text);
                policy.report(&self.failures, stored.filter_map(StoredDeadLetter::parse));
            }
            self.failures.clear();
        }

        let mut is_late = false;
        if let Some(((guard, count, started), replier)) =
            replies.zip(self.control.resources().replier())
        {
            match result {
                Ok(Some(_)) => replier.transactional().on_commit(count, started.elapsed()),
                Ok(None) => {
                    let refused = self.find_refused(&guard);
                    is_late = !refused.is_empty();
                    replier.transactional().on_refused_commit(&refused);
                }
                Err(_) => {}
            }
        }

        self.end = Some(match result {
            _ if !self.lane.marks.is_claimed() => End::Interrupted,
            Ok(Some(_)) => return Ok(()),
            Ok(None) if is_late => End::Late,
            Ok(None) => End::Conflict,
            Err(_) if self.pending > 1 => End::Rejected,
            Err(e) if e.blocks_message() => End::Failed(block(self.control, e)),
            Err(e) => End::Failed(e.into()),
        });
        Err(conflict(ENDED))
    }

    /// After a conflict, returns the requests that the guard refuses. Blocks for a round trip.
    #[cold]
    fn find_refused(&mut self, guard: &CommitGuard) -> Vec<(u64, bool)> {
        let marks = &mut self.lane.marks;
        let reply = marks.transaction().and_then(|t| t.call(guard.read()));
        let reply = reply.inspect_err(|e| marks.fail_transaction(self.control, e));
        reply.map_or_default(|reply| guard.refused(&reply))
    }

    /// Commits the earlier messages. If that succeeds, blocks the current message because of `e`.
    fn block_message(&mut self, e: &Error) {
        if self.commit().is_ok() {
            self.end = Some(End::Failed(block(self.control, e.clone())));
        }
    }

    /// Fails if the server would close the connection because of the size of `read`.
    fn check_read(&mut self, read: &Command) -> Result<()> {
        let bytes = read.args().map(<[u8]>::len).sum();
        self.with_transaction(|t| t.check_size(bytes, &[slice::from_ref(read)]))
    }

    /// Runs a call of the handler. Ends the attempt after an error that is not specific to the message.
    fn with_transaction<T>(
        &mut self,
        f: impl FnOnce(&mut BatchTransaction) -> Result<T>,
    ) -> Result<T> {
        if self.end.is_some() {
            return Err(conflict(ENDED));
        }

        let result = self.lane.marks.transaction().and_then(f);
        match &result {
            Err(e) if BatchTransaction::is_broken_by(e) => {
                self.lane.marks.fail_transaction(self.control, e);
                self.end = Some(End::Interrupted);
            }
            // A handler can expect a key of another type, and handle that error itself.
            Err(e) if e.blocks_message() && !e.is_wrong_type() => self.block_message(e),
            _ => {}
        }

        result
    }
}

impl TransactionBackend for Attempt<'_> {
    fn read_state(&mut self, key: &StateKey) -> Result<Option<&[u8]>> {
        if key.bytes.len() > MIN_SERVER_LIMIT {
            self.check_read(&Command::new("GET").key(&key.bytes))?;
        }

        self.lane.reserve(&key.bytes);
        let batch = self.batch;
        let remaining = self.remaining.clone();
        let mut keys = batch.records()[remaining]
            .iter()
            .map(|r| r.key.of(batch.bytes()));

        // The following messages probably read this state for their own keys too.
        let is_own = keys.next() == Some(key.suffix());
        self.with_transaction(|t| t.load_state(key, keys.take_while(|_| is_own)))?;
        Ok(self.lane.marks.transaction()?.read_state(key))
    }

    fn write_state(&mut self, key: &StateKey, value: StateValue) -> Result<()> {
        self.with_transaction(|t| t.write_state(key, value))
    }

    fn read(&mut self, command: &Command) -> Result<Reply> {
        if self.with_transaction(|t| Ok(t.has_buffered_write(command)))? {
            self.commit()?;
        }
        self.check_read(command)?;

        for key in command.keys() {
            self.lane.reserve(key);
        }

        self.with_transaction(|t| match t.read(command) {
            // The arguments can come from the message, so the handler chooses the action.
            Err(e) if e.is_command_error() && !BatchTransaction::is_broken_by(&e) => Ok(Err(e)),
            reply => reply.map(Ok),
        })?
    }

    fn command(&mut self, command: &Command) -> Result<()> {
        self.with_transaction(|t| t.command(command))
    }

    fn send(&mut self, topic: &str, record: &Record<'_>) -> Result<()> {
        self.with_transaction(|t| t.send(topic, record))
    }

    fn schedule(
        &mut self,
        topic: &str,
        name: Option<&str>,
        record: &Record<'_>,
        when: DeliveryTime,
    ) -> Result<()> {
        self.with_transaction(|t| t.schedule(topic, name, record, when))
    }

    fn cancel_named(&mut self, topic: &str, name: &str) -> Result<()> {
        self.with_transaction(|t| t.cancel_named(topic, name))
    }

    fn reply(&mut self, reply: PendingReply) -> Result<()> {
        let deadline_us = reply.deadline_us();
        self.with_transaction(|t| t.add_reply(reply))?;
        let (_, first_us) = self
            .replies
            .get_or_insert_with(|| (clock::now(), deadline_us));
        *first_us = deadline_us.min(*first_us);
        Ok(())
    }

    fn commit_replies(&mut self) -> Result<()> {
        self.replies.map_or(Ok(()), |_| self.commit())
    }

    fn discard_writes(&mut self) -> Result<()> {
        self.with_transaction(|t| {
            t.complete(None);
            Ok(())
        })
    }
}

/// Returns a failure that blocks the message, regardless of the `classify` hook.
fn block(control: &Control, e: Error) -> Failure {
    // Without an action, the message is retried at a short interval.
    if e.is_retryable() && control.env().has_safe_defaults {
        return Failure::from(e).skip_classify();
    }
    Failure::from(e).with_default_action(Action::Block)
}

#[cold]
fn conflict(reason: &'static str) -> Error {
    Error::new(ErrorKind::Conflict, "commit a transaction", reason)
}
