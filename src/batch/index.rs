//! Incrementally parses an `XREAD` or `XREADGROUP` reply in place and records the offsets of its
//! messages.

use crate::{
    net::resp::{Cursor, Head, Scan, Span, Stop},
    wire::{Field, Headers, Malformed, REFERENCE, Reference, StreamId},
};

/// A message's ID and the offsets of its fields in the arena.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Record {
    pub(crate) id: StreamId,
    /// For an external payload, this is the reference until the body is [fetched](Body::Here).
    pub(crate) body: Span,
    pub(crate) message_type: Span,
    pub(crate) key: Span,
    /// Offset of the first field, for looking up rarely used fields on demand.
    pub(crate) fields: u32,
    pub(crate) pairs: u32,
    /// The entry's 1-based position in the reply, counting filtered entries.
    pub(crate) nth: u32,
    pub(crate) malformed: Option<Malformed>,
    pub(crate) kept: Body,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Body {
    /// In the arena.
    Here,
    /// Stored externally and not fetched yet.
    Apart,
    /// Stored externally, but not found.
    Missing,
}

/// The message types to deliver. An empty filter accepts all types.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter(Box<[Box<[u8]>]>);

impl Filter {
    pub(crate) fn new(types: impl IntoIterator<Item: AsRef<str>>) -> Self {
        let mut types: Vec<Box<[u8]>> = types
            .into_iter()
            .filter(|t| !t.as_ref().trim().is_empty())
            .map(|t| t.as_ref().as_bytes().into())
            .collect();
        types.sort();
        types.dedup();
        Self(types.into())
    }

    fn wants(&self, first_type: Option<&[u8]>) -> bool {
        self.0.is_empty() || first_type.is_some_and(|t| self.0.iter().any(|w| **w == *t))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Progress {
    /// The reply is complete and ends at this offset.
    Whole(usize),
    /// More bytes are needed, at least up to this offset.
    Partial(usize),
    /// The reply is an error with this message.
    Refused(Span),
}

/// The messages of one read.
#[derive(Debug)]
pub(crate) struct Index {
    records: Vec<Record>,
    at: usize,
    part: Part,
    streams: Streams,
    /// Whether the reply has several streams, so that keys must be compared.
    several: bool,
    found: bool,
    last: Option<StreamId>,
    read: u32,
    nils: u32,
    /// Number of messages with external payloads.
    apart: u32,
    filtered: u32,
    /// Skipped entries, if tracked. Consumer groups must still acknowledge them.
    aside: Option<Vec<(StreamId, Aside)>>,
}

/// Why an entry is not delivered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Aside {
    /// Its type does not match the filter.
    Unwanted,
    /// It was deleted from the stream while pending.
    Gone,
}

/// The next element that the parser expects.
#[derive(Clone, Copy, Debug)]
enum Part {
    Top,
    Stream { left: usize },
    Entries { left: usize, streams_left: usize },
    End,
}

/// How the streams of the reply are laid out.
#[derive(Clone, Copy, Debug)]
enum Streams {
    /// An array of pairs, each an array of its own.
    Nested,
    /// A map, or the same flattened: key, entries, key, entries.
    Flat,
}

impl Index {
    pub(crate) fn with_capacity(messages: usize) -> Self {
        Self {
            records: Vec::with_capacity(messages),
            at: 0,
            part: Part::Top,
            streams: Streams::Nested,
            several: false,
            found: false,
            last: None,
            read: 0,
            nils: 0,
            filtered: 0,
            apart: 0,
            aside: None,
        }
    }

    /// Enables tracking of skipped entries.
    pub(crate) fn keeping_aside(self) -> Self {
        Self {
            aside: Some(Vec::new()),
            ..self
        }
    }

    /// Resets the index for a reply that starts at arena offset `at`.
    pub(crate) fn clear(&mut self, at: usize) {
        self.records.clear();
        self.at = at;
        self.part = Part::Top;
        self.found = false;
        self.last = None;
        self.read = 0;
        self.nils = 0;
        self.filtered = 0;
        self.aside.iter_mut().for_each(Vec::clear);
        self.apart = 0;
    }

    pub(crate) fn records(&self) -> &[Record] {
        &self.records
    }

    pub(crate) fn records_mut(&mut self) -> &mut Vec<Record> {
        &mut self.records
    }

    /// Returns the skipped entries, or an empty slice if they are not tracked.
    pub(crate) fn aside(&self) -> &[(StreamId, Aside)] {
        self.aside.as_deref().unwrap_or_default()
    }

    /// Returns whether any message in the reply references an external payload.
    pub(crate) fn has_apart(&self) -> bool {
        self.apart > 0
    }

    /// Returns the payload reference of message `nth` if its body is not in the arena, `bytes`.
    pub(crate) fn reference(&self, nth: usize, bytes: &[u8]) -> Option<Reference> {
        let record = self.records.get(nth).filter(|r| r.kept != Body::Here)?;
        Reference::parse(record.body.of(bytes))
    }

    /// Records the fetched body of message `nth`, or marks it as missing.
    pub(crate) fn found(&mut self, nth: usize, body: Option<Span>) {
        let record = &mut self.records[nth];
        match body {
            Some(body) => (record.body, record.kept) = (body, Body::Here),
            None => record.kept = Body::Missing,
        }
    }

    /// Returns the last ID read, including filtered entries.
    pub(crate) fn last(&self) -> Option<StreamId> {
        self.last
    }

    /// Returns the number of entries read, including filtered ones.
    pub(crate) fn read(&self) -> u32 {
        self.read
    }

    pub(crate) fn filtered(&self) -> u32 {
        self.filtered
    }

    /// Returns the offset at which parsing resumes.
    pub(crate) fn at(&self) -> usize {
        self.at
    }

    /// Parses as much of `bytes` as possible, as the reply to a read of `key` after `cursor`.
    ///
    /// # Errors
    ///
    /// Fails if the reply is invalid. Earlier entries stay indexed, but must not be used.
    // Inlining into the large caller would cause register spills.
    #[inline(never)]
    pub(crate) fn advance(
        &mut self,
        bytes: &[u8],
        key: &[u8],
        cursor: StreamId,
        filter: &Filter,
    ) -> Result<Progress, &'static str> {
        match self.run(bytes, key, cursor, filter) {
            Ok(progress) => Ok(progress),
            Err(Stop::Short(need)) => Ok(Progress::Partial(need)),
            Err(Stop::Bad(why)) => Err(why),
        }
    }

    fn run(
        &mut self,
        bytes: &[u8],
        key: &[u8],
        cursor: StreamId,
        filter: &Filter,
    ) -> Scan<Progress> {
        loop {
            let mut c = Cursor::new(bytes, self.at);
            self.part = match self.part {
                Part::Top => match self.top(&mut c, bytes)? {
                    Ok(part) => part,
                    Err(refusal) => return Ok(Progress::Refused(refusal)),
                },
                Part::Stream { left: 0 } => {
                    if self.several && !self.found {
                        return Err(Stop::Bad("several streams, but not the requested one"));
                    }
                    if self.nils > 0 && self.read == 0 {
                        return Err(Stop::Bad("only nil entries, so the cursor cannot advance"));
                    }
                    Part::End
                }
                Part::Stream { left } => self.stream(&mut c, bytes, key, left)?,
                Part::Entries {
                    left: 0,
                    streams_left,
                } => Part::Stream { left: streams_left },
                Part::Entries { left, streams_left } => {
                    for left in (0..left).rev() {
                        self.entry(&mut c, bytes, cursor, filter).inspect_err(|_| {
                            self.part = Part::Entries {
                                left: left + 1,
                                streams_left,
                            };
                        })?;
                        self.at = c.at();
                    }
                    Part::Stream { left: streams_left }
                }
                Part::End => return Ok(Progress::Whole(self.at)),
            };
            self.at = c.at();
        }
    }

    fn top(&mut self, c: &mut Cursor<'_>, bytes: &[u8]) -> Scan<Result<Part, Span>> {
        let streams = loop {
            match c.head()? {
                Head::Nil => return Ok(Ok(Part::End)),
                Head::Error(text) => return Ok(Err(text)),
                Head::Array(n) => {
                    self.streams = Streams::Nested;
                    // A flattened map starts with a key instead of a pair.
                    if n > 0 && !matches!(Cursor::new(bytes, c.at()).head()?, Head::Array(_)) {
                        if n % 2 != 0 {
                            return Err(Stop::Bad("a stream key without its entries"));
                        }
                        self.streams = Streams::Flat;
                        break n / 2;
                    }
                    break n;
                }
                Head::Map(n) => {
                    self.streams = Streams::Flat;
                    break n;
                }
                Head::Push(n) => {
                    for _ in 0..n {
                        c.skip()?;
                    }
                }
                Head::Attribute(pairs) => {
                    for _ in 0..2 * pairs {
                        c.skip()?;
                    }
                }
                Head::Text(_) | Head::Scalar(_) => {
                    return Err(Stop::Bad("a scalar instead of a list of streams"));
                }
            }
        };
        self.several = streams > 1;
        Ok(Ok(Part::Stream { left: streams }))
    }

    fn stream(&mut self, c: &mut Cursor<'_>, bytes: &[u8], key: &[u8], left: usize) -> Scan<Part> {
        if matches!(self.streams, Streams::Nested) && c.head()? != Head::Array(2) {
            return Err(Stop::Bad("a stream that is not a pair of key and entries"));
        }
        let name = c.text()?.ok_or(Stop::Bad("a stream without a key"))?;
        // Accept a single stream under any name, because a proxy may rewrite keys.
        if self.several && name.of(bytes) != key {
            c.skip()?;
            return Ok(Part::Stream { left: left - 1 });
        }
        self.found = true;
        match c.head()? {
            Head::Array(n) => Ok(Part::Entries {
                left: n,
                streams_left: left - 1,
            }),
            Head::Nil => Ok(Part::Stream { left: left - 1 }),
            _ => Err(Stop::Bad("something other than entries")),
        }
    }

    #[inline]
    fn entry(
        &mut self,
        c: &mut Cursor<'_>,
        bytes: &[u8],
        cursor: StreamId,
        filter: &Filter,
    ) -> Scan<()> {
        match c.aggregate()? {
            Head::Array(2) => {}
            Head::Nil => {
                self.nils += 1;
                return Ok(());
            }
            _ => return Err(Stop::Bad("an entry that is not a pair of id and fields")),
        }
        let id = c.text()?.ok_or(Stop::Bad("an entry without an id"))?;
        let id = StreamId::parse(id.of(bytes)).ok_or(Stop::Bad("an invalid entry id"))?;
        if id <= self.last.unwrap_or(cursor) {
            return Err(Stop::Bad("an id at or before one already read"));
        }
        let (fields, odd) = match c.aggregate()? {
            Head::Array(n) => (n / 2, n % 2 != 0),
            Head::Map(n) => (n, false),
            Head::Nil => {
                if let Some(aside) = &mut self.aside {
                    aside.push((id, Aside::Gone));
                    self.read += 1;
                    self.last = Some(id);
                    return Ok(());
                }
                (0, false)
            }
            _ => return Err(Stop::Bad("something other than fields")),
        };
        let mut r = Record {
            id,
            body: Span::default(),
            message_type: Span::default(),
            key: Span::default(),
            fields: c.at() as u32,
            pairs: fields as u32,
            nth: self.read + 1,
            malformed: None,
            kept: Body::Here,
        };
        let mut seen = Seen::default();
        for _ in 0..fields {
            let name = match c.one_byte() {
                Some(byte) => Field::of(&[byte]),
                None => match c.text()? {
                    Some(name) => Field::of(name.of(bytes)),
                    None => Field::Other,
                },
            };
            let value = c.text()?.unwrap_or_default();
            match name {
                Field::Body => (r.body, seen.body) = (value, true),
                Field::Type => {
                    r.message_type = value;
                    seen.first_type.get_or_insert(value);
                }
                Field::Key => r.key = value,
                Field::Headers => seen.headers = Some(value),
                // References matter only for empty bodies, which are rescanned below.
                Field::CorrelationId | Field::Traceparent | Field::Reference | Field::Other => {}
            }
        }
        if odd {
            c.skip()?;
        }
        self.read += 1;
        self.last = Some(id);
        if !filter.wants(seen.first_type.map(|t| t.of(bytes))) {
            self.filtered += 1;
            if let Some(aside) = &mut self.aside {
                aside.push((id, Aside::Unwanted));
            }
            return Ok(());
        }
        r.malformed = if odd {
            Some(Malformed::OddFields)
        } else if !seen.body {
            Some(Malformed::NoBody)
        } else if seen.first_type.is_none() {
            Some(Malformed::NoType)
        } else if seen
            .headers
            .is_some_and(|h| Headers::new(h.of(bytes)).check().is_err())
        {
            Some(Malformed::Headers)
        } else {
            None
        };
        self.records.push(r);
        if r.body.len == 0 {
            self.refer(bytes);
        }
        Ok(())
    }

    /// Checks the last entry, whose body is empty, for a payload reference.
    #[cold]
    #[inline(never)]
    fn refer(&mut self, bytes: &[u8]) {
        let Some(r) = self.records.last_mut() else {
            return;
        };
        let mut c = Cursor::new(bytes, r.fields as usize);
        let mut reference = None;
        for _ in 0..r.pairs {
            // Cannot fail: the entry was already parsed.
            let (Ok(name), Ok(value)) = (c.text(), c.text()) else {
                return;
            };
            if name.is_some_and(|name| name.of(bytes) == REFERENCE) {
                reference = value.or(Some(Span::default()));
            }
        }
        let Some(reference) = reference.filter(|_| r.malformed.is_none()) else {
            return;
        };
        if Reference::parse(reference.of(bytes)).is_none() {
            r.malformed = Some(Malformed::Reference);
            return;
        }
        (r.body, r.kept) = (reference, Body::Apart);
        self.apart += 1;
    }
}

#[derive(Default)]
struct Seen {
    body: bool,
    first_type: Option<Span>,
    headers: Option<Span>,
}

#[cfg(test)]
#[path = "index_tests.rs"]
mod tests;

#[cfg(test)]
#[path = "index_properties.rs"]
mod properties;
