//! The formats stored in Redis: IDs, key names, instance identities, partitioning, entries, headers
//! and topic metadata. Independent of sockets and RESP.
//!
//! Parsers borrow from their input and validate all lengths. Encoders write to caller-provided
//! buffers.

mod claim;
pub(crate) mod decimal;
mod entry;
mod headers;
mod id;
mod identity;
mod key_table;
mod keys;
mod letter;
mod payload;
mod position_value;
mod route;
pub(crate) mod topic;
mod trace;

pub(crate) use claim::{LeaseHolder, PRESENCE};
pub use entry::DecodeError;
pub(crate) use entry::{Entry, Field, REFERENCE};
pub use headers::{HeaderIter, Headers};
pub(crate) use headers::{MAX_ATTEMPTS_LEN, max_attempts, pack, pack_one};
pub(crate) use id::MAX_ID_BYTES;
pub use id::StreamId;
pub(crate) use identity::{InstanceId, client_name, pod_name};
pub(crate) use key_table::{KeyKind, KeyName, KeyOwner, KeyRow};
pub use key_table::{keys_of, keys_table};
pub(crate) use keys::{
    Keys, check_consumer, check_scope, check_topic, escape_glob, hash_tag, position_owner, slot_of,
};
pub use letter::DeadLetterReason;
pub(crate) use letter::{
    DeadLetterMetadata, FIRST_ID, MAX_FIELDS, PAYLOAD_MISSING, ParsedDeadLetter,
};
pub(crate) use payload::{MAX_REFERENCE_BYTES, PayloadRef};
pub(crate) use position_value::{
    MAX_ORDINAL_BYTES, MAX_POSITION_BYTES, Ordinal, PositionValue, ResetMarker,
};
pub(crate) use route::{RoundRobin, XXH3, hash_of, partition_of, partition_of_hash};
pub use trace::Traceparent;
