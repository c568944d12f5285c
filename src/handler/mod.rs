//! Handler traits, codecs and handler errors.

mod codec;
mod failure;
mod report;
mod rooms;
mod traits;
mod typed;
mod typed_batch;

pub use codec::Codec;
pub(crate) use codec::DecodedBy;
pub use failure::{Action, Failure, HandlerResult, OrAction};
pub use traits::{BatchHandler, MessageHandler};
pub use typed::{Schema, TypedHandler, typed};
pub use typed_batch::{TypedBatchHandler, typed_batch};
