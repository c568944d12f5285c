//! Handlers that receive batches of decoded values.

use std::{marker::PhantomData, mem};

use super::{
    codec::{Codec, DecodedBy},
    decode_buffers::DecodeBuffers,
    failure::{Failure, HandlerResult},
    traits::BatchHandler,
    typed::{Closure, Schema},
};
use crate::{
    message::{Batch, recycle_vec},
    runtime::unwind,
};

/// Handles the decoded messages of one partition, one batch at a time.
///
/// ```
/// use serde::Deserialize;
/// use streamlane::{Batch, HandlerResult};
/// use streamlane::handler::TypedBatchHandler;
///
/// #[derive(Deserialize)]
/// struct Order<'a> {
///     customer: &'a str,
///     cents: u64,
/// }
///
/// struct Ledger {
///     cents: u64,
/// }
///
/// impl TypedBatchHandler for Ledger {
///     type Value<'a> = Order<'a>;
///
///     fn handle(&mut self, orders: &[Order<'_>], batch: &Batch<'_>) -> HandlerResult {
///         assert_eq!(orders.len(), batch.len());
///         self.cents += orders.iter().map(|o| o.cents).sum::<u64>();
///         Ok(())
///     }
/// }
/// ```
///
/// Borrowed data cannot outlive the call:
///
/// ```compile_fail,E0521
/// # use serde::Deserialize;
/// # use streamlane::{Batch, HandlerResult};
/// # use streamlane::handler::TypedBatchHandler;
/// # #[derive(Deserialize)]
/// # struct Order<'a> { customer: &'a str }
/// struct Postman(Vec<&'static str>);
/// impl TypedBatchHandler for Postman {
///     type Value<'a> = Order<'a>;
///     fn handle(&mut self, orders: &[Order<'_>], _: &Batch<'_>) -> HandlerResult {
///         self.0.extend(orders.iter().map(|o| o.customer)); // escapes the catch
///         Ok(())
///     }
/// }
/// ```
///
/// Bodies are decoded sequentially on the lane's thread before the handler is called. A small
/// document takes about 0.5 µs, less than passing it to another thread would.
///
/// A message that fails to decode or is [`malformed`](crate::Message::malformed) does not affect
/// the others. The batch ends before it, the consumer's error policy applies to that message alone,
/// and the remaining messages form the next batch. [`Batch::done`] and handler errors apply only to
/// the messages that the handler received.
#[diagnostic::on_unimplemented(
    message = "`{Self}` does not implement `TypedBatchHandler`",
    note = "wrap a closure: `typed_batch::<Order<'static>>(|orders, batch| Ok(()))`"
)]
pub trait TypedBatchHandler: Send {
    /// The decoded type. See [`TypedHandler`](crate::handler::TypedHandler::Value).
    type Value<'a>: Send;

    /// Processes a batch, where `values[i]` is decoded from `batch.get(i)`. Returning `Ok` marks
    /// all messages as processed.
    ///
    /// # Errors
    ///
    /// See [`BatchHandler::handle`].
    fn handle(&mut self, values: &[Self::Value<'_>], batch: &Batch<'_>) -> HandlerResult;
}

/// Creates a [`TypedBatchHandler`] from a closure. See [`Schema`].
///
/// ```
/// # use serde::Deserialize;
/// # use streamlane::Batch;
/// # use streamlane::handler::{Schema, typed_batch};
/// # #[derive(Deserialize)]
/// # struct Order<'a> { id: u64, customer: &'a str }
/// # impl Schema for Order<'static> { type Of<'a> = Order<'a>; }
/// let handler = typed_batch::<Order>(|orders, batch| {
///     for (order, message) in orders.iter().zip(batch) {
///         println!("{} {} {}", message.id(), order.id, order.customer);
///     }
///     Ok(())
/// });
/// # drop(handler);
/// ```
pub fn typed_batch<S>(
    handle: impl FnMut(&[S::Of<'_>], &Batch<'_>) -> HandlerResult + Send,
) -> impl for<'a> TypedBatchHandler<Value<'a> = S::Of<'a>>
where
    S: Schema,
    for<'a> S::Of<'a>: Send,
{
    Closure(handle, PhantomData::<fn() -> S>)
}

impl<S, F> TypedBatchHandler for Closure<S, F>
where
    S: Schema,
    for<'a> S::Of<'a>: Send,
    F: FnMut(&[S::Of<'_>], &Batch<'_>) -> HandlerResult + Send,
{
    type Value<'a> = S::Of<'a>;

    fn handle(&mut self, values: &[S::Of<'_>], batch: &Batch<'_>) -> HandlerResult {
        (self.0)(values, batch)
    }
}

/// Adapts a [`TypedBatchHandler`] to [`BatchHandler`].
struct DecodedBatches<C, H: TypedBatchHandler> {
    codec: C,
    /// An unused copy, cloned to replace `codec` after a panic.
    pristine: C,
    handler: H,
    buffers: DecodeBuffers,
    /// Empty between calls; only the allocation is reused.
    values: Vec<H::Value<'static>>,
}

impl<C, H> BatchHandler for DecodedBatches<C, H>
where
    H: TypedBatchHandler,
    C: for<'a> Codec<'a, H::Value<'a>> + Clone + Send,
{
    fn handle(&mut self, batch: &Batch<'_>) -> HandlerResult {
        // Both are dropped if the handler panics.
        let mut buffers = mem::take(&mut self.buffers);
        let mut values = recycle_vec(mem::take(&mut self.values));
        let count = batch.len();
        let decoded = decode_all(&mut self.codec, batch, buffers.acquire(count), &mut values);
        let decoded = decoded.unwrap_or_else(|payload| {
            self.codec = self.pristine.clone();
            Err(Failure::panicked("codec", payload))
        });
        let result = match decoded {
            // The first message failed to decode, so fail only that message.
            Err(failure) if values.is_empty() => {
                batch.truncate(1);
                Err(failure)
            }
            // A later failure recurs at the start of the next batch.
            _ => {
                batch.truncate(values.len());
                self.handler.handle(&values, batch)
            }
        };
        self.values = recycle_vec(values);
        buffers.release(count);
        self.buffers = buffers;
        result
    }
}

impl<C, H> DecodedBy<C, dyn BatchHandler> for H
where
    H: TypedBatchHandler + 'static,
    C: for<'a> Codec<'a, H::Value<'a>> + Clone + Send + 'static,
{
    fn decoded_by(self, codec: C) -> Box<dyn BatchHandler> {
        Box::new(DecodedBatches {
            codec: codec.clone(),
            pristine: codec,
            handler: self,
            buffers: DecodeBuffers::default(),
            values: Vec::new(),
        })
    }
}

/// Decodes messages into `values`, stopping at the first error or codec panic.
fn decode_all<'a, C: Codec<'a, V>, V>(
    codec: &mut C,
    batch: &Batch<'a>,
    buffers: &'a mut [Vec<u8>],
    values: &mut Vec<V>,
) -> Result<HandlerResult, String> {
    unwind::catch(|| {
        for (message, scratch) in batch.messages().zip(buffers) {
            if let Some(reason) = message.malformed() {
                return Err(Failure::malformed(reason));
            }
            let value = codec.decode(message.body(), scratch);
            values.push(value.map_err(|e| e.with_decode_context(&message))?);
        }
        Ok(())
    })
}
