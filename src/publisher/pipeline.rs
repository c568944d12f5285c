//! Makes one attempt to send a chunk of messages, and determines the result of each. The rules are:
//!
//! - A chunk is one transaction per cluster slot, so the messages of a partition are stored together or not at all.
//! - Only the last of a partition's consecutive `XADD` commands trims the stream and has a token.
//! - A command without a reply is [in doubt](Doubt). A failed cluster node affects only its own commands.
//! - A stored message counts as durable only after a wait on the socket that wrote it. The first wait is sent with the chunk.
//!   Several chunks can share one wait, as long as all their messages are stored.
//! - The next chunk can be encoded while one is in flight. It is sent only after all earlier messages are stored, because
//!   it would overtake one that is resent.
//!
//! Nothing here resends a command that may have been executed; see [`recovery`](super::recovery).

use std::{mem, ptr, time::Duration};

use super::{
    chunk::{Chunk, ChunkCommand, CommandKind, Place},
    dedupe::{self, PUBLISH_DEDUPED, PublishAck},
    encoder::{Encoder, ScriptCall, protocol_error},
    packer::Slot,
    send_result::{Doubt, RoutedResult, SendResult},
    timeouts::Timeouts,
    topic_connection::{FirstWait, TopicConnection, release_if_large},
};
use crate::{
    base::{Deadline, clock, log},
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        Connection, Interrupt, WaitCommand, WriteSocket, requires_reconnect,
        scripts::{EvalMode, Script, is_missing_script},
    },
    topic::Stamp,
    wire::{
        StreamId, TOKEN,
        resp::{self, Cursor, Head, RawReply},
    },
};

/// After one cluster node has used up the timeout, the time for reading a reply of another node.
/// It is short because it extends the caller's timeout.
const OTHER_NODES_TIMEOUT: Duration = Duration::from_millis(250);

/// Chunks grow only while a round trip is faster, so that they do not time out on a slow link.
const MAX_ROUND_TRIP_TO_GROW_MS: u64 = 50;

/// The messages of one attempt. Call [`begin`](Self::begin), [admit](Self::admit) and push messages to `next`, and call
/// [`run`](Self::run). A [source](super::chunk_source) calls the three steps of `run` itself, to fill `next` again meanwhile.
#[derive(Debug, Default)]
pub(super) struct Pipeline {
    /// The chunk that is not sent yet.
    pub(super) next: Chunk,
    /// The fields of the chunks that were sent, and whose results are not collected yet.
    messages: Vec<(u32, Result<Slot>)>,
    commands: Vec<ChunkCommand>,
    /// The number of messages and commands before the last of those chunks. They are stored but not confirmed.
    written_messages: usize,
    written_commands: usize,
    /// The arguments of that chunk's commands.
    args: Vec<u8>,
    /// Whether the last chunk since [`Self::begin`] was fast.
    may_grow: bool,
    /// The transaction and index of each command, in the order of sending.
    order: Vec<PlannedCommand>,
    stamps: Vec<Stamp>,
    /// By partition, the place of the next command. Only used while assigning stamps.
    later_places: Vec<Option<Place>>,
    out: Vec<u8>,
    /// By partition, whether it had room at the first message of the batch.
    admissions: Vec<Option<Result<()>>>,
    /// Whether the server runs transactions. Until that is known, every entry has a token.
    has_transactions: Option<bool>,
    /// Whether the socket must be closed after the wait.
    must_reconnect: bool,
}

/// A chunk whose replies are not read yet.
#[must_use]
pub(super) struct InFlight {
    timeouts: Timeouts,
    /// Set if the first wait follows the chunk where it is needed.
    wait_until: Option<Deadline>,
    sent_ms: u64,
    /// `None` if the chunk has no commands.
    pass: Option<Pass>,
}

/// One request for the commands that have no result.
struct Pass {
    mode: SendMode,
    has_wait: bool,
    /// Set if it could not be written.
    failure: Option<Error>,
}

/// A chunk whose commands each have a reply or an error.
#[must_use]
pub(super) struct Received {
    /// Whether the primary has every message, and the connection is reusable. If so, another chunk can be sent before
    /// [`Pipeline::finish`].
    pub(super) is_stored: bool,
    timeouts: Timeouts,
    wait_until: Option<Deadline>,
    first_wait: FirstWait,
}

/// A command in the order of sending, which is by transaction and then by index.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PlannedCommand {
    transaction: usize,
    /// The index in [`Pipeline::commands`].
    index: usize,
}

/// What the replies to a chunk have shown about the server.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct SendMode {
    is_atomic: bool,
    has_scripts: bool,
    /// Whether the server may have restarted, so that the first call of each script should have its source.
    follows_outage: bool,
}

fn script_of(command: &ChunkCommand) -> Option<*const Script> {
    match command.kind {
        CommandKind::Xadd(_) => None,
        CommandKind::Script(call) => Some(call.script),
    }
}

fn is_deduplicated(command: &ChunkCommand) -> bool {
    script_of(command) == Some(&raw const PUBLISH_DEDUPED)
}

/// Parses the reply and counts the messages.
#[inline(always)]
fn set_reply(command: &mut ChunkCommand, encoder: &Encoder, head: Head, text: &[u8]) -> Result<()> {
    let ack = if is_deduplicated(command) {
        dedupe::parse_reply(encoder, head, text, command.partition)?
    } else {
        PublishAck::new(encoder.parse_id(head, text, command.partition, command.messages)?)
    };
    encoder
        .context()
        .trace
        .record_stored(command.partition, ack.id);
    command.ack = Some(ack);
    Ok(())
}

impl Pipeline {
    /// Starts a batch of one or more chunks.
    pub(super) fn begin_batch(&mut self) {
        self.admissions.clear();
    }

    /// Checks the partitions that were not admitted again.
    pub(super) fn begin_retry(&mut self) {
        for admission in &mut self.admissions {
            if matches!(admission, Some(Err(_))) {
                *admission = None;
            }
        }
    }

    /// Fails unless the partition has room. All messages of a batch for one partition get the same result, which
    /// keeps them in order. Without a `deadline`, returns `false` instead of blocking.
    #[inline(always)]
    pub(super) fn admit(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Option<Deadline>,
        interrupt: Option<&Interrupt>,
    ) -> Result<bool> {
        if let Some(Some(Ok(()))) = self.admissions.get(partition as usize) {
            return Ok(true);
        }

        let admission = self.admission(encoder, partition);
        let result = match deadline {
            Some(by) => admission
                .get_or_insert_with(|| encoder.admit_interruptibly(partition, by, interrupt)),
            None if encoder.is_admitted(partition) => admission.get_or_insert(Ok(())),
            None => return Ok(false),
        };
        result.clone().map(|()| true)
    }

    /// Like [`Self::admit`], for a message that needs no room in the partition. Its server must still keep it.
    pub(super) fn admit_beyond_backlog(
        &mut self,
        encoder: &Encoder,
        partition: u32,
        deadline: Deadline,
    ) -> Result<()> {
        match self.admission(encoder, partition) {
            Some(Err(e)) if e.kind() != ErrorKind::TopicFull => Err(e.clone()),
            admission => encoder
                .check_server(partition, deadline)
                .inspect_err(|e| *admission = Some(Err(e.clone()))),
        }
    }

    fn admission(&mut self, encoder: &Encoder, partition: u32) -> &mut Option<Result<()>> {
        let len = self.admissions.len().max(encoder.partitions() as usize);
        self.admissions.resize(len, None);
        &mut self.admissions[partition as usize]
    }

    /// Returns whether the partitions that were admitted to this batch still have credit.
    pub(super) fn is_still_admitted(&self, encoder: &Encoder) -> bool {
        let mut admissions = (0..).zip(&self.admissions);
        admissions
            .all(|(partition, admission)| admission.is_none() || encoder.is_admitted(partition))
    }

    /// Starts the first chunk, and discards any other.
    pub(super) fn begin(&mut self, encoder: &Encoder) {
        self.clear_sent();
        self.may_grow = false;
        self.next.begin(encoder, false);
    }

    fn clear_sent(&mut self) {
        self.messages.clear();
        self.commands.clear();
        self.stamps.clear();
        self.must_reconnect = false;
    }

    /// Returns the number of messages whose results are not collected yet, including those of `next`.
    pub(super) fn len(&self) -> usize {
        self.messages.len() + self.next.len()
    }

    /// Sends `next`, waits as the topic requires, and appends the partition and result of each message.
    pub(super) fn run(
        &mut self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        timeouts: Timeouts,
        results: &mut Vec<RoutedResult>,
    ) {
        let in_flight = self.send(connection, encoder, timeouts, true);
        let received = self.receive(in_flight, connection, encoder);
        self.finish(received, connection, encoder, results);
    }

    /// Writes `next`, and starts another chunk there. Without `starts_wait`, it can share the wait of a later one.
    pub(super) fn send(
        &mut self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        timeouts: Timeouts,
        starts_wait: bool,
    ) -> InFlight {
        self.take_next(encoder);

        let wait_until = starts_wait.then(|| timeouts.start_wait());
        let mode = SendMode {
            is_atomic: self.has_transactions != Some(false),
            has_scripts: true,
            follows_outage: connection
                .connection_mut()
                .is_ok_and(Connection::take_follows_outage),
        };
        InFlight {
            timeouts,
            wait_until,
            sent_ms: clock::coarse_ms(),
            pass: self.start_pass(connection, encoder, mode, wait_until, timeouts.reply),
        }
    }

    fn take_next(&mut self, encoder: &Encoder) {
        let next = &mut self.next;
        next.seal(encoder);
        self.written_messages = self.messages.len();
        self.written_commands = self.commands.len();

        if self.messages.is_empty() {
            mem::swap(&mut self.messages, &mut next.messages);
            mem::swap(&mut self.commands, &mut next.commands);
        } else {
            for slot in next.messages.iter_mut().flat_map(|(_, slot)| slot) {
                slot.command += self.written_commands;
            }
            self.messages.append(&mut next.messages);
            self.commands.append(&mut next.commands);
        }
        mem::swap(&mut self.args, &mut next.args);

        next.begin(encoder, self.may_grow);
    }

    /// Writes the commands that have no result. Returns `None` if there are none.
    fn start_pass(
        &mut self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        mode: SendMode,
        wait_until: Option<Deadline>,
        by: Deadline,
    ) -> Option<Pass> {
        if !self.plan(encoder, mode) {
            return None;
        }

        self.encode(encoder, mode);
        let wait = wait_until.and_then(|by| connection.append_wait(&mut self.out, by));
        Some(Pass {
            mode,
            has_wait: wait.is_some(),
            failure: self.write(connection, encoder, wait, by),
        })
    }

    /// Gives each command of the chunk a reply or an error.
    pub(super) fn receive(
        &mut self,
        in_flight: InFlight,
        connection: &mut TopicConnection,
        encoder: &Encoder,
    ) -> Received {
        let InFlight {
            mut timeouts,
            wait_until,
            sent_ms,
            mut pass,
        } = in_flight;
        let mut first_wait = FirstWait::default();

        // A rejection that changes the mode leaves its commands without a result. Each change happens once.
        while let Some(Pass {
            mode,
            has_wait,
            failure,
        }) = pass.take()
        {
            let mut replies = Replies {
                failure,
                connection,
                encoder,
                deadline: &mut timeouts.reply,
                may_extend: !timeouts.call.is_short(),
                mode,
                next_mode: mode,
                must_reconnect: &mut self.must_reconnect,
                has_transactions: &mut self.has_transactions,
            };
            for transaction in self.order.chunk_by(|a, b| a.transaction == b.transaction) {
                replies.read_transaction(transaction, &mut self.commands);
            }

            // The wait has a reply even if every write was rejected. The last one covers the earlier passes too.
            let next_mode = replies.next_mode;
            first_wait = if has_wait {
                connection.read_first_wait(timeouts.call)
            } else {
                FirstWait::default()
            };

            if next_mode != mode {
                pass = self.start_pass(connection, encoder, next_mode, wait_until, timeouts.reply);
            }
        }

        let mut is_stored = self.messages[self.written_messages..]
            .iter()
            .all(|(_, slot)| slot.is_ok());
        let commands = &self.commands[self.written_commands..];
        for run in commands.chunk_by(|a, b| a.partition == b.partition) {
            let messages = run.iter().map(|command| command.messages).sum();
            let bytes = run.iter().map(|command| command.args.len()).sum();
            encoder.debit_many(run[0].partition, messages, bytes);
            is_stored &= run.iter().all(|command| command.ack.is_some());
        }

        self.may_grow = clock::coarse_ms() < sent_ms + MAX_ROUND_TRIP_TO_GROW_MS;
        release_if_large(&mut self.args);
        release_if_large(&mut self.out);
        Received {
            is_stored: is_stored && is_reusable(connection),
            timeouts,
            wait_until,
            first_wait,
        }
    }

    /// Waits as the topic requires, and appends the partition and result of each message that was sent. Returns whether
    /// all have succeeded, so that `next` can follow on this connection.
    pub(super) fn finish(
        &mut self,
        received: Received,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        results: &mut Vec<RoutedResult>,
    ) -> bool {
        let Received {
            mut is_stored,
            timeouts,
            wait_until,
            first_wait,
        } = received;

        if first_wait.0.is_some() || connection.needs_wait() {
            let until = wait_until.unwrap_or_else(|| timeouts.start_wait());
            self.confirm(connection, encoder, first_wait, until, timeouts.call);
            is_stored &= self.commands.iter().all(|command| command.error.is_none());
        } else {
            self.acknowledge(connection, encoder);
        }
        if self.must_reconnect {
            connection.disconnect();
        }

        self.collect(results);
        self.clear_sent();
        is_stored && is_reusable(connection)
    }

    /// Groups the commands that have no result into transactions, and assigns their stamps. Returns `false` if there
    /// are none.
    fn plan(&mut self, encoder: &Encoder, mode: SendMode) -> bool {
        self.order.clear();
        self.stamps.reserve(self.commands.len()); // Their number varies with the keys.
        self.later_places
            .resize(encoder.partitions() as usize, None);
        let first_stamp = self.stamps.len();

        let is_contiguous = mode.is_atomic && self.has_transactions == Some(true);
        let commands = self.commands.iter_mut().enumerate();
        for (index, command) in commands.skip(self.written_commands).rev() {
            if command.ack.is_some() || command.error.is_some() {
                continue;
            }

            let later = &mut self.later_places[command.partition as usize];
            let can_share = is_contiguous && matches!(command.kind, CommandKind::Xadd(_));
            command.place = match *later {
                Some(Place { stamp, distance }) if can_share => Place {
                    stamp,
                    distance: distance + 1,
                },
                _ => {
                    self.stamps.push(encoder.tail(command.partition).stamp());
                    Place {
                        stamp: self.stamps.len() as u32 - 1,
                        distance: 0,
                    }
                }
            };

            *later = can_share.then_some(command.place);
            let transaction = if !mode.is_atomic {
                index
            } else if encoder.is_spread() {
                command.partition as usize
            } else {
                0
            };
            self.order.push(PlannedCommand { transaction, index });
        }

        for stamp in &self.stamps[first_stamp..] {
            self.later_places[stamp.partition as usize] = None;
        }

        self.order.sort_unstable();
        !self.order.is_empty()
    }

    fn encode(&mut self, encoder: &Encoder, mode: SendMode) {
        let out = &mut self.out;
        out.clear();
        for transaction in self.order.chunk_by(|a, b| a.transaction == b.transaction) {
            let is_single = transaction.len() == 1;
            if !is_single {
                resp::encode_command(out, &[b"MULTI"]);
            }

            // A retry after `NOSCRIPT` keeps the order only if all commands of the transaction fail together.
            let script_at = |planned: &PlannedCommand| script_of(&self.commands[planned.index]);
            let script = script_at(&transaction[0]);
            let has_one_script =
                script.is_some() && transaction.iter().all(|p| script_at(p) == script);
            let is_indivisible = is_single || self.has_transactions == Some(true);
            let may_fail =
                mode.is_atomic && !mode.follows_outage && is_indivisible && has_one_script;

            let mut loaded: Option<&Script> = None;
            for command in transaction
                .iter()
                .map(|planned| &self.commands[planned.index])
            {
                let has_token = command.place.distance == 0;
                match command.kind {
                    CommandKind::Xadd(pairs) if has_token => {
                        encoder.head(out, pairs + 1, command.partition);
                    }
                    CommandKind::Xadd(pairs) => {
                        encoder.untrimmed_head(out, pairs, command.partition);
                    }
                    CommandKind::Script(ScriptCall { script, keys, args }) => {
                        let is_loaded = loaded.is_some_and(|s| ptr::eq(s, script));
                        loaded = Some(script);
                        let eval = if mode.has_scripts && (may_fail || is_loaded) {
                            EvalMode::EvalSha
                        } else {
                            EvalMode::Eval
                        };
                        script.begin(out, eval, keys.into(), usize::from(args) + 2);
                    }
                }

                out.extend_from_slice(&self.args[command.args.clone()]);
                if has_token {
                    let token = self.stamps[command.place.stamp as usize].token;
                    resp::number_pair(out, *TOKEN, token);
                }
            }

            if !is_single {
                resp::encode_command(out, &[b"EXEC"]);
            }
        }
    }

    /// Writes the encoded commands. On failure, closes the connection and returns the error.
    fn write(
        &self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        wait: Option<WaitCommand>,
        by: Deadline,
    ) -> Option<Error> {
        let e = connection.send(&self.out, wait, by).err()?;
        connection.disconnect();
        // Redis never executes a partially written command or transaction.
        let is_one = self
            .order
            .iter()
            .all(|planned| planned.transaction == self.order[0].transaction);
        // If a wait follows it, the failure may have cut off only that.
        let is_cut_off = is_one && wait.is_none() && !encoder.is_spread();
        Some(if is_cut_off { cut_off(e) } else { e })
    }

    /// Completes the stored messages without a wait.
    fn acknowledge(&self, connection: &mut TopicConnection, encoder: &Encoder) {
        let mut has_stored = false;
        for command in &self.commands {
            has_stored |= command.ack.is_some();
            if let Some(ack) = command.ack.filter(|ack| !ack.repeated) {
                encoder.record_durable(command.partition, ack.id);
            }
        }
        if has_stored {
            connection.skip_wait();
        }
    }

    /// Waits until the stored messages are durable, and otherwise sets their errors.
    fn confirm(
        &mut self,
        connection: &mut TopicConnection,
        encoder: &Encoder,
        FirstWait(first_wait): FirstWait,
        until: Deadline,
        deadline: Deadline,
    ) {
        if self.commands.iter().all(|command| command.ack.is_none()) {
            if let Some(Err(e)) = first_wait {
                connection.on_error(&e);
            }
            return;
        }

        // The wait must also cover the messages that an earlier call has stored.
        let mut barrier: Option<(u32, Result<WriteSocket>)> = None;
        let is_in_cluster = connection.context().target.is_in_cluster();
        for command in &mut self.commands {
            if command.ack.is_some_and(|ack| ack.repeated) {
                let p = command.partition;
                barrier.take_if(|(partition, _)| is_in_cluster && *partition != p);
                let (_, written) =
                    barrier.get_or_insert_with(|| (p, connection.write_barrier(p, deadline)));
                match written {
                    Ok(socket) => command.socket = Some(*socket),
                    Err(e) => {
                        command.socket = None;
                        command.error = Some(e.clone());
                    }
                }
            }
        }

        // A wait that was sent before a barrier does not cover it.
        let first_wait = first_wait.filter(|reply| barrier.is_none() || reply.is_err());
        let waited = connection.wait_until_durable(first_wait, until, deadline);
        for command in &mut self.commands {
            let Some(socket) = command.ack.and(command.socket) else {
                continue;
            };

            // Each cluster node confirms its own messages.
            let is_confirmed = connection
                .connection()
                .and_then(|connection| connection.is_confirmed(socket, waited.is_ok()));
            command.error = match is_confirmed {
                Ok(true) => None,
                Ok(false) => waited.clone().err(),
                Err(e) => Some(connection.context().add_context(e)),
            };

            if let (Some(ack), None) = (command.ack, &command.error)
                && !ack.repeated
            {
                encoder.record_durable(command.partition, ack.id);
            }
        }

        if let Err(e) = waited {
            connection.on_wait_error(&e);
        }

        // The next chunk must not wait for a cluster node that has not confirmed this one.
        if let Ok(connection) = connection.connection_mut() {
            connection.forget_writes();
        }
    }

    fn collect(&mut self, results: &mut Vec<RoutedResult>) {
        results.extend(self.messages.iter().map(|(partition, slot)| {
            let slot = match slot {
                Ok(slot) => slot,
                Err(e) => return RoutedResult::unsent(*partition, e.clone()),
            };
            let command = &self.commands[slot.command];

            // A script returns the ID of its last message.
            let later = command.messages - 1 - slot.nth;
            let ack = command.ack.map(|PublishAck { id, repeated }| PublishAck {
                id: StreamId::new(id.ms(), id.seq().saturating_sub(later.into())),
                repeated,
            });
            let result = match (ack, &command.error) {
                (Some(ack), None) => SendResult::Stored(ack),
                (None, Some(e)) if e.outcome() == Outcome::NotApplied => {
                    SendResult::Unsent(e.clone(), None)
                }
                (ack, Some(e)) => SendResult::InDoubt(Box::new(Doubt {
                    distance: command.place.distance + later,
                    is_deduplicated: is_deduplicated(command),
                    ack,
                    socket: command.socket,
                    ..Doubt::new(self.stamps[command.place.stamp as usize], e.clone())
                })),
                (None, None) => unreachable!("`receive` gives each command a result"),
            };

            RoutedResult::new(*partition, result)
        }));
    }

    /// Runs one command, without the bookkeeping of a chunk. If it needs a wait, the first one follows, and its
    /// reply is left to read.
    #[inline(always)]
    pub(super) fn run_one<T>(
        &mut self,
        connection: &mut TopicConnection,
        deadline: Deadline,
        wait_until: Deadline,
        encode: impl FnOnce(&mut Vec<u8>),
        parse: impl FnOnce(RawReply<'_>) -> Result<T>,
    ) -> Result<T> {
        self.out.clear();
        encode(&mut self.out);
        let wait = connection.append_wait(&mut self.out, wait_until);

        let reply = match connection.send(&self.out, wait, deadline) {
            Ok(()) => connection.read_reply(deadline).map_err(unanswered),
            // The failure may have cut off only the wait.
            Err(e) if wait.is_some() => Err(e),
            Err(e) => Err(cut_off(e)),
        };
        release_if_large(&mut self.out);
        reply
            .and_then(parse)
            .inspect_err(|e| connection.on_error(e))
    }
}

/// Returns whether the connection is open and has no unsolicited data, which the next chunk would read as its replies.
fn is_reusable(connection: &TopicConnection) -> bool {
    connection.connection().is_ok_and(|c| !c.has_unread_data())
}

/// Reads the replies to the commands of a chunk.
struct Replies<'a> {
    connection: &'a mut TopicConnection,
    encoder: &'a Encoder,
    /// Extended after a cluster node has used it up.
    deadline: &'a mut Deadline,
    /// Whether `deadline` may be extended. If not, only the replies that have already arrived are read after it.
    may_extend: bool,
    mode: SendMode,
    /// The mode for the commands that are left without a result.
    next_mode: SendMode,
    /// The error that closed the connection.
    failure: Option<Error>,
    /// The socket stays open for the wait for durability.
    must_reconnect: &'a mut bool,
    has_transactions: &'a mut Option<bool>,
}

impl Replies<'_> {
    fn read_transaction(&mut self, transaction: &[PlannedCommand], commands: &mut [ChunkCommand]) {
        if let [planned] = transaction {
            self.read_command(&mut commands[planned.index]);
            return;
        }

        if let Err(e) = self.read(check)
            && e.kind() == ErrorKind::Server
        {
            // `MULTI` was refused, so the commands have run alone.
            for planned in transaction {
                self.read_command(&mut commands[planned.index]);
            }
            let _ = self.read(|_| Ok(()));
            self.note_refusal(&e);
            return;
        }

        let mut refusal = None;
        for _ in transaction {
            if let Err(e) = self.read(check)
                && refusal.is_none()
                && e.kind() == ErrorKind::Server
            {
                refusal = Some(e);
            }
        }

        let encoder = self.encoder;
        match self.read(|reply| parse_exec_reply(encoder, reply, transaction, commands)) {
            Ok(()) => {
                *self.has_transactions = Some(true);
                self.repeat_if_script_is_missing(transaction, commands);
                let socket = self.write_socket();
                for planned in transaction {
                    commands[planned.index].socket = socket;
                }
            }
            Err(e) => self.fail_transaction(refusal, e, transaction, commands),
        }
    }

    /// Leaves the commands of a transaction without a result if each has failed with `NOSCRIPT`, so that the next pass
    /// resends them. If any of them has run, resending the others could reorder the partition.
    fn repeat_if_script_is_missing(
        &mut self,
        transaction: &[PlannedCommand],
        commands: &mut [ChunkCommand],
    ) {
        let is_missing = |planned: &PlannedCommand| {
            let error = commands[planned.index].error.as_ref();
            error.is_some_and(is_missing_script)
        };
        if !self.mode.has_scripts || !transaction.iter().all(is_missing) {
            return;
        }

        self.next_mode.has_scripts = false;
        for planned in transaction {
            commands[planned.index].error = None;
        }
    }

    /// `refusal` is the first error for a queued command, and `exec_error` the one for `EXEC`.
    #[cold]
    fn fail_transaction(
        &mut self,
        refusal: Option<Error>,
        exec_error: Error,
        transaction: &[PlannedCommand],
        commands: &mut [ChunkCommand],
    ) {
        if refusal.is_none() && exec_error.is_denied() {
            self.note_refusal(&exec_error);
            self.next_mode.is_atomic = false;
            return;
        }
        let e = refusal.unwrap_or(exec_error);

        // Only single commands follow a migrating key. A script with several keys could be refused alone.
        let has_one_key = |planned: &PlannedCommand| match commands[planned.index].kind {
            CommandKind::Xadd(_) => true,
            CommandKind::Script(call) => call.keys <= 1,
        };
        if e.server_code() == Some("ASK") && transaction.iter().all(has_one_key) {
            self.next_mode.is_atomic = false;
            return;
        }

        for planned in transaction {
            let command = &mut commands[planned.index];
            command.ack = None;
            command.error = Some(self.encoder.add_context(e.clone(), command.partition));
        }
    }

    /// Stops using transactions if the server does not allow them.
    #[cold]
    fn note_refusal(&mut self, e: &Error) {
        if e.is_permanent_rejection() && *self.has_transactions != Some(false) {
            *self.has_transactions = Some(false);
            let context = self.encoder.context();
            log::warn_throttled!(
                context.counts.resend_log.lock(),
                "publishing without transactions, so a resend can reorder messages: {}; grant +multi +exec \
                 (event=transactions_denied topic={}){suppressed}",
                e.reason(),
                context.topic.name
            );
        }
    }

    fn read_command(&mut self, command: &mut ChunkCommand) {
        let encoder = self.encoder;
        match self.read(|reply| set_reply(command, encoder, reply.head(), reply.contents())) {
            Ok(()) => command.socket = self.write_socket(),
            Err(e) if self.mode.has_scripts && is_missing_script(&e) => {
                self.next_mode.has_scripts = false;
            }
            Err(e) => command.error = Some(encoder.add_context(e, command.partition)),
        }
    }

    fn write_socket(&self) -> Option<WriteSocket> {
        Some(self.connection.connection().ok()?.write_socket())
    }

    #[inline(always)]
    fn read(&mut self, parse: impl FnOnce(RawReply<'_>) -> Result<()>) -> Result<()> {
        if let Some(e) = &self.failure {
            return Err(e.clone());
        }
        let reply = self
            .connection
            .read_reply(*self.deadline)
            .map_err(unanswered);
        reply.and_then(parse).inspect_err(|e| self.on_error(e))
    }

    #[cold]
    fn on_error(&mut self, e: &Error) {
        use ErrorKind::{Argument, Config, Server};
        if !matches!(e.kind(), Server | Config | Argument) && !e.is_node_failure() {
            self.connection.disconnect();
            self.failure = Some(e.clone());
            return;
        }
        *self.must_reconnect |= requires_reconnect(e);
        if self.may_extend && e.is_node_failure() && self.deadline.remaining() < OTHER_NODES_TIMEOUT
        {
            *self.deadline = Deadline::after(OTHER_NODES_TIMEOUT);
        }
    }
}

/// `RawReply::check`, for a reply of any lifetime.
fn check(reply: RawReply<'_>) -> Result<()> {
    reply.check()
}

/// Sets the result of each command of a transaction. Fails if the transaction was not executed.
fn parse_exec_reply(
    encoder: &Encoder,
    reply: RawReply<'_>,
    transaction: &[PlannedCommand],
    commands: &mut [ChunkCommand],
) -> Result<()> {
    if let Head::Error(_) = reply.head() {
        return Err(Error::server("publish", reply.contents()));
    }

    let invalid = || protocol_error("publish", "unexpected reply to EXEC");
    let mut cursor = Cursor::new(reply.bytes(), 0);
    if cursor.aggregate() != Ok(Head::Array(transaction.len())) {
        return Err(invalid());
    }

    for planned in transaction {
        let Ok(head @ (Head::Text(text) | Head::Error(text))) = cursor.head() else {
            return Err(invalid());
        };
        let command = &mut commands[planned.index];
        if let Err(e) = set_reply(command, encoder, head, text.of(reply.bytes())) {
            command.error = Some(encoder.add_context(e, command.partition));
        }
    }

    Ok(())
}

/// Sets the outcome of a command that was not written completely.
#[cold]
fn cut_off(e: Error) -> Error {
    e.with_outcome(Outcome::NotApplied)
}

/// Sets the outcome of a command whose reply is missing. A node failure already has the exact one.
#[cold]
fn unanswered(e: Error) -> Error {
    if e.is_node_failure() {
        e
    } else {
        e.with_outcome(Outcome::Unknown)
    }
}
