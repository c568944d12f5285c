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
pub(crate) use index::{Aside, Body, Filter, Index, Progress, Record};
pub(crate) use scratch::emptied;
pub use scratch::{Json, Scratch};
pub(crate) use view::Context;
pub use view::{Batch, Fields, Message, Messages, OwnedBatch, OwnedMessage, Text};
