//! Finds the outcome of a fenced request that has no reply.
//!
//! The caller cancels the request on the server, which also appends an entry to the reply stream. A commit appends its
//! reply atomically, so the first of the two entries is the outcome. Like any reply, it counts once it is durable.

use std::{sync::Arc, time::Duration};

use super::{
    calls::Ending,
    inbox::{Call, InboxLink},
    reply::Reply,
};
use crate::{
    base::{Deadline, MIN_SILENCE, clock},
    client::Context,
    error::{Error, Outcome, Result},
    net::{
        Repeat,
        scripts::{self, scripts},
    },
    publisher::PublishContext,
    state::PrefixClient,
    wire::{ReplyKeys, ReplyStreamName, resp},
};

scripts! {
    CANCEL_REQUEST = "cancel_request", "allow-oom", [];
}

/// A cancellation outlives its deadline by this time, in case the clock steps back or the next primary's is behind.
const MAX_CLOCK_ERROR: Duration = Duration::from_mins(1);

/// A cancellation is repeated this often until its entry is read, because a failover can lose it.
const REPEAT_INTERVAL: Duration = Duration::from_millis(100);

/// Has its own connections, because that of the reply stream can be blocked in a read.
pub(super) struct Canceller {
    client: Arc<PrefixClient>,
    keys: ReplyKeys,
    stream: ReplyStreamName,
}

impl Canceller {
    /// Blocks to connect, so that the first timeout does not.
    pub(super) fn connect(
        client: &Context,
        context: &PublishContext,
        stream: ReplyStreamName,
    ) -> Self {
        let topic = &context.topic.name;
        let keys = client.keys.replies(topic);
        let prefix = keys.prefix().into();
        let scripts = vec![&CANCEL_REQUEST];
        Self {
            client: PrefixClient::with_target(
                client,
                "streams-cancel",
                topic,
                &context.target,
                prefix,
                scripts,
            ),
            keys,
            stream,
        }
    }

    /// Returns the reply after all, or `error` with the final outcome. Blocks for up to `publish_timeout`.
    ///
    /// `epoch` is that of the reply stream before the request was sent, and `deadline` that of the request.
    #[cold]
    pub(super) fn settle(
        &self,
        call: &Call<'_, impl InboxLink>,
        epoch: u64,
        deadline: Deadline,
        error: Error,
    ) -> Result<Reply> {
        let limit = self.client.deadline();
        let within = |time: Duration| Deadline::after(time.min(limit.remaining()));
        let mut failure = None;

        let doubt = loop {
            if call.is_undecided() {
                let ttl = deadline.remaining() + MAX_CLOCK_ERROR;
                failure = self.cancel(call.id, epoch, ttl, within(MIN_SILENCE)).err();
            }

            match call.wait_for_ending(within(REPEAT_INTERVAL)) {
                Some(Ending::Reply(result)) => return result,
                Some(Ending::Cancelled) => return Err(error.with_outcome(Outcome::NotApplied)),
                Some(Ending::Lost) => break "the reply stream was lost during the call".into(),
                Some(Ending::Failed(_)) | None => {}
            }

            match &failure {
                Some(e) if !e.is_retryable() || limit.remaining().is_zero() => {
                    break format!("the request cannot be cancelled: {}", e.message());
                }
                None if limit.remaining().is_zero() => {
                    let ms = clock::ceil_ms(limit.timeout());
                    break format!("Redis has not confirmed the outcome within another {ms} ms");
                }
                _ => {}
            }
        };

        let message = format!("{}; {doubt}", error.message());
        let error = if error.is_unanswered() {
            // The handler may have replied, and Redis has failed to deliver that.
            Error::new(error.kind(), "request", message)
        } else {
            error.with_message(message)
        };
        Err(error.with_outcome(Outcome::Unknown))
    }

    fn cancel(&self, call: u64, epoch: u64, ttl: Duration, deadline: Deadline) -> Result<()> {
        let encode = |out: &mut Vec<u8>, mode| {
            CANCEL_REQUEST.begin(out, mode, 3, 3);
            resp::arg(out, &self.keys.stream(self.stream));
            resp::arg(out, &self.keys.epoch(self.stream));
            resp::arg(out, &self.keys.seal(self.stream, call));
            for number in [call, epoch, clock::ceil_ms(ttl)] {
                resp::arg_number(out, number);
            }
        };
        self.client.request(Repeat::Always, deadline, |c, by| {
            scripts::eval(c, by, encode).map(drop)
        })
    }
}
