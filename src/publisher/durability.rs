//! Waits until a connection's writes have reached replicas (`WAIT`) or disk (`WAITAOF`).

use std::time::Duration;

use redis::Value;

use super::delayed::ScheduledMessage;
use crate::{
    base::{Deadline, clock, remedy::ENABLE_AOF},
    config::TopicSettings,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{Connection, commands},
    wire::{
        StreamId, decimal,
        resp::{self, Reply},
    },
};

/// Longer waits are split, so that a change of primary ends them. The parts double up to [`MAX_WAIT`], because
/// Redis 7.0 also waits for the writes that other clients have made since, so one part must cover the replica's lag.
const FIRST_WAIT: Duration = Duration::from_millis(500);
const MAX_WAIT: Duration = Duration::from_secs(2);

/// By default, an idle server checks the timeouts of blocked commands only every 100 ms.
const REPLY_MARGIN: Duration = Duration::from_millis(250);

/// The messages of a call that failed with [`ErrorKind::NotDurable`].
///
/// The primary stored them and consumers may receive them, but a failover or crash can lose them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Unconfirmed {
    /// The stream ID of the message, or of each message of a transaction or forward, in order. Empty
    /// for a delayed message, a cancellation, a failed condition and a repeated forward.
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

/// Waits until a replica has this connection's writes to the cluster node of `key`, if that node has a replica.
pub(crate) fn wait_for_replica(connection: &mut Connection, key: &str, by: Deadline) -> Result<()> {
    connection.forget_writes();
    if !commands::has_replica(connection, key, by.remaining())? {
        return Ok(());
    }
    let settings = &TopicSettings::default().wait_for_replicas(1);
    DurableWait::new(settings, connection).run(by)
}

/// The command of one step of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WaitCommand {
    Wait,
    WaitAof,
}

impl WaitCommand {
    /// Returns the steps of a wait, in order. Only the last one confirms the writes.
    ///
    /// A replica that receives the request of `WAITAOF` together with the write replies before its fsync, and then not
    /// again for up to a second. After `WAIT`, it already has the write.
    ///
    /// A cluster must skip that step, because its router sends no further wait to a node that has confirmed one.
    fn steps(settings: &TopicSettings, connection: &Connection) -> &'static [Self] {
        if !settings.wait_for_fsync {
            &[Self::Wait]
        } else if settings.wait_for_replicas == 0 || connection.is_in_cluster() {
            &[Self::WaitAof]
        } else {
            &[Self::Wait, Self::WaitAof]
        }
    }

    fn encode(self, out: &mut Vec<u8>, replicas: u32, time: Duration) {
        let name: &[&[u8]] = match self {
            Self::Wait => &[b"WAIT"],
            Self::WaitAof => &[b"WAITAOF", b"1"],
        };

        resp::command(out, name.len() + 2);
        for arg in name {
            resp::arg(out, arg);
        }
        resp::arg_number(out, replicas.into());
        resp::arg_number(out, clock::ceil_ms(time).max(1)); // Zero would mean no limit.
    }

    /// Fails if `reply` belongs to the other command.
    fn parse(self, reply: Reply<'_>) -> Result<WaitReply> {
        reply.check()?;

        // `WAIT` reports only the replicas, so the primary counts as confirmed.
        let mut counts = [u64::from(self == Self::Wait), 0];
        let mut store = |i: usize, n: &[u8]| counts[i] = decimal::parse(n).unwrap_or(0);
        match self {
            Self::Wait => store(1, reply.text()?),
            Self::WaitAof => reply.for_each_value(2, store)?,
        }

        let [primary, replicas] = counts;
        Ok(WaitReply {
            has_primary: primary > 0,
            replicas,
        })
    }

    /// Adds the setting that needs this command to the error of a check.
    fn explain_rejection(self, e: Error) -> Error {
        let is_unsupported = e.server_error_kind() == Some(ServerErrorKind::UnknownCommand)
            || e.reply_contains("appendonly");
        let cause = e.message();
        let message = match self {
            Self::Wait => format!("wait_for_replicas requires the WAIT command: {cause}"),
            Self::WaitAof if is_unsupported => format!(
                "wait_for_fsync requires Redis 7.2 or Valkey, and an AOF: {cause}; if the AOF is off, {ENABLE_AOF}"
            ),
            Self::WaitAof => format!("wait_for_fsync requires the WAITAOF command: {cause}"),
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
pub(super) struct WaitReply {
    has_primary: bool,
    replicas: u64,
}

/// Encodes the first part of a wait, to follow writes in their pipeline. [`DurableWait::read_first`] reads its reply.
pub(super) fn encode_first_wait(
    out: &mut Vec<u8>,
    settings: &TopicSettings,
    connection: &Connection,
    until: Deadline,
) {
    let command = WaitCommand::steps(settings, connection)[0];
    let time = until.remaining().min(FIRST_WAIT);
    command.encode(out, settings.wait_for_replicas, time);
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
    settings: &'a TopicSettings,
    pub(super) connection: &'a mut Connection,
}

impl<'a> DurableWait<'a> {
    pub(crate) fn new(settings: &'a TopicSettings, connection: &'a mut Connection) -> Self {
        Self {
            settings,
            connection,
        }
    }

    fn steps(&self) -> &'static [WaitCommand] {
        WaitCommand::steps(self.settings, self.connection)
    }

    /// Fails if the server rejects a command of the wait, so that no message is stored without it.
    #[cold]
    pub(crate) fn check_supported(&mut self, deadline: Deadline) -> Result<()> {
        for &command in self.steps() {
            self.query(command, 0, Duration::ZERO, deadline)
                .map_err(|e| command.explain_rejection(e))?;
        }
        Ok(())
    }

    /// Writes the short-lived `key`, so that the wait also covers earlier writes of other connections.
    ///
    /// Redis waits only up to the last write of the calling connection. Without this, a retry that
    /// finds its dedupe marker would be confirmed immediately.
    pub(super) fn write_barrier(&mut self, key: &[u8], deadline: Deadline) -> Result<()> {
        let encode =
            |out: &mut Vec<u8>| resp::encode_command(out, &[b"SET", key, b"", b"PX", b"1000"]);
        let timeout = reply_timeout(deadline);
        self.connection.request(timeout, encode)?;
        Ok(())
    }

    /// Fails with `TRYAGAIN` unless the cluster node that has the `barrier` key also has `stream`.
    ///
    /// While a slot migrates, a new key is created on the importing node, and the stream may not have moved yet.
    pub(super) fn check_same_node(
        &mut self,
        barrier: &[u8],
        stream: &[u8],
        deadline: Deadline,
    ) -> Result<()> {
        commands::exists((stream, barrier)).run(self.connection, reply_timeout(deadline))?;
        Ok(())
    }

    /// Waits until the deadline. The connection remains usable only after [`ErrorKind::NotDurable`].
    pub(crate) fn run(&mut self, deadline: Deadline) -> Result<()> {
        self.run_until(None, deadline, deadline)
    }

    /// Reads the reply to [`encode_first_wait`].
    pub(super) fn read_first(&mut self, deadline: Deadline) -> Result<WaitReply> {
        let command = self.steps()[0];
        let reply = self.connection.read_reply(reply_timeout(deadline).into())?;
        command.parse(reply)
    }

    /// Like [`Self::run`], but stops waiting for replicas and disks at `until`. Only a server that
    /// does not reply can use the time until `deadline`. `first` is the reply to a wait that has followed all writes.
    pub(super) fn run_until(
        &mut self,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        for &command in self.steps() {
            self.run_step(command, first.take(), until, deadline)?;
        }
        Ok(())
    }

    /// Repeats `command` until it reports the required replicas.
    fn run_step(
        &mut self,
        command: WaitCommand,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        let required = self.settings.wait_for_replicas;
        let mut part = FIRST_WAIT;
        loop {
            let WaitReply {
                has_primary,
                replicas,
            } = match first.take() {
                Some(reply) => reply,
                None => self.query(command, required, until.remaining().min(part), deadline)?,
            };
            if has_primary && replicas >= required.into() {
                return Ok(());
            }

            if until.remaining().is_zero() {
                let ms = deadline.timeout().as_millis();
                let message = if has_primary {
                    format!(
                        "{replicas} of {required} replicas acknowledged within {ms} ms; check \
                         `INFO replication`"
                    )
                } else {
                    format!("no fsync within {ms} ms; check the disk and `appendfsync`")
                };
                return Err(Error::new(ErrorKind::NotDurable, "publish", message));
            }

            self.connection.check_idle()?;
            part = MAX_WAIT.min(2 * part);
        }
    }

    fn query(
        &mut self,
        command: WaitCommand,
        replicas: u32,
        time: Duration,
        deadline: Deadline,
    ) -> Result<WaitReply> {
        let encode = |out: &mut Vec<u8>| command.encode(out, replicas, time);
        let reply = self.connection.request(reply_timeout(deadline), encode)?;
        command.parse(reply)
    }
}

/// Returns the time to wait for a reply. A call whose timeout is below the margin does not wait beyond it.
fn reply_timeout(deadline: Deadline) -> Duration {
    if deadline.timeout() < REPLY_MARGIN {
        deadline.remaining()
    } else {
        deadline.remaining() + REPLY_MARGIN
    }
}
