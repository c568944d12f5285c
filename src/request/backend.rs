//! The server of a topic's reply streams, as a replier uses it.

use std::{cell::Cell, sync::Arc, time::Duration};

use super::{
    answers::RequestKey,
    burst::Burst,
    reader::parse_numbers,
    server_clock::{ServerClock, TimeRange, join_time},
};
use crate::{
    base::{Deadline, MIN_SILENCE, clock, lock::Mutex},
    client::{ConsumerEnv, Context},
    error::{Outcome, Result},
    net::{Connection, Repeat, RunId, commands},
    state::{CommitTerms, HandlerTransaction, PendingReply, PrefixClient},
    wire::{ReplyEntry, ReplyKeys, ReplyStreamName, StreamId, resp},
};

/// Further ones are allocated when more lanes than this write replies at the same moment.
const RESERVED_BURSTS: usize = 4;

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

    /// Like [`Self::send`], but leaves the acknowledgement to [`Self::flush`]. Returns `false` if it has sent nothing.
    fn write(
        &self,
        _: ReplyStreamName,
        _: &ReplyEntry<'_>,
        _: RequestKey,
        _: Option<RunId>,
        _: Duration,
    ) -> bool {
        false
    }

    /// Reads the outstanding acknowledgements. Sends each reply without one again, and reports the result of that.
    /// Returns the number of the other replies.
    fn flush(&self, _: &mut dyn FnMut(RequestKey, Result<Sent>)) -> usize {
        0
    }

    /// Like [`Self::send`], as the last effect of a message's transaction.
    fn add(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        terms: CommitTerms,
        transaction: &mut HandlerTransaction<'_>,
    ) -> Result<()>;

    /// Observes a request that is skipped.
    fn on_expired(&self, _: StreamId) {}
}

/// Borrows a connection for each reply, because a lane's own can have a read outstanding.
pub(crate) struct RedisBackend {
    client: Arc<PrefixClient>,
    keys: ReplyKeys,
    /// A thread takes one out to use it.
    #[expect(
        clippy::vec_box,
        reason = "a connection is too large to move for each reply"
    )]
    bursts: Mutex<Vec<Box<Burst>>>,
    clock: Mutex<Option<ServerClock>>,
}

impl RedisBackend {
    /// Blocks to connect and to read the clock, so that the first request does not.
    pub(crate) fn connect(context: &Context, env: &ConsumerEnv) -> Self {
        let keys = context.keys.replies(&env.topic);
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
                keys.prefix().into(),
                Vec::new(),
            ),
            keys,
            bursts: Mutex::new((0..RESERVED_BURSTS).map(|_| Box::default()).collect()),
            clock: Mutex::default(),
        };

        // The second reading corrects a slow one. The first request reports an error that persists.
        let _ = backend.read_clock().and_then(|_| backend.read_clock());
        backend
    }

    fn encode(&self, out: &mut Vec<u8>, to: ReplyStreamName, reply: &ReplyEntry<'_>) {
        resp::command(out, 2 + reply.arg_count());
        resp::arg(out, b"XADD");
        resp::arg_joined(out, self.keys.prefix().as_bytes(), to.as_bytes());
        reply.each_arg(|arg| resp::arg(out, arg));
    }

    /// A shorter timeout would close a healthy connection, and one that changes costs a system call.
    fn deadline(&self, time_left: Duration) -> Deadline {
        let timeout = MIN_SILENCE.saturating_add(Duration::from_secs(time_left.as_secs()));
        Deadline::after(timeout.min(self.client.timeout()))
    }

    /// Sends a reply, and waits for its acknowledgement. `may_be_stored` describes the earlier attempts.
    fn store(
        &self,
        encode: impl Fn(&mut Vec<u8>),
        server: Option<RunId>,
        deadline: Deadline,
        may_be_stored: bool,
    ) -> Result<Sent> {
        // The caller ignores a second copy.
        let may_be_stored = Cell::new(may_be_stored);
        let sent = self.client.request(Repeat::Always, deadline, |c, by| {
            if let Some(successor) = successor(c, server) {
                // A pooled connection can also lead to an earlier server that has vanished.
                commands::if_available(commands::ping().run(c, by))?;
                return Ok(Sent::Withheld {
                    successor,
                    may_be_stored: may_be_stored.get(),
                });
            }

            let stored = c.request(by, &encode).map(|_| Sent::Stored);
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

    fn take_burst(&self, is_open: bool) -> Option<Box<Burst>> {
        let mut bursts = self.bursts.lock();
        let index = bursts
            .iter()
            .rposition(|burst| burst.is_open() == is_open)?;
        Some(bursts.swap_remove(index))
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
        let encode = |out: &mut _| self.encode(out, to, reply);
        self.store(encode, server, self.deadline(time_left), false)
    }

    fn write(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        request: RequestKey,
        server: Option<RunId>,
        time_left: Duration,
    ) -> bool {
        let mut burst = self
            .take_burst(true)
            .or_else(|| self.take_burst(false))
            .unwrap_or_default();
        if !burst.is_open()
            && let Some(c) = self.client.try_borrow()
        {
            // In a cluster, a redirect needs its reply to be read.
            if c.is_in_cluster() || successor(&c, server).is_some() {
                self.client.give_back(c);
            } else {
                burst.open(c, server);
            }
        }

        let is_written = burst.write(request, server, |out| self.encode(out, to, reply));
        burst.time_left = burst.time_left.max(time_left);
        self.bursts.lock().push(burst);
        is_written
    }

    fn flush(&self, on_failure: &mut dyn FnMut(RequestKey, Result<Sent>)) -> usize {
        let mut stored = 0;
        // Other lanes can keep opening bursts.
        let count = self.bursts.lock().len();
        for mut burst in (0..count).map_while(|_| self.take_burst(true)) {
            let (time_left, written) = (burst.time_left, burst.len());
            let (connection, failed) = burst.finish();
            stored += written - failed.len();
            if let Some(connection) = connection {
                self.client.give_back(connection);
            }

            let mut deadline = None;
            for reply in failed {
                let by = *deadline.get_or_insert_with(|| self.deadline(time_left));
                let encode = |out: &mut Vec<u8>| out.extend_from_slice(reply.command);
                on_failure(
                    reply.request,
                    self.store(encode, reply.server, by, reply.may_be_stored),
                );
            }
            self.bursts.lock().push(burst);
        }
        stored
    }

    fn add(
        &self,
        to: ReplyStreamName,
        reply: &ReplyEntry<'_>,
        terms: CommitTerms,
        transaction: &mut HandlerTransaction<'_>,
    ) -> Result<()> {
        let reply = PendingReply::new(&self.keys, to, reply, terms);
        transaction.backend().reply(reply)
    }
}

/// Returns the server of `connection` if that is not the `expected` one.
fn successor(connection: &Connection, expected: Option<RunId>) -> Option<RunId> {
    connection
        .run_id()
        .filter(|id| expected.is_some_and(|own| own != *id))
}
