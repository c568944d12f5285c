//! `streamlane tail`.

use std::{
    io::{BufRead, BufReader},
    process::Stdio,
    time::Duration,
};

use streamlane::{
    Settings, Streams, admin::reset::ResetTo, config::TopicSettings, testing::Aof,
    testing::PrivateServer,
};

use crate::support::*;

fn all(server: &PrivateServer, topic: &str) -> Vec<String> {
    let mut all = [0, 1]
        .map(|p| ids(server, &format!("re:s:{{{topic}}}:{p}")))
        .concat();
    all.sort_by_key(|id| id.parse::<streamlane::StreamId>().unwrap());
    all
}

fn bodies(lines: &[serde_json::Value]) -> Vec<&str> {
    lines.iter().map(|l| l["body"].as_str().unwrap()).collect()
}

#[test]
fn tail_applies_range_and_filters_without_writing() {
    let server = server();
    drop(seed_topic(&server, "read", 2, 60));
    let before = query(&server, "KEYS *").items().len();
    let stored = all(&server, "read");
    let tail =
        |more: &[&str]| run(&server, &[&["tail", "read", "--json"], more].concat()).objects(0);

    let newest = tail(&[]);
    assert_eq!(newest.len(), 10);
    let ids_of = |lines: &[serde_json::Value]| -> Vec<String> {
        lines
            .iter()
            .map(|l| l["id"].as_str().unwrap().to_owned())
            .collect()
    };
    assert_eq!(ids_of(&newest), stored[50..]);
    assert_eq!(ids_of(&tail(&["-n", "25"])), stored[35..]);

    let from_start = tail(&["--from", "start"]);
    let mut sorted = ids_of(&from_start);
    sorted.sort_by_key(|id| id.parse::<streamlane::StreamId>().unwrap());
    assert_eq!(sorted, stored);

    for p in [0, 1] {
        let lines: Vec<_> = from_start
            .iter()
            .filter(|l| l["partition"] == p)
            .cloned()
            .collect();
        assert_eq!(ids_of(&lines), ids(&server, &format!("re:s:{{read}}:{p}")));
        assert_eq!(
            ids_of(&tail(&["--from", "start", "--partition", &p.to_string()])),
            ids_of(&lines)
        );
    }

    assert_eq!(tail(&["--from", "1h"]).len(), 60);
    assert_eq!(tail(&["--from", "end"]).len(), 0);
    assert_eq!(tail(&["--from", "start", "-n", "7"]).len(), 7);
    let nowhere = run(&server, &["tail", "read", "--partition", "2"]);
    assert!(nowhere.stderr(1).contains("no partition 2"));
    let fourth_id = ids(&server, "re:s:{read}:0")[3].clone();
    let rest = tail(&["--from", &fourth_id, "--partition", "0"]);
    assert_eq!(ids_of(&rest), ids(&server, "re:s:{read}:0")[4..]);

    // Filter by type, header and key.
    run(
        &server,
        &[
            "publish", "read", "--type", "Odd", "--key", "k3", "--header", "a=1", "one",
        ],
    )
    .stdout(0);

    run(
        &server,
        &[
            "publish", "read", "--type", "T", "--header", "a=1", "--header", "b=2", "two",
        ],
    )
    .stdout(0);
    assert_eq!(bodies(&tail(&["--type", "Odd"])), ["one"]);
    assert_eq!(bodies(&tail(&["--header", "a=1"])), ["one", "two"]);
    assert_eq!(
        bodies(&tail(&["--header", "a=1", "--header", "b=2"])),
        ["two"]
    );
    let keyed = tail(&["--from", "start", "--key", "k3"]);
    assert_eq!(bodies(&keyed), ["3", "13", "23", "33", "43", "53", "one"]);
    assert_eq!(keyed[6]["headers"][0]["name"], "a");

    let raw = run(
        &server,
        &["tail", "read", "--from", "start", "--key", "k3", "--raw"],
    )
    .stdout(0);
    assert_eq!(raw, "3\n13\n23\n33\n43\n53\none\n");
    let text = run(&server, &["tail", "read", "-n", "1"]).stdout(0);
    assert!(text.trim_end().ends_with(" T - two"), "{text}");
    assert_eq!(query(&server, "KEYS *").items().len(), before);
    let error = run(&server, &["tail", "nowhere"]).stderr(1);
    assert!(error.contains("nowhere"), "{error}");
}

#[test]
fn tail_follow_prints_new_messages() {
    let server = server();
    let streams = seed_topic(&server, "grow", 2, 3);
    let mut child = program_for(&server, &["tail", "grow", "--follow", "--json", "-n", "2"])
        .stdout(Stdio::piped())
        .stderr(Stdio::inherit())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    let mut next =
        || -> serde_json::Value { serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap() };
    assert_eq!(
        (next()["body"].clone(), next()["body"].clone()),
        ("1".into(), "2".into())
    );

    let publisher = streams.publisher("grow").unwrap();
    for n in 10..40 {
        let id = publisher.publish("one key", "T", n.to_string()).unwrap();
        let line = next();
        assert_eq!(
            (&line["body"], &line["id"]),
            (&n.to_string().into(), &id.to_string().into())
        );
    }

    // New partitions are followed too.
    run(&server, &["topics", "grow", "grow", "3", "--yes"]).stdout(0);
    let id = query(&server, "XADD re:s:{grow}:2 * b new t T").text();
    let line = next();
    assert_eq!(
        (&line["body"], &line["partition"], &line["id"]),
        (&"new".into(), &2.into(), &id.into())
    );

    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn an_entry_is_shown_with_all_its_fields() {
    let server = server();
    topic(&server, "single", 1);
    let id = query(
        &server,
        "XADD re:s:{single}:0 7-1 b hello t Note k key x9 extra",
    )
    .text();
    let text = run(
        &server,
        &["tail", "single", "--partition", "0", "--id", &id],
    )
    .stdout(0);
    for words in ["entry 7-1  partition 0", "Note", "hello", "5 bytes"] {
        assert!(text.contains(words), "{words}: {text}");
    }

    let object = run(
        &server,
        &["tail", "single", "--partition", "0", "--id", &id, "--json"],
    )
    .object(0);
    assert_eq!(
        (&object["body"], &object["type"], &object["key"]),
        (&"hello".into(), &"Note".into(), &"key".into())
    );

    let pairs: Vec<_> = object["fields"]
        .as_array()
        .unwrap()
        .iter()
        .map(|f| {
            (
                f["name"].as_str().unwrap().to_owned(),
                f["value"].as_str().unwrap().to_owned(),
            )
        })
        .collect();
    assert_eq!(pairs, fields(&server, "re:s:{single}:0", &id));

    server
        .command(&[
            &b"XADD"[..],
            b"re:s:{single}:0",
            b"8-1",
            b"b",
            b"\xff\x00",
            b"t",
            b"\x1b[2J",
        ])
        .unwrap();

    let object = run(
        &server,
        &[
            "tail",
            "single",
            "--partition",
            "0",
            "--id",
            "8-1",
            "--json",
        ],
    )
    .object(0);
    assert_eq!(
        (&object["body_hex"], &object["type"]),
        (&"ff00".into(), &"\x1b[2J".into())
    );
    let text = run(&server, &["tail", "single", "--from", "start"]).stdout(0);
    assert!(!text.contains('\x1b'), "{text:?}");

    run(
        &server,
        &["tail", "single", "--partition", "0", "--id", "9-9"],
    )
    .stderr(1);
    assert_eq!(
        run(
            &server,
            &["tail", "single", "--partition", "5", "--id", "9-9"]
        )
        .status,
        1
    );
}

#[test]
fn external_payloads_are_shown_or_reported_missing() {
    // Without the AOF, `--verbose` adds a warning.
    let server = PrivateServer::builder()
        .aof(Aof::EverySecond)
        .start()
        .unwrap();
    let topic = TopicSettings::default()
        .partitions(1)
        .claim_check_above(64 << 10);
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("apart", topic)).unwrap();
    let publisher = streams.publisher("apart").unwrap();
    let body = |n: usize, bytes| format!("{n}").repeat(bytes);
    let publish = |n, bytes| publisher.publish("k", "T", body(n, bytes)).unwrap();
    let sizes = [5, 70_000, 2_000_000, 80_000];
    let ids: Vec<_> = (0..).zip(sizes).map(|(n, b)| publish(n, b)).collect();

    let reference = fields(&server, "re:s:{apart}:0", &ids[3].to_string());
    let reference = &reference.iter().find(|(name, _)| name == "x").unwrap().1;
    let payload = format!("re:x:{{apart}}:{}", reference.split(' ').next().unwrap());
    assert_eq!(number(&server, &format!("STRLEN {payload}")), 80_000);
    query(&server, &format!("DEL {payload}"));

    let lines = run(&server, &["tail", "apart", "--json"]).objects(0);
    let states: Vec<_> = lines.iter().map(|l| l["payload"].as_str()).collect();
    assert_eq!(
        states,
        [None, Some("fetched"), Some("fetched"), Some("missing")]
    );

    let bodies: Vec<_> = lines.iter().map(|l| l["body"].as_str()).collect();
    let small = body(0, 5);
    let large = body(1, 70_000);
    let huge = body(2, 2_000_000);
    assert!(bodies == [Some(&*small), Some(&*large), Some(&*huge), None]);
    let text = run(
        &server,
        &["tail", "apart", "--from", "start", "--allow-trimmed"],
    )
    .stdout(0);
    let lines: Vec<_> = text.lines().collect();
    assert!(lines[1].ends_with(&format!(" T k {large}")), "{}", lines[1]);
    assert!(lines[2].ends_with(&huge));
    assert!(lines[3].ends_with("(missing: 80000 bytes, stored externally, expired or deleted)"));

    let raw = run(&server, &["tail", "apart", "--from", "start", "--raw"]);
    assert_eq!(
        (raw.status, raw.out),
        (2, format!("{small}\n{large}\n{huge}\n\n"))
    );
    assert!(raw.err.contains("the payloads of 1 of its messages"));
    let line = raw.err.lines().find(|l| l.contains(&ids[3].to_string()));
    assert!(line.unwrap().contains("missing"), "{}", raw.err);

    let one = |n: usize, flag| {
        run(
            &server,
            &[
                "tail",
                "apart",
                "--partition",
                "0",
                "--id",
                &ids[n].to_string(),
                flag,
            ],
        )
    };

    assert_eq!(one(2, "--raw").stdout(0), body(2, 2_000_000));
    assert_eq!(one(2, "--json").object(0)["body"], body(2, 2_000_000));
    assert!(
        one(2, "--verbose")
            .stdout(0)
            .contains("body      2000000 bytes\n")
    );
    assert!(
        one(3, "--verbose")
            .stdout(1)
            .contains("missing: 80000 bytes")
    );
    assert!(one(3, "--raw").stderr(1).contains("missing: 80000 bytes"));
    assert_eq!(one(3, "--json").object(1)["payload"], "missing");
}

#[test]
fn existing_stream_is_shown_and_survives_topic_deletion() {
    let server = server();
    let cli = |args: &str| run(&server, &args.split(' ').collect::<Vec<_>>());
    query(&server, "XADD cdc * key 1 value {}");
    cli("topics create cdc --stream-keys cdc --key-field key").stdout(0);
    let line = cli("tail cdc").stdout(0);
    assert!(line.ends_with(" - 1 key=1 value={}\n"), "{line}");

    let topic = TopicSettings::default()
        .stream_keys(["cdc"])
        .body_field("value");
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("cdc", topic)).unwrap();
    let consumer = streams
        .consumer("cdc")
        .name("c")
        .handler(|_: &streamlane::Message<'_>| Ok(()));
    consumer
        .start()
        .unwrap()
        .drain(Duration::from_secs(30))
        .unwrap();

    query(&server, "XADD cdc * key 2 value []");
    let lines = cli("tail cdc --from start --json").objects(0);
    assert_eq!(bodies(&lines), ["{}", "[]"]);
    assert_eq!(lines[1]["fields"][0]["value"], "2");
    assert_eq!(cli("status --json").object(1)["lag"], 1);

    cli("topics delete cdc --force --discard --repeat --yes");
    assert_eq!(
        [number(&server, "DBSIZE"), number(&server, "XLEN cdc")],
        [1, 2]
    );
}

/// A time in the year 2286, in milliseconds.
pub(crate) const FUTURE: u64 = 9_999_999_999_999;

/// Adds `count` entries to topic `t`, `step` milliseconds apart. Each body is the time, padded to `bytes`.
pub(crate) fn add_entries(
    server: &PrivateServer,
    partition: usize,
    [first, step, count, bytes]: [u64; 4],
) {
    let script = format!(
        "for n = 0, {count} - 1 do
           local ms = string.format('%d', {first} + n * {step})
           redis.call('XADD', KEYS[1], ms .. '-0', 'b', ms .. string.rep(' ', {bytes} - #ms), 't', 'T')
         end"
    );
    let key = format!("re:s:{{t}}:{partition}");
    server.command(&["EVAL", &script, "1", &key]).unwrap();
}

/// Returns the number that follows `label` in the server's statistics.
pub(crate) fn statistic(server: &PrivateServer, label: &str) -> u64 {
    let info = query(server, "INFO everything").text();
    let (_, rest) = info.split_once(label).unwrap();
    rest.split([',', '\r']).next().unwrap().parse().unwrap()
}

#[test]
fn tail_merges_partitions_by_time_and_reads_each_entry_once() {
    let server = server();
    for (name, partitions) in [
        (
            "grown",
            [[1, 1, 900, 500], [800, 1, 300, 500], [850, 1, 300, 500]],
        ),
        ("even", [[1, 1, 600, 500]; 3]),
        ("skewed", [[1, 1, 900, 500], [1, 90, 10, 500], [1, 1, 0, 0]]),
        (
            "future",
            [[FUTURE, 1, 300, 500], [1, 2, 600, 500], [2, 2, 600, 500]],
        ),
        (
            "large",
            [[1, 1, 900, 500], [1000, 1, 6, 400_000], [1, 1, 0, 0]],
        ),
    ] {
        query(&server, "FLUSHALL");
        topic(&server, "t", 3);
        let mut expected = Vec::new();
        let mut stored_bytes = 0;
        for (partition, entries) in partitions.into_iter().enumerate() {
            add_entries(&server, partition, entries);
            let [first, step, count, bytes] = entries;
            expected.extend((0..count).map(|n| first + n * step));
            stored_bytes += count * bytes;
        }
        expected.sort_unstable();

        query(&server, "CONFIG RESETSTAT");
        let text = run(&server, &["tail", "t", "--from", "start", "--raw"]).stdout(0);
        let times = text.lines().map(|line| line.split(' ').next().unwrap());
        assert!(times.eq(expected.iter().map(u64::to_string)), "{name}");

        // `XINFO STREAM` also returns entries.
        let sent_bytes = statistic(&server, "total_net_output_bytes:");
        assert!(sent_bytes < stored_bytes * 7 / 4, "{name}: {sent_bytes}");
        let reads = statistic(&server, "cmdstat_xread:calls=");
        assert!(reads <= 12, "{name}: {reads}");
    }
}

#[test]
fn copy_of_a_grown_topic_keeps_each_key_in_order() {
    let server = server();
    let cli = |args: &str, input: &str| {
        run_with(
            &server,
            &args.split(' ').collect::<Vec<_>>(),
            input.as_bytes(),
        )
        .stdout(0)
    };

    for format in ["plain", "packed"] {
        query(&server, "FLUSHALL");
        cli(
            &format!("topics create a --partitions 1 --format {format}"),
            "",
        );
        for round in 0..7 {
            if round == 6 {
                cli("topics grow a 3 --yes", "");
            }
            let lines: Vec<_> = (0..10).map(|key| format!("k{key}\t{round}\n")).collect();
            cli("publish a --type T --keyed", &lines.concat());
        }

        cli("topics create b --partitions 1", "");
        cli(
            "publish b --from-json",
            &cli("tail a --from start --json", ""),
        );
        let rounds = cli("tail b --from start --raw", "");
        assert_eq!(rounds.lines().count(), 70, "{format}");
        assert!(rounds.lines().is_sorted(), "{format}: {rounds:?}");
    }
}

#[test]
fn tail_prints_future_ids_although_newer_messages_sort_before_them() {
    let server = server();
    topic(&server, "t", 2);
    add_entries(&server, 0, [1, 1, 600, 2000]);
    add_entries(&server, 1, [FUTURE, 1, 10, 0]);
    let mut child = program_for(&server, &["tail", "t", "--from", "start", "--raw"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();

    // The tool has determined the ends, and blocks on the full pipe.
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    add_entries(&server, 0, [1000, 1, 600, 0]);

    assert_eq!(lines.map_while(Result::ok).count(), 609);
    assert!(child.wait().unwrap().success());
}

/// Runs `tail t` with `options`, and calls `action` while the tool is blocked on its output. Returns the exit status, the
/// number of lines and stderr.
pub(crate) fn tail_with_pause(
    server: &PrivateServer,
    options: &str,
    action: impl FnOnce(),
) -> (i32, usize, String) {
    let args: Vec<_> = ["tail", "t"]
        .into_iter()
        .chain(options.split(' '))
        .collect();
    let mut child = program_for(server, &args)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();
    action();

    let count = 1 + lines.map_while(Result::ok).count();
    let output = CliOutput::of(&child.wait_with_output().unwrap());
    (output.status, count, output.err)
}

#[test]
fn export_fails_only_if_messages_are_deleted_before_it_reads_them() {
    let server = server();
    let padding = "x".repeat(1000);
    let line = |n| format!("{n}{padding}\n");
    let publish = |partition: &str, count: usize| {
        let args = ["publish", "t", "--type", "T", "--lines", "--partition"];
        let input: String = (0..count).map(line).collect();
        run_with(
            &server,
            &[&args[..], &[partition]].concat(),
            input.as_bytes(),
        )
        .stdout(0);
    };

    // The options, the trimmed partition and its remaining messages, the messages to read, and the lines of a success.
    let cases = [
        ("--raw", 0, 100, 6000, None),
        ("--json", 0, 0, 6000, None),
        ("--raw", 1, 100, 6000, None),
        ("--raw --type T --lines 6000", 0, 100, 6000, None),
        ("--raw --partition 0", 0, 100, 3000, None),
        ("--raw --partition 0", 1, 100, 3000, Some(3000)),
        ("--raw --lines 2000", 1, 100, 6000, Some(2000)),
        ("--raw", 0, 2999, 6000, Some(6000)),
    ];
    for format in ["plain", "packed"] {
        for (options, partition, kept, total, expected) in cases {
            query(&server, "FLUSHALL");
            let create = ["topics", "create", "t", "--format", format];
            run(&server, &create).stdout(0);
            publish("0", 3000);
            publish("1", 3000);

            let key = format!("re:s:{{t}}:{partition}");
            let options = format!("--from start {options}");
            let (status, lines, error) = tail_with_pause(&server, &options, || {
                // A packed entry has about 30 of these messages.
                let entries = number(&server, &format!("XLEN {key}")) * kept / 3000;
                query(&server, &format!("XTRIM {key} MAXLEN {entries}"));

                // New messages must not make up for the missing ones.
                publish(&partition.to_string(), 50);
            });

            let case = format!("{format} {options}, partition {partition}: {lines} lines, {error}");
            if let Some(expected) = expected {
                assert_eq!((status, lines, &*error), (0, expected, ""), "{case}");
            } else {
                let missing = format!(" {} of {total} messages ", total - lines);
                assert_eq!(status, 2, "{case}");
                assert!(error.replace(',', "").contains(&missing), "{case}");
            }
        }
    }
}

#[test]
fn export_fails_if_payloads_are_trimmed_before_it_fetches_them_but_not_if_they_have_expired() {
    let server = server();
    let topic = streamlane::config::TopicSettings::default().partitions(1);
    let settings = streamlane::Settings::default().url(server.url());
    let settings = settings.with_topic("t", topic.claim_check_above(1024));
    let streams = streamlane::Streams::open(settings).unwrap();
    let publisher = streams.publisher("t").unwrap();

    // The first read returns all entries, but each payload is a page of its own.
    for _ in 0..4 {
        publisher.publish("k", "T", "x".repeat(9 << 20)).unwrap();
    }
    let payloads = query(&server, "KEYS re:x:*");

    let export =
        |action: &dyn Fn()| tail_with_pause(&server, "--from start --allow-trimmed --raw", action);
    let (status, lines, error) = export(&|| {
        let trim = ["trim", "t", "--max-len", "1", "--discard", "--yes"];
        assert_eq!(run(&server, &trim).status, 0);
    });
    assert_eq!((status, lines), (2, 4), "{error}");
    let reports = [
        " 1 of 4 messages was deleted",
        " of 4 messages were deleted",
    ];
    assert!(reports.iter().any(|text| error.contains(text)), "{error}");

    for payload in payloads.items() {
        query(&server, &format!("DEL {}", payload.text()));
    }
    let (status, lines, error) = export(&|| {});
    assert_eq!((status, lines), (0, 1), "{error}");
}

#[test]
fn export_succeeds_after_earlier_deletions_and_with_a_filter() {
    let server = server();
    drop(seed_topic(&server, "t", 1, 30));
    query(&server, "XTRIM re:s:{t}:0 MAXLEN 20");
    let id = &ids(&server, "re:s:{t}:0")[5];
    query(&server, &format!("XDEL re:s:{{t}}:0 {id}"));

    for (filter, count) in [(["--type", "T"], 19), (["--key", "k1"], 2)] {
        let args = [
            &["tail", "t", "--from", "start", "--allow-trimmed"],
            &filter[..],
        ]
        .concat();
        let output = run(&server, &args);
        assert_eq!((output.status, output.out.lines().count()), (0, count));
        assert!(
            output.err.contains(": 11 messages were deleted"),
            "{output:?}"
        );
    }
}

/// Recreates topic `t` with two partitions, and publishes `batches` times `count` messages of 1 kB to each.
pub(crate) fn fill(server: &PrivateServer, options: &str, batches: usize, count: usize) {
    query(server, "FLUSHALL");
    let create = format!("topics create t {options}");
    run(server, &create.split(' ').collect::<Vec<_>>()).stdout(0);
    for partition in ["0", "1"] {
        for _ in 0..batches {
            append(server, partition, count);
        }
    }
}

fn append(server: &PrivateServer, partition: &str, count: usize) {
    let args = [
        "publish",
        "t",
        "--type",
        "T",
        "--lines",
        "--partition",
        partition,
    ];
    let input = format!("{}\n", "x".repeat(1000)).repeat(count);
    run_with(server, &args, input.as_bytes()).stdout(0);
}

/// Trims partition 0 of topic `t` to `percent` of its entries.
fn trim_to(server: &PrivateServer, percent: i64) {
    let topic = run(server, &["topics", "describe", "t", "--json"]).object(0);
    let key = topic["partitions"][0]["key"].as_str().unwrap();
    let entries = number(server, &format!("XLEN {key}")) * percent / 100;
    query(server, &format!("XTRIM {key} MAXLEN {entries}"));
}

pub(crate) const LAYOUTS: [&str; 3] = [
    "--format plain",
    "--format packed",
    "--co-locate-partitions false",
];

#[test]
fn export_reports_a_trimmed_start() {
    const MAY: &str = "up to 10 messages may have been deleted";
    let server = server();
    for layout in LAYOUTS {
        fill(&server, layout, 4, 5);
        let tail = |options: &str| {
            let line = format!("tail t --json --from {options}");
            run(&server, &line.split(' ').collect::<Vec<_>>())
        };
        let check = |options: &str, status, lines, words: &str| {
            let output = tail(options);
            let case = format!("{layout}, {options}: {}", output.err);
            assert_eq!(
                (output.status, output.out.lines().count()),
                (status, lines),
                "{case}"
            );
            assert_eq!(
                output.err.contains("the start was trimmed"),
                !words.is_empty(),
                "{case}"
            );
            assert!(output.err.contains(words), "{case}");
            assert_eq!(output.err.is_empty(), words.is_empty(), "{case}");
        };
        let all = tail("start --partition 0").objects(0);
        let field = |n: usize, name: &str| all[n][name].as_str().unwrap();
        for from in ["start", "24h", "2020-01-01T00:00:00Z", "0-1"] {
            check(from, 0, 40, "");
        }

        trim_to(&server, 50);
        check("start", 2, 30, ": 10 messages were deleted");
        check("24h", 2, 30, MAY);
        check("2020-01-01T00:00:00Z", 2, 30, MAY);
        check(field(2, "id"), 2, 30, MAY);
        check("24h --lines 3", 2, 3, MAY);
        check("24h --follow --lines 30", 2, 30, MAY);
        check("24h --partition 0", 2, 10, MAY);
        check("24h --allow-trimmed", 0, 30, MAY);
        check("24h --partition 1", 0, 20, "");
        check(field(10, "id"), 0, 29, "");
        check("end", 0, 0, "");
        if layout.contains("packed") {
            check(field(9, "id"), 0, 30, "");
        }

        trim_to(&server, 0);
        check("24h", 2, 20, ": 1 to 20 messages were deleted");
        check(field(19, "id"), 0, 20, "");
    }
}

#[test]
fn tail_from_any_position_reports_only_trims_that_overtake_it() {
    let server = server();
    for layout in LAYOUTS {
        // Columns: the options, the percentage that remains, and the exit status.
        for (options, kept, expected) in [
            ("--from 1h", 5, 2),
            ("--from ID", 5, 2),
            ("--from ID --allow-trimmed", 0, 2),
            ("--from ID", 98, 0),
            ("--from ID --lines 2100", 5, 2),
            ("--from ID --follow --lines 2100", 5, 2),
        ] {
            fill(&server, layout, 1, 3000);
            let first = ["tail", "t", "--from", "start", "--lines", "100", "--json"];
            let id = run(&server, &first).objects(0)[99]["id"].clone();
            let options = options.replace("ID", id.as_str().unwrap());
            let (status, lines, error) =
                tail_with_pause(&server, &options, || trim_to(&server, kept));

            let case = format!("{layout} {options}: {lines} lines, {error}");
            assert_eq!(status, expected, "{case}");
            assert_eq!(error.contains("before being read"), status == 2, "{case}");
            assert_eq!(lines == 5900, status == 0, "{case}");
        }
    }
}

#[test]
fn library_tail_counts_the_messages_that_it_misses() {
    let server = server();
    for layout in LAYOUTS {
        fill(&server, layout, 2, 5);
        trim_to(&server, 50);
        let streams = Streams::connect(server.url()).unwrap();
        let mut tail = streams.admin().tail("t", ResetTo::Start).unwrap();
        let mut read_all = || {
            let mut read = 0;
            while let n @ 1.. = tail.next(Duration::ZERO).unwrap().len() {
                read += n;
            }
            let gaps = tail.take_gaps().into_iter();
            (
                read,
                gaps.map(|g| (g.partition, g.min_lost, g.max_lost))
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(read_all(), (15, vec![(0, 5, 5)]), "{layout}");

        // Trimming the messages that were read is no gap.
        trim_to(&server, 0);
        append(&server, "0", 3);
        assert_eq!(read_all(), (3, vec![]), "{layout}");

        append(&server, "0", 7);
        trim_to(&server, 0);
        append(&server, "0", 2);
        assert_eq!(read_all(), (2, vec![(0, 7, 7)]), "{layout}");
    }
}

#[test]
fn tail_accepts_unlimited_timeouts() {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 1);
    let admin = streams.admin().with_timeout(Duration::MAX);
    for wait in [Duration::ZERO, TIMEOUT, Duration::MAX] {
        let mut tail = admin.tail("t", ResetTo::Start).unwrap();
        assert_eq!(tail.next(wait).unwrap().len(), 1);
    }
}

#[test]
fn tail_returns_entries_that_it_read_ahead_once_after_a_failure() {
    let server = server();
    topic(&server, "t", 2);
    add_entries(&server, 0, [1, 1, 10, 0]);
    add_entries(&server, 1, [11, 1, 10, 0]);
    let streams = Streams::connect(server.url()).unwrap();
    let mut tail = streams.admin().tail("t", ResetTo::Start).unwrap();
    let mut entries = tail.next(Duration::ZERO).unwrap();

    query(&server, "ACL SETUSER default -xread");
    tail.next(Duration::ZERO).unwrap_err();
    query(&server, "ACL SETUSER default +xread");

    entries.extend(tail.next(Duration::ZERO).unwrap());
    assert!(entries.iter().map(|e| e.id().ms()).eq(1..=20));
}
