//! The Redis protocol, and the formats stored in Redis. Independent of sockets.
//!
//! - Protocol: `resp` encodes commands and parses replies, and `decimal` does the same for numbers.
//! - Keys: `keys` builds their names, and `key_table` documents and parses them.
//! - Messages: `id`, `entry`, `headers` and `trace`. `packed` stores several messages in one entry,
//!   `payload` references an external body, and `dead_letter` adds the details of a failure.
//!   `request` has the header of a request and the entry of its reply.
//! - Topics: `topic` is the metadata, `partitioner` maps keys to partitions, and `existing` describes
//!   the streams of another application. `latest` is the newest message of each key.
//! - Consumers: `identity` names an instance, and `lease` is the value that marks its partitions.
//!   `position` is a consumer's progress, and `position_value` its stored form.
//!
//! Parsers borrow from their input and validate all lengths. Encoders write to caller-provided
//! buffers.

// Each parser stays beside its encoder, even if only `admin` uses it.
// A build with it still finds unused code.
#![cfg_attr(
    not(feature = "admin"),
    allow(dead_code, unused_imports, unreachable_pub)
)]

mod dead_letter;
pub(crate) mod decimal;
mod entry;
mod existing;
#[cfg(all(fuzzing, feature = "fuzz-targets"))]
pub(crate) mod fuzzing;
mod headers;
mod id;
mod identity;
mod key_table;
mod keys;
mod latest;
mod lease;
pub(crate) mod packed;
mod partitioner;
mod payload;
mod position;
mod position_value;
mod request;
pub(crate) mod resp;
pub(crate) mod topic;
mod trace;

pub use self::{
    dead_letter::DeadLetterReason,
    entry::DecodeError,
    headers::{HeaderIter, Headers, REQUEST_HEADER},
    id::StreamId,
    key_table::{DocumentedKey, keys_of, keys_table},
    partitioner::Partitioner,
    position::Position,
    trace::Traceparent,
};
pub(crate) use self::{
    dead_letter::{
        DeadLetterMetadata, FIRST_ID, MAX_FIELDS, PAYLOAD_MISSING, ParsedDeadLetter, truncate_error,
    },
    entry::{Entry, Field, REFERENCE, TOKEN},
    existing::{ExistingStreams, FieldMap, invalid_stream_keys},
    headers::{MAX_RETRIES_LEN, max_retries, pack, pack_one},
    id::MAX_ID_BYTES,
    identity::{InstanceId, client_name, host_name, pod_name},
    key_table::{KeyKind, KeyName, KeyOwner, KeyRow},
    keys::{
        ConsumerKeys, DEFAULT_PREFIX, Keys, NAME_CHECK, PartitionStream, check_consumer,
        check_new_consumer, check_new_topic, check_scope, check_topic, escape_glob, hash_tag,
        position_owner, slot_of,
    },
    latest::{DELETION, LatestEntry, entry_arg, write_strings},
    lease::{LeaseHolder, PRESENCE, PROCESS, STAMP, SUMMARY},
    partitioner::{CustomPartitioner, RoundRobin, XXH3, hash_of, partition_of, partition_of_hash},
    payload::{
        MAX_REFERENCE_BYTES, PAYLOAD_TOTAL, PayloadKeys, PayloadRef, indexed_payload_bytes,
        indexed_payload_id,
    },
    position_value::{MAX_ORDINAL_BYTES, MAX_POSITION_BYTES, Ordinal, PositionValue, ResetMarker},
    request::{
        MAX_REQUEST_BYTES, ReplyEntry, ReplyKeys, ReplyStatus, ReplyStreamName, RequestHeader,
    },
};

/// Writes `bytes` as lowercase hex digits at the start of `out`.
#[inline]
fn write_hex(bytes: &[u8], out: &mut [u8]) {
    // Encoding fails only if the output has another length.
    let _ = hex::encode_to_slice(bytes, &mut out[..2 * bytes.len()]);
}
