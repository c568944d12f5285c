//! What is known about a message after each attempt to send it. Nothing here sends a request.
//!
//! Every publisher follows these rules, and decides only when to try again:
//!
//! - A message without a reply is [in doubt](Doubt) until the [evidence](Evidence) of a search decides.
//! - A miss holds only for the server that was searched. An earlier primary can return with the message, so its token is
//!   kept until the message is confirmed, and each new server is searched for it.
//! - Once an attempt may have stored the message on any server, no later failure is reported as `NotApplied`.

use std::{error::Error as _, time::Duration};

use super::{
    dedupe::PublishAck,
    search::{Findings, LostConnection, OldConnection, Server, Wanted},
    unconfirmed::not_durable,
};
use crate::{
    base::Deadline,
    error::{Error, ErrorKind, Outcome, Result},
    net::{ClientId, WriteSocket, is_redirect},
    topic::Stamp,
    wire::StreamId,
};

/// If the old connection cannot be killed, the time for the server to execute its last request.
/// A shorter wait makes a duplicate more likely, and a longer one uses more of the publish timeout.
pub(super) const LATE_REQUEST_WAIT: Duration = Duration::from_millis(100);

/// The lowest size at which Redis can be configured to close a connection.
pub(crate) const MIN_SERVER_LIMIT: usize = 1 << 20;
/// After this many connection failures, a message above that size is assumed to exceed the server's limit.
const MAX_FAILED_SENDS: u32 = 5;

/// What is known about a message after an attempt to send it.
#[derive(Debug)]
pub(super) enum SendResult {
    Stored(PublishAck),
    /// Sending the message again cannot duplicate it, [unless the server changes](RoutedResult::follow_server).
    Unsent(Error, Missed),
    /// The message may be stored, or is stored but not durable yet.
    InDoubt(Box<Doubt>),
    /// The search cannot decide whether the message was stored.
    Undecided(Error),
}

/// Set if a search has missed a message that another server may have.
pub(super) type Missed = Option<Box<Doubt>>;

impl SendResult {
    /// Returns the result of an attempt that has failed with `e`. `doubt` describes the write, in case it may have run.
    pub(super) fn of_failure(e: Error, doubt: impl FnOnce(Error) -> Doubt) -> Self {
        match e.outcome() {
            Outcome::NotApplied => Self::Unsent(e, None),
            _ => Self::InDoubt(Box::new(doubt(e))),
        }
    }

    /// Returns the error of the last step.
    #[inline]
    pub(super) fn error(&self) -> Option<&Error> {
        match self {
            Self::Stored(_) => None,
            Self::Unsent(e, _) | Self::Undecided(e) => Some(e),
            Self::InDoubt(doubt) => Some(doubt.last_error()),
        }
    }

    pub(super) fn missed(&self) -> Option<&Doubt> {
        match self {
            Self::Unsent(_, missed) => missed.as_deref(),
            _ => None,
        }
    }

    /// Records the failure of an attempt that sent nothing.
    pub(super) fn set_error(&mut self, e: &Error) {
        match self {
            Self::Unsent(earlier, _) => {
                let later = e.clone().sent_if(earlier.was_sent());
                *earlier = later.with_outcome(earlier.outcome());
            }
            Self::InDoubt(doubt) => doubt.cause = Some(e.clone()),
            Self::Stored(_) | Self::Undecided(_) => {}
        }
    }

    /// Completes the result of a resend with what the `earlier` attempts have shown.
    #[cold]
    pub(super) fn follow(&mut self, earlier: &Self, deadline: Deadline) {
        self.follow_miss(earlier.missed());
        match (self, earlier.error()) {
            (Self::Unsent(later, _), Some(e)) => {
                *later = merge_errors(e.clone(), later.clone(), deadline);
            }
            (Self::InDoubt(doubt), Some(e)) => {
                doubt.may_be_stored |= e.outcome() != Outcome::NotApplied;
            }
            _ => {}
        }
    }

    /// The part of [`Self::follow`] that keeps the tokens. Changes nothing if the result already has them.
    #[cold]
    pub(super) fn follow_miss(&mut self, missed: Option<&Doubt>) {
        match (self, missed) {
            (Self::Unsent(_, own @ None), Some(missed)) => *own = Some(Box::new(missed.clone())),
            (Self::InDoubt(doubt), Some(missed)) if doubt.searched.is_none() => {
                doubt.earlier = [&missed.earlier[..], &[missed.last_send()]].concat();
                doubt.searched.clone_from(&missed.searched);
            }
            _ => {}
        }
    }

    /// Refuses a message of `size` bytes if sending it keeps closing the connection. Call this before each resend.
    #[cold]
    pub(super) fn limit_sends(&mut self, size: usize, failed_sends: &mut u32) {
        let (Self::Unsent(e, _) | Self::Undecided(e)) = self else {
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
            let e = e.clone().with_kind(ErrorKind::TooLarge);
            *self = Self::Unsent(e.with_message(message), None);
        }
    }

    #[inline]
    pub(super) fn into_result(self) -> Result<PublishAck> {
        match self {
            Self::Stored(ack) => Ok(ack),
            Self::Unsent(e, _) | Self::Undecided(e) => Err(e),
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

    pub(super) fn unsent(partition: u32, e: Error) -> Self {
        Self::new(partition, SendResult::Unsent(e, None))
    }

    /// Puts a missed message in doubt again if the `server` of its partition is no longer the one that was searched.
    /// Call this before each resend.
    #[cold]
    pub(super) fn follow_server(&mut self, server: impl FnOnce(u32) -> Server) {
        if let SendResult::Unsent(_, missed) = &mut self.result
            && let Some(doubt) = missed.take_if(|doubt| doubt.needs_search(server))
        {
            *self = Self::new(doubt.stamp.partition, SendResult::InDoubt(doubt));
        }
    }
}

/// A message that was sent, but is not known to be stored and durable.
#[derive(Clone, Debug)]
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
    /// The other sends of the message, which searches have missed.
    pub(super) earlier: Vec<Attempt>,
    /// The server of the last search.
    pub(super) searched: Option<Server>,
    /// Whether a consumer may have received one of the other sends.
    pub(super) may_be_stored: bool,
}

/// One send of a message.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) wanted: Wanted,
    /// Set if it had no reply.
    pub(super) lost: Option<LostConnection>,
}

/// What one server has shown about the messages in doubt of a partition.
#[derive(Debug)]
pub(super) struct Evidence {
    pub(super) server: Server,
    pub(super) old: OldConnection,
    /// The result of the search for the last send of each message.
    pub(super) last: Findings,
    /// The same for the [earlier sends](Doubt::earlier_sends).
    pub(super) earlier: Findings,
    /// The socket of the barrier, if one was written.
    pub(super) socket: Option<WriteSocket>,
    /// The result of the wait for the messages that the server has. `None` if it has none.
    pub(super) wait: Option<Result<()>>,
}

impl Evidence {
    pub(super) fn new(server: Server) -> Self {
        Self {
            server,
            old: OldConnection::Closed,
            last: Findings::default(),
            earlier: Findings::default(),
            socket: None,
            wait: None,
        }
    }

    /// Returns the send of a message that the server has, and its ID.
    pub(super) fn locate(&self, doubt: &Doubt) -> Option<(Wanted, StreamId)> {
        let is_on_socket = self.socket.is_some() && doubt.socket == self.socket;
        let acknowledged = doubt.ack.filter(|_| is_on_socket).map(|ack| ack.id);
        let last = acknowledged.or_else(|| self.last.id_of(doubt.wanted()));
        let mut earlier = doubt.earlier.iter().map(|send| send.wanted);
        last.map(|id| (doubt.wanted(), id))
            .or_else(|| earlier.find_map(|send| Some((send, self.earlier.id_of(send)?))))
    }
}

/// The result of a message after a search, and what its publisher must record.
pub(super) struct Decision {
    pub(super) routed: RoutedResult,
    /// The ID of the message, if no reply has reported it.
    pub(super) found: Option<StreamId>,
    /// Whether the first request can still arrive after a resend.
    pub(super) may_duplicate: bool,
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
            earlier: Vec::new(),
            searched: None,
            may_be_stored: false,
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
        let reason = format!("no reply arrived, and the search for the message failed: {reason}");
        self.error.clone().with_reason(reason)
    }

    pub(super) fn wanted(&self) -> Wanted {
        Wanted {
            stamp: self.stamp,
            distance: self.distance,
        }
    }

    pub(super) fn last_send(&self) -> Attempt {
        let lost = || LostConnection {
            client: self.error.details().cloned(),
            late_until: self.late_until,
        };
        Attempt {
            wanted: self.wanted(),
            lost: self.ack.is_none().then(lost),
        }
    }

    /// Returns the earlier sends that `server` may have.
    pub(super) fn earlier_sends(&self, server: &Server) -> &[Attempt] {
        match &self.searched {
            Some(searched) if searched.is_same(server) => &[],
            _ => &self.earlier,
        }
    }

    /// Returns `true` if the `server` of the partition has changed since a search has missed the message.
    pub(super) fn needs_search(&self, server: impl FnOnce(u32) -> Server) -> bool {
        let searched = self.searched.as_ref();
        searched.is_some_and(|searched| server(self.stamp.partition).has_changed_from(searched))
    }

    pub(super) fn decide(&self, evidence: &Evidence) -> Decision {
        match evidence.locate(self) {
            Some((send, id)) => self.decide_found(send, id, evidence),
            None => self.decide_missed(evidence),
        }
    }

    fn decide_found(&self, send: Wanted, id: StreamId, evidence: &Evidence) -> Decision {
        let is_last = send.stamp.token == self.stamp.token;
        let reported = self.ack.filter(|_| is_last);
        let ack = reported.unwrap_or(PublishAck::new(id));

        let result = if let Some(Err(_)) = evidence.wait {
            let mut doubt = Box::new(Self {
                stamp: send.stamp,
                distance: send.distance,
                ack: Some(ack),
                socket: evidence.socket,
                ..self.clone()
            });
            let mut earlier = doubt.earlier.iter_mut();
            if let Some(found) = earlier.find(|other| other.wanted.stamp.token == send.stamp.token)
            {
                *found = self.last_send();
                doubt.searched = Some(evidence.server.clone());
            }
            SendResult::InDoubt(doubt)
        } else {
            SendResult::Stored(ack)
        };

        Decision {
            routed: RoutedResult::new(send.stamp.partition, result),
            found: reported.is_none().then_some(id),
            may_duplicate: false,
        }
    }

    fn decide_missed(&self, evidence: &Evidence) -> Decision {
        let may_arrive = evidence.old == OldConnection::MayBeOpen && self.ack.is_none();
        let has_earlier = !self.earlier_sends(&evidence.server).is_empty();
        let of_earlier = evidence.earlier.incomplete.as_ref().filter(|_| has_earlier);
        let incomplete = evidence.last.incomplete.as_ref().or(of_earlier);

        let result = match incomplete {
            Some(reason) if !self.is_deduplicated => SendResult::Undecided(self.explain(reason)),
            _ => {
                let was_sent_elsewhere = !self.was_sent_only_to(&evidence.server);
                // A consumer may have received a copy that this server lacks.
                let may_be_stored = was_sent_elsewhere || self.ack.is_some() || self.may_be_stored;
                let error = self.miss_error(may_be_stored || may_arrive || incomplete.is_some());

                // A server that has a deduplicated message also has its marker.
                let needs_tokens = was_sent_elsewhere && !self.is_deduplicated;
                SendResult::Unsent(
                    error,
                    needs_tokens.then(|| self.missed_on(&evidence.server)),
                )
            }
        };

        Decision {
            may_duplicate: may_arrive && incomplete.is_none() && !self.is_deduplicated,
            routed: RoutedResult::new(self.stamp.partition, result),
            found: None,
        }
    }

    fn miss_error(&self, is_unknown: bool) -> Error {
        let mut e = self.error.clone().sent_if(true);
        if e.kind() != ErrorKind::Timeout {
            e = e.with_kind(ErrorKind::Io);
        }
        e.with_outcome(if is_unknown {
            Outcome::Unknown
        } else {
            Outcome::NotApplied
        })
    }

    fn was_sent_only_to(&self, server: &Server) -> bool {
        let client = self.error.details::<ClientId>();
        self.earlier.is_empty() && client.is_some_and(|client| server.has_served(client))
    }

    fn missed_on(&self, server: &Server) -> Box<Self> {
        Box::new(Self {
            searched: Some(server.clone()),
            socket: None,
            cause: None,
            ..self.clone()
        })
    }
}

/// Returns the error of a call in which two attempts have failed.
#[cold]
pub(super) fn merge_errors(earlier: Error, later: Error, deadline: Deadline) -> Error {
    let later = later.sent_if(earlier.was_sent());
    match (earlier.outcome(), later.outcome()) {
        // A redirect is more informative than the timeout of the last attempt.
        (_, Outcome::NotApplied) if is_redirect(&earlier) && deadline.remaining().is_zero() => {
            earlier
        }
        (_, Outcome::NotApplied) if earlier.kind() == ErrorKind::NotDurable => earlier,
        (Outcome::Unknown, _) => later.with_outcome(Outcome::Unknown),
        _ => later,
    }
}

#[cfg(test)]
mod tests;
