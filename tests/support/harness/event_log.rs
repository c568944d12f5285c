//! The event log: one line per publish or delivery event.

use std::{
    borrow::Cow,
    fs::File,
    io::{self, Write},
    path::Path,
};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use rustix::time::{ClockId, clock_gettime};
use streamlane::StreamId;

/// Returns the monotonic clock in nanoseconds.
///
/// Unlike an `Instant`, the value can be stored and compared across processes on one machine, until
/// it reboots.
pub fn now_ns() -> u64 {
    let t = clock_gettime(ClockId::Monotonic);
    t.tv_sec.cast_unsigned() * 1_000_000_000 + t.tv_nsec.cast_unsigned()
}

/// The type of an [`Event`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Kind {
    /// A publish returned this ID, so the message must not be lost.
    Published,
    /// A publish with an unknown outcome. Also record this before publishing if the process may be
    /// killed.
    ///
    /// The ID is ignored. Each such event allows one message with this key to be handled without a
    /// `Published` event.
    Unknown,
    /// A handler call started.
    Started,
    /// The handler processed the message. Record this before returning if the process may be
    /// killed.
    Handled,
    /// A policy skipped the message.
    Skipped,
    /// The message was dead-lettered.
    DeadLettered,
    /// The service reported the message as lost, for example because it was trimmed unread.
    Lost,
    /// The instance was killed, paused or disconnected. Only `instance` and `time_ns` are used.
    Killed,
}

impl Kind {
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::Published, "published"),
        (Self::Unknown, "unknown"),
        (Self::Started, "started"),
        (Self::Handled, "handled"),
        (Self::Skipped, "skipped"),
        (Self::DeadLettered, "parked"),
        (Self::Lost, "lost"),
        (Self::Killed, "killed"),
    ];

    fn word(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// One event of a log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event<'a> {
    /// The event type.
    pub kind: Kind,
    /// The timestamp from [`now_ns`].
    pub time_ns: u64,
    /// The topic.
    pub topic: Cow<'a, str>,
    /// The partition.
    pub partition: u32,
    /// The entry id: milliseconds and sequence.
    pub id: (u64, u64),
    /// The partition key; may be empty.
    pub key: Cow<'a, [u8]>,
    /// The recording process. Must differ between restarts.
    pub instance: Cow<'a, str>,
    /// The ownership epoch, which increases with each new lease on the partition; 0 without leases.
    pub epoch: u64,
}

impl<'a> Event<'a> {
    /// Creates an event with the current time. Set `instance` and `epoch` with struct update
    /// syntax.
    pub fn now(kind: Kind, topic: &'a str, partition: u32, id: (u64, u64), key: &'a [u8]) -> Self {
        Self {
            kind,
            time_ns: now_ns(),
            topic: topic.into(),
            partition,
            id,
            key: key.into(),
            instance: "".into(),
            epoch: 0,
        }
    }

    /// Creates a [`Kind::Killed`] event with the current time.
    pub fn killed(instance: &'a str) -> Self {
        Self {
            instance: instance.into(),
            ..Self::now(Kind::Killed, "", 0, (0, 0), b"")
        }
    }

    /// Appends `>`, eight space-separated fields and ` .`. The delimiters reveal a torn line, even
    /// if another process appends directly after it.
    pub fn write(&self, out: &mut Vec<u8>) {
        let word = self.kind.word();
        let time = self.time_ns;
        let (ms, seq) = self.id;

        // Writing to a Vec cannot fail.
        let _ = write!(out, ">{word} {time} ");
        escape(self.topic.as_bytes(), out);
        let _ = write!(out, " {} {ms}-{seq} ", self.partition);
        escape(&self.key, out);
        out.push(b' ');
        escape(self.instance.as_bytes(), out);
        let _ = writeln!(out, " {} .", self.epoch);
    }

    /// Parses the text between the delimiters.
    fn parse(text: &'a [u8]) -> Option<Self> {
        let mut fields = text.split(|b| *b == b' ');
        let mut next = || fields.next();
        let word = next()?;
        let event = Self {
            kind: Kind::ALL.iter().find(|k| k.1.as_bytes() == word)?.0,
            time_ns: number(next()?)?,
            topic: utf8(unescape(next()?)?)?,
            partition: number(next()?)?.try_into().ok()?,
            id: str::from_utf8(next()?)
                .ok()?
                .parse()
                .ok()
                .map(|id: StreamId| (id.ms(), id.seq()))?,
            key: unescape(next()?)?,
            instance: utf8(unescape(next()?)?)?,
            epoch: number(next()?)?,
        };
        fields.next().is_none().then_some(event)
    }
}

/// One parsed item of a log line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Line<'a> {
    /// An event.
    Event(Event<'a>),
    /// An incomplete event, left by a writer that was killed.
    Torn,
}

impl<'a> Line<'a> {
    /// Parses a line, with or without its newline. Yields one item, or several after a torn write.
    pub fn parse(line: &'a [u8]) -> impl Iterator<Item = io::Result<Self>> {
        let line = line.trim_suffix(b"\n");
        let mut parts = line.split(|b| *b == b'>');
        let before = parts.next().filter(|b| !b.is_empty());
        let invalid = before.map(|b| Err(invalid_event(b)));

        invalid.into_iter().chain(parts.map(|part| {
            let Some(event) = part.strip_suffix(b" .") else {
                return Ok(Self::Torn);
            };
            let event = Event::parse(event).ok_or_else(|| invalid_event(part))?;
            Ok(Self::Event(event))
        }))
    }
}

fn invalid_event(part: &[u8]) -> io::Error {
    let part = &part[..part.len().min(200)];
    io::Error::other(format!("not an event: {:?}", String::from_utf8_lossy(part)))
}

/// Appends events to a log file.
///
/// Several threads and processes may share one file. Each call is a single unbuffered write, so
/// recorded events survive `kill -9`.
#[derive(Debug)]
pub struct Recorder(File);

impl Recorder {
    /// Opens a log for appending, creating it if needed.
    pub fn append(path: impl AsRef<Path>) -> io::Result<Self> {
        let file = File::options().create(true).append(true).open(path)?;
        Ok(Self(file))
    }

    /// Records one event.
    pub fn record(&self, event: &Event<'_>) -> io::Result<()> {
        self.record_all([event])
    }

    /// Records several events with a single write.
    pub fn record_all<'a>(
        &self,
        events: impl IntoIterator<Item = &'a Event<'a>>,
    ) -> io::Result<()> {
        let mut lines = Vec::with_capacity(128);
        for event in events {
            event.write(&mut lines);
        }
        (&self.0).write_all(&lines)
    }
}

fn number(digits: &[u8]) -> Option<u64> {
    let text = str::from_utf8(digits).ok()?;
    text.parse().ok().filter(|_| !text.starts_with('+'))
}

fn utf8(bytes: Cow<'_, [u8]>) -> Option<Cow<'_, str>> {
    match bytes {
        Cow::Borrowed(b) => std::str::from_utf8(b).ok().map(Cow::Borrowed),
        Cow::Owned(b) => String::from_utf8(b).ok().map(Cow::Owned),
    }
}

/// Percent-encodes delimiters and non-printable bytes. An empty field becomes `-`.
fn escape(text: &[u8], out: &mut Vec<u8>) {
    const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'>');
    match text {
        b"" => out.push(b'-'),
        b"-" => out.extend(b"%2D"),
        _ => out.extend(percent_encode(text, RESERVED).flat_map(str::bytes)),
    }
}

fn unescape(text: &[u8]) -> Option<Cow<'_, [u8]>> {
    if text == b"-" {
        return Some(Cow::Borrowed(b""));
    }
    let is_escape = |s: &[u8]| s.iter().take_while(|b| b.is_ascii_hexdigit()).count() >= 2;
    let is_valid = !text.is_empty() && text.split(|b| *b == b'%').skip(1).all(is_escape);
    is_valid.then(|| percent_decode(text).into())
}
