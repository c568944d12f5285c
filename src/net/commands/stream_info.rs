//! Stream bounds and counters from `XINFO STREAM`.
//!
//! The reply contains two whole entries, which the server copies even if a script omits them. Periodic checks therefore
//! pass the last known length and bounds to the script, which copies nothing while they still hold. An empty stream is
//! always queried in full.

use std::{fmt, time::Duration};

use super::work::Work;
use crate::{
    error::{Error, ErrorKind, Result},
    net::{
        Connection,
        scripts::{EvalMode, scripts},
    },
    wire::{
        MAX_ID_BYTES, StreamId, decimal, packed,
        resp::{self, Cursor, Head, ParseError},
    },
};

scripts! {
    STREAM_INFO = "stream_info", "no-writes", [];
}

/// A snapshot of a stream's bounds and counters. The default describes a stream that never had
/// entries. In a packed stream, all of them refer to messages instead of entries.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct StreamInfo {
    /// The ID of the oldest entry; `None` if the stream is empty.
    pub(crate) first: Option<StreamId>,
    /// The ID of the newest entry. Not persisted.
    pub(crate) newest: Option<StreamId>,
    /// `max-deleted-entry-id`, which trimming does not change. `None` if unset or not reported. Not
    /// persisted.
    pub(crate) deleted: Option<StreamId>,
    /// `last-generated-id`; 0-0 if nothing was ever added.
    pub(crate) last: StreamId,
    /// How many entries were ever added.
    pub(crate) added: u64,
    /// How many entries were trimmed or deleted.
    pub(crate) removed: u64,
    /// Whether the oldest or newest entry is packed. Not persisted.
    pub(crate) is_packed: bool,
    /// The number of entries, also in a packed stream. Not persisted.
    pub(crate) entries: u64,
}

/// Returns `true` if `position` is at or after `end`, and is not ahead of the stream `key`. May block for one round trip.
pub(crate) fn has_reached(
    connection: &mut Connection,
    key: &[u8],
    position: StreamId,
    end: StreamId,
    timeout: Duration,
) -> Result<bool> {
    if position <= end {
        return Ok(position == end);
    }
    Ok(StreamInfo::without_bodies(connection, key, timeout)?.is_valid_position(position))
}

impl StreamInfo {
    /// Appends the `XINFO STREAM` command to `out`.
    pub(crate) fn encode_request(out: &mut Vec<u8>, key: &[u8]) {
        resp::encode_command(out, &[b"XINFO", b"STREAM", key]);
    }

    pub(crate) fn length(&self) -> u64 {
        self.added - self.removed
    }

    /// Returns whether `position` can refer to this stream. Only a position derived from a
    /// timestamp may be above the last generated ID.
    pub(crate) fn is_valid_position(&self, position: StreamId) -> bool {
        position <= self.last || position.is_time_boundary()
    }

    /// Returns the number of entries after `id`, or `None` if unknown. `ordinal` is the number of
    /// entries ever added up to and including `id`.
    ///
    /// Trimming only removes from the front, so it keeps the result exact. An `XDEL` after `id`
    /// makes it unknown.
    pub(crate) fn entries_after(&self, id: StreamId, ordinal: Option<u64>) -> Option<u64> {
        let at_the_end = id >= self.newest.unwrap_or(self.last);
        let Some(first) = self.first.filter(|_| !at_the_end) else {
            return Some(0);
        };
        if id < first {
            return Some(self.length());
        }
        if self.deleted.is_some_and(|deleted| deleted > id) {
            return None;
        }

        // `id` is between the first and last entry. A result outside that range means the ordinal
        // is from a different stream.
        let ordinal = ordinal.or(self.is_packed.then_some(id.seq()));
        let entries_after = self.added.checked_sub(ordinal?)?;
        (1..self.length())
            .contains(&entries_after)
            .then_some(entries_after)
    }

    /// Parses a complete reply, ignoring unknown fields. Returns `None` if the stream does not
    /// exist.
    ///
    /// # Errors
    ///
    /// Returns an error reply without key context, or [`ErrorKind::Protocol`] if required fields
    /// are missing, as before Redis 7.
    pub(crate) fn from_reply(reply: &[u8]) -> Result<Option<Self>> {
        let mut c = Cursor::new(reply, 0);
        match c.head() {
            Ok(Head::Error(text)) => {
                let text = text.of(reply);
                if text.ends_with(b"no such key") {
                    return Ok(None);
                }
                Err(Error::server("XINFO", text))
            }
            Ok(Head::Array(n)) => Self::from_pairs(c, reply, n / 2).map(Some),
            _ => Err(invalid_reply("a type other than array")),
        }
    }

    fn from_pairs(mut c: Cursor<'_>, bytes: &[u8], pairs: usize) -> Result<Self> {
        let mut first = None;
        let mut newest = None;
        let mut first_packed = None;
        let mut newest_packed = None;
        let mut last = None;
        let mut added = None;
        let mut length = None;
        let mut deleted = None;

        for _ in 0..pairs {
            let mut parse_pair = |c: &mut Cursor<'_>| -> Result<(), ParseError> {
                let name = c.text()?.map_or(&b""[..], |name| name.of(bytes));
                let mut at_value = *c;
                c.skip()?;
                let head = at_value.head()?;
                match (name, head) {
                    (b"length", Head::Scalar(n)) => length = decimal::parse(n.of(bytes)),
                    (b"entries-added", Head::Scalar(n)) => {
                        added = decimal::parse_count(n.of(bytes));
                    }
                    (b"last-generated-id", Head::Text(id)) => last = StreamId::parse(id.of(bytes)),
                    (b"max-deleted-entry-id", Head::Text(id)) => {
                        deleted = StreamId::parse(id.of(bytes));
                    }
                    (b"first-entry" | b"last-entry", Head::Array(n)) if n > 0 => {
                        let id = at_value.text()?;
                        let id = id.and_then(|id| StreamId::parse(id.of(bytes)));
                        let packed = id.filter(|_| n > 1);
                        let packed = packed.and_then(|id| first_packed_id(id, at_value, bytes));
                        if name == b"last-entry" {
                            newest = id;
                            newest_packed = packed;
                        } else {
                            first = id;
                            first_packed = packed;
                        }
                    }
                    _ => {}
                }

                Ok(())
            };
            parse_pair(&mut c).map_err(|_| invalid_reply("invalid field-value pairs"))?;
        }

        let missing = || invalid_reply("no entries-added, length or last-generated-id");
        let last = last.ok_or_else(missing)?;
        let added = added.ok_or_else(missing)?;
        let length = length.ok_or_else(missing)?;

        if (length > 0) != first.is_some() || length > added {
            return Err(invalid_reply(
                "a length that is inconsistent with its other fields",
            ));
        }

        let first_packed = first_packed.filter(|id| id.seq() - 1 <= added - length);
        // A packed stream can start with a plain or corrupt entry, which counts as one message.
        let is_packed = first_packed.is_some() || newest_packed.is_some() && last.seq() == added;
        let first = first_packed.or(first);
        let offset = first.filter(|_| is_packed).map_or(u64::MAX, StreamId::seq);

        Ok(Self {
            first,
            is_packed,
            entries: length,
            newest,
            deleted: deleted.filter(|id| *id > StreamId::MIN),
            last,
            added,
            removed: offset.saturating_sub(1).min(added - length),
        })
    }

    /// Queries several streams in one round trip; see [`from_reply`](Self::from_reply).
    pub(crate) fn fetch_all<K: AsRef<[u8]>>(
        connection: &mut Connection,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Option<Self>>> {
        let encode = |out: &mut Vec<u8>| {
            for key in keys {
                Self::encode_request(out, key.as_ref());
            }
            keys.len()
        };

        let mut infos = Vec::with_capacity(keys.len());
        connection.exchange_without_long_strings(timeout, encode, |_, reply| {
            infos.push(Self::from_reply(reply.bytes())?);
            Ok(())
        })?;
        Ok(infos)
    }

    /// Queries one stream. Returns the default if it does not exist.
    pub(crate) fn fetch(
        connection: &mut Connection,
        key: &[u8],
        timeout: Duration,
    ) -> Result<Self> {
        let mut infos = Self::fetch_all(connection, &[key], timeout)?;
        Ok(infos.pop().flatten().unwrap_or_default())
    }

    /// Like [`Self::encode_request`], but a script strips the bodies of the first and last entry from the reply. They can
    /// exceed `client-output-buffer-limit`, in which case Redis closes the connection.
    fn encode_without_bodies(out: &mut Vec<u8>, key: &[u8]) {
        resp::encode_command(out, &[b"EVAL", STREAM_INFO.text.as_bytes(), b"1", key]);
    }

    /// Like [`Self::encode_without_bodies`], but the server copies no entry if the stream still has those of `known`.
    /// Pass the same value to [`Self::from_update`].
    ///
    /// This misses entries that were added and deleted again, so a reader must not pass a state that it has read beyond.
    pub(crate) fn encode_update(out: &mut Vec<u8>, key: &[u8], known: Option<&Self>) {
        let bounds = known.and_then(|known| Some((known.entries, known.first?, known.newest?)));
        let Some((entries, first, newest)) = bounds else {
            return Self::encode_without_bodies(out, key);
        };

        STREAM_INFO.begin(out, EvalMode::Eval, 1, 3);
        resp::arg(out, key);
        resp::arg_number(out, entries);
        resp::arg(out, first.encode(&mut [0; MAX_ID_BYTES]));
        resp::arg(out, newest.encode(&mut [0; MAX_ID_BYTES]));
    }

    /// Like [`Self::from_reply`], for [`Self::encode_update`].
    pub(crate) fn from_update(reply: &[u8], known: Option<&Self>) -> Result<Option<Self>> {
        match known {
            Some(known) if reply == b":0\r\n" => Ok(Some(*known)),
            _ => Self::from_reply(reply),
        }
    }

    /// Like [`Self::without_bodies`], with the request of [`Self::encode_update`].
    pub(crate) fn update(
        connection: &mut Connection,
        key: &[u8],
        known: Option<&Self>,
        timeout: Duration,
    ) -> Result<Self> {
        let reply = connection.request(timeout, |out| Self::encode_update(out, key, known));
        match reply.and_then(|reply| Self::from_update(reply.bytes(), known)) {
            Err(e) if e.kind() == ErrorKind::Server => Self::fetch(connection, key, timeout),
            info => info.map(Option::unwrap_or_default),
        }
    }

    /// Like [`Self::fetch`], with a small reply. Falls back to plain `XINFO` if the server rejects the script.
    pub(crate) fn without_bodies(
        connection: &mut Connection,
        key: &[u8],
        timeout: Duration,
    ) -> Result<Self> {
        let mut infos = Self::all_without_bodies(connection, &[key], timeout)?;
        Ok(infos.pop().flatten().unwrap_or_default())
    }

    /// Like [`Self::without_bodies`], for several streams in one round trip. A missing stream is `None`.
    pub(crate) fn all_without_bodies<K: AsRef<[u8]>>(
        connection: &mut Connection,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Option<Self>>> {
        let infos = Self::run_scripts(connection, keys, timeout)?;
        let infos: Result<_> = infos.into_iter().collect();
        infos.or_else(|_| Self::fetch_all(connection, keys, timeout))
    }

    /// Like [`Self::without_bodies`], for any number of streams. The outer error is a connection
    /// failure.
    pub(crate) fn each_without_bodies<K: AsRef<[u8]>>(
        connection: &mut Connection,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Self>>> {
        let mut all = Vec::with_capacity(keys.len());
        for keys in keys.chunks(Work::SCRIPT.per_round_trip()) {
            let infos = Self::run_scripts(connection, keys, timeout)?;
            for (key, info) in keys.iter().zip(infos) {
                let info = info.map(Option::unwrap_or_default);
                match info.or_else(|_| Self::fetch(connection, key.as_ref(), timeout)) {
                    Err(e) if !e.is_connection_reusable() => return Err(e),
                    info => all.push(info),
                }
            }
        }
        Ok(all)
    }

    fn run_scripts<K: AsRef<[u8]>>(
        connection: &mut Connection,
        keys: &[K],
        timeout: Duration,
    ) -> Result<Vec<Result<Option<Self>>>> {
        let encode = |out: &mut Vec<u8>| {
            for key in keys {
                Self::encode_without_bodies(out, key.as_ref());
            }
            keys.len()
        };

        let mut infos = Vec::with_capacity(keys.len());
        connection.exchange_without_long_strings(timeout, encode, |_, reply| {
            infos.push(Self::from_reply(reply.bytes()));
            Ok(())
        })?;
        Ok(infos)
    }

    /// Takes the result of [`Self::encode_update`], and repeats the request as plain `XINFO` if the server has
    /// rejected the script. The outer error is a connection failure.
    pub(crate) fn fetch_if_rejected(
        result: Result<Option<Self>>,
        connection: &mut Connection,
        key: &[u8],
        timeout: Duration,
    ) -> Result<Result<Option<Self>>> {
        let is_rejection = |e: &Error| e.kind() == ErrorKind::Server && !e.is_retryable();
        if !result.as_ref().is_err_and(is_rejection) {
            return Ok(result);
        }

        let encode = |out: &mut Vec<u8>| {
            Self::encode_request(out, key);
            1
        };
        let mut info = Ok(None);
        connection.exchange_without_long_strings(timeout, encode, |_, reply| {
            info = Self::from_reply(reply.bytes());
            Ok(())
        })?;
        Ok(info)
    }

    /// Parses the stored form.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let mut words = std::str::from_utf8(text).ok()?.split(' ');
        let mut id = || StreamId::parse(words.next()?.as_bytes());
        let first = id()?;
        let last = id()?;
        let mut count = || decimal::parse_count(words.next()?.as_bytes());
        let added = count()?;
        let removed = count().filter(|removed| *removed <= added)?;

        Some(Self {
            first: (first > StreamId::MIN).then_some(first),
            last,
            added,
            removed,
            ..Self::default()
        })
    }

    /// Returns a copy with `last` and `added` raised to at least these values.
    pub(crate) fn grown_to(&self, last: StreamId, added: u64) -> Self {
        Self {
            last: self.last.max(last),
            added: self.added.max(added),
            ..*self
        }
    }

    /// Returns `true` if this can be a later state of the same stream, possibly after losing its
    /// tail. Returns `false` if the stream must have been recreated.
    pub(crate) fn is_same_stream(&self, earlier: &Self) -> bool {
        // A lower last ID requires fewer added entries.
        let end = self.last >= earlier.last || self.added < earlier.added;
        // The first ID only increases when entries are removed.
        let removed_more = |older: &Self, younger: &Self| older.removed > younger.removed;
        let beginning = match (self.first, earlier.first) {
            (Some(now), Some(before)) if now > before => removed_more(self, earlier),
            (Some(now), Some(before)) if now < before => removed_more(earlier, self),
            _ => true,
        };
        end && beginning
    }
}

/// The stored form: `<first> <last> <added> <removed>`, where `first` is 0-0 for an empty stream.
impl fmt::Display for StreamInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.first.unwrap_or(StreamId::MIN);
        let Self {
            last,
            added,
            removed,
            ..
        } = self;
        write!(f, "{first} {last} {added} {removed}")
    }
}

/// Returns the ID of the first message if the entry `id`, whose fields follow at `c`, is packed.
fn first_packed_id(id: StreamId, mut c: Cursor<'_>, bytes: &[u8]) -> Option<StreamId> {
    if c.head().ok()?.following_values() < 2 {
        return None;
    }

    let mut text = || Some(c.text().ok()??.of(bytes));
    packed::first_id(id, text()?, text()?)
}

#[cold]
fn invalid_reply(description: &str) -> Error {
    let description = format!("the reply has {description}");
    Error::new(ErrorKind::Protocol, "XINFO", description)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(first: u64, last: u64, added: u64, length: u64) -> StreamInfo {
        StreamInfo {
            is_packed: false,
            entries: 0,
            first: (length > 0).then(|| StreamId::new(first, 0)),
            newest: None,
            deleted: None,
            last: StreamId::new(last, 0),
            added,
            removed: added - length,
        }
    }

    #[test]
    fn parses_fields_in_any_order() {
        let want = Some(StreamInfo {
            newest: Some(StreamId::new(8, 0)),
            deleted: Some(StreamId::new(6, 0)),
            entries: 3,
            ..info(5, 9, 12, 3)
        });
        let entry = "*2\r\n$3\r\n5-0\r\n*2\r\n$1\r\nb\r\n$7\r\nentries\r\n";
        let fields = [
            "$13\r\nentries-added\r\n:12\r\n".to_owned(),
            "$6\r\nfuture\r\n*2\r\n:1\r\n*1\r\n$-1\r\n".to_owned(),
            format!("$11\r\nfirst-entry\r\n{entry}"),
            "$10\r\nlast-entry\r\n*2\r\n$3\r\n8-0\r\n*0\r\n".to_owned(),
            "$6\r\nlength\r\n:3\r\n".to_owned(),
            "$3\r\nnil\r\n$-1\r\n".to_owned(),
            "+max-deleted-entry-id\r\n$3\r\n6-0\r\n".to_owned(),
            "$17\r\nlast-generated-id\r\n$3\r\n9-0\r\n".to_owned(),
        ];
        for turn in 0..fields.len() {
            let mut fields = fields.clone();
            fields.rotate_left(turn);
            let body = fields.concat();
            let reply = format!("*16\r\n{body}");
            let parsed = StreamInfo::from_reply(reply.as_bytes()).unwrap();
            assert_eq!(parsed, want, "{reply}");
        }
    }

    #[test]
    fn distinguishes_missing_from_emptied_stream() {
        assert_eq!(
            StreamInfo::from_reply(b"-ERR no such key\r\n").unwrap(),
            None
        );
        let emptied = "*8\r\n+length\r\n:0\r\n+entries-added\r\n:4\r\n+last-generated-id\r\n+4-0\r\n\
                       +first-entry\r\n$-1\r\n";
        let emptied = StreamInfo::from_reply(emptied.as_bytes()).unwrap().unwrap();
        assert_eq!(emptied, info(0, 4, 4, 0));
        assert_eq!(emptied.removed, 4);
    }

    #[test]
    fn stored_form_round_trips() {
        for info in [StreamInfo::default(), info(3, 9, 12, 3), info(0, 4, 4, 0)] {
            assert_eq!(StreamInfo::parse(info.to_string().as_bytes()), Some(info));
        }
        for text in [
            "",
            "1-0 2-0",
            "1-0 2-0 3",
            "x 2-0 3 4",
            "1-0 2-0 3 -4",
            "1-0 2-0 3 4",
            "1-0 2-0 9223372036854775808 4",
        ] {
            assert_eq!(StreamInfo::parse(text.as_bytes()), None, "{text}");
        }
    }

    #[test]
    fn rejects_incomplete_or_inconsistent_reply() {
        for (reply, kind) in [
            ("-NOPERM no\r\n", ErrorKind::Server),
            ("+OK\r\n", ErrorKind::Protocol),
            ("*0\r\n", ErrorKind::Protocol),
            ("*2\r\n+length\r\n:1\r\n", ErrorKind::Protocol),
            // The reply format before Redis 7.
            (
                "*4\r\n+length\r\n:0\r\n+last-generated-id\r\n+4-0\r\n",
                ErrorKind::Protocol,
            ),
            (
                "*6\r\n+length\r\n:1\r\n+entries-added\r\n:1\r\n+last-generated-id\r\n+4-0\r\n",
                ErrorKind::Protocol,
            ),
            (
                "*6\r\n+length\r\n:0\r\n+entries-added\r\n:9223372036854775808\r\n+last-generated-id\r\n+4-0\r\n",
                ErrorKind::Protocol,
            ),
            (
                "*6\r\n+length\r\n:-1\r\n+entries-added\r\n:1\r\n+last-generated-id\r\n+4-0\r\n",
                ErrorKind::Protocol,
            ),
        ] {
            let e = StreamInfo::from_reply(reply.as_bytes()).unwrap_err();
            assert_eq!(e.kind(), kind, "{reply}: {e}");
        }
    }

    #[test]
    fn detects_recreated_stream() {
        let rows = [
            // Appends, trims and deletions.
            (info(1, 5, 5, 5), info(1, 9, 9, 9), true),
            (info(1, 5, 5, 5), info(4, 9, 9, 6), true),
            (info(1, 5, 5, 5), info(0, 9, 9, 0), true),
            (info(1, 5, 5, 5), info(1, 5, 5, 4), true),
            (info(1, 5, 5, 5), info(1, 5, 5, 5), true),
            (StreamInfo::default(), info(1, 5, 5, 5), true),
            (info(0, 5, 5, 0), info(6, 9, 9, 4), true),
            // Rolled back, possibly with later appends.
            (info(4, 9, 9, 6), info(1, 5, 5, 5), true),
            (info(0, 9, 9, 0), info(1, 5, 5, 5), true),
            (info(1, 9, 9, 9), info(1, 12, 7, 7), true),
            (info(1, 9, 9, 9), info(1, 12, 9, 9), true),
            // A lower last ID without fewer entries.
            (info(1, 9, 5, 5), info(1, 5, 9, 9), false),
            (info(1, 6, 5, 5), info(1, 5, 5, 5), false),
            // A different first ID although nothing was removed.
            (info(7, 9, 9, 9), info(2, 3, 2, 2), false),
            (info(1, 9, 9, 9), info(20, 29, 9, 9), false),
            // A higher first ID with fewer entries removed.
            (info(7, 9, 9, 3), info(8, 20, 20, 18), false),
        ];
        for (earlier, now, same) in rows {
            assert_eq!(now.is_same_stream(&earlier), same, "{earlier:?} {now:?}");
        }
    }
}
