//! The stored form of a topic's latest messages (`keep_latest`).
//!
//! Each partition has an *index*: a hash from a message's key to that key's newest entry. A value is a sequence of
//! `MessagePack` strings: the entry's ID, and then the names and values of its fields. A deletion is an entry of the type
//! [`DELETION`]. The field with the empty name is the index's head, which only scripts read.

use std::iter;

use rmp::{decode, encode};

use super::{entry::Field, id::StreamId, resp};

/// The type of a message that deletes its key. The scripts in `topic/latest` have the same text.
pub(crate) const DELETION: &str = "streamlane-deletion";

/// A value of an index.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LatestEntry<'a> {
    pub(crate) id: StreamId,
    fields: &'a [u8],
    pub(crate) pair_count: usize,
    message_type: &'a [u8],
}

impl<'a> LatestEntry<'a> {
    /// Returns `None` if the value is corrupt.
    pub(crate) fn parse(mut value: &'a [u8]) -> Option<Self> {
        let id = StreamId::parse(read_string(&mut value)?)?;
        let fields = value;

        let mut pair_count = 0;
        let mut message_type = &b""[..];
        while !value.is_empty() {
            let (name, text) = read_string(&mut value).zip(read_string(&mut value))?;
            if Field::of(name) == Field::Type {
                message_type = text;
            }
            pair_count += 1;
        }
        Some(Self {
            id,
            fields,
            pair_count,
            message_type,
        })
    }

    /// Returns the names and values of the fields.
    pub(crate) fn pairs(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + use<'a> {
        let mut rest = self.fields;
        iter::from_fn(move || read_string(&mut rest).zip(read_string(&mut rest)))
    }

    pub(crate) fn is_deletion(&self) -> bool {
        self.message_type == DELETION.as_bytes()
    }
}

/// Encodes the names and values of an entry as one argument of a script that appends it. An index stores that argument.
#[inline]
pub(crate) fn entry_arg<'a>(out: &mut Vec<u8>, strings: impl Iterator<Item = &'a [u8]> + Clone) {
    let encoded_len = |string: &[u8]| match string.len() {
        len @ ..32 => 1 + len,
        len @ ..0x100 => 2 + len,
        len @ ..0x1_0000 => 3 + len,
        len => 5 + len,
    };
    let len = strings.clone().map(encoded_len).sum();
    resp::arg_with(out, len, |out| write_strings(out, strings));
}

/// Writes the contents of an [`entry_arg`].
#[inline]
pub(crate) fn write_strings<'a>(out: &mut Vec<u8>, strings: impl Iterator<Item = &'a [u8]>) {
    for string in strings {
        let _ = encode::write_str_len(out, string.len() as u32); // Writing to a vector cannot fail.
        out.extend_from_slice(string);
    }
}

fn read_string<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = decode::read_str_len(bytes).ok()?;
    bytes.split_off(..len as usize)
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    #[test]
    fn entry_argument_has_the_length_that_it_declares() {
        for len in [0, 31, 32, 255, 256, 65_535, 65_536] {
            let body = vec![7; len];
            let strings = [&b"b"[..], &body].into_iter();
            let (mut contents, mut expected, mut arg) = (Vec::new(), Vec::new(), Vec::new());
            write_strings(&mut contents, strings.clone());
            resp::arg(&mut expected, &contents);
            entry_arg(&mut arg, strings);
            assert!(arg == expected, "{len}");
        }
    }

    #[test]
    fn value_is_parsed_only_if_it_is_complete() {
        let value = b"\xa35-1\xa1b\xa2\x00\xff\xa1t\xa0";
        let entry = LatestEntry::parse(value).unwrap();

        assert_eq!((entry.id, entry.pair_count), (StreamId::new(5, 1), 2));
        let pairs: [(&[u8], &[u8]); 2] = [(b"b", b"\x00\xff"), (b"t", b"")];
        assert!(entry.pairs().eq(pairs));
        assert!(!entry.is_deletion());
        for len in [0, 3, 5, 6, 8, 11] {
            assert!(LatestEntry::parse(&value[..len]).is_none(), "{len}");
        }
    }
}
