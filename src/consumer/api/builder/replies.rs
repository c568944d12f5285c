//! The builder methods that set a handler for requests.

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};

use super::ConsumerBuilder;
use crate::{
    error::{Outcome, Result},
    handler::{DecodedTypes, Failure, HandlerResult},
    message::{Message, MessageType},
    publisher::Record,
    request::ReplierSlot,
    state::HandlerTransaction,
    wire::REQUEST_HEADER,
};

/// Handlers that reply to [requests](crate::guide::work_queues#requests).
impl ConsumerBuilder {
    /// Like [`json_handler`](Self::json_handler), but sends the returned value as JSON to the
    /// [`Requester`](crate::request::Requester) that waits for it.
    ///
    /// **The closure is not called for a request whose timeout has passed.** That also applies to a retry and a redelivery,
    /// and to a request with [too little time left](crate::guide::work_queues#deadlines). For a message that is not a request, it is called as usual, and the value is discarded.
    ///
    /// Return [`Failure::reject`](crate::Failure::reject) to refuse a request. The error policy applies to other
    /// failures, and the caller receives one as soon as no retry is due within its timeout.
    ///
    /// Sending blocks the lane for one round trip, which the short calls of a batch share. During an outage, it blocks for the rest of the caller's
    /// timeout plus up to a second, and for at most `publish_timeout`. A reply that cannot be sent is logged.
    /// Sending does not count towards `handler_timeout`.
    ///
    /// After a crash, or a failover during the call, the closure can be called again for a request that has not expired.
    /// A rejection therefore has the outcome [`Unknown`](Outcome::Unknown). That of a
    /// [`transactional_reply_handler`](Self::transactional_reply_handler) is final. [`start`](Self::start) fails
    /// for a live reader.
    ///
    /// ```no_run
    /// # use streamlane::{Failure, MessageType};
    /// # #[derive(serde::Deserialize)] struct GetQuote { symbol: String }
    /// # impl MessageType for GetQuote { const MESSAGE_TYPE: &'static str = "GetQuote"; }
    /// # fn price_of(_: &str) -> Option<f64> { None }
    /// # fn main() -> streamlane::Result<()> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let _pricer = streams
    ///     .consumer("quotes")
    ///     .name("pricer")
    ///     .reply_handler(|request: GetQuote, _message| {
    ///         price_of(&request.symbol).ok_or_else(|| Failure::reject("unknown symbol"))
    ///     })
    ///     .start()?;
    /// # Ok(()) }
    /// ```
    pub fn reply_handler<T, R, F>(self, handle: F) -> Self
    where
        T: MessageType + DeserializeOwned,
        R: Serialize,
        F: Fn(T, &Message<'_>) -> HandlerResult<R> + Send + Sync + 'static,
    {
        let handle = Arc::new(handle);
        self.reply_handler_factory(move |_| {
            let handle = Arc::clone(&handle);
            move |message| {
                let value = handle(message.typed()?, message)?;
                // A retry would execute the request again.
                Ok(json_reply(message, &value).map_err(|e| e.with_outcome(Outcome::Applied))?)
            }
        })
        .decoding(Some(DecodedTypes::One(T::MESSAGE_TYPE)))
    }

    /// Like [`reply_handler`](Self::reply_handler), but creates a handler for each partition, as
    /// [`handler_factory`](Self::handler_factory) does. Use it for mutable state, several request types or another codec.
    ///
    /// The caller receives the type, body, headers, correlation ID and trace context of the returned record. A record over
    /// `max_message_bytes` fails the message without a retry.
    ///
    /// ```no_run
    /// # use streamlane::Record;
    /// # fn main() -> streamlane::Result<()> {
    /// # let streams = streamlane::Streams::connect("redis://127.0.0.1:6379")?;
    /// let counter = streams.consumer("visits").name("counter").reply_handler_factory(|_partition| {
    ///     let mut bytes = 0;
    ///     move |request| {
    ///         bytes += request.body().len();
    ///         Ok(Record::json("Total", &bytes)?)
    ///     }
    /// });
    /// let _counter = counter.start()?;
    /// # Ok(()) }
    /// ```
    pub fn reply_handler_factory<F, H>(mut self, make: F) -> Self
    where
        F: Fn(u32) -> H + Send + Sync + 'static,
        H: FnMut(&Message<'_>) -> HandlerResult<Record<'static>> + Send + 'static,
    {
        let replier = self.add_replier();
        self.handler_factory(move |partition| {
            let replier = replier.clone();
            let mut handle = make(partition);
            move |message: &Message<'_>| {
                replier.get().handle(message, || {
                    // An answered request does not run again, so its outputs must precede the reply.
                    let reply = handle(message);
                    message.wait_for_outputs().map_err(Failure::of_library)?;
                    reply
                })
            }
        })
    }

    /// Like [`transactional_handler`](Self::transactional_handler), but commits the returned value as the JSON reply,
    /// together with the other effects.
    ///
    /// Each request then takes effect **at most once, and never after its deadline**, even if a resend has stored it twice.
    /// That takes a small key until 5 s after the deadline. All consumers of the topic share these keys, so give only one
    /// of them this handler.
    ///
    /// The caller receives the reply only when the commit is as durable as a message of the topic.
    /// A [rejection](crate::Failure::reject) discards the effects of the call, and is committed
    /// in their place, so it is final. Deadlines and other failures are handled as in [`reply_handler`](Self::reply_handler).
    ///
    /// See [requests](crate::guide::work_queues#executing-an-order-once) for an example.
    pub fn transactional_reply_handler<R, F>(mut self, handle: F) -> Self
    where
        R: Serialize,
        F: Fn(&Message<'_>, &mut HandlerTransaction<'_>) -> HandlerResult<R>
            + Send
            + Sync
            + 'static,
    {
        let replier = self.add_replier();
        self.transactional_handler(move |message, transaction| {
            replier
                .get()
                .transactional()
                .transact(message, transaction, |transaction| {
                    Ok(json_reply(message, &handle(message, transaction)?)?)
                })
        })
    }

    fn add_replier(&mut self) -> ReplierSlot {
        self.hooks.replier.get_or_insert_default().clone()
    }
}

/// Serializes `value` only for a request, because a value that is discarded must not fail its message.
fn json_reply(message: &Message<'_>, value: &impl Serialize) -> Result<Record<'static>> {
    if matches!(message.headers().get(REQUEST_HEADER), Ok(None)) {
        return Ok(Record::new("", ""));
    }
    Record::json("", value)
}
