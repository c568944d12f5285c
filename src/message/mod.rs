//! Zero-copy access to received messages. The arena holds the raw reply, the index holds message
//! offsets, and the views borrow from both for one handler call.

// JSON: `scratch` holds the buffers, and `tape` deserializes the output of simd-json.

mod arena;
mod index;
mod scratch;
mod tape;
pub(crate) mod view;

pub(crate) use self::{
    arena::{Arena, ArenaPool},
    index::{BodyLocation, Filter, Index, IndexEntry, ParseProgress, SkipReason},
    scratch::recycle_vec,
    view::{Batch, Message, MessageContext},
};
pub use self::{
    scratch::{Json, Scratch},
    view::{Fields, Messages, OwnedBatch, OwnedMessage, Text},
};
pub use crate::wire::{DecodeError, HeaderIter, Headers};

#[cfg(any(test, fuzzing))]
pub(crate) mod json_differential;
