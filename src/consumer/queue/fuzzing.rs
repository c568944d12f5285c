//! Fuzz checks of the checkpoint of a group.

use super::gap_check::CheckpointReply;
use crate::{
    consumer::partition::GroupCheckpoint,
    wire::{StreamId, fuzzing::round_trip},
};

/// Checks that a group which is restored from a checkpoint skips no pending or undelivered job.
pub(crate) fn value(data: &[u8]) {
    let stored = round_trip(data, GroupCheckpoint::parse, |checkpoint| {
        checkpoint.encode()
    });
    let returned = CheckpointReply::parse(data).map(|reply| reply.checkpoint);

    for checkpoint in stored.into_iter().chain(returned) {
        let start = checkpoint.acked_up_to();
        assert!(start <= checkpoint.delivered);

        let first = checkpoint.first_pending.filter(|id| *id > StreamId::MIN);
        assert!(first.is_none_or(|first| start < first));
    }
}
