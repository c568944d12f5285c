//! The messages that one handler call has forwarded.
//!
//! Redis cannot distinguish a second `forward` for a message from a redelivery, because both have the same position.

use std::{collections::HashMap, sync::Arc};

use parking_lot::Mutex;

use crate::wire::StreamId;

/// The calls that have succeeded or are running, by source position. Clones share them.
#[derive(Clone, Default, Debug)]
pub(crate) struct ForwardLog(Arc<Mutex<HashMap<StreamId, Vec<ForwardCall>>>>);

/// One call of `forward`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ForwardCall {
    /// Identifies the server and the topic.
    pub(crate) target: Arc<str>,
    /// The key and the field of the high-water mark.
    pub(crate) mark: (String, String),
    pub(crate) dedupe_id: Vec<u8>,
    pub(crate) records: usize,
    /// A hash of the records, if a call with the same records counts as a redelivery.
    pub(crate) contents: Option<u64>,
}

impl ForwardCall {
    /// Returns whether Redis would treat `other` as a duplicate of this call.
    fn hides(&self, other: &Self) -> bool {
        self.target == other.target
            && (self.mark == other.mark || self.dedupe_id == other.dedupe_id)
    }
}

impl ForwardLog {
    /// Adds a call before it runs, and returns whether it is new. If an earlier call would hide it, returns the number
    /// of that call's records as the error.
    pub(crate) fn add(&self, position: StreamId, call: &ForwardCall) -> Result<bool, usize> {
        let mut all = self.0.lock();
        let calls = all.entry(position).or_default();
        match calls.iter().find(|earlier| earlier.hides(call)) {
            Some(earlier) if call.contents.is_some() && earlier == call => Ok(false),
            Some(earlier) => Err(earlier.records),
            None => {
                calls.push(call.clone());
                Ok(true)
            }
        }
    }

    /// Removes a call that has failed, so that it can be retried.
    pub(crate) fn remove(&self, position: StreamId, call: &ForwardCall) {
        if let Some(calls) = self.0.lock().get_mut(&position) {
            calls.retain(|other| other != call);
        }
    }
}

/// The log is no part of a source position's value.
impl PartialEq for ForwardLog {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for ForwardLog {}
