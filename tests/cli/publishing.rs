//! `streamlane publish`.

use std::{io::Write, process::Stdio};

use crate::support::*;

const STREAM: &str = "re:s:{output}:0";

#[test]
fn publish_stores_all_message_fields() {
    let server = server();
    topic(&server, "output", 1);
    let args = ["publish", "output", "--type", "Note"];
    let publish = |more: &[&str]| run(&server, &[&args, more].concat());

    let id = publish(&["hello"]).stdout(0);
    assert_eq!(ids(&server, STREAM), [id.trim()]);
    let stored = fields(&server, STREAM, id.trim());
    let field = |name: &str| stored.iter().find(|(n, _)| n == name).map(|(_, v)| &**v);
    assert_eq!(
        (field("b"), field("t"), field("k")),
        (Some("hello"), Some("Note"), Some(""))
    );

    let object = publish(&[
        "--json",
        "--key",
        "k7",
        "--header",
        "source=shop",
        "--header",
        "empty=",
        "--correlation-id",
        "c1",
        "--partition",
        "0",
        "{\"n\":1}",
    ])
    .object(0);
    let stored = fields(&server, STREAM, object["id"].as_str().unwrap());
    let names: Vec<_> = stored.iter().map(|(n, v)| (&**n, &**v)).collect();
    assert_eq!(
        names[..4],
        [("b", "{\"n\":1}"), ("t", "Note"), ("k", "k7"), ("c", "c1")]
    );
    assert!(
        names[4].1.contains("source") && names[4].1.contains("shop"),
        "{names:?}"
    );

    let id = run_with(&server, &args, b"two\nlines\n").stdout(0);
    let stored = fields(&server, STREAM, id.trim());
    assert_eq!(stored[0].1, "two\nlines\n");

    let id = run_with(&server, &[&args[..], &["-"]].concat(), b"input").stdout(0);
    assert_eq!(fields(&server, STREAM, id.trim())[0].1, "input");
}

#[test]
fn input_lines_are_published_in_order() {
    let server = server();
    topic(&server, "output", 1);
    let args = ["publish", "output", "--type", "Line"];
    let input: Vec<_> = (0..1300).map(|n| format!("line {n}\n")).collect();
    let input = input.concat();
    let output = run_with(
        &server,
        &[&args[..], &["--lines"]].concat(),
        input.as_bytes(),
    )
    .stdout(0);
    let output: Vec<_> = output.lines().collect();
    assert_eq!(output.len(), 1300);
    assert!(ids(&server, STREAM) == output);
    assert_eq!(fields(&server, STREAM, output[777])[0].1, "line 777");

    let keyed = [&args[..], &["--keyed", "--json"]].concat();
    let objects = run_with(&server, &keyed, b"a\tone\nb\ttwo\tmore").objects(0);
    let stored: Vec<_> = objects
        .iter()
        .map(|o| fields(&server, STREAM, o["id"].as_str().unwrap()))
        .map(|f| (f[2].1.clone(), f[0].1.clone()))
        .collect();
    assert_eq!(
        stored,
        [("a".into(), "one".into()), ("b".into(), "two\tmore".into())]
    );

    let error = run_with(&server, &keyed, b"a\tone\nno tab\n").stderr(64);
    assert!(error.contains("line 2"), "{error}");
    assert_eq!(number(&server, &format!("XLEN {STREAM}")), 1302);

    // Earlier lines do not wait for a line without an ending.
    let output = run_with(&server, &keyed, b"a\tone\nno tab");
    assert_eq!(output.status, 64, "{output:?}");
    assert!(output.err.contains("only the first line was"), "{output:?}");
    assert_eq!(number(&server, &format!("XLEN {STREAM}")), 1303);
}

#[test]
fn delay_flag_schedules_the_message() {
    let server = server();
    drop(seed_topic(&server, "later", 2, 1));
    let delayed = run(
        &server,
        &[
            "publish", "later", "--type", "T", "--delay", "1h", "--key", "a", "x", "--json",
        ],
    );
    let delayed = delayed.object(0);
    assert!(delayed["due"].as_str().unwrap().ends_with('Z'), "{delayed}");
    assert!(!delayed["delayed"].as_str().unwrap().is_empty());
    assert_eq!(number(&server, "ZCARD re:dl:{later}"), 1);

    let text = run(
        &server,
        &["publish", "later", "--type", "T", "--delay", "90m", "x"],
    )
    .stdout(0);
    assert!(text.contains("due 20"), "{text}");
    assert_eq!(number(&server, "ZCARD re:dl:{later}"), 2);
}

#[test]
fn missing_topic_requires_create_flag() {
    let server = server();
    let error = run(&server, &["publish", "new", "--type", "T", "x"]).stderr(1);
    assert!(error.contains("--create"), "{error}");
    assert_eq!(number(&server, "DBSIZE"), 0);
    run(&server, &["publish", "new", "--type", "T", "x", "--create"]).stdout(0);
    run(&server, &["publish", "new", "--type", "T", "x"]).stdout(0);
    let lengths = number(&server, "XLEN re:s:{new}:0") + number(&server, "XLEN re:s:{new}:1");
    assert_eq!(lengths, 2);
}

#[test]
fn publish_reports_server_errors() {
    let server = server();
    drop(seed_topic(&server, "full", 1, 1));
    query(&server, "CONFIG SET maxmemory 1");
    let args = ["publish", "full", "--type", "T"];
    let error = run(&server, &[&args[..], &["x"]].concat()).stderr(2);
    assert!(error.contains("maxmemory"), "{error}");
    let lines = [&args[..], &["--lines", "--max-wait", "1ms"]].concat();
    let error = run_with(&server, &lines, b"a\nb\n").stderr(2);
    assert!(
        error.contains("line 1") && error.contains("maxmemory"),
        "{error}"
    );
    assert_eq!(number(&server, "XLEN re:s:{full}:0"), 1);
}

#[test]
fn keyless_messages_are_spread_within_and_across_runs() {
    let server = server();
    topic(&server, "jobs", 8);
    let lengths = || (0..8).map(|p| number(&server, &format!("XLEN re:s:{{jobs}}:{p}")));
    let lines = "job\n".repeat(320);
    let args = |last| ["publish", "jobs", "--type", "Job", last];
    run_with(&server, &args("--lines"), lines.as_bytes()).stdout(0);
    assert_eq!(lengths().collect::<Vec<_>>(), [40; 8]);

    for _ in 0..16 {
        run(&server, &args("job")).stdout(0);
    }
    assert!(lengths().filter(|n| *n > 40).count() > 2);
}

#[test]
fn key_needs_explicit_partition_with_custom_partitioner() {
    let server = server();
    run(
        &server,
        &["topics", "create", "output", "--partitioner", "tenant"],
    )
    .stdout(0);

    let args = ["publish", "output", "--type", "Note", "hello"];
    let publish = |more: &[&str]| run(&server, &[&args, more].concat());
    let refusal = publish(&["--key", "k"]).stderr(2);
    assert!(
        refusal.contains("tenant") && refusal.contains("explicit partition"),
        "{refusal}"
    );
    let id = publish(&["--key", "k", "--partition", "0"]).stdout(0);
    assert_eq!(ids(&server, STREAM), [id.trim()]);
    publish(&[]).stdout(0);
}

#[test]
fn publish_reports_the_id_if_no_replica_confirms() {
    let server = server();
    topic(&server, "output", 1);
    let args = "publish output --type T --wait-for-replicas 1 --timeout 2s body";
    let error = run(&server, &args.split(' ').collect::<Vec<_>>()).stderr(2);
    let expected = format!("stored as {} on the primary", ids(&server, STREAM)[0]);
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn publish_reads_what_tail_writes() {
    let server = server();
    let publisher = seed_topic(&server, "a", 1, 0).publisher("a").unwrap();
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let full = streamlane::Record::new("T", "{\"text\":\"two\\nlines\"}\n")
        .key("k")
        .correlation_id("c");
    let binary = streamlane::Record::new("U", b"\xff\0")
        .key(b"\xfe")
        .header("h", b"\xfd");
    for record in [
        full.traceparent(trace).header("h", "1").header("h", "2"),
        binary,
        streamlane::Record::new("V", ""),
    ] {
        publisher.send(&record).unwrap();
    }

    topic(&server, "b", 1);
    let lines = run(&server, &["tail", "a", "--from", "start", "--json"]).stdout(0);
    let publish =
        |input: &str| run_with(&server, &["publish", "b", "--from-json"], input.as_bytes());
    publish(&lines).stdout(0);

    for (line, error) in [
        ("text", "line 1 is not JSON"),
        (
            r#"{"type":"T","body":null,"payload":"missing"}"#,
            "has no \"body\"",
        ),
        (r#"{"type":"T","body":{"id":1}}"#, "has an invalid \"body\""),
        (
            r#"{"type":"T","body":"x","headers":{"a":"b"}}"#,
            "has an invalid \"headers\"",
        ),
    ] {
        assert!(publish(line).stderr(64).contains(error), "{line}");
    }

    let [original, copy] = ["a", "b"].map(|topic| {
        let entries = query(&server, &format!("XRANGE re:s:{{{topic}}}:0 - +"));
        let fields = entries.items().iter().map(|entry| {
            let pairs = entry.items()[1].items().chunks(2);
            pairs
                .filter(|pair| pair[0].text() != "u")
                .flatten()
                .cloned()
                .collect::<Vec<_>>()
        });
        fields.collect::<Vec<_>>()
    });
    assert_eq!((original.len(), &original), (3, &copy));
}

#[test]
fn topic_that_stays_full_ends_the_wait_and_the_missing_lines_are_named() {
    let server = server();
    run(
        &server,
        &[
            "topics",
            "create",
            "t",
            "--partitions",
            "1",
            "--max-backlog",
            "5",
        ],
    )
    .stdout(0);

    let output = run_with(
        &server,
        &[
            "publish",
            "t",
            "--type",
            "T",
            "--lines",
            "--max-wait",
            "300ms",
        ],
        "line\n".repeat(3000).as_bytes(), // More than one batch.
    );
    let stored = ids(&server, "re:s:{t}:0");
    assert_eq!(
        (output.status, output.out.lines().collect::<Vec<_>>()),
        (2, stored.iter().map(|id| &**id).collect())
    );

    let missing = format!("not published: lines {}-", stored.len() + 1);
    assert!(
        output.err.contains(&missing) && !output.err.contains("possibly"),
        "{output:?}"
    );
}

#[test]
fn lines_are_published_while_the_input_is_still_open() {
    let server = server();
    topic(&server, "output", 1);
    let mut command = program_for(&server, &["publish", "output", "--type", "T", "--lines"]);
    let command = command.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut child = command.spawn().unwrap();
    let mut input = child.stdin.take().unwrap();
    input.write_all(b"a\nb\n").unwrap();
    let were_published = eventually(TIMEOUT, || ids(&server, STREAM).len() == 2);
    drop(input);
    assert!(child.wait().unwrap().success() && were_published);
}

#[test]
fn incomplete_line_does_not_hold_back_earlier_lines() {
    let server = server();
    topic(&server, "output", 1);
    let mut child = program_for(&server, &["publish", "output", "--type", "T", "--lines"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();

    let first = "line\n".repeat(81) + "ha";
    for (text, count) in [(&*first, 81), ("lf\ncrlf\r", 82), ("\nlast", 83)] {
        stdin.write_all(text.as_bytes()).unwrap();
        let is_published = || ids(&server, STREAM).len() == count;
        assert!(eventually(TIMEOUT, is_published), "{count}");
    }

    drop(stdin);
    assert!(child.wait().unwrap().success());
    let newest = run(&server, &["tail", "output", "-n", "4", "--raw"]);
    assert_eq!(newest.stdout(0), "line\nhalf\ncrlf\nlast\n");
}
