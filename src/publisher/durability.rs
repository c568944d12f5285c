//! Waits until a connection's writes have reached replicas (`WAIT`) or disk (`WAITAOF`).

use std::{sync::Arc, time::Duration};

use redis::Value;

use crate::{
    base::{Deadline, clock, remedy::ENABLE_AOF},
    config::Durability,
    error::{Error, ErrorKind, Outcome, Result, ServerErrorKind},
    net::{
        Connection, Refusal, ReplicaSet, Replicas, Wait, WaitCommand, WaitReply, WaitStep,
        WriteSocket, commands, encode_barrier,
        scripts::{NO_ARGS, scripts},
    },
};

scripts! {
    BARRIER = "barrier", "allow-oom", [];
}

/// By default, an idle server checks the timeouts of blocked commands only every 100 ms.
const REPLY_MARGIN: Duration = Duration::from_millis(250);

/// Creates the cause of a wait that has ended with too few acknowledgements. `acknowledged` is `None` if the server has
/// not reported them yet.
#[cold]
pub(super) fn missing_replicas(
    acknowledged: Option<u64>,
    required: u32,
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

/// Returns how many replicas of the cluster node of `key` must have a write that another node's commit depends on:
/// those in sync, and at least one if any is connected. If the node hides them, it is the number of `topic`. The next
/// wait applies only to that node.
pub(crate) fn replicas_of_node(
    c: &mut Connection,
    key: &str,
    topic: Durability,
    timeout: Duration,
) -> Result<u32> {
    c.forget_writes();
    let minimum = match commands::node_replicas(c, key, timeout)? {
        Replicas::Hidden => topic.replicas.unwrap_or(0),
        listed @ Replicas::Listed(_) => listed.has_online().into(),
    };
    Ok(c.replicas().map_or(0, |set| set.required()).max(minimum))
}

/// Adds the setting that needs this step to the error of a check.
fn explain_rejection(step: WaitStep, e: Error) -> Error {
    let is_unsupported = e.server_error_kind() == Some(ServerErrorKind::UnknownCommand)
        || e.reply_contains("appendonly");
    let cause = e.message();
    let message = match step {
        WaitStep::Disks(_) if is_unsupported => format!(
            "wait_for_fsync requires Redis 7.2 or Valkey, and an AOF: {cause}; if the AOF is off, {ENABLE_AOF}"
        ),
        WaitStep::Disks(_) => format!("wait_for_fsync requires the WAITAOF command: {cause}"),
        _ => format!("wait_for_replicas requires the WAIT command: {cause}"),
    };
    let e = e.with_outcome(Outcome::NotApplied);

    match e.kind() {
        _ if is_unsupported => e.with_kind(ErrorKind::Config).with_message(message),
        ErrorKind::Server if !e.is_retryable() => e.with_message(message),
        _ => e,
    }
}

/// Returns whether a write on `connection` needs a wait. A cluster connection can reach a node with replicas only with
/// that write, so check again afterwards.
#[inline]
pub(crate) fn needs_wait(durability: Durability, connection: &Connection) -> bool {
    durability.needs_wait(|| connection.all_replicas().any(|set| set.required() > 0))
}

/// Returns the first part of a wait, which follows the writes in `out`, unless none is needed. Pass it to
/// [`Connection::send_with_wait`]. [`DurableWait::read_first`] reads its reply.
pub(crate) fn encode_first_wait(
    out: &mut Vec<u8>,
    durability: Durability,
    connection: &Connection,
    until: Deadline,
) -> Option<WaitCommand> {
    let mut steps = Wait::steps(durability, connection.is_in_cluster());
    let wait = steps.find(|wait| connection.needs_step(wait.step()))?;
    let command = wait.command(false, until.remaining());
    connection.append_wait(out, command);
    Some(command)
}

/// Sends `out`, which has one script or transaction, and reads `n` replies. The reply to `wait`, the result of
/// [`encode_first_wait`], is left to read. So is that to another command at the end, with `has_more`.
pub(crate) fn exchange_write(
    c: &mut Connection,
    out: &[u8],
    n: usize,
    wait: Option<WaitCommand>,
    has_more: bool,
    deadline: Deadline,
) -> Result<Vec<Result<Value>>> {
    let sent = c.send_with_wait(out, wait, deadline.io_timeout());
    if wait.is_some() || has_more {
        sent?; // The failure may have cut off only those.
        return c.read_some_replies(n, deadline.io_timeout());
    }

    // Redis never executes a partially written command or transaction.
    sent.map_err(|e| e.with_outcome(Outcome::NotApplied))?;
    c.read_replies(n, deadline.io_timeout())
}

/// A write that makes a wait also cover the earlier writes of other connections.
#[derive(Clone, Copy)]
pub(crate) struct Barrier<'a> {
    /// An otherwise unused key in the slot of `covered`. It expires soon.
    pub(crate) key: &'a [u8],
    /// The key that has those writes.
    pub(crate) covered: &'a [u8],
}

/// One wait, on the connection that made the writes.
pub(crate) struct DurableWait<'a> {
    durability: Durability,
    connection: &'a mut Connection,
}

impl<'a> DurableWait<'a> {
    pub(crate) fn new(durability: Durability, connection: &'a mut Connection) -> Self {
        Self {
            durability,
            connection,
        }
    }

    fn steps(&self) -> impl Iterator<Item = Wait> + use<> {
        Wait::steps(self.durability, self.connection.is_in_cluster())
    }

    /// Fails if the server rejects a command that the settings ask for, so that no message is stored without it.
    #[cold]
    pub(crate) fn check_supported(&mut self, deadline: Deadline) -> Result<()> {
        for wait in self.steps() {
            let trial = match wait.step() {
                WaitStep::InSync => continue,
                WaitStep::Replicas(_) => WaitStep::Replicas(0),
                WaitStep::Disks(_) => WaitStep::Disks(0),
            };
            let command = Wait::new(trial).command(false, Duration::ZERO);
            let tried = self
                .connection
                .wait(command, reply_timeout(deadline).into());
            tried.map_err(|e| explain_rejection(trial, e))?;
        }
        Ok(())
    }

    /// Waits for this connection's writes, and with a `barrier` for those that it covers. `first` is the reply to a wait
    /// that has followed the writes.
    pub(crate) fn confirm(
        &mut self,
        mut first: Option<WaitReply>,
        barrier: Option<Barrier<'_>>,
        deadline: Deadline,
    ) -> Result<()> {
        if let Some(barrier) = barrier {
            first = None; // It does not cover the barrier.
            self.write_barrier(barrier, deadline)?;
        }
        self.run_until(first, deadline, deadline)
    }

    /// Returns the socket whose wait then covers the barrier.
    ///
    /// Redis waits only up to the last write of the calling connection. Without this, a retry that
    /// finds its dedupe marker would be confirmed immediately.
    pub(super) fn write_barrier(
        &mut self,
        Barrier { key, covered }: Barrier<'_>,
        deadline: Deadline,
    ) -> Result<WriteSocket> {
        let encode = |out: &mut Vec<u8>| encode_barrier(out, key);
        let written = match self.connection.request(reply_timeout(deadline), encode) {
            Err(e) if e.server_error_kind() == Some(ServerErrorKind::OutOfMemory) => {
                BARRIER.invoke(self.connection, key, NO_ARGS, reply_timeout(deadline))
            }
            reply => reply.map(drop),
        };
        if let Err(e) = written {
            self.skip_barrier(e, covered, deadline)?;
        } else if self.connection.is_in_cluster() {
            // While a slot migrates, a new key is created on the importing node, and the covered one may not have moved
            // yet. This then fails with `TRYAGAIN`.
            commands::exists((covered, key)).run(self.connection, reply_timeout(deadline))?;
        }
        Ok(self.connection.write_socket())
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
            commands::node_replicas(self.connection, stream, reply_timeout(deadline))?;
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
    pub(crate) fn read_first(
        &mut self,
        wait: WaitCommand,
        deadline: Deadline,
    ) -> Result<WaitReply> {
        self.connection
            .read_wait(wait.step, reply_timeout(deadline).into())
    }

    /// Like [`Self::run`], but stops waiting for replicas and disks at `until`. Only a server that
    /// does not reply can use the time until `deadline`. `first` is the reply to a wait that has followed all writes.
    pub(crate) fn run_until(
        &mut self,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        for wait in self.steps() {
            let first = first.take_if(|reply| reply.step == wait.step());
            self.run_step(wait, first, until, deadline)?;
        }
        Ok(())
    }

    /// Repeats one step until it reports the required replicas.
    fn run_step(
        &mut self,
        mut wait: Wait,
        mut first: Option<WaitReply>,
        until: Deadline,
        deadline: Deadline,
    ) -> Result<()> {
        loop {
            let reply = match first.take() {
                Some(reply) => reply,
                None if !self.connection.needs_step(wait.step()) => return Ok(()),
                None => {
                    let is_stalled = self.connection.all_replicas().any(|set| set.is_stalled());
                    let command = wait.command(is_stalled, until.remaining());
                    self.connection
                        .wait(command, reply_timeout(deadline).into())?
                }
            };
            if wait.on_reply(reply) {
                return Ok(());
            }
            if until.remaining().is_zero() {
                return Err(self.timeout_error(reply, deadline.timeout()));
            }

            self.connection.check_idle()?;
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
