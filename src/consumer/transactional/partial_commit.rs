//! Reads the record of a commit that Redis has applied only in part, which is stored with the high-water mark.

use super::mark::Mark;
use crate::{
    net::commands::{self, Request},
    state::Rejection,
    wire::StreamId,
};

/// A commit of a transactional handler in which Redis has rejected commands. Its partition is stopped until a reset.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartialCommit {
    /// Describes the first error.
    pub reason: String,
    /// The first message of the commit, if known.
    pub first: Option<StreamId>,
    /// The position after the commit.
    pub position: StreamId,
    /// The missing effects. Empty if only dead letters were rejected, or if the reply to the commit was lost.
    pub rejections: Vec<Rejection>,
}

impl PartialCommit {
    pub(crate) fn read(mark_key: &str) -> Request<Option<Self>> {
        let fields = ["mark", "error", "first", "rejected"];
        commands::hmget(mark_key, fields).map(|values| {
            let text = |i: usize| values[i].as_deref().map(String::from_utf8_lossy);
            let rejected = text(3).unwrap_or_default();
            Some(Self {
                position: Mark::parse(values[0].as_deref()?)?.id,
                reason: text(1)?.into_owned(),
                first: values[2].as_deref().and_then(StreamId::parse),
                rejections: rejected.lines().filter_map(Rejection::parse).collect(),
            })
        })
    }
}
