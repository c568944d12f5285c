//! Checks of the replies of a server.

use crate::{
    consumer,
    message::{BodyLocation, Filter, Index, ParseProgress},
    net, state,
    wire::{
        PayloadRef, StreamId,
        resp::{self, Cursor, ReplyReader, value_end},
    },
};

/// Builds RESP from one value per line. A line that starts with `"` becomes a bulk string, so that
/// a mutation of its text does not invalidate its length.
fn from_lines(data: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    for line in data.split_inclusive(|b| *b == b'\n') {
        let line = line.trim_suffix(b"\n");
        match line.strip_prefix(b"\"") {
            Some(text) => resp::arg(&mut out, text),
            None => out.extend([line, b"\r\n"].concat()),
        }
    }
    out
}

/// Gives one reply, written as [lines](from_lines), to the parsers of all commands and scripts.
pub fn server_reply(data: &[u8]) {
    // A connection passes on only complete replies.
    let bytes = from_lines(data);
    let Ok(Some(end)) = value_end(&bytes) else {
        return;
    };
    let reply = &bytes[..end];

    net::fuzzing::raw_reply(reply);
    consumer::fuzzing::sample(reply);
    if let Ok(value) = redis::parse_redis_value(reply) {
        net::fuzzing::reply(&value);
        state::fuzzing::reply(&value);
        consumer::fuzzing::reply(&value);
    }
}

/// Checks that the reader returns the same replies however the bytes are split, also while it drops long strings.
///
/// The first byte selects the chunk size. The second selects how often the rest is repeated, and whether
/// it is RESP or [lines](from_lines).
pub fn reply_reader(data: &[u8]) {
    let [step, kind, rest @ ..] = data else {
        return;
    };
    let bytes = if kind % 2 == 0 {
        rest.to_vec()
    } else {
        from_lines(rest)
    };
    let bytes = bytes.repeat(1 + usize::from(kind / 32));

    let mut replies = Vec::new();
    let mut unread = &bytes[..];
    let defect = loop {
        match value_end(unread) {
            Ok(Some(end)) => replies.extend(unread.split_off(..end)),
            result => break result.err(),
        }
    };
    let shortened: Vec<_> = replies.iter().copied().map(without_long_strings).collect();

    for step in [usize::from(*step), bytes.len()] {
        let (read, read_defect) = read_in_chunks(ReplyReader::default(), &bytes, step);
        assert_eq!(read, replies);
        assert_eq!(read_defect, defect);

        // The end of a dropped string is not validated, so more replies can follow a defect.
        let mut reader = ReplyReader::default();
        reader.drop_long_strings();
        let (read, _) = read_in_chunks(reader, &bytes, step);
        assert!(read.starts_with(&shortened));
    }
}

/// Returns the complete replies, and the defect that follows them.
fn read_in_chunks(
    mut reader: ReplyReader,
    bytes: &[u8],
    step: usize,
) -> (Vec<Vec<u8>>, Option<&'static str>) {
    let mut replies = Vec::new();
    for chunk in bytes.chunks(step.max(1)) {
        reader.push(chunk);
        loop {
            match reader.try_read() {
                Ok(true) => replies.push(reader.reply().bytes().to_vec()),
                Ok(false) => break,
                Err(defect) => return (replies, Some(defect)),
            }
        }
    }
    (replies, None)
}

/// Empties the bulk strings of a valid reply whose encoding is longer than that of 256 bytes.
fn without_long_strings(reply: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    let mut cursor = Cursor::new(reply, 0);
    while cursor.at() < reply.len() {
        let start = cursor.at();
        cursor.head().expect("the reply is valid");
        match &reply[start..cursor.at()] {
            value @ [b'$', ..] if value.len() > 264 => resp::arg(&mut out, b""),
            value => out.extend(value),
        }
    }
    out
}

/// RESP fragments, so that short inputs produce plausible replies.
const FRAGMENTS: [&[u8]; 22] = [
    b"*0\r\n",
    b"*1\r\n",
    b"*2\r\n",
    b"*3\r\n",
    b"*4\r\n",
    b"*-1\r\n",
    b"$-1\r\n",
    b"$0\r\n\r\n",
    b"$1\r\nb\r\n",
    b"$1\r\nt\r\n",
    b"$1\r\nh\r\n",
    b"$1\r\ns\r\n",
    b"$5\r\nother\r\n",
    b"$3\r\n1-0\r\n",
    b"$3\r\n2-0\r\n",
    b"$6\r\n1:a1:b\r\n",
    b"+OK\r\n",
    b"-ERR x\r\n",
    b":5\r\n",
    b"$3\r\nabcde",
    b"$1\r\nx\r\n",
    b"$34\r\n0123456789abcdef0123456789abcdef 5\r\n",
];

fn from_fragments(data: &[u8]) -> Vec<u8> {
    let piece = |b: &u8| FRAGMENTS[usize::from(*b) % FRAGMENTS.len()];
    data.iter().flat_map(piece).copied().collect()
}

/// Checks RESP framing: a value needs all of its bytes and ignores trailing ones. For inputs built
/// from fragments, the result must match the `redis` crate's parser.
///
/// The comparison excludes intentional differences. Unlike this parser, the `redis` crate:
///
/// - accepts RESP3;
/// - accepts signs or spaces in lengths, and line feeds inside lines;
/// - validates numbers and UTF-8;
/// - rejects nesting deeper than 100 levels.
pub fn resp_value(data: &[u8]) {
    checked_value_end(data);
    let (cut, data) = data
        .split_last()
        .map_or((0, data), |(c, d)| (usize::from(*c % 8), d));
    let mut bytes = from_fragments(&data[..data.len().min(90)]);
    bytes.truncate(bytes.len().saturating_sub(cut));

    match checked_value_end(&bytes) {
        Some(end) => {
            assert!(redis::parse_redis_value(&bytes[..end]).is_ok());
            assert!(redis::parse_redis_value(&bytes[..end - 1]).is_err());
        }
        None => assert!(redis::parse_redis_value(&bytes).is_err()),
    }
}

fn checked_value_end(bytes: &[u8]) -> Option<usize> {
    let end = value_end(bytes).ok().flatten()?;
    assert_eq!(value_end(&bytes[..end]), Ok(Some(end)));
    assert_eq!(value_end(&bytes[..end - 1]), Ok(None));
    Some(end)
}

/// Checks that indexing an `XREAD` reply does not depend on chunking, and that messages are in
/// bounds and in order.
///
/// The first byte selects the chunk size, and the second the filter and whether the rest
/// is RESP or [lines](from_lines).
pub fn xread_index(data: &[u8]) {
    let [step, kind, rest @ ..] = data else {
        return;
    };

    let bytes = if kind % 2 == 0 {
        rest.to_vec()
    } else {
        from_lines(rest)
    };
    let filter = Filter::new((kind & 2 != 0).then_some("t"));
    let unchunked = index(&bytes, bytes.len().max(1), &filter);
    assert_eq!(index(&bytes, usize::from(*step).max(1), &filter), unchunked);
}

/// Indexes `bytes` in chunks of `step` and describes the result.
fn index(bytes: &[u8], step: usize, filter: &Filter) -> (Vec<String>, String) {
    let mut index = Index::with_capacity(4);
    let mut until = 0;
    let end = loop {
        let progress = index.advance(&bytes[..until], StreamId::MIN, filter);
        assert!(index.at() <= until);
        if let Ok(ParseProgress::Partial(need)) = progress {
            assert!(need > until);
        } else {
            break format!("{progress:?}");
        }

        if until == bytes.len() {
            break "partial".into();
        }
        until = bytes.len().min(until + step);
    };

    assert!(
        index
            .records()
            .is_sorted_by(|a, b| a.id < b.id && a.nth < b.nth)
    );

    let described = index.records().iter().map(|r| {
        let parts = [r.body, r.message_type, r.key].map(|p| p.of(bytes));
        // An external payload must have a valid reference.
        let external_len = (r.location != BodyLocation::InArena)
            .then(|| PayloadRef::parse(parts[0]).map(PayloadRef::len));
        assert_ne!(external_len, Some(None));
        format!(
            "{} {} {} {parts:?} {:?} {external_len:?}",
            r.id, r.nth, r.pairs, r.malformed
        )
    });
    (described.collect(), end)
}
