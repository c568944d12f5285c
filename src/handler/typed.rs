//! Handlers that receive decoded values.

use std::{marker::PhantomData, sync::Arc};

use super::{
    codec::{Codec, DecodedBy},
    decode_buffers::DecodeBuffers,
    failure::HandlerResult,
    traits::MessageHandler,
};
use crate::message::Message;

/// Handles the decoded messages of one partition, one at a time and in order.
///
/// `Value<'a>` is generic over a lifetime, so that values can borrow their strings:
///
/// ```
/// use serde::Deserialize;
/// use streamlane::{HandlerResult, Message};
/// use streamlane::handler::TypedHandler;
///
/// #[derive(Deserialize)]
/// struct Order<'a> {
///     cents: u64,
///     customer: &'a str,
/// }
///
/// struct Ledger {
///     total: u64,
/// }
///
/// impl TypedHandler for Ledger {
///     type Value<'a> = Order<'a>;
///
///     fn handle(&mut self, order: Order<'_>, _: &Message<'_>) -> HandlerResult {
///         self.total += order.cents;
///         Ok(())
///     }
/// }
/// ```
///
/// Borrowed data cannot outlive the call:
///
/// ```compile_fail,E0521
/// # use serde::Deserialize;
/// # use streamlane::{HandlerResult, Message};
/// # use streamlane::handler::TypedHandler;
/// # #[derive(Deserialize)]
/// # struct Order<'a> { customer: &'a str }
/// struct Postman;
/// impl TypedHandler for Postman {
///     type Value<'a> = Order<'a>;
///     fn handle(&mut self, order: Order<'_>, _: &Message<'_>) -> HandlerResult {
///         std::thread::spawn(move || println!("{}", order.customer)); // escapes the call
///         Ok(())
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not implement `TypedHandler`",
    note = "for a closure that takes an owned value, use `json_handler` or `codec_handler`",
    note = "for a borrowed value, wrap the closure: `typed::<Order<'static>>(|order, message| Ok(()))`"
)]
pub trait TypedHandler: Send {
    /// The decoded type, which may borrow from the lane's buffers for `'a`.
    ///
    /// The [`Codec`] determines its bounds. JSON requires [`Deserialize`](serde::Deserialize).
    type Value<'a>;

    /// Processes a decoded message. Returning `Ok` marks it as processed.
    ///
    /// # Errors
    ///
    /// See [`MessageHandler::handle`]. If decoding fails, this method is not called. The message
    /// then fails with an ordinary [`ErrorKind::Malformed`](crate::ErrorKind::Malformed) error,
    /// unless the codec requests another action.
    fn handle(&mut self, value: Self::Value<'_>, message: &Message<'_>) -> HandlerResult;
}

/// Specifies the lifetime-generic value type of a closure that is used as a [`TypedHandler`] or
/// [`TypedBatchHandler`](crate::handler::TypedBatchHandler).
///
/// ```
/// # use serde::Deserialize;
/// use streamlane::handler::{Schema, typed};
/// # #[derive(Deserialize)]
/// # struct Order<'a> { id: u64, customer: &'a str }
///
/// impl Schema for Order<'static> {
///     type Of<'a> = Order<'a>;
/// }
///
/// let handler = typed::<Order>(|order, message| {
///     println!("{} {} {}", message.id(), order.id, order.customer);
///     Ok(())
/// });
/// # drop(handler);
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not implement `Schema`",
    note = "add `impl Schema for Order<'static> {{ type Of<'a> = Order<'a>; }}`, or for an owned \
     type, `impl Schema for Order {{ type Of<'a> = Order; }}`"
)]
pub trait Schema {
    /// This type with lifetime `'a`.
    type Of<'a>;
}

/// Creates a [`TypedHandler`] from a closure. See [`Schema`] for an example.
pub fn typed<S: Schema>(
    handle: impl FnMut(S::Of<'_>, &Message<'_>) -> HandlerResult + Send,
) -> impl for<'a> TypedHandler<Value<'a> = S::Of<'a>> {
    Closure(handle, PhantomData::<fn() -> S>)
}

pub(super) struct Closure<S, F>(pub(super) F, pub(super) PhantomData<fn() -> S>);

impl<S, F> TypedHandler for Closure<S, F>
where
    S: Schema,
    F: FnMut(S::Of<'_>, &Message<'_>) -> HandlerResult + Send,
{
    type Value<'a> = S::Of<'a>;

    fn handle(&mut self, value: S::Of<'_>, message: &Message<'_>) -> HandlerResult {
        (self.0)(value, message)
    }
}

/// A closure that takes owned values and is shared by all lanes.
pub(crate) struct SharedClosure<T, F>(Arc<F>, PhantomData<fn(T)>);

impl<T, F: Fn(T, &Message<'_>) -> HandlerResult> SharedClosure<T, F> {
    pub(crate) fn new(handle: &Arc<F>) -> Self {
        Self(Arc::clone(handle), PhantomData)
    }
}

impl<T, F: Fn(T, &Message<'_>) -> HandlerResult + Send + Sync> TypedHandler
    for SharedClosure<T, F>
{
    type Value<'a> = T;

    fn handle(&mut self, value: T, message: &Message<'_>) -> HandlerResult {
        (self.0)(value, message)
    }
}

/// Adapts a [`TypedHandler`] to [`MessageHandler`].
struct Decoded<C, H> {
    codec: C,
    handler: H,
    buffers: DecodeBuffers,
}

impl<C, H> MessageHandler for Decoded<C, H>
where
    H: TypedHandler,
    C: for<'a> Codec<'a, H::Value<'a>> + Send,
{
    fn handle(&mut self, message: &Message<'_>) -> HandlerResult {
        let scratch = &mut self.buffers.acquire(1)[0];
        let value = self.codec.decode(message.body(), scratch);
        let value = value.map_err(|e| e.with_decode_context(message));
        let result = value.and_then(|value| self.handler.handle(value, message));
        // Skipped on panic, when the buffers are dropped with the handler.
        self.buffers.release(1);
        result
    }
}

impl<C, H> DecodedBy<C, dyn MessageHandler> for H
where
    H: TypedHandler + 'static,
    C: for<'a> Codec<'a, H::Value<'a>> + Send + 'static,
{
    fn decoded_by(self, codec: C) -> Box<dyn MessageHandler> {
        Box::new(Decoded {
            codec,
            handler: self,
            buffers: DecodeBuffers::default(),
        })
    }
}
