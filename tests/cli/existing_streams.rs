//! Commands on a topic whose streams another application writes.

use std::time::Duration;

use serde_json::json;
use streamlane::{
    Consumer, Settings, Streams,
    config::{Delivery, OnError, TopicSettings, Trim, WhenFull},
    consumer::ConsumerBuilder,
    testing::PrivateServer,
};

use crate::{support::*, ui::Dashboard};

fn cli(server: &PrivateServer, line: &str) -> CliOutput {
    run(server, &line.split(' ').collect::<Vec<_>>())
}

fn stream() -> TopicSettings {
    TopicSettings::default().stream_keys(["s"])
}

fn consumer(server: &PrivateServer, topic: TopicSettings) -> ConsumerBuilder {
    let settings = Settings::default().url(server.url());
    let streams = Streams::open(settings.with_topic("t", topic)).unwrap();
    streams.consumer("t").name("c")
}

fn start_failing(builder: ConsumerBuilder) -> Consumer {
    builder.handler(|_| Err("failed".into())).start().unwrap()
}

#[test]
fn limits_are_refused_but_can_be_removed() {
    let server = server();
    query(&server, "XADD s * n 1");
    query(&server, "XADD s * n 2");
    cli(&server, "topics create t --stream-keys s").stdout(0);
    let metadata = || query(&server, "HGETALL re:m:{t}");
    let before = metadata();

    for limit in [
        "--max-len 1",
        "--max-len 1 --dry-run",
        "--trim exact",
        "--retention 1h",
        "--clamp-release-threshold 0.5",
        "--when-full reject",
        "--max-backlog 1",
        "--max-backlog-bytes 1MiB",
    ] {
        let error = cli(&server, &format!("topics alter t {limit} --discard -y")).stderr(2);
        let has_remedy = error.contains("`streamlane trim`") && error.contains("ack_delete");
        assert!(has_remedy, "{limit}: {error}");
    }
    assert_eq!((metadata(), number(&server, "XLEN s")), (before, 2));

    let text = cli(&server, "topics describe t").stdout(0);
    let has_no_limit = text.contains("max length none") && text.contains("limits: none");
    assert!(has_no_limit, "{text}");

    query(&server, "HSET re:m:{t} trim Exact retentionSeconds 60");
    cli(&server, "topics alter t --trim none --retention none -y").stdout(0);
    let limits = &cli(&server, "topics alter t --json").object(0)["before"];
    assert_eq!(limits["trim"], "none");
    assert!(limits["retention_seconds"].is_null());

    cli(&server, "trim t --max-len 1 --discard -y").stdout(0);
    assert_eq!(number(&server, "XLEN s"), 1);
}

#[test]
fn status_names_the_cause_of_a_trim() {
    let own = TopicSettings::default().partitions(1);
    let own = own.when_full(WhenFull::DropOldest);
    let untrimmed = own.clone().trim(Trim::None);
    for (key, topic, cause, suggests_alter) in [
        ("s", stream(), "the stream's owner", false),
        ("re:s:{t}:0", untrimmed, "another client", false),
        ("re:s:{t}:0", own, "drops its oldest", true),
    ] {
        let server = server();
        let add = || query(&server, &format!("XADD {key} MAXLEN 1 * b x t T"));
        let running = consumer(&server, topic).handler(|_| Ok(()));
        let running = running.start().unwrap();
        add();
        running.drain(TIMEOUT).unwrap();
        add();
        add();

        let text = cli(&server, "status t").stdout(1);
        assert!(text.contains(cause), "{text}");
        assert_eq!(text.contains("topics alter"), suggests_alter, "{text}");
    }
}

#[test]
fn status_does_not_offer_to_delete_the_group_of_the_owner() {
    let server = server();
    query(&server, "XADD s 1-0 n 1");
    query(&server, "XGROUP CREATE s app 0");
    cli(&server, "topics create t --stream-keys s").stdout(0);

    let text = cli(&server, "status t").stdout(1);
    assert!(text.contains("app: unassigned"), "{text}");
    assert!(!text.contains("consumers delete"), "{text}");
}

/// Adds an entry with a binary name, an escape sequence and HTML.
fn add_hostile_entry(server: &PrivateServer) {
    let command = b"XADD s * item tea \xff\x1b[2J <b>\n".split(|b| *b == b' ');
    server.command(&command.collect::<Vec<_>>()).unwrap();
}

#[test]
fn every_view_of_a_dead_letter_shows_its_fields() {
    let fields = json!([
        { "name": "item", "value": "tea" },
        { "name_hex": "ff1b5b324a", "value": "<b>\n" },
    ]);

    for (topic, on_page) in [
        (stream(), "item=tea \u{fffd}\\u{1b}[2J=&lt;b&gt;\\n"),
        (stream().body_field("item"), "<pre>tea</pre>"),
    ] {
        let server = server();
        add_hostile_entry(&server);
        let builder = consumer(&server, topic).on_error(OnError::DeadLetter);
        start_failing(builder.retries(0)).drain(TIMEOUT).unwrap();

        let page = "?topic=t&consumer=c&list=dead-letters";
        Dashboard::start(&server).wait_for(page, on_page);

        let check = || {
            let listed = cli(&server, "dead-letters list t c --json").object(0);
            assert_eq!(listed["fields"], fields);

            let show = format!("dead-letters show t c {}", listed["id"].as_str().unwrap());
            assert_eq!(cli(&server, &format!("{show} --json")).object(0), listed);
            let text = cli(&server, &show).stdout(0);
            let line = " item=tea \u{fffd}\\u{1b}[2J=<b>\\n\n";
            assert!(text.ends_with(line), "{text}");
        };
        check();

        // Dead letters outlive the record of their topic's streams.
        cli(&server, "topics delete t --force --discard --repeat -y").stdout(0);
        check();
    }
}

#[test]
fn every_view_of_a_retry_shows_its_fields() {
    let server = server();
    add_hostile_entry(&server);
    let builder = consumer(&server, stream()).delivery(Delivery::WorkQueue);
    let _consumer = start_failing(builder.retry_backoff_with(|_| Duration::from_hours(1)));

    let list = || cli(&server, "retries list t c --json").objects(0);
    assert!(eventually(TIMEOUT, || list().len() == 1));
    let retry = list().remove(0);
    assert_eq!(retry["message"]["fields"][0]["value"], "tea");

    let table = cli(&server, "retries list t c").stdout(0);
    assert!(table.contains("item=tea \u{fffd}\\u{1b}[2J="), "{table}");

    let show = format!("retries show t c {}", retry["id"].as_str().unwrap());
    let text = cli(&server, &show).stdout(0);
    assert!(text.contains("tea") && !text.contains('\x1b'), "{text}");

    Dashboard::start(&server).wait_for("?topic=t&consumer=c&list=retries", "item=tea");
}
