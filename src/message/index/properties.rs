//! Property tests that compare the index with a reference parser and vary the input fragmentation.

use proptest::{collection::vec, option, prelude::*, sample::select};

use super::{
    tests::{AFTER, KEY, array, bulk, describe, scan},
    *,
};

/// The only valid payload reference in the generated replies.
const REFERENCE: &[u8] = b"0123456789abcdef0123456789abcdef 70000";

/// Parses a reply in fragments, cycling through `sizes`.
fn parse_fragmented(
    bytes: &[u8],
    sizes: &[usize],
) -> Result<Option<(Vec<String>, u32)>, &'static str> {
    let mut index = Index::with_capacity(1);
    let mut sizes = sizes.iter().cycle();
    let mut until = 0;
    loop {
        let before = index.at();
        let progress = index.advance(&bytes[..until], AFTER, &Filter::default())?;
        assert!(before <= index.at() && index.at() <= until);

        match progress {
            ParseProgress::Complete(end) => {
                assert_eq!(end, index.at());
                return Ok(Some((describe(bytes, &index), index.read())));
            }
            ParseProgress::ErrorReply(text) => return Ok(Some((vec![format!("{text:?}")], 0))),
            ParseProgress::Partial(need) => assert!(need > until, "{need} of {until}"),
        }

        if until == bytes.len() {
            return Ok(None);
        }

        until = bytes
            .len()
            .min(until + sizes.next().copied().unwrap_or(1).max(1));
    }
}

/// A reference implementation on top of the `redis` crate's parser. Yields each entry's ID, its
/// fields, and whether the last field lacks a value.
mod oracle {
    use redis::Value;

    /// A string, or `None` for nil.
    type Text = Option<Vec<u8>>;
    type Entry = (String, Vec<(Vec<u8>, Vec<u8>)>, bool);

    fn text(v: &Value) -> Option<Text> {
        match v {
            Value::BulkString(b) => Some(Some(b.clone())),
            Value::SimpleString(s) => Some(Some(s.clone().into_bytes())),
            Value::Okay => Some(Some(b"OK".to_vec())),
            Value::Nil => Some(None),
            _ => None,
        }
    }

    fn entry(v: &Value) -> Option<Entry> {
        let Value::Array(pair) = v else { return None };
        let [id, fields] = &pair[..] else { return None };
        let id = String::from_utf8(text(id)??).ok()?;
        let values: Vec<Value> = match fields {
            Value::Array(values) => values.clone(),
            Value::Nil => Vec::new(),
            _ => return None,
        };

        let mut fields = Vec::new();
        for pair in values.as_chunks::<2>().0 {
            fields.push((
                text(&pair[0])?.unwrap_or_default(),
                text(&pair[1])?.unwrap_or_default(),
            ));
        }

        Some((id, fields, !values.len().is_multiple_of(2)))
    }

    pub(super) fn read(reply: &[u8]) -> Option<Vec<Entry>> {
        let streams = match redis::parse_redis_value(reply).unwrap() {
            Value::Nil => return Some(Vec::new()),
            Value::Array(streams) => streams,
            _ => return None,
        };
        let [Value::Array(stream)] = &streams[..] else {
            return None;
        };
        let [name, entries] = &stream[..] else {
            return None;
        };
        text(name)??;

        let items = entries.as_sequence()?;
        let present = items.iter().filter(|item| **item != Value::Nil);
        let read: Vec<_> = present.map(entry).collect::<Option<_>>()?;
        (items.is_empty() || !read.is_empty()).then_some(read)
    }
}

/// Returns the expected description of an entry, in the format of [`describe`].
fn expected_description(fields: &[(Vec<u8>, Vec<u8>)], odd: bool) -> String {
    let last = |name: &[u8]| fields.iter().rfind(|(n, _)| n == name).map(|(_, v)| &v[..]);
    let reason = if odd {
        " OddFields"
    } else if last(b"b").is_none() {
        " NoBody"
    } else if last(b"t").is_none() {
        " NoType"
    } else if Headers::new(last(b"h").unwrap_or_default())
        .check()
        .is_err()
    {
        " Headers"
    } else {
        match last(b"x").filter(|_| last(b"b") == Some(b"")) {
            None => "",
            Some(REFERENCE) => " apart",
            Some(_) => " Reference",
        }
    };

    let text = |name| last(name).unwrap_or_default().escape_ascii().to_string();
    let body = text(if reason == " apart" { b"x" } else { b"b" });
    format!("{}{reason}", [body, text(b"t"), text(b"k")].join(","))
}

fn some_text() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        20 => vec(any::<u8>(), 0..20).prop_map(bulk),
        1 => vec(any::<u8>(), 90..1200).prop_map(bulk),
        3 => select(vec![&b""[..], REFERENCE]).prop_map(bulk),
        1 => Just(b"+OK\r\n".to_vec()),
        1 => Just(b"$-1\r\n".to_vec()),
    ]
}

fn some_fields() -> impl Strategy<Value = Vec<u8>> {
    let name = select(vec!["b", "t", "k", "c", "p", "h", "x", "", "bb"]).prop_map(bulk);
    let pairs = vec((name, some_text()), 0..6);
    (pairs, option::weighted(0.1, some_text())).prop_map(|(pairs, odd)| {
        let values = pairs.into_iter().flat_map(|(n, v)| [n, v]).chain(odd);
        array(&values.collect::<Vec<_>>())
    })
}

/// Generates an ID increment and fields, or `u64::MAX` and an invalid entry.
fn some_entry() -> impl Strategy<Value = (u64, Vec<u8>)> {
    let wrong = select(vec![
        "*-1\r\n",
        "$-1\r\n",
        "*-1\r\n",
        ":1\r\n",
        "*1\r\n$3\r\n9-9\r\n",
        "*0\r\n",
    ]);

    prop_oneof![
        30 => (1..3u64, some_fields()),
        1 => (0..1u64, some_fields()),
        1 => (1..3u64, Just(b"*-1\r\n".to_vec())),
        1 => (1..3u64, Just(b":3\r\n".to_vec())),
        2 => wrong.prop_map(|w| (u64::MAX, w.as_bytes().to_vec())),
    ]
}

fn some_entries() -> impl Strategy<Value = Vec<u8>> {
    let entries = vec(some_entry(), 0..8).prop_map(|entries| {
        let mut seq = 0;
        let entries = entries.into_iter().map(|(step, rest)| {
            if step == u64::MAX {
                return rest;
            }
            seq += step;
            array(&[bulk(format!("0-{seq}")), rest])
        });
        array(&entries.collect::<Vec<_>>())
    });
    prop_oneof![30 => entries, 1 => Just(b"$-1\r\n".to_vec()), 1 => Just(b":1\r\n".to_vec())]
}

fn some_reply() -> impl Strategy<Value = Vec<u8>> {
    let key = prop_oneof![
        30 => Just(bulk(KEY)),
        1 => Just(bulk("other")),
        1 => Just(b"$-1\r\n".to_vec()),
    ];
    (key, some_entries()).prop_map(|(key, entries)| array(&[array(&[key, entries])]))
}

proptest! {
    #[test]
    fn index_matches_reference_parser(reply in some_reply()) {
        let theirs = oracle::read(&reply).and_then(|entries| {
            let mut last = AFTER;
            let entries = entries.into_iter().enumerate().map(|(i, (id, fields, odd))| {
                let parsed = StreamId::parse(id.as_bytes()).filter(|id| *id > last)?;
                last = parsed;
                Some(format!("{id} #{} {}", i + 1, expected_description(&fields, odd)))
            });
            entries.collect::<Option<Vec<_>>>()
        });
        let ours = scan(&reply).ok().map(|index| describe(&reply, &index));
        prop_assert_eq!(ours, theirs, "{}", reply.escape_ascii());
    }

    #[test]
    fn fragmentation_does_not_change_result(
        reply in some_reply(),
        sizes in vec(1..40usize, 1..5),
    ) {
        let whole = parse_fragmented(&reply, &[reply.len()]);
        prop_assert_eq!(parse_fragmented(&reply, &sizes), whole.clone());
        prop_assert_eq!(parse_fragmented(&reply, &[1]), whole);
    }

    #[test]
    fn corrupted_fragmented_input_never_panics(
        mut reply in some_reply(),
        noise in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        cut in any::<prop::sample::Index>(),
    ) {
        for (at, byte) in noise {
            let at = at.index(reply.len());
            reply[at] = byte;
        }
        reply.truncate(cut.index(reply.len()) + 1);
        prop_assert_eq!(parse_fragmented(&reply, &[1]), parse_fragmented(&reply, &[reply.len()]));
    }
}
