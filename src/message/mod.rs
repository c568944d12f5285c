//! The parts of a received [`Message`] or [`Batch`].
//!
//! [`Text`] and [`Headers`] borrow from the receive buffer, so they are valid only
//! during the handler call. To keep a message, copy it into an [`OwnedMessage`] or [`OwnedBatch`].
//!
//! [`Json`] is the default codec, and [`Scratch`] holds reusable buffers for JSON.

// The `arena` holds the raw reply, the `index` holds message offsets, and a `view` borrows from both.
// `source_id` identifies the topic of a message to a forwarder.
// `cancellation` records that a call may have ended early.

// JSON: `scratch` holds the buffers, and `tape` deserializes the output of simd-json.
// Encoding: `encode` has the trait, and `finite` rejects NaN in JSON. `msgpack` is the other codec.
// `decode_error` removes the contents of a body from the errors of both. `message_type` names Rust types,
// and `variant` the variants of an enum.

// Checks: `json_differential` and `packed_differential` compare decoders.

mod arena;
mod cancellation;
mod decode_error;
#[cfg(test)]
mod depth_tests;
pub(crate) mod encode;
mod finite;
mod index;
pub(crate) mod message_type;
#[cfg(feature = "msgpack")]
mod msgpack;
mod outputs;
mod scratch;
mod source_id;
mod tape;
mod variant;
pub(crate) mod view;

#[cfg(feature = "msgpack")]
pub use self::msgpack::MessagePack;
#[cfg(feature = "admin")]
pub(crate) use self::scratch::{decode_entry, is_too_deep};
pub(crate) use self::variant::VariantSeed;
pub(crate) use self::{
    arena::{Arena, ArenaPool},
    cancellation::{Cancellation, Generation, SeenCancellation},
    index::{
        BodyLocation, Filter, Index, IndexEntry, MAX_LOGGED_TYPE_BYTES, ParseProgress, Prefix,
        SkipReason, UnpackOptions,
    },
    message_type::MessageType,
    outputs::{
        OutputQueue, PendingOutputs, TrackedOutput, Unstored, track_output, wait_for_own_outputs,
    },
    scratch::{decode_owned, recycle_vec},
    source_id::SourceId,
    variant::encode_variant,
    view::{Batch, Message, MessageContext},
};
pub use self::{
    scratch::{Json, Scratch},
    view::{Messages, OwnedBatch, OwnedMessage, Text},
};
pub use crate::wire::{DecodeError, HeaderIter, Headers};

#[cfg(any(test, all(fuzzing, feature = "fuzz-targets")))]
pub(crate) mod json_differential;
#[cfg(any(test, all(fuzzing, feature = "fuzz-targets")))]
pub(crate) mod packed_differential;
