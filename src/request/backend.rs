//! The server of a topic's reply streams, as a replier uses it.

use std::{cell::Cell, sync::Arc, time::Duration};

use super::{
    reader::parse_numbers,
    server_clock::{ServerClock, TimeRange, join_time},
};
use crate::{
    base::{Deadline, MIN_SILENCE, clock, lock::Mutex},
    error::{Outcome, Result},
    net::{Connection, Repeat, RunId, commands},
    services::{ConsumerEnv, Context},
    state::{HandlerTransaction, PendingReply, PrefixClient},
    wire::{ReplyEntry, ReplyStreamName, StreamId, resp},
};

/// The result of [`ReplyBackend::send`].
pub(crate) enum Sent {
    Stored,
    /// Another server has replaced the expected one, and has not been sent the reply.
    Withheld {
        successor: RunId,
        /// Whether an earlier attempt may have reached the expected server, and so the caller.
        may_be_stored: bool,
    },
}

/// Redis, or the test consumer.
pub(crate) trait ReplyBackend: Send + Sync {
    /// Returns the server's time for the message `id`. Blocks for a round trip if the last reading is over `max_age`.
    fn now(&self, id: StreamId, max_age: Duration) -> Result<TimeRange>;

    /// Appends a reply, if the stream exists. The caller waits for at most `time_left`.
    ///
    /// The reply is withheld if `server` was replaced, because its successor may lack the writes that it would confirm. The
    /// outcome of an error is [`NotApplied`](Outcome::NotApplied) only if no server has the reply.
    fn send(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        server: Option<RunId>,
        time_left: Duration,
    ) -> Result<Sent>;

    /// Like [`Self::send`], as the last effect of a message's transaction.
    fn add(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        transaction: &mut HandlerTransaction<'_>,
    ) -> Result<()>;

    /// Observes a request that is skipped.
    fn on_expired(&self, _: StreamId) {}
}

/// Borrows a connection for each reply, because a lane's own can have a read outstanding.
pub(crate) struct RedisBackend {
    client: Arc<PrefixClient>,
    /// The keys of the topic's reply streams start with this.
    prefix: String,
    clock: Mutex<Option<ServerClock>>,
}

impl RedisBackend {
    /// Blocks to connect and to read the clock, so that the first request does not.
    pub(crate) fn connect(context: &Context, env: &ConsumerEnv) -> Self {
        let prefix = context.keys.replies_prefix(&env.topic);
        let target = context
            .target
            .with_acl(env.target.acl_rules())
            .with_history();
        let kind = "streams-reply";

        let backend = Self {
            client: PrefixClient::with_target(
                context,
                kind,
                &env.topic,
                &target,
                prefix.clone(),
                Vec::new(),
            ),
            prefix,
            clock: Mutex::default(),
        };

        // The second reading corrects a slow one. The first request reports an error that persists.
        let _ = backend.read_clock().and_then(|_| backend.read_clock());
        backend
    }

    #[cold]
    fn read_clock(&self) -> Result<ServerClock> {
        let read = |c: &mut Connection, by: Deadline| {
            let sent_us = clock::boot_us();
            let reply = c.request(by, |out| resp::encode_command(out, &[b"TIME"]))?;
            let [seconds, micros] = parse_numbers(reply)?;
            Ok((join_time(seconds, micros), sent_us..clock::boot_us()))
        };
        let deadline = self.client.deadline();
        let (server_us, local_us) = self.client.request(Repeat::Always, deadline, read)?;

        let mut known = self.clock.lock();
        let updated = ServerClock::update(*known, server_us, local_us);
        *known = Some(updated);
        Ok(updated)
    }
}

impl ReplyBackend for RedisBackend {
    fn now(&self, _: StreamId, max_age: Duration) -> Result<TimeRange> {
        let known = *self.clock.lock();
        let now_us = clock::boot_us();
        match known {
            Some(known) if known.age(now_us) <= max_age => Ok(known.at(now_us)),
            _ => Ok(self.read_clock()?.at(clock::boot_us())),
        }
    }

    fn send(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        server: Option<RunId>,
        time_left: Duration,
    ) -> Result<Sent> {
        let encode = |out: &mut Vec<u8>| {
            resp::command(out, 2 + reply.arg_count());
            resp::arg(out, b"XADD");
            resp::arg_joined(out, self.prefix.as_bytes(), to.as_bytes());
            reply.each_arg(|arg| resp::arg(out, arg));
        };

        // A shorter timeout would close a healthy connection, and one that changes costs a system call.
        let timeout = MIN_SILENCE.saturating_add(Duration::from_secs(time_left.as_secs()));
        let deadline = Deadline::after(timeout.min(self.client.timeout()));

        // The caller ignores a second copy.
        let may_be_stored = Cell::new(false);
        let sent = self.client.request(Repeat::Always, deadline, |c, by| {
            if let Some(successor) = c.run_id().filter(|id| server.is_some_and(|own| own != *id)) {
                // A pooled connection can also lead to an earlier server that has vanished.
                commands::if_available(commands::ping().run(c, by))?;
                return Ok(Sent::Withheld {
                    successor,
                    may_be_stored: may_be_stored.get(),
                });
            }

            let stored = c.request(by, encode).map(|_| Sent::Stored);
            stored.inspect_err(|e| {
                may_be_stored.update(|was| was || e.outcome() != Outcome::NotApplied);
            })
        });

        let outcome = if may_be_stored.get() {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        };
        sent.map_err(|e| e.with_outcome(outcome))
    }

    fn add(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        transaction: &mut HandlerTransaction<'_>,
    ) -> Result<()> {
        let reply = PendingReply::new(self.client.key(to.as_bytes()), reply);
        transaction.backend().reply(reply)
    }
}
