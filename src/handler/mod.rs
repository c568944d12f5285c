//! Handler traits, codecs and handler errors.

// Handlers: `traits` for raw messages; `typed` and `typed_batch` for values decoded by a `codec`.
// Errors: `failure` and `report` (anyhow, eyre); `policy` decides what happens next.

mod codec;
mod decode_buffers;
pub(crate) mod failure;
mod policy;
mod report;
mod traits;
mod typed;
mod typed_batch;

pub use self::{
    codec::Codec,
    failure::Action,
    traits::{BatchHandler, MessageHandler},
    typed::{Schema, TypedHandler, typed},
    typed_batch::{TypedBatchHandler, typed_batch},
};
pub(crate) use self::{
    codec::DecodedBy,
    failure::{Failure, HandlerResult},
    policy::{FailedCall, FailureDecision, NextAction, decide},
};
