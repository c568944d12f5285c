//! The files, pipes and arguments that the tool reads.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    process::Stdio,
};

use serde_json::{Value, json};
use streamlane::testing::PrivateServer;

use crate::support::*;

const LINES: &str = "publish t --type T --lines";
const KEYED: &str = "publish t --type T --keyed";
const FROM_JSON: &str = "publish t --from-json";
const REPLAY: &str = "publish t --from-json --speed 1";
const IMPORT: &str = "state import s -y";

fn cli(server: &PrivateServer, line: &str, input: impl AsRef<[u8]>) -> CliOutput {
    run_with(server, &line.split(' ').collect::<Vec<_>>(), input.as_ref())
}

/// Deletes all data, and creates the topic `t`.
fn clear(server: &PrivateServer) {
    query(server, "FLUSHALL");
    topic(server, "t", 1);
}

/// Returns the key and body of each message of `t`, or of each value of the state `s`.
fn stored(server: &PrivateServer, command: &str) -> Value {
    let (line, body) = if command.starts_with("state") {
        ("state export s", "value")
    } else {
        ("tail t --from start --json", "body")
    };
    let pair = |o: &Value| json!([o["key"], o.get("body_hex").unwrap_or(&o[body])]);
    cli(server, line, "").objects(0).iter().map(pair).collect()
}

/// Encodes `text` with a byte order mark.
pub(crate) fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let units = [0xfeff].into_iter().chain(text.encode_utf16());
    units.flat_map(to_bytes).collect()
}

#[test]
fn encodings_line_endings_and_blank_lines_do_not_change_the_result() {
    let server = server();
    for (command, text, expected) in [
        (
            LINES,
            "ü🚀\n \n\t\n \t \n a \n",
            json!([[null, "ü🚀"], [null, " a "]]),
        ),
        (
            KEYED,
            "ü\t1\n\t\n \n \t \nb\t\nc\t \n",
            json!([["ü", "1"], ["b", ""], ["c", " "]]),
        ),
        (
            FROM_JSON,
            "{\"type\":\"T\",\"body\":\"ü\"}\n \t\n",
            json!([[null, "ü"]]),
        ),
        (
            IMPORT,
            "{\"key\":\"ü\",\"value\":1}\n \t\n",
            json!([["ü", 1]]),
        ),
        ("state set s k -y", "[\n\"ü\"]\n", json!([["k", ["ü"]]])),
    ] {
        let windows = text.replace('\n', "\r\n");
        let blank_lines = "\n".repeat(2100); // More than one batch.
        for (name, input) in [
            ("UTF-8", format!("\u{feff}{windows}").into_bytes()),
            ("UTF-16LE", utf16(&windows, u16::to_le_bytes)),
            ("UTF-16BE", utf16(text, u16::to_be_bytes)),
            (
                "blank",
                (blank_lines + &text.replace('\n', "\n\r\n")).into(),
            ),
        ] {
            clear(&server);
            cli(&server, command, input).stdout(0);
            assert_eq!(stored(&server, command), expected, "{command}: {name}");
        }
    }
}

#[test]
fn first_line_of_a_slow_pipe_is_published_at_once() {
    let server = server();
    for first in [
        &b"1\n"[..],
        b"\xe4\n",
        b"\xff\n",
        b"\xef\xbb\xbf1\n",
        b"\xff\xfe1\0\n\0",
    ] {
        clear(&server);
        let mut command = program_for(&server, &LINES.split(' ').collect::<Vec<_>>());
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        let mut child = command.spawn().unwrap();
        child.stdin.as_mut().unwrap().write_all(first).unwrap();

        let is_published = eventually(TIMEOUT, || number(&server, "XLEN re:s:{t}:0") == 1);
        assert!(child.wait().unwrap().success() && is_published, "{first:?}");
    }
}

#[test]
fn indented_state_value_is_printed_as_json() {
    let server = server();
    cli(&server, "state set s k -y", "{\r\n\t\"a\":\"\\n\"\r\n}").stdout(0);
    let value = cli(&server, "state get s k", "").object(0);
    assert_eq!(value, json!({ "a": "\n" }));
}

#[test]
fn binary_bodies_and_inner_carriage_returns_are_unchanged() {
    let server = server();
    for (command, input, bodies) in [
        ("publish t --type T", &b"\xff\xfea\0"[..], &["fffe6100"][..]),
        ("publish t --type T", b"\xef\xbb\xbfa\rb", &["\u{feff}a\rb"]),
        (LINES, b"\xe4\n\xff\xfe\n", &["e4", "fffe"]),
        (LINES, b"\xef\xbb\xbf\xe4\n", &["e4"]),
        (LINES, b"MSH\rPID\nMSH\rPV1", &["MSH\rPID", "MSH\rPV1"]),
        (LINES, b"one\r", &["one"]),
        (LINES, b"\n\r\n", &[]),
    ] {
        clear(&server);
        cli(&server, command, input).stdout(0);
        let expected: Value = bodies.iter().map(|body| json!([null, body])).collect();
        assert_eq!(stored(&server, command), expected, "{input:?}");
    }
}

#[test]
fn invalid_line_is_reported_with_its_number_in_the_file() {
    let server = server();
    let value = r#"{"key":"a","value":1}"#;
    let carriage_returns = "line 1 has carriage returns (CR)";
    for (command, input, cause) in [
        (LINES, "a\rb\r".into(), carriage_returns),
        (KEYED, "a\t1\rb\t2".into(), carriage_returns),
        (FROM_JSON, "{}\r{}\r".into(), carriage_returns),
        (IMPORT, format!("{value}\r{value}\r"), carriage_returns),
        (KEYED, "\n\na\t1\n\nb\n".into(), "line 5 has no tab"),
        (KEYED, "a\t\nb\n".into(), "line 2 has no tab"),
        (
            FROM_JSON,
            "\r\n\r\n{x\r\n".into(),
            "line 3 is not JSON at column 2",
        ),
        (FROM_JSON, "[\n{}\n]\n".into(), "jq -c"),
        (FROM_JSON, "[{}]\n".into(), "jq -c"),
        (IMPORT, "{\n}\n".into(), "jq -c"),
        (
            IMPORT,
            format!("\n{value}\n\n{value}"),
            "line 4 has the same key as line 2",
        ),
    ] {
        clear(&server);
        let error = cli(&server, command, &input).stderr(64);
        let is_exact = error.contains(cause) && error.contains("nothing was");
        assert!(is_exact, "{input:?}: {error}");
        assert_eq!(number(&server, "XLEN re:s:{t}:0"), 0, "{input:?}");
    }

    let output = cli(&server, KEYED, "\n\na\t1\n\nb");
    assert!(output.err.contains("line 5 has no tab"), "{output:?}");
    assert!(output.err.contains("the first 3 lines"), "{output:?}");
}

#[test]
fn endless_input_is_refused_soon_after_the_limit() {
    const LEN: u64 = 16 << 20;

    let server = server();
    let settings = server.dir().join("settings.toml");
    fs::write(&settings, "max_message_bytes = 20000").unwrap();
    let limited = |command| format!("{command} --settings {}", settings.display());

    for (command, start, published) in [
        ("publish t --type T", "", 0),
        ("request t --type T", "", 0),
        ("state set s k -y", "", 0),
        (IMPORT, r#"{"key":"k","value":"#, 0),
        (FROM_JSON, r#"{"body":""#, 0),
        (FROM_JSON, r#"{"fields":[{"value":""#, 0),
        (REPLAY, r#"{"body_hex":""#, 0),
        (LINES, "", 0),
        (KEYED, "a\t1\n\nb\t", 1),
    ] {
        clear(&server);
        let line = limited(command);
        let mut child = program_for(&server, &line.split(' ').collect::<Vec<_>>())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = start.as_bytes().chain(io::repeat(b'1').take(LEN));
        let copied = io::copy(&mut input, &mut child.stdin.take().unwrap());

        let output = CliOutput::of(&child.wait_with_output().unwrap());
        assert!(copied.is_err(), "{command} has read all input");
        assert_eq!(output.status, 64, "{command}: {output:?}");
        assert!(
            output.err.contains("max_message_bytes (20000)"),
            "{output:?}"
        );
        assert_eq!(number(&server, "XLEN re:s:{t}:0"), published, "{command}");
    }

    // With its type, each of these messages has exactly the limit.
    let body = "\u{1}".repeat(19_999);
    let object = json!({ "type": "T", "body": body }).to_string();
    for (command, input) in [
        ("publish t --type T", body.clone()),
        (LINES, format!("{body}\r\n")),
        (FROM_JSON, object),
    ] {
        clear(&server);
        cli(&server, &limited(command), input).stdout(0);
        assert!(
            stored(&server, command) == json!([[null, body]]),
            "{command}"
        );
    }
}

#[test]
fn long_json_line_is_refused_by_its_shape_or_its_decoded_size() {
    const LIMIT: usize = 200_000;

    let server = server();
    clear(&server);
    let settings = server.dir().join("settings.toml");
    fs::write(&settings, format!("max_message_bytes = {LIMIT}")).unwrap();
    let limited = |command| format!("{command} --settings {}", settings.display());

    // Each input is shorter than a valid line of escapes.
    let (too_large, not_one) = ("exceeds max_message_bytes", "is not one JSON object");
    for (start, unit, cause) in [
        (r#"{"body":""#, "a", too_large),
        (r#"{"body":""#, r"\n", too_large),
        (r#"{"body_hex":""#, "f", too_large),
        ("[", "{},", not_one),
        ("", "{}", not_one),
        ("", "\0", not_one),
        ("", "{}\r", "has carriage returns"),
    ] {
        for command in [FROM_JSON, IMPORT] {
            let input = start.to_owned() + &unit.repeat(3 * LIMIT / unit.len());
            let error = cli(&server, &limited(command), input).stderr(64);
            assert!(error.contains(cause), "{command}: {start}{unit}: {error}");
        }
    }

    // An export of existing streams has each body twice.
    for byte in [b'a', b'"', 1, 0x7f, 0xff] {
        let body = vec![byte; LIMIT];
        let add: [&[u8]; 5] = [b"XADD", b"raw", b"*", b"data", &body];
        server.command(&add).unwrap();
    }
    cli(
        &server,
        "topics create e --stream-keys raw --body-field data",
        "",
    )
    .stdout(0);
    let export = cli(&server, "tail e --from start --json", "").stdout(0);
    cli(&server, &limited(FROM_JSON), export).stdout(0);
    let [original, copy] = ["e", "t"].map(|topic| {
        let line = format!("tail {topic} --from start --raw");
        let mut tail = program_for(&server, &line.split(' ').collect::<Vec<_>>());
        tail.output().unwrap().stdout
    });
    assert!(copy.len() > 5 * LIMIT && copy == original);
}

#[test]
fn unreadable_input_is_reported() {
    let server = server();
    clear(&server);
    let mut command = program_for(&server, &LINES.split(' ').collect::<Vec<_>>());
    let output = command.stdin(File::open(server.dir()).unwrap()).output();
    let error = CliOutput::of(&output.unwrap()).stderr(2);
    assert!(error.contains("the input cannot be read"), "{error}");
}

#[test]
fn date_is_not_taken_for_an_id() {
    let server = with_dead_letters(2);
    let cli = |line: &str| cli(&server, line, "");
    let stored = cli("dead-letters list lost billing --json").objects(0);
    let id = stored[0]["id"].as_str().unwrap();
    for command in [
        "tail lost --from",
        "tail lost --partition 0 --id",
        "reset lost billing -y --repeat --to",
        "skip lost billing -y --partition 0",
        "dead-letters show lost billing",
        &format!("dead-letters replay lost billing -y {id}"),
        &format!("dead-letters delete lost billing -y --discard {id}"),
    ] {
        for date in ["2027-02", "02-2027", "2027-11", "1726000000-0"] {
            let error = cli(&format!("{command} {date}")).stderr(64);
            assert!(error.contains("an ID (1726000000000-0)"), "{error}");
        }
    }
    let left = cli("dead-letters list lost billing --json").objects(0);
    assert_eq!(left, stored);

    query(&server, "XADD counters 2027-11 b x");
    query(&server, "XADD counters 2028-0 b y");
    cli("topics create cdc --stream-keys counters").stdout(0);
    for (from, count) in [
        ("lost --from 0-0", 2),
        ("lost --from 0-1", 2),
        ("cdc --from 2027-11", 1),
        ("cdc --partition 0 --id 2027-11", 1),
    ] {
        let found = cli(&format!("tail {from} --json")).objects(0);
        assert_eq!(found.len(), count, "{from}");
    }
}

#[test]
fn negative_numbers_are_values() {
    let server = with_dead_letters(1);
    let cli = |line: &str| cli(&server, line, "");
    cli("publish lost --type -1 --key -1007 --correlation-id -2 -3.5").stdout(0);
    let found = cli("tail lost --key -1007 --type -1 --json").object(0);
    assert!(found["correlation_id"] == "-2" && found["body"] == "-3.5");

    let count = cli("dead-letters list lost billing --key -1007 --error -1 --count");
    assert_eq!(count.stdout(0), "0\n");
    cli("state set s -1007 -5 -y").stdout(0);
    assert_eq!(cli("state get s -1007").stdout(0), "-5\n");
    cli("state delete s -1007 --discard -y").stdout(0);

    cli("publish lost --type T --key --lines").stderr(64);
}

#[test]
fn invalid_value_exits_64_and_names_its_cause() {
    let server = server();
    clear(&server);
    for (line, cause) in [
        ("request t --type T x --timeout 2h", "at most 1h"),
        ("--timeout 3601s request t --type T x", "at most 1h"),
        ("--timeout 61m topics list", "--timeout"),
        (
            "topics create n --format packed --keep-latest",
            "--keep-latest",
        ),
        ("topics create n --stream-keys a,a", "repeated"),
        (
            "topics alter t --max-backlog 9999999999999999 -y",
            "max_backlog",
        ),
        (
            "publish t --type T x --wait-for-replicas 101",
            "--wait-for-replicas",
        ),
        ("publish t --type T x --max-wait 1s", "--max-wait"),
        ("publish t --type T x --partition 9", "out of range"),
        ("publish t --type T --lines --partition 9", "out of range"),
        ("request t --type T x --partition 9", "out of range"),
        ("tail a{b", "braces"),
        ("pause t a{b", "braces"),
        ("consumers copy t c a{b -y", "braces"),
        ("consumers copy t c a:meta --dry-run", "reserved"),
        ("state get a{b k", "braces"),
        ("topics list --tls-ca ca.pem", "TLS"),
    ] {
        let error = cli(&server, line, "x\n").stderr(64);
        assert!(error.contains(cause), "{line}: {error}");
    }
    cli(&server, "topics list --timeout 1h", "").stdout(0);
}
