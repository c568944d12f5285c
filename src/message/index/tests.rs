use super::*;
use crate::wire::resp::ReplyReader;

pub(super) const KEY: &[u8] = b"re:s:{t}:0";
pub(super) const AFTER: StreamId = StreamId::MIN;

pub(super) fn bulk(bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    crate::wire::resp::arg(&mut out, bytes.as_ref());
    out
}

pub(super) fn array(items: &[Vec<u8>]) -> Vec<u8> {
    let mut out = format!("*{}\r\n", items.len()).into_bytes();
    out.extend(items.concat());
    out
}

fn entry(id: &str, fields: &[&str]) -> Vec<u8> {
    let fields: Vec<_> = fields.iter().map(bulk).collect();
    array(&[bulk(id), array(&fields)])
}

fn good(id: &str) -> Vec<u8> {
    entry(id, &["b", "B", "t", "T", "k", "K"])
}

/// Builds the reply to a read of [`KEY`].
fn nested(entries: &[Vec<u8>]) -> Vec<u8> {
    array(&[array(&[bulk(KEY), array(entries)])])
}

/// Parses a complete reply in one call.
fn scan_with(bytes: &[u8], cursor: StreamId, filter: &Filter) -> Result<Index, &'static str> {
    let mut index = Index::with_capacity(4);
    match index.advance(bytes, cursor, filter)? {
        ParseProgress::Complete(end) => assert_eq!(end, bytes.len()),
        other => panic!("{other:?} of {}", bytes.escape_ascii()),
    }
    Ok(index)
}

pub(super) fn scan(bytes: &[u8]) -> Result<Index, &'static str> {
    scan_with(bytes, AFTER, &Filter::default())
}

/// Formats each message for comparison.
pub(super) fn describe(bytes: &[u8], index: &Index) -> Vec<String> {
    let text = |span: ByteRange| span.of(bytes).escape_ascii().to_string();
    index
        .records()
        .iter()
        .map(|r| {
            let parts = [r.body, r.message_type, r.key].map(text);
            let reason = r.malformed.map_or(String::new(), |m| format!(" {m:?}"));
            let reason = reason
                + if r.location == BodyLocation::InArena {
                    ""
                } else {
                    " apart"
                };
            format!("{} #{} {}{reason}", r.id, r.nth, parts.join(","))
        })
        .collect()
}

#[track_caller]
fn assert_parses(bytes: &[u8], want: &[&str]) {
    let index = scan(bytes).unwrap_or_else(|e| panic!("{e}: {}", bytes.escape_ascii()));
    assert_eq!(describe(bytes, &index), want, "{}", bytes.escape_ascii());
}

#[track_caller]
fn assert_rejected(bytes: &[u8], expected: &str) {
    match scan(bytes) {
        Err(reason) => assert!(reason.contains(expected), "{reason}"),
        Ok(index) => panic!("{:?} of {}", describe(bytes, &index), bytes.escape_ascii()),
    }
}

#[test]
fn all_empty_reply_forms_yield_no_messages() {
    for nil in [b"*-1\r\n", b"$-1\r\n"] {
        assert_parses(nil, &[]);
        assert_parses(&array(&[array(&[bulk(KEY), nil.to_vec()])]), &[]);
    }
    assert_parses(b"*0\r\n", &[]);
    assert_parses(&nested(&[]), &[]);

    let index = scan(b"*-1\r\n").unwrap();
    assert_eq!((index.last(), index.read(), index.filtered()), (None, 0, 0));
}

#[test]
fn resp3_and_several_streams_are_errors() {
    let entries = array(&[good("1-0")]);
    let stream = |key: &[u8]| array(&[bulk(key), entries.clone()]);
    for streams in [
        [stream(KEY), stream(b"other")],
        [bulk(KEY), entries.clone()],
    ] {
        assert_rejected(&array(&streams), "more than one stream");
    }

    // Insert each RESP3 type before each value of a valid reply.
    let valid = nested(&[good("1-0"), good("2-0")]);
    let mut c = Cursor::new(&valid, 0);
    while c.at() < valid.len() {
        let (before, after) = valid.split_at(c.at());
        for value in [
            "_",
            "#t",
            ",1.5",
            "(12",
            "!3\r\nERR",
            "=5\r\ntxt:a",
            "%1",
            "~2",
            ">0",
            "|0",
        ] {
            let reply = [before, value.as_bytes(), b"\r\n", after].concat();
            assert_rejected(&reply, "an unknown type byte");

            // The replies to other commands pass through this reader.
            let mut reader = ReplyReader::default();
            reader.push(&reply);
            assert_eq!(reader.try_read(), Err("an unknown type byte"), "{value}");
        }
        c.head().unwrap();
    }
}

#[test]
fn nil_entries_are_skipped_but_all_nil_is_an_error() {
    for nil in ["*-1\r\n", "$-1\r\n"] {
        let nil = nil.as_bytes().to_vec();
        let some = [nil.clone(), good("1-0"), nil.clone(), good("1-1")];
        assert_parses(&nested(&some), &["1-0 #1 B,T,K", "1-1 #2 B,T,K"]);
        for n in 1..3 {
            assert_rejected(&nested(&vec![nil.clone(); n]), "only nil entries");
        }
    }
}

#[test]
fn unexpected_reply_shape_is_an_error() {
    let fields = array(&["b", "B", "t", "T"].map(bulk));
    for (entries, expected) in [
        (array(&[bulk("1-0")]), "not a pair of id and fields"),
        (
            array(&[bulk("1-0"), fields.clone(), bulk("x")]),
            "not a pair",
        ),
        (bulk("1-0"), "not a pair of id and fields"),
        (b":1\r\n".to_vec(), "not a pair of id and fields"),
        (
            array(&[array(&[good("1-0")])]),
            "not a pair of id and fields",
        ),
        (
            array(&[b"$-1\r\n".to_vec(), fields.clone()]),
            "without an id",
        ),
        (array(&[array(&[]), fields.clone()]), "other than a string"),
        (array(&[bulk("x"), fields.clone()]), "invalid entry id"),
        (array(&[bulk("1"), fields.clone()]), "invalid entry id"),
        (array(&[bulk("1-0-0"), fields]), "invalid entry id"),
        (array(&[bulk("1-0"), bulk("b")]), "other than fields"),
        (
            array(&[bulk("1-0"), array(&[array(&[]), bulk("x")])]),
            "other than a string",
        ),
        (
            array(&[bulk("1-0"), array(&[bulk("b"), b":1\r\n".to_vec()])]),
            "other than a string",
        ),
    ] {
        assert_rejected(&nested(&[good("0-9"), entries]), expected);
    }

    let entries = array(&[good("1-0")]);
    let stream = array(&[bulk(KEY), entries.clone()]);
    assert_rejected(&array(&[array(&[stream])]), "not a pair of key and entries");
    let three = array(&[bulk(KEY), entries.clone(), bulk("x")]);
    assert_rejected(&array(&[three]), "not a pair of key and entries");
    assert_rejected(&array(&[bulk(KEY)]), "not a pair of key and entries");
    assert_rejected(
        &array(&[array(&[bulk(KEY), bulk("x")])]),
        "something other than entries",
    );
    assert_rejected(
        &array(&[array(&[array(&[]), entries])]),
        "other than a string",
    );

    for scalar in ["+OK\r\n", ":7\r\n", "$1\r\nx\r\n"] {
        assert_rejected(scalar.as_bytes(), "a scalar instead of");
    }
}

#[test]
fn ids_must_increase_after_cursor() {
    let after = |cursor: &str, entries: &[Vec<u8>]| {
        let cursor = StreamId::parse(cursor.as_bytes()).unwrap();
        scan_with(&nested(entries), cursor, &Filter::default()).map(|i| i.last())
    };

    let max = "18446744073709551615-18446744073709551615";
    assert_eq!(
        after("4-9", &[good("5-0"), good(max)]),
        Ok(StreamId::parse(max.as_bytes()))
    );

    for (cursor, entries) in [
        ("5-0", &[good("5-0")][..]),
        ("5-1", &[good("5-0")]),
        ("0-0", &[good("0-0")]),
        ("0-0", &[good("5-0"), good("5-0")]),
        ("0-0", &[good("5-1"), good("5-0")]),
        (max, &[good("1-0")]),
    ] {
        assert_eq!(
            after(cursor, entries),
            Err("an id at or before one already read")
        );
    }
}

#[test]
fn malformed_entries_are_flagged_in_order() {
    for (fields, want) in [
        (&["foo", "bar"][..], ",, NoBody"),
        (&[], ",, NoBody"),
        (&["", ""], ",, NoBody"),
        (&["t", "T"], ",T, NoBody"),
        (&["b", "B"], "B,, NoType"),
        (&["b", "B", "t", "T", "k"], "B,T, OddFields"),
        (&["b"], ",, OddFields"),
        (&["b", "B", "t", "T", "h", "6:sou"], "B,T, Headers"),
        (&["b", "B", "t", "T", "h", "x:a1:b"], "B,T, Headers"),
        (&["b", "B", "t", "T", "h", "1:a"], "B,T, Headers"),
        (&["b", "", "t", ""], ",,"),
        (&["t", "T", "x", "X", "k", "K", "b", "B"], "B,T,K"),
        (
            &["b", "1", "t", "T", "b", "2", "t", "U", "k", "x", "k", "y"],
            "2,U,y",
        ),
        (&["b", "B", "t", "T", "h", "1:", "h", "1:a1:b"], "B,T,"),
    ] {
        let reply = nested(&[good("1-0"), entry("2-0", fields), good("3-0")]);
        assert_parses(
            &reply,
            &["1-0 #1 B,T,K", &format!("2-0 #2 {want}"), "3-0 #3 B,T,K"],
        );
    }

    let bare = array(&[bulk("2-0"), b"*-1\r\n".to_vec()]);
    assert_parses(&nested(&[bare]), &["2-0 #1 ,, NoBody"]);
    let nil = || b"$-1\r\n".to_vec();
    let nils = array(&[nil(), nil(), bulk("b"), nil(), bulk("t"), bulk("T")]);
    assert_parses(&nested(&[array(&[bulk("2-0"), nils])]), &["2-0 #1 ,T,"]);
}

#[test]
fn valid_payload_reference_is_detected_and_invalid_one_flagged() {
    let good = &format!("{:032} 70000", 7);
    let external = format!("1-0 #1 {good},T,K apart");
    let of = |body, reference| entry("1-0", &["b", body, "t", "T", "k", "K", "x", reference]);
    for (entry, want) in [
        (of("", good), &*external),
        (
            entry("1-0", &["x", "?", "x", good, "t", "T", "b", "", "k", "K"]),
            &external,
        ),
        (of("", ""), "1-0 #1 ,T,K Reference"),
        (of("", "re:x:{other}:1 70000"), "1-0 #1 ,T,K Reference"),
        // Field `x` is ignored if the body is non-empty or missing.
        (of("B", good), "1-0 #1 B,T,K"),
        (of("B", "?"), "1-0 #1 B,T,K"),
        (
            entry("1-0", &["t", "T", "k", "K", "x", good]),
            "1-0 #1 ,T,K NoBody",
        ),
        (entry("1-0", &["b", "", "x", good]), "1-0 #1 ,, NoType"),
    ] {
        let reply = nested(&[entry]);
        assert_parses(&reply, &[want]);
        let mut index = scan(&reply).unwrap();
        assert_eq!(index.has_external_payloads(), want == external);
        let reference = index.reference(0, &reply);
        assert_eq!(
            reference.map(PayloadRef::len),
            (want == external).then_some(70_000)
        );
        assert!(index.reference(1, &reply).is_none());

        index.clear(0);
        assert!(!index.has_external_payloads());
    }

    let mut index = scan(&nested(&[of("", good)])).unwrap();
    index.set_payload(0, None);
    assert_eq!(index.records()[0].location, BodyLocation::Missing);

    let body = ByteRange { at: 9, len: 70_000 };
    index.set_payload(0, Some(body));
    assert_eq!(
        (index.records()[0].location, index.records()[0].body),
        (BodyLocation::InArena, body)
    );
}

#[test]
fn many_fields_and_binary_values_are_accepted() {
    let all: Vec<u8> = (0..=255).collect();
    let mut fields: Vec<_> = (0..10_000)
        .flat_map(|n| [bulk(n.to_string()), bulk(&all)])
        .collect();
    fields.extend([
        bulk("b"),
        bulk(&all),
        bulk("t"),
        bulk(&all),
        bulk("k"),
        bulk(&all),
    ]);

    let reply = nested(&[array(&[bulk("1-0"), array(&fields)])]);
    let index = scan(&reply).unwrap();
    let r = index.records()[0];
    assert_eq!((r.pairs, r.malformed), (10_003, None));

    for span in [r.body, r.message_type, r.key] {
        assert_eq!(span.of(&reply), all);
    }
}

#[test]
fn filter_keeps_listed_types_and_counts_others() {
    let reply = nested(&[
        entry("1-0", &["b", "1", "t", "A.On"]),
        entry("2-0", &["b", "2", "t", "A.Ones"]),
        entry("3-0", &["foo", "bar"]),
        entry("4-0", &["b", "4", "t", "B", "t", "A.On"]),
        entry("5-0", &["b", "5", "t", "a.on"]),
        entry("6-0", &["b", "6", "t", ""]),
        entry("7-0", &["b", "7", "t", "A.On"]),
    ]);

    let kept = |types: &[&str]| {
        let index = scan_with(&reply, AFTER, &Filter::new(types.iter().copied())).unwrap();
        assert_eq!(
            index.last(),
            StreamId::parse(b"7-0"),
            "filtered entries should advance the cursor"
        );
        let kept: Vec<u32> = index.records().iter().map(|r| r.nth).collect();
        assert_eq!((index.read(), index.filtered()), (7, 7 - kept.len() as u32));
        kept
    };

    assert_eq!(
        kept(&["A.On"]),
        [1, 3, 7],
        "the first type field should be matched case-sensitively"
    );
    assert_eq!(kept(&["B", "A.Ones", "A.On", "A.On", " "]), [1, 2, 3, 4, 7]);
    assert_eq!(kept(&["nobody"]), [3], "it has no type");

    for all in [&[][..], &["", "  "]] {
        assert_eq!(kept(all), [1, 2, 3, 4, 5, 6, 7]);
    }
}

#[test]
fn prefix_counts_delivered_and_filtered_entries() {
    let other = |id| entry(id, &["b", "B", "t", "Other"]);
    let bytes = nested(&[
        other("2-0"),
        good("4-0"),
        other("6-0"),
        other("8-0"),
        good("10-0"),
    ]);
    let mut index = Index::with_capacity(4).tracking_skipped();
    index.advance(&bytes, AFTER, &Filter::new(["T"])).unwrap();

    for ms in 1..=11 {
        let entries = ms / 2;
        let expected = Prefix {
            entries: entries as u32,
            last: (entries > 0).then(|| StreamId::new(2 * entries, 0)),
        };
        assert_eq!(index.prefix(StreamId::new(ms, 0)), expected);
    }
}

#[test]
fn error_replies_are_detected() {
    let rejection = b"-LOADING wait\r\n";
    match Index::default().advance(rejection, AFTER, &Filter::default()) {
        Ok(ParseProgress::ErrorReply(text)) => assert_eq!(text.of(rejection), b"LOADING wait"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn cleared_index_restarts_at_given_offset() {
    let mut reply = b":1\r\n".to_vec();
    reply.extend(nested(&[good("1-0")]));
    let mut index = scan(&nested(&[good("9-0"), entry("9-1", &[])])).unwrap();
    index.clear(4);
    let progress = index.advance(&reply, AFTER, &Filter::default());
    assert_eq!(progress, Ok(ParseProgress::Complete(reply.len())));
    assert_eq!(describe(&reply, &index), ["1-0 #1 B,T,K"]);
}

#[test]
fn parsing_resumes_after_split_at_any_byte() {
    let entries = [
        good("1-0"),
        entry("1-1", &["b"]),
        b"$-1\r\n".to_vec(),
        good("2-0"),
    ];
    for reply in [nested(&entries), nested(&[])] {
        let whole = scan(&reply).unwrap();
        for cut in 0..reply.len() {
            let mut index = Index::with_capacity(4);
            let mut go = |bytes| index.advance(bytes, AFTER, &Filter::default());
            match go(&reply[..cut]) {
                Ok(ParseProgress::Partial(need)) => assert!(cut < need && need <= reply.len()),
                other => panic!("cut at {cut}: {other:?}"),
            }
            assert_eq!(go(&reply), Ok(ParseProgress::Complete(reply.len())));
            assert_eq!(describe(&reply, &index), describe(&reply, &whole));
        }
    }
}
