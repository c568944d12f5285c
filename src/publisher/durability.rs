//! Waits until a connection's writes have reached replicas (`WAIT`) or disk (`WAITAOF`).

use std::time::Duration;

use super::delayed::ScheduledMessage;
use crate::{
    base::{Deadline, clock},
    config::TopicSettings,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{
        Connection, commands,
        scripts::{HAS_REPLICA, NO_ARGS},
    },
    wire::{StreamId, decimal, resp},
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
    if !HAS_REPLICA.invoke::<bool>(connection, key, NO_ARGS, by.remaining())? {
        return Ok(());
    }
    let settings = &TopicSettings::default().wait_for_replicas(1);
    DurableWait::new(settings, connection).run(by)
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

    /// Fails if the server rejects the wait command, so that no message is stored without it.
    #[cold]
    pub(crate) fn check_supported(&mut self, deadline: Deadline) -> Result<()> {
        let Err(e) = self.query(0, 1, deadline) else {
            return Ok(());
        };

        let requirement = if self.settings.wait_for_fsync {
            "wait_for_fsync requires Redis 7.2 or Valkey, and `appendonly yes`"
        } else {
            "wait_for_replicas requires the WAIT command"
        };
        let message = format!("{requirement}: {}", e.message());
        let is_unsupported = e.server_error_kind() == Some(ServerErrorKind::UnknownCommand)
            || e.reply_contains("appendonly");
        let e = e.with_outcome(Outcome::NotApplied);

        Err(match e.kind() {
            _ if is_unsupported => e.with_kind(ErrorKind::Config).with_message(message),
            ErrorKind::Server if !e.is_retryable() => e.with_message(message),
            _ => e,
        })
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
        self.run_until(deadline, deadline)
    }

    /// Like [`Self::run`], but stops waiting for replicas and disks at `until`. Only a server that
    /// does not reply can use the time until `deadline`.
    pub(super) fn run_until(&mut self, until: Deadline, deadline: Deadline) -> Result<()> {
        let required = u64::from(self.settings.wait_for_replicas);
        let mut part = FIRST_WAIT;
        loop {
            let wait_ms = clock::ceil_ms(until.remaining().min(part)).max(1);
            let [local, replicas] = self.query(required, wait_ms, deadline)?;
            if local > 0 && replicas >= required {
                return Ok(());
            }

            if until.remaining().is_zero() {
                let ms = deadline.timeout().as_millis();
                let message = if local == 0 {
                    format!("no fsync within {ms} ms; check the disk and `appendfsync`")
                } else {
                    format!(
                        "{replicas} of {required} replicas acknowledged within {ms} ms; check \
                         `INFO replication`"
                    )
                };
                return Err(Error::new(ErrorKind::NotDurable, "publish", message));
            }

            self.connection.check_idle()?;
            part = MAX_WAIT.min(2 * part);
        }
    }

    /// Returns the number of acknowledgements from the primary and from its replicas.
    fn query(&mut self, replicas: u64, wait_ms: u64, deadline: Deadline) -> Result<[u64; 2]> {
        let fsync = self.settings.wait_for_fsync;
        let name: &[&[u8]] = if fsync {
            &[b"WAITAOF", b"1"]
        } else {
            &[b"WAIT"]
        };
        let timeout = reply_timeout(deadline);

        let reply = self.connection.request(timeout, |out| {
            resp::command(out, name.len() + 2);
            for arg in name {
                resp::arg(out, arg);
            }
            resp::arg_number(out, replicas);
            resp::arg_number(out, wait_ms);
        })?;

        // `WAIT` reports only the replicas, so the primary counts as confirmed.
        let mut counts = [u64::from(!fsync), 0];
        let mut store = |i: usize, n: &[u8]| counts[i] = decimal::parse(n).unwrap_or(0);
        if fsync {
            reply.for_each_value(2, store)?;
        } else {
            store(1, reply.text()?);
        }
        Ok(counts)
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
