//! Finds out whether Redis stored a message whose reply was lost, so that it is resent only if it was not.
//!
//! A write has a [`Stamp`]: a unique token, which is a field of its entry, and a lower bound for its ID. After a failure,
//! these steps run for each partition:
//!
//! 1. Kill the old connection, so that a late request cannot follow the search.
//! 2. Search the entries after the bound for the token.
//! 3. If the topic waits for replicas or disk, wait again for the messages that were found.
//!
//! A miss proves nothing if an entry after the bound was deleted, because it may have been the message.

use std::{collections::BTreeMap, error::Error as _, sync::Arc, time::Duration};

use super::{
    dedupe::PublishAck,
    durability::not_durable,
    encoder::Encoder,
    topic_connection::{Timeouts, TopicConnection},
};
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{
        ClientId, Connection, Interrupt, Target, WriteSocket,
        commands::{self, if_available},
        scripts::FIND_TOKENS,
    },
    topic::Stamp,
    wire::StreamId,
};

/// If the old connection cannot be killed, the time for the server to execute its last request.
const LATE_REQUEST_WAIT: Duration = Duration::from_millis(100);

/// The lowest size at which Redis can be configured to close a connection.
pub(crate) const MIN_SERVER_LIMIT: usize = 1 << 20;
/// After this many connection failures, a message above that size is assumed to exceed the server's limit.
const MAX_FAILED_SENDS: u32 = 5;

/// What is known about a message after an attempt to send it.
#[derive(Debug)]
pub(super) enum SendResult {
    Stored(PublishAck),
    /// Sending the message again cannot duplicate it.
    Unsent(Error),
    /// The message may be stored, or is stored but not durable yet. [`resolve`] finds out.
    InDoubt(Box<Doubt>),
    /// The search cannot decide whether the message was stored.
    Undecided(Error),
}

impl SendResult {
    /// Returns the result of a write of one message, and counts the message if it was stored.
    #[inline(always)]
    pub(super) fn of_write(encoder: &Encoder, stamp: Stamp, id: Result<StreamId>) -> Self {
        match id.map_err(|e| encoder.add_context(e, stamp.partition)) {
            Ok(id) => {
                encoder.count_stored(stamp.partition, id);
                encoder.context().trace.record_stored(stamp.partition, id);
                Self::Stored(PublishAck::new(id))
            }
            Err(e) if e.outcome() == Outcome::NotApplied => Self::Unsent(e),
            Err(e) => Self::InDoubt(Box::new(Doubt::new(stamp, e))),
        }
    }

    /// Returns the error of the last step.
    #[inline]
    pub(super) fn error(&self) -> Option<&Error> {
        match self {
            Self::Stored(_) => None,
            Self::Unsent(e) | Self::Undecided(e) => Some(e),
            Self::InDoubt(doubt) => Some(doubt.last_error()),
        }
    }

    /// Records the failure of an attempt that sent nothing.
    pub(super) fn set_error(&mut self, e: &Error) {
        match self {
            Self::Unsent(earlier) => *earlier = e.clone().with_outcome(earlier.outcome()),
            Self::InDoubt(doubt) => doubt.cause = Some(e.clone()),
            Self::Stored(_) | Self::Undecided(_) => {}
        }
    }

    /// Refuses a message of `size` bytes if sending it keeps closing the connection. Call this before each resend.
    #[cold]
    pub(super) fn limit_sends(&mut self, size: usize, failed_sends: &mut u32) {
        let (Self::Unsent(e) | Self::Undecided(e)) = self else {
            return;
        };

        let is_closed_by_peer = e.kind() == ErrorKind::Io && e.source().is_some();
        if is_closed_by_peer && size >= MIN_SERVER_LIMIT {
            *failed_sends += 1;
        }
        if *failed_sends >= MAX_FAILED_SENDS {
            let message = format!(
                "the connection was closed each time that this message of {size} bytes was sent; raise the \
                 server's proto-max-bulk-len and client-query-buffer-limit"
            );
            *self = Self::Unsent(
                e.clone()
                    .with_kind(ErrorKind::TooLarge)
                    .with_message(message),
            );
        }
    }

    #[inline]
    pub(super) fn into_result(self) -> Result<PublishAck> {
        match self {
            Self::Stored(ack) => Ok(ack),
            Self::Unsent(e) | Self::Undecided(e) => Err(e),
            Self::InDoubt(doubt) => Err(doubt.to_error()),
        }
    }
}

/// The result of a message, and the partition that it was routed to.
#[derive(Debug)]
pub(super) struct RoutedResult {
    /// Zero if the attempt failed before the partition was known.
    pub(super) partition: u32,
    pub(super) result: SendResult,
}

impl RoutedResult {
    #[inline]
    pub(super) fn new(partition: u32, result: SendResult) -> Self {
        Self { partition, result }
    }
}

/// A message that was sent, but is not known to be stored and durable.
#[derive(Debug)]
pub(super) struct Doubt {
    pub(super) stamp: Stamp,
    /// The number of messages from this one to the one with the token.
    pub(super) distance: u32,
    /// Whether a dedupe ID makes a resend safe in any case.
    pub(super) is_deduplicated: bool,
    /// Set if the message was stored, but a failover can still lose it.
    pub(super) ack: Option<PublishAck>,
    /// The socket on which `ack` was received. While it is open, the server still has the message.
    pub(super) socket: Option<WriteSocket>,
    /// The failure of the write or of its wait for durability.
    pub(super) error: Error,
    /// The time until which a late request is expected if the old connection cannot be killed.
    pub(super) late_until: Deadline,
    /// The failure of the last attempt to resolve the doubt.
    pub(super) cause: Option<Error>,
}

impl Doubt {
    pub(super) fn new(stamp: Stamp, error: Error) -> Self {
        Self {
            stamp,
            distance: 0,
            is_deduplicated: false,
            ack: None,
            socket: None,
            error,
            late_until: Deadline::after(LATE_REQUEST_WAIT),
            cause: None,
        }
    }

    fn last_error(&self) -> &Error {
        self.cause.as_ref().unwrap_or(&self.error)
    }

    #[cold]
    pub(super) fn to_error(&self) -> Error {
        match (self.ack, &self.cause) {
            (Some(ack), _) => not_durable(self.last_error(), &[ack.id], None),
            (None, Some(cause)) => self.explain(&cause.reason().to_string()),
            (None, None) => self.error.clone(),
        }
    }

    fn explain(&self, reason: &str) -> Error {
        if let Some(ack) = self.ack {
            return not_durable(&self.error, &[ack.id], None);
        }
        let message = format!(
            "{}; cannot find out whether the message was stored: {reason}",
            self.error.message()
        );
        self.error.clone().with_message(message)
    }

    /// Returns the result for a message that was not found. `reason` is set if that proves nothing.
    fn to_miss(&self, reason: Option<&str>) -> SendResult {
        let mut e = self.error.clone();
        if e.kind() != ErrorKind::Timeout {
            e = e.with_kind(ErrorKind::Io);
        }

        match reason {
            // A consumer may have received the copy that a failover has lost.
            None if self.ack.is_some() => SendResult::Unsent(e.with_outcome(Outcome::Unknown)),
            None => SendResult::Unsent(e.with_outcome(Outcome::NotApplied)),
            Some(_) if self.is_deduplicated => SendResult::Unsent(e.with_outcome(Outcome::Unknown)),
            Some(reason) => SendResult::Undecided(self.explain(reason)),
        }
    }
}

/// Returns whether an error ends by itself when a restart, failover or network outage is over.
pub(super) fn is_outage(e: &Error) -> bool {
    const CODES: [&str; 7] = [
        "MOVED",
        "ASK",
        "TRYAGAIN",
        "READONLY",
        "CLUSTERDOWN",
        "LOADING",
        "MASTERDOWN",
    ];

    match e.kind() {
        ErrorKind::Io | ErrorKind::Timeout | ErrorKind::NotDurable => true,
        ErrorKind::Connect => e.is_retryable(),
        _ => e.server_code().is_some_and(|code| CODES.contains(&code)),
    }
}

/// Replaces each result that is in doubt, unless its server fails again. `timeouts` is called for each request.
#[cold]
pub(super) fn resolve(
    connection: &mut TopicConnection,
    encoder: &Encoder,
    results: &mut [RoutedResult],
    timeouts: &dyn Fn() -> Timeouts,
) {
    let mut partitions = BTreeMap::<_, Vec<_>>::new();
    for RoutedResult { partition, result } in results {
        if matches!(result, SendResult::InDoubt(_)) {
            partitions.entry(*partition).or_default().push(result);
        }
    }

    let mut recovery = Recovery {
        connection,
        encoder,
        timeouts,
        closed: Vec::new(),
    };
    let mut failures: Vec<(Arc<Target>, Error)> = Vec::new();
    for (partition, mut results) in partitions {
        let target = encoder.target(partition);
        if !failures.iter().any(|(node, _)| node.same_node(&target)) {
            let Err(e) = recovery.resolve_partition(partition, &mut results) else {
                continue;
            };
            let e = encoder.add_context(e, partition);
            if e.kind() != ErrorKind::NotDurable {
                recovery.connection.on_error(&e);
            }
            failures.push((Arc::clone(&target), e));
        }

        // Waiting for the same server again would only delay the others.
        for (_, e) in failures.iter().filter(|(node, _)| node.same_node(&target)) {
            for result in &mut results {
                result.set_error(e);
            }
        }
    }
}

fn doubts<'a>(results: &'a [&mut SendResult]) -> impl Iterator<Item = &'a Doubt> {
    results.iter().filter_map(|result| match result {
        SendResult::InDoubt(doubt) => Some(&**doubt),
        _ => None,
    })
}

fn replace_doubts(
    results: &mut [&mut SendResult],
    mut replace: impl FnMut(&mut Doubt) -> Option<SendResult>,
) {
    for result in results {
        if let SendResult::InDoubt(doubt) = result
            && let Some(new) = replace(doubt)
        {
            **result = new;
        }
    }
}

struct Recovery<'a> {
    connection: &'a mut TopicConnection,
    encoder: &'a Encoder,
    timeouts: &'a dyn Fn() -> Timeouts,
    /// The old connections that can send no more requests.
    closed: Vec<Option<ClientId>>,
}

/// The result of a search.
struct Found {
    /// By token, the ID of its entry and then those of the preceding messages.
    ids: BTreeMap<u64, Vec<StreamId>>,
    /// The last ID of the searched range.
    end: StreamId,
    /// Whether an entry of that range may have been deleted.
    has_deletions: bool,
}

impl Recovery<'_> {
    fn reply_deadline(&self) -> Deadline {
        (self.timeouts)().reply
    }

    /// `results` are in doubt since the same attempt.
    fn resolve_partition(&mut self, partition: u32, results: &mut [&mut SendResult]) -> Result<()> {
        let context = self.encoder.context();
        let tail = self.encoder.tail(partition);
        let unanswered = doubts(results).find(|doubt| doubt.ack.is_none());
        let client = unanswered.and_then(|doubt| doubt.error.details::<ClientId>().cloned());

        // The callers of a shared connection search the same range, although some of them have resumed publishing.
        let end = client.as_ref().and_then(|client| tail.last_id_of(client));
        if let Some(doubt) = unanswered
            && end.is_none()
            && !self.closed.contains(&client)
        {
            let is_gone = self.kill(partition, client.as_ref())?;
            if !is_gone {
                Interrupt::default().pause(
                    doubt
                        .late_until
                        .remaining()
                        .min(self.reply_deadline().remaining() / 2),
                );
            }
            self.closed.push(client.clone());
        }

        // `WAIT` only covers the writes up to the last one of its connection.
        let is_durable = context.topic.settings.is_durable();
        let by = self.reply_deadline();
        let socket = if is_durable {
            Some(self.connection.write_barrier(partition, by)?)
        } else {
            None
        };

        if doubts(results).any(|doubt| doubt.ack.is_none() || doubt.socket != socket) {
            let found = match self.search(partition, &doubts(results).collect::<Vec<_>>(), end) {
                Err(e) if e.is_permanent_rejection() && !e.is_node_failure() => {
                    let reason = e.reason().to_string();
                    replace_doubts(results, |doubt| Some(doubt.to_miss(Some(&reason))));
                    return Ok(());
                }
                found => found?,
            };

            if let Some(client) = client {
                tail.set_last_id_of(client, found.end);
            }

            let reason = "entries that may include it were already deleted";
            replace_doubts(results, |doubt| {
                let Some(ids) = found.ids.get(&doubt.stamp.token) else {
                    return Some(doubt.to_miss(found.has_deletions.then_some(reason)));
                };

                doubt.socket = socket;
                if doubt.ack.is_none() {
                    let id = ids[doubt.distance as usize];
                    self.encoder.count_stored(partition, id);
                    context.trace.record_stored(partition, id);
                    doubt.ack = Some(PublishAck::new(id));
                }
                None
            });
        }

        if is_durable && doubts(results).next().is_some() {
            self.connection.wait_until_durable((self.timeouts)())?;
        }

        replace_doubts(results, |doubt| doubt.ack.map(SendResult::Stored));
        Ok(())
    }

    /// Runs commands without a key on the server of a partition.
    fn on_server<T>(
        &mut self,
        partition: u32,
        run: impl FnOnce(&mut Connection, Deadline) -> Result<T>,
    ) -> Result<T> {
        let by = self.reply_deadline();
        let connection = self.connection.connection_mut()?;
        self.encoder.target(partition).adopt(connection);
        let result = run(connection, by);
        self.encoder.context().target.adopt(connection);
        result
    }

    /// Kills a failed connection on the server. Returns whether it is known to be gone.
    fn kill(&mut self, partition: u32, client: Option<&ClientId>) -> Result<bool> {
        let Some(client) = client else {
            return Ok(false);
        };

        let killed = self.on_server(partition, |connection, by| {
            // The ID can belong to another client after a restart, or behind a proxy. The name is unique.
            let listed = commands::client_list_id(client.id).run(connection, by)?;
            if listed.contains(&format!(" name={} ", client.name)) {
                commands::client_kill(client.id).run(connection, by)?;
            }
            Ok(())
        });
        Ok(if_available(killed)?.is_some())
    }

    /// Searches a partition up to `end`, or up to its last entry.
    fn search(
        &mut self,
        partition: u32,
        doubts: &[&Doubt],
        mut end: Option<StreamId>,
    ) -> Result<Found> {
        let mut distances = BTreeMap::<u64, u32>::new();
        for doubt in doubts {
            let distance = distances.entry(doubt.stamp.token).or_default();
            *distance = doubt.distance.max(*distance);
        }

        let now_ms = self.on_server(partition, |connection, by| {
            if_available(commands::time().run(connection, by))
        })?;
        let bound = doubts[0].stamp.bound(now_ms);
        let stream = self.encoder.stream(partition);

        let tokens = distances.keys().collect::<Vec<_>>();
        let mut ids = BTreeMap::new();
        let mut from = bound;
        loop {
            let last = end.map(|id| id.to_string()).unwrap_or_default();
            let args = (bound.to_string(), from.to_string(), last, &tokens);
            let by = self.reply_deadline();
            let (searched, last, has_deletions, entries): (String, String, bool, Vec<Vec<String>>) =
                FIND_TOKENS.invoke(self.connection.connection_mut()?, stream, args, by)?;
            for entry in entries {
                if let [token, id] = &entry[..]
                    && let Some((token, distance)) =
                        token.parse().ok().and_then(|t| distances.get_key_value(&t))
                {
                    ids.insert(*token, self.ids_up_to(stream, id.parse()?, *distance)?);
                }
            }

            from = searched.parse()?;
            let last: StreamId = last.parse()?;
            end = Some(last);
            if from >= last || ids.len() == distances.len() {
                return Ok(Found {
                    ids,
                    end: last,
                    has_deletions,
                });
            }
        }
    }

    /// Returns `last`, followed by the IDs of the `count` messages before it.
    fn ids_up_to(&mut self, stream: &[u8], last: StreamId, count: u32) -> Result<Vec<StreamId>> {
        let mut ids = vec![last];
        let mut id = last;
        for _ in 0..count {
            id = id.before();
            // A transaction can span several milliseconds on Redis 7.0.
            if id.is_time_boundary() {
                let request = commands::xrevrange(stream, id, StreamId::MIN, 1);
                let by = self.reply_deadline();
                let entries = request.run(self.connection.connection_mut()?, by)?;
                id = entries.first().map_or(id, |entry| entry.0);
            }
            ids.push(id);
        }

        Ok(ids)
    }
}
