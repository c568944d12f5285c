//! Waits until a connection's writes have reached replicas (`WAIT`) or disk (`WAITAOF`).

use std::{fmt::NumBuffer, sync::Arc, time::Duration};

use redis::Value;

use super::delayed::ScheduledMessage;
use crate::{
    base::{Deadline, clock, remedy::ENABLE_AOF},
    config::Durability,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{
        Connection, IN_SYNC, IN_SYNC_THEN_MORE, Refusal, ReplicaSet, WaitStart, commands,
        encode_barrier,
        scripts::{NO_ARGS, scripts},
    },
    wire::{
        StreamId, decimal,
        resp::{self, Reply},
    },
};

scripts! {
    BARRIER = "barrier", "allow-oom", [];
}

/// Longer waits are split, so that a change of primary ends them. The parts double up to [`MAX_WAIT`], because
/// Redis 7.0 also waits for the writes that other clients have made since, so one part must cover the replica's lag.
pub(crate) const FIRST_WAIT: Duration = Duration::from_millis(500);
pub(super) const MAX_WAIT: Duration = Duration::from_secs(2);
/// The length of a part while a replica may be about to leave the replicas in sync. Publishing resumes only after it.
pub(super) const STALLED_WAIT: Duration = Duration::from_millis(100);

/// By default, an idle server checks the timeouts of blocked commands only every 100 ms.
const REPLY_MARGIN: Duration = Duration::from_millis(250);

/// The messages of a call that failed with [`ErrorKind::NotDurable`].
///
/// The primary stored them and consumers may receive them, but a failover or crash can lose them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Unconfirmed {
    /// The stream ID of the message, or of each message of a transaction or forward, in order. Empty
    /// for a delayed message, a cancellation, a failed condition, a repeated forward and a message that was not sent.
    pub ids: Vec<StreamId>,
    /// The handle of a delayed message.
    pub scheduled: Option<ScheduledMessage>,
}

impl Unconfirmed {
    /// Returns the messages that `error` refers to, or `None` unless its kind is
    /// [`ErrorKind::NotDurable`].
    pub fn of(error: &Error) -> Option<&Self> {
        error.details()
    }
}

/// Creates the error for stored messages whose wait failed with `cause`.
#[cold]
pub(crate) fn not_durable(
    cause: &Error,
    ids: &[StreamId],
    scheduled: Option<ScheduledMessage>,
) -> Error {
    let subject = match (ids, scheduled) {
        (_, Some(scheduled)) => format!("scheduled as {scheduled}"),
        ([], _) => "executed".to_owned(),
        ([id], _) => format!("stored as {id}"),
        ([first, .., last], _) => format!("stored as {first} to {last}"),
    };

    let cause = cause.clone();
    let message = format!(
        "{subject} on the primary, but not confirmed as durable: {}",
        cause.message()
    );
    let ids = ids.to_vec();

    cause
        .with_kind(ErrorKind::NotDurable)
        .with_outcome(Outcome::Unknown)
        .with_message(message)
        .with_details(Unconfirmed { ids, scheduled })
}

/// Creates the cause of a wait that has ended with too few acknowledgements. `acknowledged` is `None` if the server has
/// not reported them yet.
#[cold]
pub(super) fn missing_replicas(
    acknowledged: Option<u64>,
    required: u64,
    timeout: Duration,
    in_sync: &mut dyn Iterator<Item = &ReplicaSet>,
) -> Error {
    let ms = clock::ceil_ms(timeout);
    let count = match acknowledged {
        Some(acknowledged) => format!("{acknowledged} of {required} replicas acknowledged"),
        None => "the replicas did not acknowledge".to_owned(),
    };
    let delays: Vec<_> = in_sync.filter_map(ReplicaSet::describe_delay).collect();
    let delays = if delays.is_empty() {
        String::new()
    } else {
        format!(" ({})", delays.join("; "))
    };

    let message = format!("{count} within {ms} ms{delays}; check `INFO replication`");
    Error::new(ErrorKind::NotDurable, "publish", message)
}

/// Creates the error for a message that was not sent, because the wait for earlier ones has failed with `cause`.
#[cold]
pub(super) fn not_sent_behind_wait(cause: Error) -> Error {
    let message = format!(
        "not sent, because earlier messages are not confirmed as durable: {}",
        cause.message()
    );
    cause
        .with_outcome(Outcome::NotApplied)
        .with_message(message)
        .with_details(Unconfirmed::default())
}

/// Returns how many replicas of the cluster node of `key` must have a write that another node's commit depends on:
/// those in sync, and at least one if any is connected. The next wait applies only to that node.
pub(crate) fn replicas_of_node(c: &mut Connection, key: &str, timeout: Duration) -> Result<u32> {
    c.forget_writes();
    let has_replica = commands::has_replica(c, key, timeout)?;
    let in_sync = c.replicas().map_or(0, |set| set.required());
    Ok(in_sync.max(has_replica.into()))
}

/// Appends a `WAIT`.
pub(super) fn encode_wait(out: &mut Vec<u8>, replicas: u32, time: Duration) {
    let mut digits = NumBuffer::new();
    encode_command(
        out,
        &[b"WAIT", replicas.format_into(&mut digits).as_bytes()],
        time,
    );
}

fn encode_command(out: &mut Vec<u8>, args: &[&[u8]], time: Duration) {
    resp::command(out, args.len() + 1);
    for arg in args {
        resp::arg(out, arg);
    }
    resp::arg_number(out, clock::ceil_ms(time).max(1)); // Zero would mean no limit.
}

/// One step of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum WaitStep {
    /// `WAIT` for the replicas that are in sync. It is skipped if there are none, or if the server refuses it.
    InSync,
    /// `WAIT` for a number of replicas.
    Replicas(u32),
    /// `WAITAOF` for the primary and a number of replicas.
    Disks(u32),
}

impl WaitStep {
    /// Returns the steps of a wait, in order.
    ///
    /// A replica that receives the request of `WAITAOF` together with the write replies before its fsync, and then not
    /// again for up to a second. After `WAIT`, it already has the write.
    ///
    /// A cluster must skip that step, because its router sends no further wait to a node that has confirmed a number.
    fn all(durability: Durability, connection: &Connection) -> impl Iterator<Item = Self> + use<> {
        let Durability { replicas, fsync } = durability;
        let memory = match replicas {
            None => Some(Self::InSync),
            Some(0) => None,
            Some(_) if fsync && connection.is_in_cluster() => None,
            Some(n) => Some(Self::Replicas(n)),
        };
        let disks = fsync.then(|| Self::Disks(replicas.unwrap_or(0)));
        memory.into_iter().chain(disks)
    }

    /// Adds the setting that needs this step to the error of a check.
    fn explain_rejection(self, e: Error) -> Error {
        let is_unsupported = e.server_error_kind() == Some(ServerErrorKind::UnknownCommand)
            || e.reply_contains("appendonly");
        let cause = e.message();
        let message = match self {
            Self::Disks(_) if is_unsupported => format!(
                "wait_for_fsync requires Redis 7.2 or Valkey, and an AOF: {cause}; if the AOF is off, {ENABLE_AOF}"
            ),
            Self::Disks(_) => format!("wait_for_fsync requires the WAITAOF command: {cause}"),
            _ => format!("wait_for_replicas requires the WAIT command: {cause}"),
        };
        let e = e.with_outcome(Outcome::NotApplied);

        match e.kind() {
            _ if is_unsupported => e.with_kind(ErrorKind::Config).with_message(message),
            ErrorKind::Server if !e.is_retryable() => e.with_message(message),
            _ => e,
        }
    }
}

/// The reply to one `WAIT` or `WAITAOF`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WaitReply {
    step: WaitStep,
    has_primary: bool,
    replicas: u64,
    required: u64,
}

impl WaitReply {
    pub(crate) fn is_complete(self) -> bool {
        self.has_primary && self.replicas >= self.required
    }

    /// Fails if `reply` belongs to another step. `in_sync` are the replicas of the connection's server.
    fn parse(step: WaitStep, reply: Reply<'_>, in_sync: InSync<'_>) -> Result<Self> {
        let number = |text: &[u8]| decimal::parse(text).unwrap_or(0);
        let pair = || {
            let mut pair = [0; 2];
            reply.for_each_value(2, |i, text| pair[i] = number(text))?;
            Ok::<_, Error>(pair)
        };

        // `WAIT` reports only the replicas, so the primary counts as confirmed.
        let (has_primary, [replicas, required]) = match (step, in_sync) {
            (WaitStep::InSync, InSync::ByNode) => (true, pair()?),
            (WaitStep::InSync, InSync::Of(set)) => {
                let mut acknowledged = reply.text().map(number);
                if let Some(set) = set {
                    acknowledged = set.count_acknowledgements(acknowledged);
                    set.log_refusal();
                }
                let required = set.map_or(0, ReplicaSet::required);
                (true, [acknowledged?, required.into()])
            }
            (WaitStep::Replicas(n), _) => {
                let acknowledged = number(reply.text()?);
                if let InSync::Of(Some(set)) = in_sync {
                    set.on_wait_reply(acknowledged >= n.into());
                }
                (true, [acknowledged, n.into()])
            }
            (WaitStep::Disks(n), _) => {
                let [primary, replicas] = pair()?;
                (primary > 0, [replicas, n.into()])
            }
        };

        Ok(Self {
            step,
            has_primary,
            replicas,
            required,
        })
    }
}

/// Where the number of replicas in sync comes from.
#[derive(Clone, Copy)]
enum InSync<'a> {
    /// A cluster's router inserts it for each node.
    ByNode,
    Of(Option<&'a ReplicaSet>),
}

impl<'a> InSync<'a> {
    fn of(connection: &'a Connection) -> Self {
        if connection.is_in_cluster() {
            Self::ByNode
        } else {
            Self::Of(connection.replicas().map(Arc::as_ref))
        }
    }
}

/// Returns whether a write on `connection` needs a wait. A cluster connection can reach a node with replicas only with
/// that write, so check again afterwards.
#[inline]
pub(crate) fn needs_wait(durability: Durability, connection: &Connection) -> bool {
    durability.needs_wait(|| connection.all_replicas().any(|set| set.required() > 0))
}

/// Encodes the first part of a wait, to follow writes in their pipeline, unless none is needed.
/// [`DurableWait::read_first`] reads its reply.
pub(crate) fn encode_first_wait(
    out: &mut Vec<u8>,
    durability: Durability,
    connection: &Connection,
    until: Deadline,
) -> Option<WaitStep> {
    let step = WaitStep::all(durability, connection).find(|step| is_needed(*step, connection))?;
    let time = until.remaining().min(FIRST_WAIT);
    encode_step(out, step, durability, InSync::of(connection), time);
    Some(step)
}

/// A cluster's router skips the nodes without replicas itself.
fn is_needed(step: WaitStep, connection: &Connection) -> bool {
    match (step, InSync::of(connection)) {
        (WaitStep::InSync, InSync::Of(set)) => set.is_some_and(|set| set.required() > 0),
        _ => true,
    }
}

fn encode_step(
    out: &mut Vec<u8>,
    step: WaitStep,
    durability: Durability,
    in_sync: InSync<'_>,
    time: Duration,
) {
    match (step, in_sync) {
        (WaitStep::InSync, InSync::ByNode) if durability.fsync => {
            encode_command(out, &[b"WAIT", IN_SYNC_THEN_MORE], time);
        }
        (WaitStep::InSync, InSync::ByNode) => encode_command(out, &[b"WAIT", IN_SYNC], time),
        (WaitStep::InSync, InSync::Of(set)) => {
            encode_wait(out, set.map_or(0, ReplicaSet::required), time);
        }
        (WaitStep::Replicas(n), _) => encode_wait(out, n, time),
        (WaitStep::Disks(n), _) => {
            let mut digits = NumBuffer::new();
            encode_command(
                out,
                &[b"WAITAOF", b"1", n.format_into(&mut digits).as_bytes()],
                time,
            );
        }
    }
}

/// Appends one part of a wait for the disks of a single server, and returns its length.
pub(crate) fn encode_disk_wait(out: &mut Vec<u8>, durability: Durability) -> Duration {
    let step = WaitStep::Disks(durability.replicas.unwrap_or(0));
    encode_step(out, step, durability, InSync::Of(None), FIRST_WAIT);
    FIRST_WAIT
}

/// Returns whether the reply to [`encode_disk_wait`] confirms the writes so far.
pub(crate) fn parse_disk_wait(reply: Reply<'_>, durability: Durability) -> Result<bool> {
    let step = WaitStep::Disks(durability.replicas.unwrap_or(0));
    WaitReply::parse(step, reply, InSync::Of(None)).map(WaitReply::is_complete)
}

/// Sends `out`, which has one script or transaction, and reads `n` replies. If `has_wait`, the first wait follows in `out`,
/// and its reply is left to read.
pub(crate) fn exchange_write(
    c: &mut Connection,
    out: &[u8],
    n: usize,
    has_wait: bool,
    deadline: Deadline,
) -> Result<Vec<Result<Value>>> {
    let sent = c.send(out, deadline.io_timeout());
    if has_wait {
        sent?; // The failure may have cut off only the wait.
        return c.read_some_replies(n, deadline.io_timeout());
    }

    // Redis never executes a partially written command or transaction.
    sent.map_err(|e| e.with_outcome(Outcome::NotApplied))?;
    c.read_replies(n, deadline.io_timeout())
}

/// One wait, on the connection that made the writes.
pub(crate) struct DurableWait<'a> {
    durability: Durability,
    pub(super) connection: &'a mut Connection,
}

impl<'a> DurableWait<'a> {
    pub(crate) fn new(durability: Durability, connection: &'a mut Connection) -> Self {
        Self {
            durability,
            connection,
        }
    }

    /// Fails if the server rejects a command that the settings ask for, so that no message is stored without it.
    #[cold]
    pub(crate) fn check_supported(&mut self, deadline: Deadline) -> Result<()> {
        for step in WaitStep::all(self.durability, self.connection) {
            let trial = match step {
                WaitStep::InSync => continue,
                WaitStep::Replicas(_) => WaitStep::Replicas(0),
                WaitStep::Disks(_) => WaitStep::Disks(0),
            };
            self.query(trial, Duration::ZERO, deadline)
                .map_err(|e| step.explain_rejection(e))?;
        }
        Ok(())
    }

    /// Writes the short-lived `key`, so that the wait also covers earlier writes of other connections to `stream`.
    ///
    /// Redis waits only up to the last write of the calling connection. Without this, a retry that
    /// finds its dedupe marker would be confirmed immediately.
    pub(crate) fn write_barrier(
        &mut self,
        key: &[u8],
        stream: &[u8],
        deadline: Deadline,
    ) -> Result<()> {
        let encode = |out: &mut Vec<u8>| encode_barrier(out, key);
        let written = match self.connection.request(reply_timeout(deadline), encode) {
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::OutOfMemory) => {
                BARRIER.invoke(self.connection, key, NO_ARGS, reply_timeout(deadline))
            }
            reply => reply.map(drop),
        };
        if let Err(e) = written {
            return self.skip_barrier(e, stream, deadline);
        }

        // While a slot migrates, a new key is created on the importing node, and the stream may not have moved yet.
        // This then fails with `TRYAGAIN`.
        if self.connection.is_in_cluster() {
            commands::exists((stream, key)).run(self.connection, reply_timeout(deadline))?;
        }
        Ok(())
    }

    /// Continues without a barrier that the server has refused with `e`, unless the settings ask for a wait.
    #[cold]
    fn skip_barrier(&mut self, e: Error, stream: &[u8], deadline: Deadline) -> Result<()> {
        let is_refused = e.is_permanent_rejection() && !e.is_node_failure();
        if self.durability.always_waits() || !is_refused {
            return Err(e);
        }

        // A script includes its node in the next wait, which then covers at least this connection's writes.
        if self.connection.is_in_cluster() {
            commands::has_replica(self.connection, stream, reply_timeout(deadline))?;
        }
        if let Some(set) = self.connection.replicas() {
            set.warn(Refusal::Barrier, &e);
        }
        Ok(())
    }

    /// Waits until the deadline. The connection remains usable only after [`ErrorKind::NotDurable`].
    pub(crate) fn run(&mut self, deadline: Deadline) -> Result<()> {
        self.run_until(None, deadline, deadline)
    }

    /// Reads the reply to [`encode_first_wait`].
    pub(crate) fn read_first(&mut self, step: WaitStep, deadline: Deadline) -> Result<WaitReply> {
        let by = reply_timeout(deadline).into();
        self.watch(step, WaitStart::AfterReplies, by);
        self.connection.read_reply(by)?;
        self.last_reply(step)
    }

    /// Like [`Self::run`], but stops waiting for replicas and disks at `until`. Only a server that
    /// does not reply can use the time until `deadline`. `first` is the reply to a wait that has followed all writes.
    pub(crate) fn run_until(
        &mut self,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        for step in WaitStep::all(self.durability, self.connection) {
            let first = first.take_if(|reply| reply.step == step);
            self.run_step(step, first, until, deadline)?;
        }
        Ok(())
    }

    /// Repeats `step` until it reports the required replicas.
    fn run_step(
        &mut self,
        step: WaitStep,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        let mut part = FIRST_WAIT;
        loop {
            let reply = match first.take() {
                Some(reply) => reply,
                None if !is_needed(step, self.connection) => return Ok(()),
                None => {
                    let is_stalled = step == WaitStep::InSync
                        && self.connection.all_replicas().any(|set| set.is_stalled());
                    let time = if is_stalled { STALLED_WAIT } else { part };
                    self.query(step, until.remaining().min(time), deadline)?
                }
            };
            if reply.is_complete() {
                return Ok(());
            }
            if until.remaining().is_zero() {
                return Err(self.timeout_error(reply, deadline.timeout()));
            }

            self.connection.check_idle()?;
            part = MAX_WAIT.min(2 * part);
        }
    }

    #[cold]
    fn timeout_error(&self, reply: WaitReply, timeout: Duration) -> Error {
        if reply.has_primary {
            let in_sync = &mut self.connection.all_replicas().map(Arc::as_ref);
            return missing_replicas(Some(reply.replicas), reply.required, timeout, in_sync);
        }

        let ms = timeout.as_millis();
        let message = format!("no fsync within {ms} ms; check the disk and `appendfsync`");
        Error::new(ErrorKind::NotDurable, "publish", message)
    }

    fn query(&mut self, step: WaitStep, time: Duration, deadline: Deadline) -> Result<WaitReply> {
        // The connection is borrowed while the command is encoded.
        let set = self.connection.replicas().cloned();
        let in_sync = match InSync::of(self.connection) {
            InSync::ByNode => InSync::ByNode,
            InSync::Of(_) => InSync::Of(set.as_deref()),
        };

        let encode = |out: &mut Vec<u8>| {
            encode_step(out, step, self.durability, in_sync, time);
            1
        };
        let by = reply_timeout(deadline).into();
        let count = self.connection.send_commands(by, encode)?;
        if !time.is_zero() {
            self.watch(step, WaitStart::Sent, by);
        }

        let mut parsed = None;
        self.connection.read_each(by, count, |_, reply| {
            parsed = Some(WaitReply::parse(step, reply, in_sync)?);
            Ok(())
        })?;
        Ok(parsed.expect("the exchange has read one reply"))
    }

    /// See [`Connection::watch_wait`]. A barrier does not end a wait for disks sooner.
    fn watch(&self, step: WaitStep, start: WaitStart, by: Deadline) {
        if !matches!(step, WaitStep::Disks(_)) {
            self.connection.watch_wait(start, by.remaining());
        }
    }

    fn last_reply(&self, step: WaitStep) -> Result<WaitReply> {
        let connection = &*self.connection;
        WaitReply::parse(step, connection.last_reply(), InSync::of(connection))
    }
}

/// Returns the deadline for a call that must return by `limit`, even with its [`reply_timeout`].
pub(super) fn without_margin(limit: Deadline) -> Deadline {
    let left = limit.remaining();
    let longest_without_margin = REPLY_MARGIN.saturating_sub(Duration::from_millis(1));
    Deadline::after(
        left.saturating_sub(REPLY_MARGIN)
            .max(left.min(longest_without_margin)),
    )
}

/// Returns the time to wait for a reply. A call whose timeout is below the margin does not wait beyond it.
fn reply_timeout(deadline: Deadline) -> Duration {
    if deadline.timeout() < REPLY_MARGIN {
        deadline.remaining()
    } else {
        deadline.remaining() + REPLY_MARGIN
    }
}
