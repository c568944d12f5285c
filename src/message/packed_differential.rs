//! Checks that the index and [`unpack`] decode every packed entry to the same messages, including corrupt ones.

use super::{Arena, Filter, Index, ParseProgress, UnpackOptions};
use crate::wire::{
    DecodeError, StreamId,
    packed::{COUNT, LZ4, MAX_BLOCK_BYTES, MESSAGES, first_id, unpack},
    resp::{self, Cursor},
};

/// The first bytes select the encoding, a corruption, the cursor and the limit. The lines of the rest are bodies.
pub(crate) fn check(data: &[u8]) {
    let &[mode, at, xor, skip, limit, ref rest @ ..] = data else {
        return;
    };

    let mut block = Vec::new();
    let mut count = 0;
    for body in rest.split(|byte| *byte == b'\n') {
        resp::encode_command(&mut block, &[b"b", body, b"t", &body[..body.len().min(1)]]);
        count += 1;
    }

    if mode & 1 != 0 {
        block = rest.to_vec();
    }
    if mode & 2 != 0 {
        block = lz4_flex::block::compress(&block);
    }

    let at = usize::from(at) % block.len().max(1);
    match mode >> 3 & 3 {
        1 => block.truncate(at),
        2 if at < block.len() => block[at] ^= xor,
        3 => count = xor.into(),
        _ => {}
    }

    let name = if mode & 6 != 0 { LZ4 } else { MESSAGES };
    let count = count.to_string();
    let fields = [COUNT, count.as_bytes(), name, &block];
    let id = StreamId::new(7, 300);
    let cursor = StreamId::new(7, 299 - u64::from(skip));
    let mut reply = b"*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$5\r\n7-300\r\n".to_vec();
    resp::encode_command(&mut reply, &fields);

    let mut arena = Arena::with_capacity(reply.len());
    let mut index = Index::default();
    arena.unfilled().copy_from_slice(&reply);
    arena.advance(reply.len());
    let filter = &Filter::default();
    let parsed = index.advance(&reply, cursor, filter);
    assert_eq!(parsed, Ok(ParseProgress::Complete(reply.len())));

    let max_messages = u32::from(limit) + 1;
    let max_bytes = 1;
    let options = UnpackOptions {
        cursor,
        filter,
        max_messages,
        max_bytes,
    };
    assert_eq!(index.unpack(&mut arena, options), 1);
    assert!(arena.received().len() <= reply.len() + MAX_BLOCK_BYTES);

    let pairs = fields
        .chunks(2)
        .map(|pair| (pair[0].to_vec(), pair[1].to_vec()));
    let entry = (id, pairs.collect::<Vec<_>>());
    let mut expected = unpack(entry.clone());
    let is_corrupt = expected == [entry];
    assert!(
        !is_corrupt || mode & 0b1_1101 != 0 || rest.len() > 250,
        "a valid entry is rejected"
    );

    expected.retain(|(id, _)| *id > cursor);
    expected.truncate(max_messages as usize);
    let bytes = arena.received();
    let indexed = index.records().iter().map(|record| {
        let mut c = Cursor::new(bytes, record.fields as usize);
        let mut text = || {
            c.text()
                .ok()
                .flatten()
                .unwrap_or_default()
                .of(bytes)
                .to_vec()
        };
        (
            record.id,
            (0..record.pairs).map(|_| (text(), text())).collect(),
        )
    });
    assert_eq!(indexed.collect::<Vec<_>>(), expected);
    assert_eq!(index.last(), expected.last().map(|(id, _)| *id));

    // A corrupt entry counts as the messages that it should have, so that no gap is reported.
    let first = first_id(id, COUNT, count.as_bytes())
        .unwrap_or(id)
        .max(cursor.next());
    let read = index.last().map(|last| last.seq() - first.seq() + 1);
    assert_eq!(Some(index.read().into()), read);
    assert!(!is_corrupt || index.records()[0].malformed == Some(DecodeError::Packed));
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn index_matches_unpack(
        options in proptest::array::uniform5(0..=u8::MAX),
        bodies in "[a-c\n]{0,200}",
    ) {
        let [mode, at, xor, skip, limit] = options;
        check(&[&[mode, at, xor, skip % 64, limit % 64], bodies.as_bytes()].concat());
        check(&[&[mode & 2, at, xor, skip % 64, limit % 64], bodies.as_bytes()].concat());
    }
}
