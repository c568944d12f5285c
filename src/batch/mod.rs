//! Zero-copy access to received messages. The arena holds the raw reply, the index holds message
//! offsets, and the views borrow from both for one handler call.

mod arena;
mod index;
#[cfg(any(test, fuzzing))]
pub(crate) mod json_differential;
mod scratch;
mod tape;
mod view;

pub(crate) use arena::{Arena, ArenaPool};
pub(crate) use index::{BodyLocation, Filter, Index, IndexEntry, ParseProgress, SkipReason};
pub(crate) use scratch::recycle_vec;
pub use scratch::{Json, Scratch};
pub(crate) use view::MessageContext;
pub use view::{Batch, Fields, Message, Messages, OwnedBatch, OwnedMessage, Text};
