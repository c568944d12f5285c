//! Encodes delay queue items: an entry and its destination as a `MessagePack` array of strings.
//!
//! The elements are the [`Destination`], then alternating field names and values. The encoding
//! matches `cmsgpack.pack`, so scripts can also create and modify items.

use rmp::{decode, encode};

use crate::wire::{decimal, partition_of_hash};

/// A name and a value.
type OwnedField = (Vec<u8>, Vec<u8>);

/// Selects one of the target streams of a delay queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Destination {
    /// A fixed, 0-based index. Stored as a 1-based decimal number.
    Stream(u32),
    /// The hash of a key, which is mapped to a partition only when the item is due, because the topic can grow until
    /// then. Stored as `#` and 16 hexadecimal digits.
    KeyHash(u64),
}

impl Destination {
    /// Returns the 0-based index among `streams` targets. Must agree with `publish_due.lua`.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    pub(crate) fn index(self, streams: u32) -> u32 {
        match self {
            Self::Stream(index) => index,
            Self::KeyHash(hash) => partition_of_hash(hash, streams),
        }
    }

    fn parse(text: &[u8]) -> Option<Self> {
        if let Some(digits) = text.strip_prefix(b"#") {
            let mut hash = [0; 8];
            hex::decode_to_slice(digits, &mut hash).ok()?;
            return Some(Self::KeyHash(u64::from_be_bytes(hash)));
        }

        let number = u32::try_from(decimal::parse(text)?).ok()?;
        number.checked_sub(1).map(Self::Stream)
    }
}

/// Returns whether `id` has the form of a generated ID, which a name must not have.
pub(crate) fn is_generated_id(id: &str) -> bool {
    let is_part = |part: &str, is_digit: fn(&u8) -> bool| {
        part.len() == 16 && part.as_bytes().iter().all(is_digit)
    };
    id.split_once('-').is_some_and(|(time, token)| {
        is_part(time, u8::is_ascii_digit) && is_part(token, u8::is_ascii_hexdigit)
    })
}

/// Writes the item header. Call [`write_string`] twice for each of the `pairs` fields afterwards.
pub(crate) fn write_header(out: &mut Vec<u8>, destination: Destination, pairs: usize) {
    let _ = encode::write_array_len(out, 1 + 2 * pairs as u32); // Writing to a `Vec` cannot fail.
    match destination {
        Destination::Stream(index) => {
            write_string(out, (u64::from(index) + 1).to_string().as_bytes());
        }
        Destination::KeyHash(hash) => {
            let mut text = [b'#'; 17];
            let _ = hex::encode_to_slice(hash.to_be_bytes(), &mut text[1..]); // The length is exact.
            write_string(out, &text);
        }
    }
}

/// Appends a binary-safe string.
pub(crate) fn write_string(out: &mut Vec<u8>, bytes: &[u8]) {
    let _ = encode::write_str_len(out, bytes.len() as u32);
    out.extend_from_slice(bytes);
}

/// Returns the destination and the fields of an item, or `None` if it is corrupt.
#[cfg_attr(not(feature = "admin"), allow(dead_code))]
pub(crate) fn parse(mut bytes: &[u8]) -> Option<(Destination, Vec<OwnedField>)> {
    let count = decode::read_array_len(&mut bytes).ok()?;
    let mut read_string = || {
        let len = decode::read_str_len(&mut bytes).ok()? as usize;
        bytes.split_off(..len).map(<[u8]>::to_vec)
    };

    let destination = Destination::parse(&read_string()?)?;
    let fields = (0..count.checked_sub(1)? / 2).map(|_| Some((read_string()?, read_string()?)));
    Some((destination, fields.collect::<Option<_>>()?))
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;
    use crate::testing::{PrivateServer, Reply};

    fn item(target: u32, fields: &[(&[u8], &[u8])]) -> Vec<u8> {
        let mut out = Vec::new();
        write_header(&mut out, Destination::Stream(target), fields.len());
        for (name, value) in fields {
            write_string(&mut out, name);
            write_string(&mut out, value);
        }
        out
    }

    #[test]
    fn item_is_encoded_as_string_array() {
        let bytes = item(0, &[(b"b", b"\x00\xff"), (b"k", b"")]);
        assert_eq!(bytes, b"\x95\xa11\xa1b\xa2\x00\xff\xa1k\xa0");
        let bytes = item(65_535, &[]);
        assert_eq!(bytes, b"\x91\xa565536");
    }

    #[test]
    fn encoding_matches_server_cmsgpack() {
        let server = PrivateServer::start().unwrap();
        let mut client = server.client().unwrap();

        // The script copies 40 MB several times.
        client
            .set_timeout(std::time::Duration::from_mins(2))
            .unwrap();
        let all: Vec<u8> = (0..=255).collect();
        let large = all.repeat(20_000_000 / all.len());
        let texts: [&[u8]; 12] = [
            b"",
            b"\0",
            b"x",
            &all[..31],
            &all[..32],
            &all[..255],
            &all,
            &large[..0xffff],
            &large[..0x1_0000],
            &large,
            b"\xc0\xc1\xdd",
            b"\r\n$-1\r\n",
        ];
        let few: Vec<_> = texts.iter().map(|t| (*t, *t)).collect();

        let one: &[u8] = b"1";
        let many = vec![(one, one); 3000];
        let largest = vec![(&b""[..], one); 33_000]; // requires a 32-bit array length
        for fields in [&few[..], &few[..7], &few[..8], &[], &many, &largest] {
            let bytes = item(3, fields);
            let owned = fields.iter().map(|(n, v)| (n.to_vec(), v.to_vec()));
            assert!(parse(&bytes) == Some((Destination::Stream(3), owned.collect())));
            assert!(parse(&bytes[..bytes.len() - 1]).is_none());

            // Returns the length-prefixed strings, and whether repacking reproduces the item.
            let script = "local parts = cmsgpack.unpack(ARGV[1])
                local out = {}
                for i = 1, #parts do out[i] = #parts[i] .. ':' .. parts[i] end
                return {table.concat(out), cmsgpack.pack(parts) == ARGV[1] and 1 or 0, #parts}";
            let args = [&b"EVAL"[..], script.as_bytes(), b"0", &bytes];
            let reply = client.command(&args).unwrap();
            let mut expected = Vec::new();
            let head: [&[u8]; 1] = [b"4"];
            let pairs = fields.iter().flat_map(|(n, v)| [*n, *v]);
            for part in head.into_iter().chain(pairs) {
                expected.extend(format!("{}:", part.len()).into_bytes());
                expected.extend(part);
            }

            let [texts, same, n] = reply.items() else {
                panic!("{reply:?}")
            };
            assert_eq!(n.text(), (1 + 2 * fields.len()).to_string());
            assert!(*texts == Reply::Bulk(expected), "{} fields", fields.len());
            assert_eq!(same.int(), Some(1), "{} fields", fields.len());
        }
    }
}
