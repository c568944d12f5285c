//! Reads the index of a partition's external payloads.

use super::{request::Request, sorted_set::zscore};
use crate::wire::{PAYLOAD_TOTAL, PayloadKeys};

/// Returns the memory of a partition's payloads in bytes, including those that wait for their deletion.
#[expect(clippy::cast_sign_loss, reason = "an invalid total counts as 0")]
pub(crate) fn payload_bytes(keys: &PayloadKeys) -> Request<u64> {
    zscore(&keys.index, PAYLOAD_TOTAL).map(|score| -score.unwrap_or_default() as u64)
}
