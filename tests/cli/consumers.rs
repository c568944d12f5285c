//! Owners in `streamlane status`, `streamlane reset`, and the groups of other clients.

use std::time::Duration;

use streamlane::{
    Consumer, HandlerResult, Message, Streams, config::Delivery, health::Cause,
    testing::PrivateServer,
};

use crate::{support::*, ui::Dashboard};

const TIMEOUT: Duration = Duration::from_secs(30);

#[expect(clippy::unnecessary_wraps, reason = "must match the handler signature")]
fn noop(_: &Message<'_>) -> HandlerResult {
    Ok(())
}

/// Starts a consumer and waits until it has handled `n` messages.
fn consume(streams: &Streams, topic: &str, name: &str, n: u64) -> Consumer {
    let consumer = streams
        .consumer(topic)
        .name(name)
        .handler_factory(|_| noop)
        .start()
        .unwrap();
    let handled = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>() >= n;
    assert!(eventually(TIMEOUT, handled), "{:?}", consumer.partitions());
    consumer
}

#[test]
fn status_shows_stored_leases() {
    let server = server();
    let streams = seed_topic(&server, "owned", 3, 10);
    let consumer = consume(&streams, "owned", "billing", 10);
    let partitions = run(&server, &["status", "owned", "billing", "--json"]).objects(0);
    assert_eq!(partitions.len(), 3);

    for (n, p) in partitions.iter().enumerate() {
        assert_eq!(p["partition"], n);
        let lease = query(&server, &format!("HGET re:o:{{owned}}:billing {n}")).text();
        let instance = p["owner"]["instance"].as_str().unwrap();
        let pod = p["owner"]["pod"].as_str().unwrap();
        let epoch = p["owner"]["epoch"].as_str().unwrap();
        assert_eq!(lease, format!("{instance}|{pod}#{epoch}"), "{p}");
    }

    assert_eq!(
        partitions[0]["members"],
        serde_json::json!([partitions[0]["owner"]])
    );
    let text = run(&server, &["status", "owned", "billing"]).stdout(0);
    assert!(
        text.contains("1 member(s)") && text.contains("\nmembers: "),
        "{text}"
    );

    // An unassigned partition gives exit status 1, as does having no instances.
    // The consumer restores deleted leases, so use a copy that has no running instance.
    query(&server, "COPY re:o:{owned}:billing re:o:{owned}:copy");
    query(&server, "COPY re:e:{owned}:billing re:e:{owned}:copy");
    run(&server, &["status", "owned", "copy"]).stdout(0);
    query(&server, "HDEL re:o:{owned}:copy 1");
    let lines = run(&server, &["status", "owned", "copy", "--json"]).objects(1);
    assert!(lines[1]["state"] == "unassigned" && lines[1]["owner"].is_null());

    drop(consumer);
    let text = run(&server, &["status", "owned", "billing"]).stdout(1);
    assert!(
        text.contains("unassigned") && text.contains("0 member(s)"),
        "{text}"
    );
    run(&server, &["status", "nowhere", "billing"]).stderr(1);
}

#[test]
fn status_succeeds_for_work_queue_without_owners() {
    let server = server();
    let streams = seed_topic(&server, "work", 2, 0);
    let consumer = streams
        .consumer("work")
        .name("sender")
        .delivery(Delivery::WorkQueue);
    let consumer = consumer.handler_factory(|_| noop).start().unwrap();
    let output = run(&server, &["status", "work", "sender", "--json"])
        .objects(0)
        .remove(0);
    assert_eq!(output["members"].as_array().unwrap().len(), 1, "{output}");
    drop(consumer);
}

/// Returns the stored positions of partitions 0 and 1.
fn positions(server: &streamlane::testing::PrivateServer, topic: &str) -> Vec<String> {
    let stored = query(server, &format!("HMGET re:p:{{{topic}}}:billing 0 1"));
    let id = |v: &streamlane::testing::Reply| v.text().split('|').next().unwrap().to_owned();
    stored.items().iter().map(id).collect()
}

#[test]
fn reset_has_a_dry_run_and_requires_confirmation() {
    let server = server();
    let streams = seed_topic(&server, "moved", 2, 40);
    drop(consume(&streams, "moved", "billing", 40));
    let before = positions(&server, "moved");
    let ends = [0, 1].map(|p| ids(&server, &format!("re:s:{{moved}}:{p}")));
    assert_eq!(
        before,
        [0, 1].map(|p: usize| ends[p].last().unwrap().clone())
    );

    let args = ["reset", "moved", "billing", "--to", "start", "--repeat"];
    let preview = run(&server, &[&args[..], &["--dry-run"]].concat()).stdout(0);
    for words in ["reset moved / billing", "p0", "p1", "rewind", "Dry run"] {
        assert!(preview.contains(words), "{words}: {preview}");
    }

    let lines = run(&server, &[&args[..], &["--dry-run", "--json"]].concat()).objects(0);
    for (p, line) in lines.iter().enumerate() {
        assert_eq!(line["partition"], p);
        assert_eq!(line["entries"], ends[p].len(), "{line}");
        assert_eq!(
            line["length"],
            number(&server, &format!("XLEN re:s:{{moved}}:{p}"))
        );
        assert_eq!(line["position"], *before[p]);
        assert_eq!(
            (&line["target"], &line["direction"]),
            (&"0-0".into(), &"rewind".into())
        );
        assert_eq!(
            (&line["exact"], &line["applied"]),
            (&true.into(), &false.into())
        );
        assert_eq!(
            (&line["first"], &line["tail"]),
            (&ends[p][0].clone().into(), &before[p].clone().into())
        );
    }

    // Stdin is not a terminal, so confirmation requires --yes.
    let refused = run(&server, &args);
    assert_eq!(refused.status, 3, "{refused:?}");
    assert!(
        refused.err.contains("40 entries will be reprocessed"),
        "{refused:?}"
    );
    assert!(refused.err.contains("--yes"), "{refused:?}");
    assert_eq!(positions(&server, "moved"), before);

    let text = run(&server, &[&args[..], &["--yes"]].concat()).stdout(0);
    assert!(text.contains("partition 1 resumes after 0-0"), "{text}");
    assert_eq!(positions(&server, "moved"), ["0-0", "0-0"]);
    assert_eq!(number(&server, "HEXISTS re:p:{moved}:billing __reset:0"), 1);

    // Try each kind of --to value.
    let middle = ends[1][ends[1].len() / 2].clone();
    let to = |target: &str| {
        let args = [
            "reset",
            "moved",
            "billing",
            "--to",
            target,
            "--partition",
            "1",
            "--discard",
            "--repeat",
            "--yes",
            "--json",
        ];
        let line = run(&server, &args).object(0);
        assert_eq!(line["applied"], true);
        assert_eq!(line["target"], *positions(&server, "moved")[1]);
        line
    };

    assert_eq!(to(&middle)["target"], *middle);
    assert_eq!(to("end")["target"], *before[1]);
    assert_eq!(to("1d")["direction"], "rewind");
    let past_end = before[1].parse::<streamlane::StreamId>().unwrap().next();
    assert_eq!(to("2020-01-01T00:00:00Z")["direction"], "rewind");
    assert_eq!(to(&past_end.to_string())["target"], *before[1]);
    assert_eq!(positions(&server, "moved")[0], "0-0");
}

#[test]
fn reset_of_running_consumer_requires_force() {
    let server = server();
    let streams = seed_topic(&server, "live", 2, 10);
    let consumer = consume(&streams, "live", "billing", 10);
    let args = [
        "reset", "live", "billing", "--to", "start", "--repeat", "--yes",
    ];
    let refused = run(&server, &args);
    assert!(
        refused.status == 2 && refused.err.contains("--force"),
        "{refused:?}"
    );
    assert!(refused.out.contains("has a live owner"), "{refused:?}");

    // The error is reported before the confirmation prompt.
    let unconfirmed = run(&server, &args[..args.len() - 1]);
    assert_eq!((unconfirmed.status, unconfirmed.err), (2, refused.err));

    run(&server, &[&args[..], &["--force"]].concat()).stdout(0);
    let again = || consumer.partitions().iter().map(|p| p.handled).sum::<u64>() >= 20;
    assert!(eventually(TIMEOUT, again), "{:?}", consumer.partitions());
}

#[test]
fn reset_with_pending_messages_requires_pending_flag() {
    let server = server();
    let streams = seed_topic(&server, "hands", 1, 5);
    let consumer = streams
        .consumer("hands")
        .name("sender")
        .delivery(Delivery::WorkQueue);

    // A stop could leave entries pending.
    consumer
        .handler_factory(|_| noop)
        .start()
        .unwrap()
        .drain(TIMEOUT)
        .unwrap();

    query(&server, "XGROUP SETID re:s:{hands}:0 sender 0");
    query(
        &server,
        "XREADGROUP GROUP sender other COUNT 2 STREAMS re:s:{hands}:0 >",
    );

    let args = [
        "reset",
        "hands",
        "sender",
        "--to",
        "end",
        "--yes",
        "--force",
        "--discard",
    ];
    query(&server, "ZADD re:r:{hands}:sender 99999999999999 item");
    let preview = run(&server, &[&args[..5], &["--dry-run"]].concat()).stdout(0);
    assert!(
        preview.contains("keeps 1 retry;") && preview.contains("retries cancel hands sender"),
        "{preview}"
    );

    let refused = run(&server, &args);
    assert!(
        refused.status == 2
            && ["2 pending", "--pending keep", "--pending drop"]
                .iter()
                .all(|text| refused.err.contains(text)),
        "{refused:?}"
    );

    let line = run(
        &server,
        &[&args[..], &["--pending", "drop", "--json"]].concat(),
    )
    .object(0);
    assert_eq!(line["pending"], 2);
    let pending = query(&server, "XPENDING re:s:{hands}:0 sender");
    assert_eq!(pending.items()[0].int(), Some(0));
}

#[test]
fn copy_has_a_dry_run_and_requires_confirmation() {
    let server = server();
    let streams = seed_topic(&server, "renamed", 2, 10);
    drop(consume(&streams, "renamed", "old", 10));
    let copy = |flags: &str| {
        let line = format!("consumers copy renamed old billing {flags}");
        run(&server, &line.split(' ').collect::<Vec<_>>())
    };

    copy("--json").stderr(3);
    assert_eq!(copy("--dry-run --json").object(0)["applied"], false);
    assert_eq!(positions(&server, "renamed"), ["", ""]);

    let report = copy("--yes --json").object(0);
    assert_eq!(
        report["positions"],
        serde_json::json!(positions(&server, "renamed"))
    );
    assert!(copy("--yes").stderr(2).contains("already exists"));
}

#[test]
fn list_shows_the_age_of_a_single_pending_message() {
    let server = server();
    topic(&server, "t", 1);
    query(&server, "XADD re:s:{t}:0 1700000000000-0 b x");
    query(&server, "XGROUP CREATE re:s:{t}:0 c 0");
    query(&server, "XREADGROUP GROUP c m STREAMS re:s:{t}:0 >");

    let text = run(&server, &["consumers", "list", "t"]).stdout(0);
    assert!(text.contains("before 1700000000000-0"), "{text}");
    let line = run(&server, &["consumers", "list", "t", "--json"]).object(0);
    assert!(line["behind_ms"].as_u64() > Some(60_000), "{line}");
}

#[test]
fn refusals_mention_crashes_and_status_resumes_each_partition() {
    let server = server();
    let streams = seed_topic(&server, "t", 3, 10);
    let _consumer = consume(&streams, "t", "c", 10);
    let cli = |line: &str| run(&server, &line.split(' ').collect::<Vec<_>>());
    for line in [
        "consumers copy t c d -y",
        "consumers delete t c -y",
        "reset t c --to end -y",
        "topics delete t -y",
    ] {
        let output = cli(line);
        assert!(output.err.contains("lease_ttl"), "{output:?}");
    }

    cli("pause t c --partition 1").stdout(0);
    cli("pause t c --partition 2").stdout(0);
    assert!(eventually(TIMEOUT, || {
        let text = cli("status").out;
        text.contains("resume t c --partition 1") && text.contains("resume t c --partition 2")
    }));
}

#[test]
fn status_reports_the_dead_letters_of_a_retry_lane_once() {
    let server = server();
    let streams = seed_topic(&server, "t", 1, 1);
    let queue = streams
        .consumer("t")
        .name("c")
        .delivery(Delivery::WorkQueue);
    let _consumer = queue
        .retries(1)
        .degraded_dead_letters(1)
        .handler(|_| Err(std::io::Error::other("bad").into()))
        .start()
        .unwrap();

    let status = || run(&server, &["status"]).out;
    assert!(eventually(TIMEOUT, || status().contains("within 10 minutes")));
    let text = status();
    assert_eq!(text.matches(": dead_letters: ").count(), 1, "{text}");
    assert!(text.contains("dead-letters list t c"), "{text}");
}

/// Runs a command in which `NAME` stands for a name that may contain spaces. Returns the output of its success.
#[track_caller]
fn run_for(server: &PrivateServer, name: &str, line: &str) -> String {
    let words: Vec<_> = line
        .split(' ')
        .map(|word| if word == "NAME" { name } else { word })
        .collect();
    let output = run(server, &words);
    assert_eq!(output.status, 0, "{words:?}: {output:?}");
    output.out
}

#[test]
fn group_of_another_client_can_have_any_name() {
    const STREAM: &str = "re:s:{lost}:0";

    let server = with_dead_letters(3);
    query(&server, &format!("HSET {DEAD_LETTERS}:meta 1-0 replayed"));
    let metadata = format!("EXISTS re:p:{{lost}}:billing:meta {DEAD_LETTERS}:meta");
    let error = run(&server, &["status", "lost", "{absent}"]).stderr(64);
    assert!(error.contains("braces"), "{error}");

    let streams = Streams::connect(server.url()).unwrap();
    let _billing = consume(&streams, "lost", "billing", 0);
    let ui = Dashboard::start(&server);
    let first = &ids(&server, STREAM)[0];

    for name in ["plain", "{shop}:workers", "billing:meta", " a ", "a\nb", ""] {
        let redis = |line: &str| {
            let words: Vec<_> = line
                .split(' ')
                .map(|word| if word == "NAME" { name } else { word })
                .collect();
            server.command(&words).unwrap()
        };
        redis(&format!("XGROUP CREATE {STREAM} NAME 0"));
        redis(&format!(
            "XREADGROUP GROUP NAME w COUNT 1 STREAMS {STREAM} >"
        ));

        let tool = |line| run_for(&server, name, line);
        let in_json = format!(r#""consumer":{}"#, serde_json::json!(name));
        for (line, expected) in [
            ("consumers list lost --json", &*in_json),
            ("consumers list lost", " foreign_group "),
            ("status --json", &in_json),
            ("status lost NAME", "lag 2, dead letters 0, pending 1"),
            ("topics describe lost", "(foreign_group)"),
            ("pending lost NAME", first),
            ("topics grow lost 2 --dry-run", ""),
            ("topics delete lost --dry-run", ""),
            ("dead-letters list lost NAME", ""),
        ] {
            assert!(
                tool(line).contains(expected),
                "{name:?}: {line}: {}",
                tool(line)
            );
        }

        let encoded: Vec<_> = name.bytes().map(|b| format!("%{b:02x}")).collect();
        let page = format!("?topic=lost&consumer={}", encoded.concat());
        ui.wait_for(&page, "Mode: foreign_group");

        // Retention waits for the group, and health has no complaint.
        assert_eq!(streams.admin().backlogs("lost").unwrap()[0].slowest, [name]);
        tool("trim lost --max-len 0 --yes");
        assert_eq!(ids(&server, STREAM).len(), 3, "{name:?}");
        assert!(eventually(TIMEOUT, || streams.health().cause >= Cause::DeadLetters));

        tool("reset lost NAME --to end --pending drop --discard --force --yes");
        assert!(tool("status lost NAME").contains("lag 0, dead letters 0, pending 0"));
        tool("consumers delete lost NAME --force --discard --repeat --dead-letters --yes");
        assert_eq!(number(&server, &metadata), 2, "{name:?}");
        assert_eq!(streams.admin().consumers("lost").unwrap(), ["billing"]);
    }

    let create = [
        &b"XGROUP"[..],
        b"CREATE",
        STREAM.as_bytes(),
        b"caf\xe9",
        b"$",
    ];
    server.command(&create).unwrap();
    run(&server, &["status"]).stdout(0);
    assert!(run_for(&server, "", "consumers list lost").contains("foreign_group"));
}
