//! Entry points for the fuzz targets, one function per target.

use crate::{
    message::{BodyLocation, Filter, Index, ParseProgress},
    wire::{
        DecodeError, Entry, Headers, MAX_ID_BYTES, PayloadRef, StreamId, pack, resp::value_end,
    },
};

/// Checks that every parsed stream ID round-trips.
pub fn stream_id(data: &[u8]) {
    if let Some(id) = StreamId::parse(data) {
        let mut buf = [0; MAX_ID_BYTES];
        assert_eq!(StreamId::parse(id.encode(&mut buf)), Some(id));
        assert!(id.before() <= id && id <= id.next());
    }
}

/// Checks that parsed headers are no larger than the input and round-trip.
pub fn header_block(data: &[u8]) {
    let headers = Headers::new(data);
    let size = |(name, value): (&[u8], &[u8])| name.len() + value.len();
    assert!(headers.iter().flatten().map(size).sum::<usize>() <= data.len());
    assert_eq!(headers.check().is_ok(), headers.iter().all(|h| h.is_ok()));
    let mut packed = Vec::new();
    if headers.check().is_ok() && pack(&mut packed, headers.iter().flatten()).is_ok() {
        assert!(Headers::new(&packed).iter().eq(headers.iter()));
    }
}

/// Treats the input as `name=value` lines and checks that the resulting entry round-trips.
pub fn entry(data: &[u8]) {
    let pairs = || {
        data.split(|b| *b == b'\n').map(|line| {
            let equals = line.iter().position(|b| *b == b'=').unwrap_or(line.len());
            (&line[..equals], line.get(equals + 1..).unwrap_or_default())
        })
    };
    let has = |name: &[u8]| pairs().any(|(n, _)| n == name);
    match Entry::from_pairs(pairs()) {
        Ok(entry) => {
            assert_eq!(Entry::from_pairs(entry.pairs()), Ok(entry));
            assert_eq!(entry.pairs().count(), entry.pair_count());
            drop(format!("{:?}", Headers::new(entry.headers)));
        }
        Err(DecodeError::NoBody) => assert!(!has(b"b")),
        Err(reason) => assert!(reason == DecodeError::NoType && !has(b"t")),
    }
}

/// RESP fragments, so that short inputs produce plausible replies.
const FRAGMENTS: [&[u8]; 32] = [
    b"*0\r\n",
    b"*1\r\n",
    b"*2\r\n",
    b"*3\r\n",
    b"*4\r\n",
    b"%0\r\n",
    b"%1\r\n",
    b"%2\r\n",
    b"~2\r\n",
    b"|1\r\n",
    b"*-1\r\n",
    b"$-1\r\n",
    b"_\r\n",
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
    b"#t\r\n",
    b",1.5\r\n",
    b"=7\r\ntxt:abc\r\n",
    b"!5\r\nERR x\r\n",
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
/// - treats push messages as values;
/// - accepts signs or spaces in lengths, text after a null marker, and line feeds inside lines;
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
/// The first byte selects the chunk size, the second the input mode and filter.
pub fn xread_index(data: &[u8]) {
    let [step, kind, rest @ ..] = data else {
        return;
    };

    let bytes = if kind % 2 == 0 {
        rest.to_vec()
    } else {
        from_fragments(rest)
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
        let progress = index.advance(&bytes[..until], b"s", StreamId::MIN, filter);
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

/// Checks that lanes and admin calls decode a packed entry to the same messages.
pub fn packed_entry(data: &[u8]) {
    crate::message::packed_differential::check(data);
}

/// Checks that JSON which `serde_json` decodes is decoded to the same value.
pub fn json(data: &[u8]) {
    crate::message::json_differential::check(data);
}
