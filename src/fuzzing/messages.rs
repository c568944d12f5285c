//! Checks of the parts of a message.

use crate::wire::{DecodeError, Entry, Headers, MAX_ID_BYTES, StreamId, fuzzing::pairs, pack};

/// Checks that a stream ID has the numbers that the standard library parses, and round-trips.
pub fn stream_id(data: &[u8]) {
    let number = |digits: &str| {
        let is_plain = digits.len() <= 20 && digits.bytes().all(|b| b.is_ascii_digit());
        digits.parse().ok().filter(|_| is_plain)
    };
    let parts = str::from_utf8(data).unwrap_or_default().split_once('-');
    if let Some((Some(ms), Some(seq))) = parts.map(|(ms, seq)| (number(ms), number(seq))) {
        assert_eq!(StreamId::parse(data), Some(StreamId::new(ms, seq)));
    }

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
    let has = |name: &[u8]| pairs(data).any(|(n, _)| n == name);
    match Entry::from_pairs(pairs(data)) {
        Ok(entry) => {
            assert_eq!(Entry::from_pairs(entry.pairs()), Ok(entry));
            assert_eq!(entry.pairs().count(), entry.pair_count());
            drop(format!("{:?}", Headers::new(entry.headers)));
        }
        Err(DecodeError::NoBody) => assert!(!has(b"b")),
        Err(reason) => assert!(reason == DecodeError::NoType && !has(b"t")),
    }
}

/// Checks that lanes and admin calls decode a packed entry to the same messages.
pub fn packed_entry(data: &[u8]) {
    crate::message::packed_differential::check(data);
}

/// Checks that JSON which `serde_json` decodes is decoded to the same value.
pub fn json(data: &[u8]) {
    crate::message::json_differential::check(data);
}
