//! Finds out when a lane has read up to the end that its stream had, and whether it has read every message before that.

use crate::{
    consumer::{
        lane::{Cursor, FetchedBatch, LaneContext},
        partition::ReadPosition,
    },
    error::Result,
    net::commands::StreamInfo,
    wire::StreamId,
};

pub(super) fn end_of(stream: &StreamInfo) -> ReadPosition {
    ReadPosition {
        id: stream.last,
        ordinal: Some(stream.added),
    }
}

/// The messages that a lane must handle before it is loaded.
pub(super) struct Backlog {
    end: Option<ReadPosition>,
    /// Whether Redis has refused the request for the end.
    is_end_hidden: bool,
    /// Once the lane has read up to the end: the position at which it has handled those messages.
    last: Option<StreamId>,
    /// Why the lane may not have read every message.
    problem: Option<String>,
}

impl Backlog {
    pub(super) fn new(end: Option<ReadPosition>) -> Self {
        Self {
            end,
            is_end_hidden: false,
            last: None,
            problem: None,
        }
    }

    pub(super) fn lacks_end(&self) -> bool {
        self.end.is_none() && !self.is_end_hidden
    }

    pub(super) fn is_read(&self) -> bool {
        self.last.is_some()
    }

    /// Returns `true` if the lane has read every message up to the end.
    pub(super) fn is_complete(&self) -> bool {
        self.is_read() && self.problem.is_none()
    }

    /// Keeps only the first problem.
    pub(super) fn note_problem(&mut self, problem: String) {
        self.problem.get_or_insert(problem);
    }

    pub(super) fn is_handled(&self, position: StreamId) -> bool {
        self.last.is_some_and(|last| position >= last)
    }

    pub(super) fn into_problem(self) -> Option<String> {
        self.problem
    }

    /// Call when the lane will read messages again.
    pub(super) fn rewind(&mut self) {
        self.last = None;
    }

    /// Extends the backlog to the end that the stream has at the next [`find_end`](Self::find_end).
    pub(super) fn forget_end(&mut self) {
        self.end = None;
        self.rewind();
    }

    /// Reads the end of the stream, unless it is known. If Redis refuses that, the backlog ends at an empty read.
    pub(super) fn find_end(&mut self, cx: &mut LaneContext<'_>) -> Result<()> {
        if !self.lacks_end() {
            return Ok(());
        }

        let c = cx.io.connection("load")?;
        match StreamInfo::without_bodies(c, cx.control.key(), cx.control.settings().read_timeout) {
            Ok(stream) => self.end = Some(end_of(&stream)),
            Err(e) if e.is_permanent_rejection() && !e.is_wrong_type() => {
                self.is_end_hidden = true;
                self.note_problem(format!("missing messages cannot be detected: {e}"));
            }
            Err(e) => return Err(e),
        }
        Ok(())
    }

    /// Call after each read. `from` is the lane's cursor before it.
    ///
    /// Leaves the messages after the end to the next read, so that the load does not wait for their handler calls.
    /// Returns `true` if that has shortened the batch.
    pub(super) fn on_read(
        &mut self,
        cursor: &mut Cursor,
        batch: &mut FetchedBatch,
        from: ReadPosition,
    ) -> bool {
        let reached = cursor.id();
        let is_empty = batch.index().last().is_none();
        if self.is_read() || self.lacks_end() {
            return false;
        }
        let Some(end) = self.end.filter(|end| is_empty || reached >= end.id) else {
            self.last = is_empty.then_some(reached);
            return false;
        };

        let read = batch.index().prefix(end.id);
        let counted = from.ordinal.map(|base| base + u64::from(read.entries));
        match end.ordinal.zip(counted) {
            Some((all, counted)) if counted < all => {
                let missing = all - counted;
                self.note_problem(format!(
                    "{missing} messages were removed before they were read"
                ));
            }
            None if reached < end.id => {
                self.note_problem("its last messages were removed before they were read".into());
            }
            _ => {}
        }

        let Some(last) = read.last else {
            self.last = Some(end.id.min(from.id));
            return false;
        };
        self.last = Some(last);
        if last < reached {
            batch.truncate(read);
            cursor.shorten(read);
        }
        last < reached
    }
}
