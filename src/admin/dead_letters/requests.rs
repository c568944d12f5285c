//! Checks and removes the deadlines of dead letters that are requests.

use super::{DeadLetter, DeadLetters};
use crate::{
    admin::client::AdminClient,
    error::Result,
    net::commands,
    request::TimeRange,
    wire::{REQUEST_HEADER, RequestHeader, StreamId, pack_one},
};

impl DeadLetter {
    /// Returns `true` if the message is a [request](crate::guide::work_queues#requests) whose deadline had passed when
    /// this dead letter was read. An invalid `streamlane-request` header also counts as expired.
    ///
    /// A replay skips it, unless you call [`DeadLetters::without_deadline`].
    pub fn is_expired_request(&self) -> bool {
        self.is_expired_request
    }

    pub(super) fn is_request(&self) -> bool {
        matches!(self.headers().get(REQUEST_HEADER), Ok(Some(_)))
    }

    /// Returns whether a reply handler would skip the message. A request also counts as expired if the time is unknown.
    pub(super) fn is_expired_at(&self, now_us: Option<u64>) -> bool {
        let request = RequestHeader::find(self.headers()).ok().flatten();
        let can_run = |(request, now_us)| can_run(&request, self.first_id, now_us);
        self.is_request() && !request.zip(now_us).is_some_and(can_run)
    }

    /// Returns a copy that is an ordinary message, or `None` if the headers are malformed.
    pub(super) fn without_request_header(&self) -> Option<Self> {
        let mut block = Vec::new();
        for header in self.headers().skip_request() {
            let (name, value) = header.ok()?;
            pack_one(&mut block, name);
            pack_one(&mut block, value);
        }

        // The field stays even if it is empty, because consumers would otherwise use an earlier duplicate.
        let mut copy = self.clone();
        copy.fields.iter_mut().rfind(|(name, _)| name == b"h")?.1 = block;
        Some(copy)
    }
}

impl DeadLetters {
    /// Replays [requests](crate::guide::work_queues#requests) as ordinary messages, without the header
    /// `streamlane-request`. By default, a replay skips the [expired](DeadLetter::is_expired_request) ones.
    ///
    /// A reply handler then executes each of them, and no caller receives the reply. **The caller has had a failure or a
    /// timeout, and may have sent the request again, or reported it as not executed.** A replay to all consumers also
    /// reaches those that have already executed it.
    pub fn without_deadline(mut self) -> Self {
        self.removes_deadlines = true;
        self
    }

    /// Returns whether a replay skips `letter` because of its deadline, as of the time when it was read.
    pub(super) fn skips_as_expired(&self, letter: &DeadLetter) -> bool {
        self.needs_time_left(letter) && letter.is_expired_request
    }

    /// Like [`Self::skips_as_expired`], but as of now. A replay can be slower than a timeout.
    pub(super) fn check_expiry(
        &self,
        client: &mut AdminClient<'_>,
        letter: &DeadLetter,
    ) -> Result<bool> {
        Ok(self.needs_time_left(letter)
            && (letter.is_expired_request || letter.is_expired_at(read_time_us(client)?)))
    }

    fn needs_time_left(&self, letter: &DeadLetter) -> bool {
        !self.removes_deadlines && letter.replayed.is_none() && letter.is_request()
    }
}

/// Records which of `letters` have expired. Queries the server only if there is a request among them.
pub(super) fn mark_expired(client: &mut AdminClient<'_>, letters: &mut [DeadLetter]) -> Result<()> {
    if letters.iter().any(DeadLetter::is_request) {
        let now_us = read_time_us(client)?;
        for letter in letters {
            letter.is_expired_request = letter.is_expired_at(now_us);
        }
    }
    Ok(())
}

/// Returns the server's time, rounded up, or `None` if `TIME` is denied.
fn read_time_us(client: &mut AdminClient<'_>) -> Result<Option<u64>> {
    let now_ms = commands::if_available(client.run(&commands::time()))?;
    Ok(now_ms.map(|ms| (ms + 1).saturating_mul(1000)))
}

/// Returns whether a reply handler would execute a replay of `request` at the server time `now_us`.
fn can_run(request: &RequestHeader, first_id: StreamId, now_us: u64) -> bool {
    let now = TimeRange {
        earliest_us: now_us,
        latest_us: now_us,
    };
    // The caller of a fenced request cancels it when it fails.
    !request.is_fenced && now.time_left(request, first_id).is_some()
}
