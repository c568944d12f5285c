//! The pages and downloads of single messages, dead letters and scheduled messages.

use std::{
    io::{Read, Write},
    net::TcpStream,
    process::Command,
    time::Duration,
};

use streamlane::{
    OrAction, Record, Settings, Streams,
    config::{Delivery, TopicSettings},
    publisher::DeliveryTime,
    testing::PrivateServer,
};

use super::{Dashboard, links};
use crate::support::*;

const HOUR: Duration = Duration::from_hours(1);

/// Returns the text of some HTML.
fn text(html: &str) -> String {
    let texts = html
        .split('<')
        .map(|tag| tag.split_once('>').map_or(tag, |(_, text)| text));
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&amp;", "&"),
    ];
    entities
        .iter()
        .fold(texts.collect(), |text: String, (from, to)| {
            text.replace(from, to)
        })
}

/// Returns the text of the first element with this class.
#[track_caller]
pub(super) fn text_of(page: &str, class: &str) -> String {
    let (_, rest) = page.split_once(&format!(" class=\"{class}")).expect(page);
    let (_, content) = rest.split_once('>').unwrap();
    text(content.split("</code>").next().unwrap())
}

/// Returns the pages of the items on the first page of a list.
fn item_pages(ui: &Dashboard, list: &str) -> Vec<String> {
    let items = links(&ui.wait_for(list, "class=\"item\""), "class=\"item\" ");
    items
        .iter()
        .map(|item| ui.wait_for(item, "Headers"))
        .collect()
}

/// Returns the head and the body of the response to the first download link of a page.
fn download(ui: &Dashboard, page: &str) -> (String, Vec<u8>) {
    let link = links(page, "<a ")
        .into_iter()
        .find(|link| link.contains("&download="));
    let mut stream = TcpStream::connect(&ui.address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let request = format!("GET /{} HTTP/1.0\r\nHost: localhost\r\n\r\n", link.unwrap());
    stream.write_all(request.as_bytes()).unwrap();

    let mut head = Vec::new();
    stream.read_to_end(&mut head).unwrap();
    let body = head.split_off(head.windows(4).position(|w| w == b"\r\n\r\n").unwrap() + 4);
    (String::from_utf8(head).unwrap(), body)
}

/// Returns a shell that runs a command of the dashboard with the tool under test.
pub(super) fn shell(server: &PrivateServer, line: &str) -> Command {
    let mut shell = Command::new("sh");
    let script = format!("streamlane() {{ \"$0\" \"$@\"; }}; {line}");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_streamlane")]);
    shell.env("STREAMLANE_URL", server.url());
    shell
}

/// Runs a command as a user would, and confirms its question.
pub(super) fn paste(server: &PrivateServer, line: &str) -> String {
    let terminal = Terminal::new();
    terminal.type_line("y");
    let output = shell(server, line)
        .stdin(terminal.stdio())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && stderr.contains("[y/N]"),
        "{line}: {stderr}"
    );
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn bodies_are_shown_as_json_text_or_hex_also_in_packed_topics() {
    let long = "0123456789".repeat(1000);
    let rows: [(&[u8], &str); 9] = [
        (
            br#" {"z":1.10,"a":[12345678901234567890123,1e999, -0],"z":{ },"s":"a\\\"{,: \\","e":[]}"#,
            "{\n  \"z\": 1.10,\n  \"a\": [\n    12345678901234567890123,\n    1e999,\n    -0\n  ],\n  \"z\": {},\n  \
             \"s\": \"a\\\\\\\"{,: \\\\\",\n  \"e\": []\n}",
        ),
        ("[\"<b>\u{202e}é\"]".as_bytes(), "[\n  \"<b>\\u202eé\"\n]"),
        (b"{\"cut\":[1,", "{\"cut\":[1,"),
        (b"007", "007"),
        (b"\none\r\n\ttwo\rthree\x1b[0m\n", "\none\n\ttwo\\rthree\\u{1b}[0m\n"),
        ("gr\u{fc}n\u{202e}".as_bytes(), "gr\u{fc}n\\u{202e}"),
        (long.as_bytes(), &long),
        (b"\xff<b>", &format!("00000000  {:48} .<b>\n", "ff 3c 62 3e")),
        (b"\x08\x01", &format!("00000000  {:48} ..\n", "08 01")),
    ];

    let server = server();
    let create = "topics create ticks --partitions 1 --format packed";
    run(&server, &create.split(' ').collect::<Vec<_>>()).stdout(0);
    let line = |(body, _): &(&[u8], _)| {
        format!(
            "{{\"type\":\"T\",\"body_hex\":\"{}\"}}\n",
            hex::encode(body)
        )
    };
    let lines: String = rows.iter().map(line).collect();
    run_with(
        &server,
        &["publish", "ticks", "--from-json"],
        lines.as_bytes(),
    )
    .stdout(0);
    assert!(number(&server, "XLEN re:s:{ticks}:0") < 9);

    let ui = Dashboard::start(&server);
    let pages = item_pages(&ui, "?topic=ticks&list=messages");
    assert_eq!(pages.len(), rows.len());
    for ((_, shown), page) in rows.iter().zip(pages.iter().rev()) {
        assert_eq!(text_of(page, "body"), *shown);
        assert!(!page.contains("shows the first"), "{page}");
    }
    assert_eq!(download(&ui, &pages[1]).1, b"\xff<b>");
}

#[test]
fn every_kind_of_item_has_all_its_fields_and_a_download() {
    let server = server();
    let topic = TopicSettings::default()
        .partitions(1)
        .claim_check_above(1024);
    let streams =
        Streams::open(Settings::default().url(server.url()).with_topic("t", topic)).unwrap();
    let publisher = streams.publisher("t").unwrap();

    // Its hex dump exceeds the limit of a page.
    let body: Vec<u8> = (0..=255).cycle().take(600_000).collect();
    let record = Record::new("Placed", &body)
        .key("k-1")
        .correlation_id("c-1");
    let record = record
        .header("tenant", "acme")
        .header("raw", &b"\xff\x00"[..]);
    publisher.send(&record).unwrap();
    let name = "--it's \"$HOME\"; a&b=../é";
    publisher
        .schedule_named(name, &record, DeliveryTime::After(HOUR))
        .unwrap();

    let error = || Err::<(), _>(std::io::Error::other("no stock"));
    let dead = streams
        .consumer("t")
        .name("dead")
        .handler(move |_| error().or_dead_letter());
    let queue = streams
        .consumer("t")
        .name("queue")
        .delivery(Delivery::WorkQueue);
    let queue = queue
        .retry_backoff(HOUR)
        .retry_backoff_max(HOUR)
        .handler(move |_| Ok(error()?));
    let _consumers = [dead.start().unwrap(), queue.start().unwrap()];

    let ui = Dashboard::start(&server);
    let id = ids(&server, "re:s:{t}:0").remove(0);
    for (list, own, result) in [
        ("list=messages", [&*id, "Published2"], ""),
        (
            "consumer=dead&list=dead-letters",
            [&id, "no stock"],
            "replayed 1,",
        ),
        ("consumer=queue&list=retries", [&id, "Due2"], "due now"),
        ("list=delayed", [name, "Due2"], "due now"),
    ] {
        let list = format!("?topic=t&{list}");
        let page = item_pages(&ui, &list).remove(0);
        assert_eq!(ui.get(&list).contains("<small>due 2"), result == "due now");

        let shown = text(&page);
        let common = [
            "TypePlaced",
            "Keyk-1",
            "Correlation IDc-1",
            "tenantacme",
            "rawhex ff00",
            "Body size600,000 bytes",
            "of 600,000 bytes. The download has all",
        ];
        for field in common.into_iter().chain(own) {
            assert!(
                shown.contains(field),
                "{list}: {field} is not in {shown:.2000}"
            );
        }

        let (head, bytes) = download(&ui, &page);
        assert!(
            bytes == body && head.contains("application/octet-stream"),
            "{head}"
        );
        let file = head.split("attachment; filename=\"").nth(1).unwrap();
        let (stem, _) = file.split_once(".bin\"\r\n").unwrap();
        assert!(
            stem.chars().all(|c| c.is_ascii_alphanumeric() || c == '-'),
            "{head}"
        );

        if !result.is_empty() {
            let output = paste(&server, &text_of(&page, "command"));
            assert!(output.contains(result), "{list}: {output}");
        }
    }
}

#[test]
fn entries_in_other_formats_show_their_raw_fields() {
    let server = server();
    run(&server, &["topics", "create", "t"]).stdout(0);
    query(&server, "XADD re:s:{t}:0 1-0 item tea");
    query(&server, "XADD re:s:{t}:0 2-0 b hello t T h 9:x");

    let ui = Dashboard::start(&server);
    let pages = item_pages(&ui, "?topic=t&list=messages");
    for (page, field) in pages.iter().zip(["Field h", "Field item"]) {
        assert!(page.contains("malformed") && page.contains(field), "{page}");
    }
    assert_eq!(download(&ui, &pages[1]).1, b"tea");
}

#[test]
fn a_large_request_body_is_refused_without_being_read() {
    let server = server();
    let ui = Dashboard::start(&server);
    let chunk = format!(
        "Transfer-Encoding: chunked\r\n\r\nffffff\r\n{}",
        "x".repeat(65_537)
    );
    let at_limit = format!(
        "Connection: close\r\nContent-Length: 65536\r\n\r\n{}",
        "x".repeat(65_536)
    );
    for (method, rest, status) in [
        ("POST", "Content-Length: 1000000000000\r\n\r\n", "413"),
        ("GET", "Content-Length: 65537\r\n\r\n", "413"),
        ("POST", &chunk, "413"),
        ("POST", &at_limit, "405"),
    ] {
        let mut stream = TcpStream::connect(&ui.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!("{method} / HTTP/1.1\r\nHost: localhost\r\n{rest}");
        stream.write_all(request.as_bytes()).unwrap();

        // This also waits until the server has closed the connection.
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        assert_eq!(&response[9..12], status, "{rest:.40}");
        assert_eq!(response.contains("64 KiB"), status == "413");
    }
}
