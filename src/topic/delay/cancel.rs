//! The request and the reply of `cancel_scheduled.lua`.

use std::time::Duration;

use crate::{
    base::clock,
    error::{Error, Outcome, Result},
    net::scripts::{EvalMode, scripts},
    wire::resp,
};

scripts! {
    CANCEL_SCHEDULED = "cancel_scheduled", "allow-oom", [permission];
}

/// Removes an item from a delay queue.
pub(crate) struct CancelRequest<'a> {
    pub(crate) queue: &'a str,
    pub(crate) items: &'a str,
    pub(crate) id: &'a str,
    /// If set, an item with another score stays and counts as missing.
    pub(crate) score: Option<&'a str>,
    /// The key and the TTL of a marker, with which a repeated call returns the first reply.
    pub(crate) marker: Option<(&'a [u8], Duration)>,
}

impl CancelRequest<'_> {
    pub(crate) fn encode(&self, out: &mut Vec<u8>, mode: EvalMode) {
        let markers = usize::from(self.marker.is_some());
        CANCEL_SCHEDULED.begin(out, mode, 2 + markers, 2 + markers);

        resp::arg(out, self.queue.as_bytes());
        resp::arg(out, self.items.as_bytes());
        if let Some((key, _)) = self.marker {
            resp::arg(out, key);
        }

        resp::arg(out, self.id.as_bytes());
        resp::arg(out, self.score.unwrap_or_default().as_bytes());
        if let Some((_, ttl)) = self.marker {
            resp::arg_number(out, clock::ceil_ms(ttl));
        }
    }

    /// Returns whether the item existed. `text` is the reply, or the value of the marker.
    pub(crate) fn parse_reply(text: &[u8]) -> Result<bool> {
        match text {
            b"0" => Ok(false),
            b"1" => Ok(true),
            _ => Err(Error::script_reply("cancel").with_outcome(Outcome::Unknown)),
        }
    }
}
