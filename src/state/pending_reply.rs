//! The reply to a request, until the transaction of that request is committed.

use super::{command::Command, rejection::Rejection};
use crate::{
    net::scripts::scripts,
    wire::{Entry, ReplyEntry, ReplyStatus, StreamId},
};

scripts! {
    ADD_REPLY = "add_reply", [];
}

const PARTLY_APPLIED: &[u8] =
    b"Redis rejected a command of the request and applied its other effects; check the consumer's status";

/// A reply that must not confirm a message whose commands Redis has rejected.
pub(crate) struct PendingReply {
    /// The request. Set when it is completed.
    pub(super) message: StreamId,
    pub(super) stream: Vec<u8>,
    call: u64,
    append: Command,
}

impl PendingReply {
    pub(crate) fn new(stream: Vec<u8>, reply: &ReplyEntry<'_>) -> Self {
        Self {
            message: StreamId::MIN,
            append: build_append(&stream, reply),
            stream,
            call: reply.call,
        }
    }

    pub(super) fn size(&self) -> usize {
        ADD_REPLY.text.len() + self.append.args().map(<[u8]>::len).sum::<usize>()
    }

    /// Builds the command for the transaction. It returns 0 unless it has withheld the reply.
    pub(crate) fn in_commit(&self, mark_key: &str) -> Command {
        let eval = Command::new("EVAL").arg(ADD_REPLY.text).arg(2);
        let mut eval = eval.key(mark_key).key(&self.stream);
        for arg in self.append.other_args() {
            eval.push(arg);
        }
        eval
    }

    /// Builds the command that appends a withheld reply, or a failure if `rejections` include the request.
    pub(crate) fn after_commit(self, rejections: &[Rejection]) -> Command {
        if rejections.iter().all(|r| r.message != self.message) {
            return self.append;
        }

        let failure = ReplyEntry {
            call: self.call,
            status: ReplyStatus::Failed,
            is_transactional: true,
            entry: Entry {
                body: PARTLY_APPLIED,
                ..Entry::default()
            },
        };
        build_append(&self.stream, &failure)
    }
}

fn build_append(stream: &[u8], reply: &ReplyEntry<'_>) -> Command {
    let mut append = Command::new("XADD").key(stream);
    reply.each_arg(|arg| append.push(arg));
    append
}
