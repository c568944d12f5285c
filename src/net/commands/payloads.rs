//! Reads the index of a partition's external payloads.

use super::{
    request::{Request, eval},
    sorted_set::zscore,
    work::Work,
};
use crate::{
    net::scripts::FIND_UNUSED_PAYLOADS,
    wire::{PAYLOAD_TOTAL, PayloadKeys},
};

/// The result of searching one page of the index.
#[derive(Debug)]
pub(crate) struct UnusedPayloads {
    /// The index members of the payloads whose entry was deleted.
    pub(crate) members: Vec<String>,
    /// Whether later pages can have more.
    pub(crate) has_more: bool,
}

/// Checks the `count` payloads that follow the oldest `skip`.
pub(crate) fn find_unused_payloads(
    keys: &PayloadKeys,
    skip: u64,
    count: u64,
) -> Request<UnusedPayloads> {
    let script = FIND_UNUSED_PAYLOADS.text;
    eval((script, 2, &keys.stream, &keys.index, skip, count))
        .map(|(has_more, members)| UnusedPayloads { members, has_more })
        .with_work(Work::SCRIPT_WRITE.times(count as usize))
}

/// Returns the memory of a partition's payloads in bytes, including those that wait for their deletion.
#[expect(clippy::cast_sign_loss, reason = "an invalid total counts as 0")]
pub(crate) fn payload_bytes(keys: &PayloadKeys) -> Request<u64> {
    zscore(&keys.index, PAYLOAD_TOTAL).map(|score| -score.unwrap_or_default() as u64)
}
