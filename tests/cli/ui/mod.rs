//! The web dashboard. `incidents` checks the problems that it shows, and `browser` controls Chromium.

mod browser;
mod content;
mod deployments;
mod diagnosis;
mod freshness;
mod interaction;
mod items;
mod latest;
mod lists;
mod metrics;
mod retries;

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::TcpStream,
    os::unix::process::ExitStatusExt,
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use streamlane::{
    Consumer, OrAction, Record, Settings, Streams,
    config::{Delivery, TopicSettings},
    publisher::DeliveryTime,
    testing::PrivateServer,
};

use self::browser::Browser;
use crate::{changes::servers::start_pair, support::*};

const HOSTILE: &str = "<img src=x onerror=alert(1)>\"'&\u{202e}";
const ESCAPED: &str = "&lt;img src=x onerror=alert(1)&gt;&quot;'&amp;\\u{202e}";
const TOKEN: &str = "0123456789:abcdef";

/// A running dashboard, which is interrupted when dropped.
pub(crate) struct Dashboard {
    child: Child,
    address: String,
}

impl Dashboard {
    pub(crate) fn start(server: &PrivateServer) -> Self {
        Self::spawn(&mut program_for(server, &["ui", "--listen", "127.0.0.1:0"]))
    }

    pub(crate) fn spawn(command: &mut Command) -> Self {
        let mut child = command
            .arg("--json")
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next();
        let object: serde_json::Value = serde_json::from_str(&line.unwrap().unwrap()).unwrap();
        let address = object["url"].as_str().unwrap().split('/').nth(2).unwrap();
        let address = address.replace("0.0.0.0", "127.0.0.1");
        Self { child, address }
    }

    /// Returns the whole response to a request line and headers.
    fn request(&self, line: &str, headers: &str) -> String {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!("{line} HTTP/1.1\r\n{headers}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response
    }

    fn get(&self, query: &str) -> String {
        self.request(&format!("GET /{query}"), "Host: localhost")
    }

    /// Returns a page when it contains the text.
    #[track_caller]
    pub(crate) fn wait_for(&self, query: &str, text: &str) -> String {
        let mut page = String::new();
        let is_shown = eventually(TIMEOUT, || {
            page = self.get(query);
            page.contains(text)
        });
        assert!(is_shown, "{query}: {text:?} is not in {page}");
        page
    }

    /// Returns the problems that the overview shows, in the format of `status`.
    pub(crate) fn problems(&self) -> String {
        let page = self.get("");
        let articles = page.split("<article class=\"row problem ").skip(1);
        let format = |article: &str| {
            let article = article.split("</article>").next().unwrap();
            let marked = article
                .replace("\"effect\">", ">\neffect: ")
                .replace("\"command\">", ">\n$ ");
            let tags = marked.split('<');
            let texts = tags.filter_map(|tag| Some(tag.split_once('>')?.1));
            let texts: Vec<_> = texts.filter(|text| !text.is_empty()).collect();
            let severity = if article.starts_with("critical") {
                "error"
            } else {
                "warning"
            };

            format!(
                "{severity}: {}: {}: {}\n",
                texts[1],
                texts[0],
                texts[2..].concat()
            )
        };
        articles.map(format).collect()
    }

    fn url(&self, query: &str) -> String {
        format!("http://{}/{query}", self.address)
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        interrupt(&self.child);
        let status = self.child.wait().unwrap();
        let is_interrupted = status.signal() == Some(libc::SIGINT);
        assert!(is_interrupted || thread::panicking(), "{status}");
    }
}

/// Returns the links to other pages that follow `prefix`.
fn links(page: &str, prefix: &str) -> Vec<String> {
    let rests = page
        .split(&format!("{prefix}href=\"?"))
        .skip(1)
        .map(String::from)
        .collect::<Vec<_>>();
    let link =
        |rest: &String| format!("?{}", rest.split('"').next().unwrap().replace("&amp;", "&"));
    rests.iter().map(link).collect()
}

#[test]
fn requests_need_a_known_host_the_token_and_valid_parameters() {
    let server = with_dead_letters(1);
    for (args, token) in [
        (&["--listen", "0.0.0.0:0"][..], None),
        (&["--listen", "[::]:0"], Some("short")),
        (&["--allow-host", "ops.example"], None),
    ] {
        let mut command = program_for(&server, &[&["ui"], args].concat());
        command.envs(token.map(|token| ("STREAMLANE_UI_TOKEN", token)));
        let error = CliOutput::of(&command.output().unwrap()).stderr(64);
        assert!(error.contains("STREAMLANE_UI_TOKEN"), "{args:?}: {error}");
    }

    let args = ["ui", "--listen", "0.0.0.0:0", "--allow-host", "ops.example"];
    let remote = Dashboard::spawn(program_for(&server, &args).env("STREAMLANE_UI_TOKEN", TOKEN));
    let local = Dashboard::start(&server);
    local.wait_for("", "billing");

    let check = |ui: &Dashboard, line: &str, headers: &str, status: &str| {
        let response = ui.request(line, headers);
        assert_eq!(&response[9..12], status, "{line:.80} {headers}: {response}");
        assert!(response.contains("content-security-policy: default-src 'none';"));
        assert!(response.contains("nosniff") && !response.contains("unsafe-"));
        assert!(
            status == "200" || response.contains("\">Back to the "),
            "{response}"
        );
    };
    for (host, password, status) in [
        ("ops.example:80", TOKEN, "200"),
        ("10.1.2.3", TOKEN, "200"),
        ("evil.example", TOKEN, "403"),
        ("localhost", &TOKEN[1..], "401"),
        ("localhost", "", "401"),
    ] {
        let credentials = BASE64_STANDARD.encode(format!("user:{password}"));
        let headers = format!("Host: {host}\r\nAuthorization: Basic {credentials}");
        check(&remote, "GET /?style.css", &headers, status);
        check(&remote, "GET /metrics", &headers, status);
    }

    check(&remote, "GET /", "Host: localhost", "401");
    check(&local, "POST /", "Host: localhost", "405");
    check(&local, "GET /", "Host: [::1]:1", "200");
    for host in [
        "evil.example",
        "localhost.evil.example",
        "127.0.0.1.evil.example",
        "localhost@evil.example",
    ] {
        check(&local, "GET /", &format!("Host: {host}"), "403");
    }

    for (query, status) in [
        ("?../Cargo.toml", "400"),
        ("?topic=lost&list=delayed&find=k1", "400"),
        ("?topic=missing&list=delayed", "404"),
        ("?topic=lost&consumer=%ff%00", "404"),
        (&format!("?topic={}", "x".repeat(1025)), "404"),
        ("?topic=lost&topic=lost", "400"),
        ("?consumer=billing", "400"),
        ("?topic=lost&list=retries", "400"),
        ("?topic=lost&list=delayed&limit=1000000", "400"),
        ("?topic=lost&list=delayed&from=-1", "400"),
        ("?topic=lost&list=delayed&from=10001", "400"),
        ("?topic=lost&list=delayed&from=10000", "200"),
        ("?topic=lost&list=messages&partition=4294967296", "400"),
        ("?topic=lost&list=messages&partition=4294967295", "404"),
        ("?topic=lost&list=messages&partition=0&from=%3Cb%3E", "400"),
        ("?topic=lost&list=messages&id=1-0", "400"),
        ("?topic=lost&list=messages&partition=0&id=1-0", "404"),
        ("?topic=lost&list=delayed&id=%3Cb%3E&download=0", "404"),
        ("?topic=lost&list=delayed&download=0", "400"),
    ] {
        check(&local, &format!("GET /{query}"), "Host: localhost", status);
    }
}

/// Stores [`HOSTILE`] in names, keys, types, bodies and errors of every kind.
fn stage_hostile_data(server: &PrivateServer) -> Vec<Consumer> {
    let topic = "<i>\"'&";
    let hour = Duration::from_hours(1);
    let settings = Settings::default()
        .url(server.url())
        .instance_name("<i>pod");
    let settings = settings.with_topic(topic, TopicSettings::default().partitions(1));
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    let body = [HOSTILE.as_bytes(), &vec![0xff; 100_000]].concat();
    let record = Record::new(HOSTILE, &body).key(HOSTILE);
    let record = record.header(HOSTILE, HOSTILE).correlation_id(HOSTILE);
    publisher.send(&record).unwrap();
    publisher
        .schedule(&record, DeliveryTime::After(hour))
        .unwrap();
    server
        .command(&["ZADD", "re:topics", "0", HOSTILE])
        .unwrap();

    let error = || Err::<(), _>(std::io::Error::other(HOSTILE));
    let queue = streams
        .consumer(topic)
        .name("<i>queue")
        .delivery(Delivery::WorkQueue);
    let consumers = [
        streams
            .consumer(topic)
            .name("<i>dead")
            .handler(move |_| error().or_dead_letter()),
        streams
            .consumer(topic)
            .name("<i>blocked")
            .handler(move |_| error().or_block()),
        queue
            .retry_backoff(hour)
            .retry_backoff_max(hour)
            .handler(move |_| Ok(error()?)),
    ];
    consumers.map(|consumer| consumer.start().unwrap()).into()
}

const HOSTILE_PAGES: [&str; 6] = [
    "",
    "?topic=%3Ci%3E%22%27%26&consumer=%3Ci%3Eblocked",
    "?topic=%3Ci%3E%22%27%26&partition=0&list=messages",
    "?topic=%3Ci%3E%22%27%26&list=delayed",
    "?topic=%3Ci%3E%22%27%26&consumer=%3Ci%3Edead&list=dead-letters",
    "?topic=%3Ci%3E%22%27%26&consumer=%3Ci%3Equeue&list=retries",
];

#[test]
fn stored_data_is_shown_only_as_text_on_every_page() {
    let server = server();
    let _consumers = stage_hostile_data(&server);
    let ui = Dashboard::start(&server);
    for query in HOSTILE_PAGES {
        ui.wait_for(query, ESCAPED);
    }
    ui.wait_for("", "<span class=\"badge warning\">dead_letters");

    let mut queries = vec![String::new()];
    let mut visited = 0;
    while let Some(query) = queries.get(visited) {
        let page = ui.get(query);
        let max_len = if query.contains("&id=") {
            600_000
        } else {
            50_000
        };
        assert!(
            page.starts_with("HTTP/1.1 200") && page.len() < max_len,
            "{query}: {page:.2000}"
        );

        for raw in ["<i>", "<img src=x", "\u{202e}"] {
            assert!(!page.contains(raw), "{query}: {page}");
        }

        for link in links(&page, " ") {
            if !queries.contains(&link) && !link.contains("&download=") && link.contains('=') {
                queries.push(link);
            }
        }
        visited += 1;
    }

    assert_eq!(queries.iter().filter(|q| q.contains("&id=")).count(), 4);
    assert!(
        HOSTILE_PAGES
            .iter()
            .all(|query| queries.iter().any(|q| q == query)),
        "{queries:?}"
    );
}

#[test]
fn lists_show_every_message_once() {
    let server = with_dead_letters(45);
    let ui = Dashboard::start(&server);
    for (first, stream) in [
        ("?topic=lost&list=messages&partition=0", "re:s:{lost}:0"),
        (
            "?topic=lost&consumer=billing&list=dead-letters",
            DEAD_LETTERS,
        ),
        (
            "?topic=lost&consumer=billing&first=oldest&list=dead-letters",
            DEAD_LETTERS,
        ),
    ] {
        let mut next = Some(first.to_owned());
        let mut pages = Vec::new();
        while let Some(query) = next {
            let page = ui.wait_for(&query, "<pre>");
            next = links(&page, "rel=\"next\" ").pop();
            pages.push(page);
        }
        assert_eq!(pages.len(), 3);

        for id in ids(&server, stream) {
            assert_eq!(
                pages.concat().matches(&format!("<code>{id}<")).count(),
                1,
                "{id}"
            );
        }
    }
}

/// Follows the pages of a search, and returns the IDs on each.
fn search(ui: &Dashboard, list: &str, find: &str) -> Vec<Vec<String>> {
    let mut next = Some(format!("{list}&find={find}"));
    let mut pages = Vec::new();
    while let Some(query) = next {
        let page = ui.wait_for(&query, " found ");
        next = links(&page, "rel=\"next\" ").pop();
        let extent = if next.is_some() {
            "Continue the search"
        } else {
            "Searched to the end"
        };
        assert!(page.contains(extent), "{page}");

        let rows = page.split("ID </small><code>").skip(1);
        pages.push(
            rows.map(|row| row.split('<').next().unwrap().into())
                .collect(),
        );
    }

    pages
}

#[test]
fn search_finds_each_match_once_in_bounded_steps() {
    let server = with_dead_letters(250);
    run(
        &server,
        &["topics", "create", "orders", "--partitions", "2"],
    )
    .stdout(0);

    // One step reads 10,000 messages. The key `7-7` also has the form of an ID.
    let fill = "for n = 1, 10100 do redis.call('XADD', KEYS[1], n..'-0', 'b', '', 't', 'T', 'k', n == 9 and '7-7' or 'a') end \
                for n = 1, 25 do redis.call('XADD', KEYS[2], n..'-1', 'b', '', 't', 'T', 'k', n == 3 and '7-7' or 'b') end";
    let keys = ["re:s:{orders}:0", "re:s:{orders}:1"];
    server
        .command(&["EVAL", fill, "2", keys[0], keys[1]])
        .unwrap();

    let ui = Dashboard::start(&server);
    let messages = "?topic=orders&partition=0&list=messages";
    let steps = search(&ui, messages, "7-7");
    assert!(
        steps[0].is_empty() && steps.concat() == ["9-0", "3-1"],
        "{steps:?}"
    );
    assert_eq!(search(&ui, messages, "2-0")[0], ["2-0"]);
    assert_eq!(search(&ui, messages, "+2-1")[0], ["2-1"]);

    let many = (1..=25).rev().filter(|n| *n != 3).map(|n| format!("{n}-1"));
    assert_eq!(
        search(&ui, messages, "b").concat(),
        many.collect::<Vec<_>>()
    );

    let list = "?topic=lost&consumer=billing&first=oldest&list=dead-letters";
    let letters = ids(&server, DEAD_LETTERS);
    let originals = ids(&server, "re:s:{lost}:0");
    let of_key: Vec<_> = letters.iter().skip(3).step_by(10).cloned().collect();
    assert_eq!(search(&ui, list, "k3"), [&of_key[..20], &of_key[20..]]);
    let newest_first = search(&ui, &list.replace("&first=oldest", ""), "k3").concat();
    assert!(newest_first.iter().rev().eq(&of_key));
    assert_eq!(search(&ui, list, "k").concat(), [""; 0]);

    for id in [&letters[249], &originals[249]] {
        assert!(search(&ui, list, id)[0].contains(&letters[249]), "{id}");
    }
}

#[test]
fn pages_show_memory_limits_modes_and_failure_rates() {
    let server = server();
    query(&server, "CONFIG SET maxmemory 1gb");
    let create = "topics create ticks --format packed --max-backlog 1234";
    run(&server, &create.split(' ').collect::<Vec<_>>()).stdout(0);
    let streams = seed_topic(&server, "orders", 1, 1);
    query(&server, "XGROUP CREATE re:s:{orders}:0 python $");

    let modes = [
        ("a", Delivery::Ordered, "ordered"),
        ("b", Delivery::WorkQueue, "work_queue"),
        ("c", Delivery::LeasedQueue, "leased_queue"),
    ];
    let _consumers = modes.map(|(name, delivery, _)| {
        let backoff = Duration::from_millis(100);
        let consumer = streams.consumer("orders").name(name).delivery(delivery);
        let consumer = consumer.retry_backoff(backoff).retry_backoff_max(backoff);
        consumer
            .handler(|_| Err("down").or_block())
            .start()
            .unwrap()
    });

    let _healthy = streams
        .consumer("orders")
        .name("d")
        .handler(|_| Ok(()))
        .start()
        .unwrap();
    let ui = Dashboard::start(&server);
    let overview = ui.wait_for("", "Server memory: ");
    assert!(overview.contains(" GiB (0%)"), "{overview}");

    let topic = ui.wait_for("?topic=ticks", "Format: packed");
    assert!(
        topic.contains("when_full=reject max_backlog=1234"),
        "{topic}"
    );

    let failures = "Failures/s</dt><dd>";
    for (name, _, mode) in modes {
        let query = format!("?topic=orders&consumer={name}");
        ui.wait_for(&query, &format!("Mode: {mode}<"));
        for (command, text) in [
            ("consumers list orders", format!(" {mode} ")),
            (
                "consumers list orders --json",
                format!(r#""mode":"{mode}""#),
            ),
            ("topics describe orders", format!("{name} ({mode})")),
            (
                "topics describe orders --json",
                format!(r#""mode":"{mode}""#),
            ),
        ] {
            let words: Vec<_> = command.split(' ').collect();
            let is_shown = || run(&server, &words).out.contains(&text);
            assert!(eventually(TIMEOUT, is_shown), "{command}: {text}");
        }

        let is_failing = || {
            let page = ui.wait_for(&query, failures);
            let rate = page.split(failures).nth(1).unwrap().split('<').next();
            rate.unwrap().parse().is_ok_and(|rate: f64| rate > 0.0)
        };
        assert!(eventually(TIMEOUT, is_failing), "{mode}");
    }

    ui.wait_for("?topic=orders&consumer=d", &format!("{failures}0<"));
    let foreign = ui.wait_for("?topic=orders&consumer=python", "Mode: foreign_group");
    assert!(foreign.contains(&format!("{failures}?<")), "{foreign}");
}

#[test]
fn dashboard_starts_during_an_outage_and_is_never_green_in_one() {
    let server = PrivateServer::builder().tcp().start().unwrap();
    server.kill();
    let start = |url: String| {
        Dashboard::spawn(&mut program(&[
            "ui",
            "--listen",
            "127.0.0.1:0",
            "--url",
            &url,
        ]))
    };
    let dashboards = [server.url(), server.tcp_url()].map(start);

    let assert_outage = || {
        for ui in &dashboards {
            let page = ui.wait_for("", "Cannot read from Redis");
            assert!(
                !page.contains("No problems") && !page.contains(">live<"),
                "{page}"
            );
        }
    };
    assert_outage();

    server.restart().unwrap();
    run(&server, &["topics", "create", "orders"]).stdout(0);
    for ui in &dashboards {
        ui.wait_for("", "No problems");
        ui.wait_for("?topic=orders&partition=0&list=messages", "No messages");
    }

    // Waiting does not fix a missing password.
    query(&server, "CONFIG SET requirepass secret");
    run(&server, &["ui", "--listen", "127.0.0.1:0"]).stderr(2);
    server.kill();
    assert_outage();
}

#[test]
fn nothing_is_read_without_viewers_and_the_next_viewer_gets_new_data() {
    let server = server();
    run(&server, &["topics", "create", "orders"]).stdout(0);
    let args = ["ui", "--listen", "127.0.0.1:0", "--idle-after", "1s"];
    let ui = Dashboard::spawn(&mut program_for(&server, &args));
    ui.wait_for("", "No problems");

    let is_idle = || {
        !query(&server, "CLIENT LIST")
            .text()
            .contains("streams-admin")
    };
    assert!(eventually(TIMEOUT, is_idle));

    run(&server, &["topics", "delete", "orders", "--yes"]).stdout(0);
    query(&server, "CONFIG RESETSTAT");

    // Longer than the time between two reads.
    thread::sleep(Duration::from_millis(2500));
    let stats = query(&server, "INFO commandstats").text();
    assert!(!stats.contains("cmdstat_zrange"), "{stats}");
    assert!(!ui.get("").contains("orders"));
    ui.wait_for("", "No topics yet");
}

#[test]
fn tool_and_dashboard_show_each_message_of_a_packed_topic() {
    let server = server();
    let tool = |args: &str| run(&server, &args.split(' ').collect::<Vec<_>>());
    tool("topics create ticks --partitions 1 --format packed").stdout(0);
    let lines = (0..45).map(|n| format!("tick {n}")).collect::<Vec<_>>();
    let publish = ["publish", "ticks", "--type", "T", "--lines"];
    let published = run_with(&server, &publish, lines.join("\n").as_bytes()).stdout(0);
    let published: Vec<_> = published.lines().collect();
    assert!(number(&server, "XLEN re:s:{ticks}:0") < 3);

    let described = tool("topics describe ticks --json").object(0);
    assert!(described["format"] == "packed" && described["entries"] == 45);
    let tail = tool(&format!("tail ticks --from {} --json", published[9])).objects(0);
    assert!(tail.iter().map(|m| &m["body"]).eq(&lines[10..]));
    let entry = tool(&format!(
        "tail ticks --id {} --partition 0 --json",
        published[30]
    ))
    .object(0);
    assert_eq!(entry["body"], "tick 30");

    let ui = Dashboard::start(&server);
    let page = ui.wait_for("?topic=ticks&list=messages&partition=0", "<pre>");
    let next = ui.wait_for(&links(&page, "rel=\"next\" ")[0], "<pre>");
    assert!(page.contains("tick 44") && !page.contains("tick 24") && next.contains("tick 24"));
}

#[test]
fn load_on_redis_depends_on_time_and_not_on_viewers() {
    let server = server();
    drop(seed_topic(&server, "orders", 1, 1));
    let ui = Dashboard::start(&server);
    ui.wait_for("", "orders");

    let calls = |command: &str| -> u64 {
        let stats = query(&server, "INFO commandstats").text();
        let rest = stats.split(&format!("cmdstat_{command}:calls=")).nth(1);
        rest.map_or(0, |rest| rest.split(',').next().unwrap().parse().unwrap())
    };
    let list = "?topic=orders&list=messages&partition=0";

    // Each row has a page, the command that reads it, and the limit on reads per minute.
    let rows: [(&(dyn Fn(u32) -> String + Sync), _, u64); 3] = [
        (&|_| String::new(), "zrange", 30),
        (&|_| list.into(), "xrevrange", 30),
        (&|n| format!("{list}&from={n}-0"), "xrevrange", 240),
    ];
    for (page, command, per_minute) in rows {
        let seconds = || {
            query(&server, "TIME").items()[0]
                .text()
                .parse::<u64>()
                .unwrap()
        };
        let started = seconds();
        let before = calls(command);
        thread::scope(|scope| {
            for viewer in 1..=16 {
                let ui = &ui;
                scope.spawn(move || ui.wait_for(&page(viewer), "orders"));
            }
        });

        let reads = calls(command) - before;
        let elapsed = seconds() - started + 1;
        assert!(calls(command) > 0, "{command} is not used");
        assert!(
            reads <= 1 + elapsed * per_minute / 60,
            "{command}: {reads} in {elapsed} s"
        );
    }
}

#[test]
fn pages_work_in_a_browser() {
    let Some(mut browser) = Browser::start() else {
        return;
    };

    let check_layout = |browser: &mut Browser, name: &str| {
        for (width, scheme, color) in [
            (400, "dark", "rgb(14, 17, 22)"),
            (1400, "light", "rgb(245, 246, 248)"),
        ] {
            browser.emulate(width, scheme);
            let overflowing = "[...document.querySelectorAll('html, .card')]\
                               .filter(e => e.scrollWidth > e.clientWidth).length";
            assert_eq!(browser.eval(overflowing), 0, "{name} at {width}");
            assert_eq!(
                browser.eval("getComputedStyle(document.body).backgroundColor"),
                color
            );
        }
    };
    let shows = |text: &str| format!("document.body.innerText.includes({text:?})");

    let server = server();
    let ui = Dashboard::start(&server);
    ui.wait_for("", "No topics yet");

    browser.open(&ui.url(""));
    check_layout(&mut browser, "empty");

    // The page updates without being reloaded.
    browser.eval("window.isSamePage = true");
    let consumers = stage_hostile_data(&server);
    browser.wait_for(&format!("window.isSamePage && {}", shows("<i>blocked")));

    for query in HOSTILE_PAGES {
        ui.wait_for(query, ESCAPED);
        browser.open(&ui.url(query));
        assert_eq!(browser.eval(&shows("<img src=x onerror=alert(1)>")), true);
        assert_eq!(
            browser.eval("document.querySelectorAll('main img, i').length"),
            0
        );
        check_layout(&mut browser, query);
    }
    drop(consumers);

    // A proxy's prefix stays in the address, even without a trailing slash.
    browser.open(&ui.url(&format!("ops/streams{}", HOSTILE_PAGES[2])));
    browser.eval(&format!(
        "document.forms[0].find.value = {}; document.forms[0].submit()",
        serde_json::json!(HOSTILE)
    ));
    browser.wait_for(&format!(
        "document.readyState == 'complete' && {}",
        shows("1 found")
    ));

    check_layout(&mut browser, "search");
    let paths = "[...document.querySelectorAll('[href], [src]')].map(e => new URL(e.href ?? e.src).pathname)";
    assert_eq!(
        browser.eval(&format!("[...new Set({paths})].join()")),
        "/ops/streams"
    );
    server.kill();

    // The demo publishes for as long as it runs.
    let demo = Dashboard::spawn(&mut program(&["demo", "--ui", "127.0.0.1:0"]));
    demo.wait_for("", "warehouse API: connection refused");
    browser.open(&demo.url(""));
    browser.wait_for("document.querySelectorAll('.charts polygon').length == 4");

    check_layout(&mut browser, "demo");
    browser.open(&ui.url(""));
    drop(demo);
    browser.wait_for(&shows("Cannot read from Redis"));

    check_layout(&mut browser, "outage");
    assert!(browser.errors.is_empty(), "{:?}", browser.errors);

    let inject = "document.body.setAttribute('style', 'color: red'); \
                  try { document.body.innerHTML = '<b>' } catch {} \
                  !document.querySelector('b') && getComputedStyle(document.body).color != 'rgb(255, 0, 0)'";
    assert_eq!(browser.eval(inject), true, "the policy is not enforced");

    drop(ui);
    browser.wait_for(&shows("The dashboard server is unreachable"));
}

#[test]
fn address_follows_a_planned_failover() {
    let (primary, replica, url) = start_pair();
    let args = ["ui", "--listen", "127.0.0.1:0", "--url", &url];
    let dashboard = Dashboard::spawn(&mut program(&args));
    let address = |server: &PrivateServer| format!("<code>127.0.0.1:{}</code>", server.port());
    dashboard.wait_for("", &address(&primary));

    assert!(eventually(TIMEOUT, || primary
        .command(&["FAILOVER"])
        .is_ok()));
    dashboard.wait_for("", &address(&replica));
}
