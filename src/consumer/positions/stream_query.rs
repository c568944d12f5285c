//! The requests and replies of one [check of a stream](super::gap_detector). Does not allocate.
//!
//! The requests precede `XREAD` in one write, so that the lane can evaluate their replies before it waits for the read.
//! A copy of the position in that write is stored only if the replication ID is unchanged.

use smallvec::SmallVec;

use super::offsets::Offsets;
use crate::{
    base::{Deadline, clock},
    config::Commit,
    consumer::lane::Control,
    error::Result,
    net::{
        Connection, HistoryId,
        commands::{ReplicationId, StreamInfo, replication_id, was_demoted},
    },
    wire::{
        StreamId, decimal,
        resp::{self, Cursor, RawReply},
    },
};

/// How a check is sent.
#[expect(clippy::large_enum_variant, reason = "a check must not allocate")]
pub(super) enum QueryMode {
    /// In its own round trip. Also loads the saved stream info if `loads_info`.
    Alone { loads_info: bool },
    /// Before a read in the same write, together with the writes that would follow a check that is sent alone.
    WithRead {
        /// The state of the stream, if it may be unchanged.
        known: Option<StreamInfo>,
        to_save: Option<StreamInfo>,
        /// The server at the last check.
        checked: Option<ReplicationId>,
    },
}

#[derive(Clone, Copy)]
enum QueryStep {
    Time,
    Stream,
    Ttl,
    Role(HistoryId),
    PositionExists,
    LoadInfo,
    SaveInfo,
    SaveCopy(StreamId),
}

pub(crate) struct StreamQuery {
    mode: QueryMode,
    /// The history of the connection.
    history: Option<HistoryId>,
    commands: SmallVec<QueryStep, 7>,
    /// When the query was encoded, on the coarse clock.
    pub(super) began_ms: u64,
}

pub(super) struct QueryReplies {
    /// The server's time before `info`. Only queried for a start time whose ordinal is unknown.
    pub(super) server_ms: Option<u64>,
    pub(super) info: Result<Option<StreamInfo>>,
    /// The stream's TTL in milliseconds, if it has one.
    pub(super) ttl: Option<u64>,
    /// Whether the server has been a replica since the connection was opened.
    pub(super) was_demoted: bool,
    pub(super) replication_id: Option<ReplicationId>,
    /// Whether the stored position exists; `None` if not queried or unknown.
    pub(super) is_stored: Option<bool>,
    /// The last saved stream info.
    pub(super) saved_info: Option<StreamInfo>,
    /// The copy that was stored, if one was sent. `Ok(None)` if the replication ID has changed.
    pub(super) copy: Option<Result<Option<StreamId>>>,
}

impl StreamQuery {
    pub(super) fn new(mode: QueryMode, history: Option<HistoryId>) -> Self {
        Self {
            mode,
            history,
            commands: SmallVec::new(),
            began_ms: 0,
        }
    }

    fn known(&self) -> Option<&StreamInfo> {
        match &self.mode {
            QueryMode::WithRead { known, .. } => known.as_ref(),
            QueryMode::Alone { .. } => None,
        }
    }

    /// Appends the commands to `out`, and returns their number.
    #[cold]
    pub(crate) fn encode(
        &mut self,
        out: &mut Vec<u8>,
        control: &Control,
        offsets: &mut Offsets,
    ) -> usize {
        self.began_ms = clock::coarse_ms();
        if offsets.cursor().base().is_none() && offsets.position().id.is_time_boundary() {
            resp::encode_command(out, &[b"TIME"]);
            self.commands.push(QueryStep::Time);
        }

        StreamInfo::encode_update(out, control.key(), self.known());
        resp::encode_command(out, &[b"PTTL", control.key()]);
        self.commands.extend([QueryStep::Stream, QueryStep::Ttl]);

        // After the stream, so that it reveals a failover that has changed the stream.
        if let Some(history @ HistoryId::Known(_)) = self.history {
            resp::encode_command(out, &[b"INFO", b"replication"]);
            self.commands.push(QueryStep::Role(history));
        }

        if control.settings().commit != Commit::Never {
            self.encode_progress(out, control, offsets);
        }
        self.commands.len()
    }

    fn encode_progress(&mut self, out: &mut Vec<u8>, control: &Control, offsets: &mut Offsets) {
        let partition = control.partition();
        let store = offsets.store();
        store.encode_position_exists(out, partition);
        self.commands.push(QueryStep::PositionExists);

        match self.mode {
            QueryMode::Alone { loads_info: false } => {}
            QueryMode::Alone { loads_info: true } => {
                store.encode_load_stream_info(out, partition);
                self.commands.push(QueryStep::LoadInfo);
            }
            QueryMode::WithRead {
                to_save, checked, ..
            } => {
                if let Some(info) = &to_save {
                    store.encode_save_stream_info(out, partition, info);
                    self.commands.push(QueryStep::SaveInfo);
                }

                let id = offsets.position().id;
                if let Some(copy) = offsets.copy()
                    && copy.encode_update(out, control, id, checked.as_ref())
                {
                    self.commands.push(QueryStep::SaveCopy(id));
                }
            }
        }
    }

    /// Blocks for the replies. Redis sends them at once, even if a read that follows them blocks.
    pub(super) fn receive(&self, c: &mut Connection, deadline: Deadline) -> Result<QueryReplies> {
        let mut replies = QueryReplies {
            server_ms: None,
            info: Ok(None),
            ttl: None,
            was_demoted: false,
            replication_id: None,
            is_stored: None,
            saved_info: None,
            copy: None,
        };
        for command in &self.commands {
            self.parse(*command, c.read_reply(deadline)?, &mut replies);
        }
        Ok(replies)
    }

    fn parse(&self, command: QueryStep, reply: RawReply<'_>, replies: &mut QueryReplies) {
        let text = reply.contents();
        match command {
            QueryStep::Time => {
                // The command may be denied.
                let local_ms = || clock::unix_ms(clock::wall());
                replies.server_ms = Some(parse_time(reply.bytes()).unwrap_or_else(local_ms));
            }
            QueryStep::Stream => {
                replies.info = StreamInfo::from_update(reply.bytes(), self.known());
            }
            QueryStep::Ttl => replies.ttl = decimal::parse(text), // PTTL is negative without a TTL.
            QueryStep::Role(history) => {
                replies.was_demoted = was_demoted(text, history);
                replies.replication_id = replication_id(text);
            }
            QueryStep::PositionExists => replies.is_stored = decimal::parse(text).map(|n| n != 0),
            QueryStep::LoadInfo => replies.saved_info = StreamInfo::parse(text),
            QueryStep::SaveInfo => {}
            QueryStep::SaveCopy(id) => {
                let is_conditional = matches!(
                    self.mode,
                    QueryMode::WithRead {
                        checked: Some(_),
                        ..
                    }
                );
                // A plain `HSET` replies 0 if it has replaced the field.
                let is_stored = !is_conditional || text == b"1";
                replies.copy = Some(reply.check().map(|()| is_stored.then_some(id)));
            }
        }
    }
}

/// Converts the reply to `TIME` to Unix milliseconds.
fn parse_time(reply: &[u8]) -> Option<u64> {
    let mut cursor = Cursor::new(reply, 0);
    cursor.head().ok()?;

    let mut number = || decimal::parse(cursor.text().ok()??.of(reply));
    let seconds = number()?;
    let micros = number()?;
    seconds.checked_mul(1000)?.checked_add(micros / 1000)
}
