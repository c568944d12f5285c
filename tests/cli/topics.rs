//! `streamlane topics`, `trim`, `pending` and `consumers`.

use std::time::Duration;

use streamlane::{HandlerResult, Message, OrAction, config::Delivery};

use crate::support::*;

const TIMEOUT: Duration = Duration::from_secs(30);

#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn noop(_: &Message<'_>) -> HandlerResult {
    Ok(())
}

#[test]
fn topics_can_be_created_listed_described_grown_and_deleted() {
    let server = server();
    let topics = |args: &[&str]| run(&server, &[&["topics"], args].concat());
    assert_eq!(topics(&["list", "--json"]).stdout(0), "");
    let created = topics(&[
        "create",
        "orders",
        "--partitions",
        "3",
        "--max-len",
        "500",
        "--json",
    ])
    .object(0);
    assert_eq!(created["created"], true);
    assert_eq!(number(&server, "HGET re:m:{orders} partitions"), 3);

    topics(&["create", "orders", "--partitions", "9"]).stdout(1);
    assert_eq!(number(&server, "HGET re:m:{orders} partitions"), 3);
    topics(&["create", "another"]).stdout(0);
    assert!(topics(&["list"]).stdout(0).contains("\nanother  "));
    assert_eq!(topics(&["list", "--json"]).objects(0)[1]["topic"], "orders");

    for n in 0..20 {
        let key = format!("k{n}");
        let body = n.to_string();
        run(
            &server,
            &["publish", "orders", "--type", "T", "--key", &key, &body],
        )
        .stdout(0);
    }

    let described = topics(&["describe", "orders", "--json"]).object(0);
    assert_eq!(
        (&described["entries"], &described["has_metadata"]),
        (&20.into(), &true.into())
    );

    for (p, partition) in described["partitions"]
        .as_array()
        .unwrap()
        .iter()
        .enumerate()
    {
        let key = format!("re:s:{{orders}}:{p}");
        assert_eq!(partition["key"], *key);
        assert_eq!(partition["length"], number(&server, &format!("XLEN {key}")));
        let stored = ids(&server, &key);
        assert_eq!(
            partition["tail"].as_str(),
            stored.last().map(String::as_str)
        );
    }

    let text = topics(&["describe", "orders"]).stdout(0);
    assert!(
        text.contains("orders: 3 partitions, 20 entries") && text.contains("consumers: none"),
        "{text}"
    );
    topics(&["describe", "nowhere"]).stderr(1);

    let listed = &topics(&["list", "--json"]).objects(0)[1];
    assert!(
        listed["partitions"] == 3 && listed["entries"] == 20 && listed["memory"].as_u64() > Some(0),
        "{listed}"
    );
    let grown = topics(&["grow", "orders", "5", "--yes", "--json"]).object(0);
    assert_eq!(
        (&grown["before"], &grown["partitions"]),
        (&3.into(), &5.into())
    );
    assert_eq!(number(&server, "HGET re:m:{orders} partitions"), 5);
    assert!(
        topics(&["grow", "orders", "2", "--yes"])
            .stderr(2)
            .contains("cannot shrink")
    );

    let refused = topics(&["delete", "orders", "--discard"]);
    assert!(
        refused.status == 3 && refused.err.contains("20 entries"),
        "{refused:?}"
    );
    assert_eq!(number(&server, "EXISTS re:m:{orders}"), 1);
    let before = number(&server, "DBSIZE");
    let deleted = topics(&["delete", "orders", "--yes", "--json", "--discard"]).object(0);
    assert_eq!(deleted["keys"], before - number(&server, "DBSIZE"));
    assert_eq!(query(&server, "KEYS *orders*").items().len(), 0);
    assert_eq!(topics(&["list", "--json"]).object(0)["topic"], "another");
    topics(&["delete", "orders", "--yes"]).stderr(1);

    // An unregistered topic is listed only after `adopt`.
    topic(&server, "foreign", 1);
    query(&server, "XADD re:s:{foreign}:0 * b x t T k k");
    assert_eq!(topics(&["list", "--json"]).object(0)["topic"], "another");
    assert_eq!(topics(&["adopt"]).stdout(0), "foreign\n");
    assert_eq!(
        topics(&["list", "--json"]).objects(0)[1]["topic"],
        "foreign"
    );
}

#[test]
fn topic_with_running_consumer_is_not_deleted() {
    let server = server();
    let streams = seed_topic(&server, "used", 1, 5);
    let consumer = streams
        .consumer("used")
        .name("billing")
        .handler_factory(|_| noop)
        .start()
        .unwrap();

    let refused = run(&server, &["topics", "delete", "used", "--yes"]);
    assert!(
        refused.status == 2 && refused.err.contains("--force"),
        "{refused:?}"
    );
    assert_eq!(number(&server, "XLEN re:s:{used}:0"), 5);

    drop(consumer);
    run(&server, &["topics", "delete", "used", "--yes"]).stdout(0);
}

#[test]
fn trim_keeps_unread_messages() {
    let server = server();
    let streams = seed_topic(&server, "long", 2, 100);
    let lengths = || [0, 1].map(|p| number(&server, &format!("XLEN re:s:{{long}}:{p}")));
    let [first, second] = lengths();
    let args = ["trim", "long", "--max-len", "10"];
    let refused = run(&server, &[&args[..], &["--discard"]].concat());
    assert!(
        refused.status == 3 && refused.err.contains("permanently"),
        "{refused:?}"
    );
    let preview = run(&server, &[&args[..], &["--dry-run"]].concat()).stdout(0);
    assert!(preview.contains("needs --discard"), "{preview}");
    assert_eq!(lengths(), [first, second]);

    // Rewind a consumer so that every message is unread.
    let consumer = streams
        .consumer("long")
        .name("billing")
        .handler_factory(|_| noop)
        .start()
        .unwrap();
    let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>() == 100;
    assert!(eventually(TIMEOUT, handled));

    drop(consumer);
    run(
        &server,
        &[
            "reset", "long", "billing", "--to", "start", "--repeat", "--yes",
        ],
    )
    .stdout(0);

    let lines = run(&server, &[&args[..], &["--yes", "--json"]].concat()).objects(0);
    assert_eq!(
        lines
            .iter()
            .map(|l| l["trimmed"].as_u64().unwrap())
            .sum::<u64>(),
        0,
        "{lines:?}"
    );
    assert_eq!(lengths(), [first, second]);

    run(
        &server,
        &[
            "reset",
            "long",
            "billing",
            "--to",
            "end",
            "--yes",
            "--discard",
        ],
    )
    .stdout(0);

    let lines = run(
        &server,
        &[&args[..], &["--yes", "--json", "--partition", "0"]].concat(),
    )
    .objects(0);
    assert_eq!((lines.len(), &lines[0]["length"]), (1, &first.into()));
    assert_eq!(lines[0]["trimmed"], first - lengths()[0]);
    assert_eq!(lengths(), [10, second]);
    let text = run(&server, &[&args[..], &["--yes", "--discard"]].concat()).stdout(0);
    assert!(text.contains("were deleted"), "{text}");
    assert_eq!(lengths(), [10, 10]);

    run(&server, &["trim", "long", "--older-than", "1h", "--yes"]).stdout(0);
    assert_eq!(lengths(), [10, 10]);
    assert_eq!(run(&server, &["trim", "long"]).status, 64);
}

#[test]
fn pending_matches_xpending() {
    let server = server();
    let streams = seed_topic(&server, "hands", 1, 6);
    let consumer = streams
        .consumer("hands")
        .name("sender")
        .delivery(Delivery::WorkQueue)
        .batch_size(3);
    let blocked = consumer.batch_handler(|_| Err("the ledger is down").or_block());
    let consumer = blocked.start().unwrap();
    let pending = || query(&server, "XPENDING re:s:{hands}:0 sender - + 100");
    assert!(eventually(TIMEOUT, || pending().items().len() >= 3));
    let lines = run(&server, &["pending", "hands", "sender", "--json"]).objects(0);
    let pending = pending();
    assert_eq!(lines.len(), pending.items().len());

    for (line, reply) in lines.iter().zip(pending.items()) {
        let reply = reply.items();
        assert_eq!(line["id"], *reply[0].text());
        assert_eq!(line["member"], *reply[1].text());
        assert_eq!(line["deliveries"].as_i64(), reply[3].int());
    }

    let text = run(
        &server,
        &["pending", "hands", "sender", "--limit", "2", "--by", "idle"],
    )
    .stdout(0);
    assert!(
        text.contains("truncated") && text.contains("3 pending") || text.contains("6 pending"),
        "{text}"
    );
    assert_eq!(
        run(
            &server,
            &["pending", "hands", "sender", "--min-idle", "1h", "--json"]
        )
        .objects(0)
        .len(),
        0
    );

    run(&server, &["pending", "hands", "nobody"]).stderr(1);
    drop(consumer);
}

#[test]
fn consumers_can_be_listed_and_deleted() {
    let server = server();
    let streams = seed_topic(&server, "read", 2, 10);
    let consumer = streams
        .consumer("read")
        .name("billing")
        .handler_factory(|_| noop)
        .start()
        .unwrap();
    let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>() == 10;
    assert!(eventually(TIMEOUT, handled));

    query(&server, "XGROUP CREATE re:s:{read}:0 foreign 0");
    let lines = run(&server, &["consumers", "list", "read", "--json"]).objects(0);
    let names: Vec<_> = lines
        .iter()
        .map(|l| (l["consumer"].as_str().unwrap(), l["mode"].as_str().unwrap()))
        .collect();
    let modes = [("billing", "ordered"), ("foreign", "foreign_group")];
    assert_eq!(names, modes);
    assert_eq!(
        (&lines[0]["members"], &lines[0]["registered"]),
        (&1.into(), &true.into())
    );
    assert_eq!(lines[1]["registered"], false);

    let text = run(&server, &["consumers", "list", "read"]).stdout(0);
    assert!(
        text.starts_with("consumer") && text.contains("billing"),
        "{text}"
    );

    let refused = run(
        &server,
        &["consumers", "delete", "read", "billing", "--yes"],
    );
    assert!(
        refused.status == 2 && refused.err.contains("--force"),
        "{refused:?}"
    );

    drop(consumer);
    let refused = run(
        &server,
        &["consumers", "delete", "read", "billing", "--repeat"],
    );
    assert!(
        refused.status == 3 && refused.err.contains("deletes consumer billing"),
        "{refused:?}"
    );
    assert_eq!(number(&server, "EXISTS re:p:{read}:billing"), 1);

    let reply = run(
        &server,
        &[
            "consumers",
            "delete",
            "read",
            "billing",
            "--repeat",
            "--yes",
            "--json",
        ],
    )
    .object(0);
    assert!(
        reply["keys"]
            .as_array()
            .unwrap()
            .contains(&"re:p:{read}:billing".into()),
        "{reply}"
    );
    assert_eq!(
        number(
            &server,
            "EXISTS re:p:{read}:billing re:p:{read}:billing:meta re:o:{read}:billing"
        ),
        0
    );
    assert_eq!(number(&server, "HEXISTS re:c:{read} billing"), 0);

    run(
        &server,
        &[
            "consumers",
            "delete",
            "read",
            "foreign",
            "--discard",
            "--yes",
        ],
    )
    .stdout(0);

    assert_eq!(
        query(&server, "XINFO GROUPS re:s:{read}:0")
            .items()
            .iter()
            .map(streamlane::testing::Reply::text)
            .count(),
        0
    );

    run(
        &server,
        &["consumers", "delete", "read", "billing", "--yes"],
    )
    .stderr(1);
}

#[test]
fn redisevents_consumers_are_listed_and_grow_warns_about_them() {
    let server = server();
    query(&server, "XADD re:s:{shared}:0 1-1 b x t T");
    query(&server, "HSET re:p:{shared}:dotnet 0 1-1");
    query(&server, "HSET re:o:{shared}:dotnet i:1 pod 0 pod");

    for command in [
        &["status"][..],
        &["topics", "describe"],
        &["consumers", "list"],
    ] {
        let out = run(&server, &[command, &["shared"]].concat()).stdout(0);
        assert!(out.contains("dotnet"), "{command:?}: {out}");
    }

    let grown = run(&server, &["topics", "grow", "shared", "2", "--yes"]);
    let warning = "event=grow_with_foreign_members topic=shared members=dotnet/pod";
    assert!(
        grown.status == 0 && grown.err.contains(warning),
        "{grown:?}"
    );

    query(&server, "DEL re:o:{shared}:dotnet");
    run(&server, &["topics", "grow", "shared", "3", "--yes"]).stdout(0);
}

#[test]
fn pending_sorts_before_applying_the_limit() {
    let server = server();
    drop(seed_topic(&server, "t", 1, 1100));
    query(&server, "XGROUP CREATE re:s:{t}:0 c 0");
    query(&server, "XREADGROUP GROUP c m STREAMS re:s:{t}:0 >");
    let last = ids(&server, "re:s:{t}:0").pop().unwrap();
    query(
        &server,
        &format!("XCLAIM re:s:{{t}}:0 c m 0 {last} IDLE 9000000"),
    );

    for order in ["idle", "deliveries"] {
        let args = ["pending", "t", "c", "--limit", "1", "--json", "--by", order];
        assert_eq!(run(&server, &args).object(0)["id"], *last);
    }
}

#[test]
fn errors_name_flags_instead_of_library_options() {
    let server = server();
    drop(seed_topic(&server, "t", 1, 1));
    for (command, flag) in [
        ("topics alter t --trim none --max-len 5", "--trim"),
        ("topics alter t --retention 5ms", "--retention"),
        (
            "topics alter t --clamp-release-threshold 2",
            "--clamp-release-threshold",
        ),
        ("reset t typo --to start -y", "--create"),
    ] {
        let error = run(&server, &command.split(' ').collect::<Vec<_>>()).err;
        assert!(error.contains(flag) && !error.contains("::"), "{error}");
    }
}

#[test]
fn age_limit_needs_a_chosen_length_limit_or_no_trimming() {
    const DAY: Option<u64> = Some(86_400);
    let server = server();
    let cli = |line: &str| run(&server, &line.split_whitespace().collect::<Vec<_>>());
    let limits = || cli("topics describe t --json").object(0)["limits"].clone();

    // Columns: the options of `create`, those of `alter`; the age limit afterwards, or whether `--trim none` is a remedy.
    for (create, alter, expected) in [
        ("", "--retention 24h", Err(true)),
        ("", "--retention 24h --trim exact", Err(true)),
        ("--when-full drop_oldest", "--retention 24h", Err(false)),
        ("--trim none", "--retention 24h --trim approx", Err(true)),
        ("--trim none --retention 24h", "--trim approx", Err(true)),
        ("", "--retention 24h --max-len 10000", Ok(DAY)),
        ("", "--retention 24h --trim none", Ok(DAY)),
        ("--max-len 10000", "--retention 24h", Ok(DAY)),
        ("--trim none", "--retention 24h", Ok(DAY)),
        ("--trim none --retention 24h", "--max-backlog 5", Ok(DAY)),
        ("--trim none --retention 24h", "--max-len 5", Ok(DAY)),
        ("--max-len 5 --retention 24h", "--trim exact", Ok(DAY)),
        (
            "--trim none --retention 24h",
            "--retention none --trim approx",
            Ok(None),
        ),
        ("", "--retention none", Ok(None)),
    ] {
        query(&server, "FLUSHALL");
        cli(&format!("topics create t {create}")).stdout(0);
        let before = limits();
        let output = cli(&format!("topics alter t {alter} --yes"));
        match expected {
            Ok(age) => {
                let text = output.stdout(0);
                assert_eq!(
                    limits()["retention_seconds"].as_u64(),
                    age,
                    "{create}; {alter}"
                );
                let has_note = text.contains("beyond max_len=10000 ");
                assert_eq!(
                    has_note,
                    [create, alter].concat().contains("10000"),
                    "{text}"
                );
            }
            Err(can_keep_all) => {
                let error = output.stderr(2);
                assert!(error.contains("--max-len"), "{error}");
                assert_eq!(error.contains("--trim none"), can_keep_all, "{error}");
                assert_eq!(limits(), before);
            }
        }
    }

    // With `--trim none`, `drop_oldest` would disable the age limit.
    for (create, alter, status) in [
        ("--trim none --retention 24h", "", 2),
        ("--max-len 5 --retention 24h", "--trim none", 2),
        ("--trim none --retention 24h", "--retention none", 0),
        ("--trim none --retention 24h", "--max-len 5", 0),
        ("--trim none", "", 0),
    ] {
        let topic = format!("{create}{alter}").replace(' ', "");
        cli(&format!("topics create a{topic} {create}")).stdout(0);
        let line = format!("topics alter a{topic} --when-full drop_oldest {alter} --yes");
        let output = cli(&line);
        assert_eq!(output.status, status, "{line}: {output:?}");
        assert_eq!(output.err.contains("(--trim)"), status == 2, "{line}");
    }

    // A change and its reversal do not choose the length.
    cli("topics create back").stdout(0);
    cli("topics alter back --trim none --yes").stdout(0);
    cli("topics alter back --trim approx --yes").stdout(0);
    let error = cli("topics alter back --retention 24h --yes").stderr(2);
    assert!(error.contains("--max-len"), "{error}");

    // An earlier release has accepted the combination.
    query(&server, "HSET re:m:{t} retentionSeconds 86400");
    cli("topics alter t --retention 24h --yes").stderr(2);
    cli("topics alter t --max-backlog 5 --yes").stdout(0);
    cli("topics alter t --retention none --yes").stdout(0);

    for (options, status, words) in [
        (
            "--retention 24h",
            64,
            "(--max-len), or delete only by age (--trim none)",
        ),
        ("--retention 24h --trim exact", 64, "--max-len"),
        ("--retention 24h --stream-keys a", 64, "--stream-keys"),
        ("--trim none --max-len 5", 64, "no effect"),
        (
            "--trim none --retention 24h --when-full drop_oldest",
            64,
            "no effect",
        ),
    ] {
        let error = cli(&format!("topics create new {options}")).stderr(status);
        assert!(error.contains(words), "{error}");
        cli("topics describe new").stderr(1);
    }
}

#[test]
fn full_backlog_is_reported_and_can_be_raised() {
    let server = server();
    let cli = |line: &str| run(&server, &line.split(' ').collect::<Vec<_>>());
    cli("topics create t --partitions 1 --max-backlog 5").stdout(0);
    let publish = || cli("publish t --type T x");
    for _ in 0..4 {
        publish().stdout(0);
    }

    assert!(
        cli("status t")
            .stdout(0)
            .contains("warning: t[0]: full: the backlog is 80% full")
    );

    publish().stdout(0);
    assert!(publish().stderr(2).contains("streamlane status"));
    assert!(cli("status t").stdout(1).contains("100% full"));

    let altered = cli("topics alter t --max-backlog 10 --yes --json").object(0);
    assert_eq!(altered["after"]["when_full"], "reject");
    publish().stdout(0);
    cli("topics create d --when-full drop_oldest").stdout(0);
    assert!(
        cli("topics alter d")
            .stdout(0)
            .contains("when_full=drop_oldest")
    );
}

#[test]
fn create_uses_the_topic_in_the_settings_file_unless_flags_override_it() {
    let server = server();
    let file = server.dir().join("app.toml");
    let topics = "[topics]
        a = { partitions = 5, max_len = 70, format = 'packed' }
        b = { partitions = 5, max_len = 70, co_locate_partitions = false }
        c = { stream_keys = ['cdc'], body_field = 'old', key_field = 'id' }";
    std::fs::write(&file, topics).unwrap();
    query(&server, "XADD cdc * id 7 old 1 new 2");
    let create = |args: &[&str]| {
        let command = ["--settings", file.to_str().unwrap(), "topics", "create"];
        run(&server, &[&command, args].concat())
    };

    for (args, partitions, field) in [
        (&["a"][..], 5, r#""format":"packed""#),
        (&["b", "--partitions", "3"], 3, r#""max_len":70"#),
        (&["c", "--body-field", "new"], 1, r#""key":"cdc""#),
        (&["unlisted"], 2, r#""format":"plain""#),
    ] {
        create(args).stdout(0);
        let topic = run(&server, &["topics", "describe", args[0], "--json"]).object(0);
        assert_eq!(topic["partitions"].as_array().unwrap().len(), partitions);
        assert!(topic.to_string().contains(field), "{topic}");
    }

    let line = run(&server, &["tail", "c"]).stdout(0);
    assert!(line.ends_with(" 7 2\n"), "{line}");
    let error = create(&["d", "--body-field", "new"]).stderr(64);
    assert!(error.contains("--stream-keys"), "{error}");
}
