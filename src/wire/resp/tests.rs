use proptest::{collection::vec, prelude::*};

use super::*;

#[test]
fn parses_headers() {
    let text = |at, len| Head::Text(ByteRange { at, len });
    for (bytes, want) in [
        (&b"$0\r\n\r\n"[..], text(4, 0)),
        (b"$3\r\nabc\r\n", text(4, 3)),
        (b"+OK\r\n", text(1, 2)),
        (b"$-1\r\n", Head::Nil),
        (b"*-1\r\n", Head::Nil),
        (b"*0\r\n", Head::Array(0)),
        (b"*12\r\n", Head::Array(12)),
        (b"*1234\r\n", Head::Array(1234)),
        (b"-ERR no\r\n", Head::Error(ByteRange { at: 1, len: 6 })),
        (b":-7\r\n", Head::Scalar(ByteRange { at: 1, len: 2 })),
    ] {
        let mut c = Cursor::new(bytes, 0);
        assert_eq!(c.head(), Ok(want), "{}", bytes.escape_ascii());
    }
}

#[test]
fn fast_paths_match_general_parser() {
    for n in [0, 7, 10, 999, 9999, 99_999, 100_000] {
        let mut wire = format!("${n}\r\n{}\r\n", "x".repeat(n)).into_bytes();
        let mut slow = Cursor::new(&wire, 0);
        let text = slow.any_head().unwrap();
        let mut quick = Cursor::new(&wire, 0);
        assert_eq!(quick.text().map(|t| t.map(Head::Text)), Ok(Some(text)));
        assert_eq!(quick.at(), slow.at());
        wire = format!("*{n}\r\n$1\r\nb\r\n").into_bytes();
        let mut quick = Cursor::new(&wire, 0);
        assert_eq!(quick.aggregate(), Ok(Head::Array(n)));
        assert_eq!(quick.one_byte(), Some(b'b'), "after {n}");
    }

    for other in [
        "*\r\n$1\r\nb",
        "*1\n$1\r\nb\r\n",
        "*1:\r\n1\r\n",
        "$1\r\nbb\r\n",
    ] {
        let bad = |scan: ParseResult<Head>| {
            assert!(matches!(scan, Err(ParseError::Invalid(_))), "{other:?}");
        };
        bad(Cursor::new(other.as_bytes(), 0).head());
        bad(Cursor::new(other.as_bytes(), 0).aggregate());
    }
}

#[test]
fn joined_argument_equals_concatenation() {
    let mut joined = Vec::new();
    let mut single = Vec::new();
    for (first, then) in [("re:once:{t}:", "id"), ("", "x"), ("x", ""), ("", "")] {
        arg_joined(&mut joined, first.as_bytes(), then.as_bytes());
        arg(&mut single, format!("{first}{then}").as_bytes());
    }
    assert_eq!(joined, single);
}

#[test]
fn invalid_resp_is_rejected() {
    for bytes in [
        &b"\r\n"[..],
        b"abc\r\n",
        b"$3\r\nabcde",
        b"$x\r\n",
        b"$-2\r\n",
        b"$99999999999\r\n",
        b"$2147483648\r\n",
        b"*-5\r\n",
        b"$?\r\n",
        b"+no\n",
    ] {
        let r = Cursor::new(bytes, 0).head();
        assert!(
            matches!(r, Err(ParseError::Invalid(_))),
            "{} {r:?}",
            bytes.escape_ascii()
        );
    }
}

#[test]
fn incomplete_input_reports_required_length() {
    let r = Cursor::new(b"$1000\r\nab", 0).head();
    assert_eq!(r, Err(ParseError::Incomplete(7 + 1000 + 2)));
    assert_eq!(
        Cursor::new(b"$10", 0).head(),
        Err(ParseError::Incomplete(4))
    );
    assert_eq!(Cursor::new(b"", 0).head(), Err(ParseError::Incomplete(1)));
}

#[test]
fn commands_are_written_as_arrays_of_strings() {
    let mut out = Vec::new();
    encode_command(&mut out, &[b"SET", b"k", b"0123456789"]);
    arg_number(&mut out, u64::MAX);
    assert_eq!(
        out,
        b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$10\r\n0123456789\r\n$20\r\n18446744073709551615\r\n"
    );
}

#[test]
fn lengths_round_trip() {
    for n in [0, 9, 10, 99, 100, 101, 999, 1000, 12_345, 1_234_567] {
        let mut out = Vec::new();
        command(&mut out, n);
        assert_eq!(out, format!("*{n}\r\n").into_bytes());
        assert_eq!(Cursor::new(&out, 0).head(), Ok(Head::Array(n)));
    }
}

fn value() -> impl Strategy<Value = Vec<u8>> {
    let leaf = prop_oneof![
        vec(any::<u8>(), 0..1200).prop_map(|b| {
            let mut out = Vec::new();
            arg(&mut out, &b);
            out
        }),
        Just(b"$-1\r\n".to_vec()),
        Just(b"*-1\r\n".to_vec()),
        any::<i64>().prop_map(|n| format!(":{n}\r\n").into_bytes()),
    ];

    leaf.prop_recursive(4, 40, 6, |inner| {
        vec(inner, 0..6).prop_map(|items| {
            let mut out = format!("*{}\r\n", items.len()).into_bytes();
            out.extend(items.concat());
            out
        })
    })
}

proptest! {
    #[test]
    fn value_boundaries_match_redis_crate(wire in value(), cut in any::<prop::sample::Index>()) {
        prop_assert_eq!(value_end(&wire), Ok(Some(wire.len())));
        prop_assert!(redis::parse_redis_value(&wire).is_ok());
        let cut = cut.index(wire.len());
        prop_assert_eq!(value_end(&wire[..cut]), Ok(None), "cut at {}", cut);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in vec(any::<u8>(), 0..300)) {
        let _ = value_end(&bytes);
    }
}
