//! The dashboard with Sentinel, a cluster, TLS and a reverse proxy.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::Arc,
    thread,
};

use parking_lot::Mutex;
use streamlane::{
    Consumer, OrAction, Record, Settings, Streams, config::TopicSettings, publisher::DeliveryTime,
    testing::PrivateServer,
};

use super::{Dashboard, browser::Browser, links};
use crate::{
    certificates::Pki,
    changes::servers::start_pair,
    harness::{PrivateCluster, replicas::sentinel},
    support::*,
};

const PREFIX: &str = "/ops/streams";

fn dashboard(url: &str, options: &[&str]) -> Dashboard {
    let mut command = program(&["ui", "--listen", "127.0.0.1:0", "--url", url]);
    Dashboard::spawn(command.args(options))
}

/// Stores a message, a delayed message and a dead letter in the topic.
fn stage(streams: &Streams, topic: &str) -> Consumer {
    let publisher = streams.publisher(topic).unwrap();
    publisher.publish("k", "T", format!("now-{topic}")).unwrap();
    let body = format!("later-{topic}");
    let record = Record::new("T", body.as_bytes()).key("k");
    publisher
        .schedule(&record, DeliveryTime::After(100 * TIMEOUT))
        .unwrap();

    let error = format!("error-{topic}");
    let consumer = streams.consumer(topic).name("billing");
    let consumer = consumer.handler(move |_| Err(error.clone()).or_dead_letter());
    consumer.start().unwrap()
}

fn settings(url: &str) -> Settings {
    let topic = TopicSettings::default().partitions(1);
    Settings::default().url(url).with_topic("orders", topic)
}

/// Follows every link, and checks that the pages show the data of [`stage`].
#[track_caller]
fn check_all_pages(ui: &Dashboard, topics: &[&str]) {
    for topic in topics {
        let series = format!(r#"state{{topic="{topic}",consumer="billing",cause="#);
        ui.wait_for("metrics", &series);
        let letters = format!("?topic={topic}&consumer=billing&list=dead-letters");
        ui.wait_for(&letters, &format!("error-{topic}"));
    }

    let mut queries = vec![String::new()];
    let mut pages = Vec::new();
    while let Some(query) = queries.get(pages.len()) {
        let page = ui.wait_for(query, "HTTP/1.1 200");
        assert!(!page.contains("Cannot read"), "{query}: {page}");
        for link in links(&page, "<a ") {
            if !queries.contains(&link) {
                queries.push(link);
            }
        }
        pages.push(page);
    }

    for topic in topics {
        for text in [format!("now-{topic}"), format!("later-{topic}")] {
            assert!(pages.concat().contains(&text), "{text}: {queries:?}");
        }
    }
}

#[test]
fn dashboard_follows_a_failover_by_sentinel() {
    let (primary, replica, _) = start_pair();
    let sentinel = sentinel(PrivateServer::builder(), "main", primary.port(), 1)
        .config("sentinel down-after-milliseconds main 2000")
        .config("sentinel failover-timeout main 5000")
        .start()
        .unwrap();
    let url = format!("redis+sentinel://127.0.0.1:{}/main", sentinel.port());
    let streams = Streams::open(settings(&url)).unwrap();
    let _consumer = stage(&streams, "orders");

    let ui = dashboard(&url, &[]);
    let address = |server: &PrivateServer| format!("127.0.0.1:{}</code>", server.port());
    check_all_pages(&ui, &["orders"]);
    ui.wait_for("", &address(&primary));

    assert!(eventually(TIMEOUT, || number(
        &replica,
        "XLEN re:d:{orders}:billing"
    ) == 1));
    primary.kill();
    ui.wait_for("", &address(&replica));

    // A consumer that has survived the failover is not left looking like a crashed one.
    let publish = ["publish", "orders", "--type", "T", "new", "--url", &url];
    assert!(eventually(TIMEOUT, || program(&publish)
        .output()
        .unwrap()
        .status
        .success()));
    ui.wait_for("", "2 dead letters");
    ui.wait_for(
        "metrics",
        r#"instances{topic="orders",consumer="billing"} 1"#,
    );
    check_all_pages(&ui, &["orders"]);
}

#[test]
fn dashboard_reads_every_node_of_a_cluster_and_follows_a_slot() {
    let cluster = PrivateCluster::start(3, 0).unwrap();
    let spread = TopicSettings::default()
        .partitions(3)
        .co_locate_partitions(false);
    let streams = Streams::open(settings(&cluster.url()).with_topic("payments", spread)).unwrap();
    let topics = ["orders", "payments"];
    let _consumers = topics.map(|topic| stage(&streams, topic));

    let ui = dashboard(&cluster.url(), &[]);
    check_all_pages(&ui, &topics);

    let owner = cluster.owner("{orders}").unwrap().port();
    let other = cluster.nodes().iter().find(|node| node.port() != owner);
    cluster.move_slot("{orders}", other.unwrap()).unwrap();
    streams
        .publisher("orders")
        .unwrap()
        .publish("k", "T", "new")
        .unwrap();
    ui.wait_for("", "2 dead letters");
    check_all_pages(&ui, &topics);
}

#[test]
fn dashboard_connects_with_tls_and_a_client_certificate() {
    let server = Pki::new()
        .server()
        .config("tls-auth-clients yes")
        .start()
        .unwrap();
    let url = server.tcp_url();
    let [ca, certificate, key] = ["ca.pem", "certificate.pem", "key.pem"]
        .map(|name| server.dir().join(name).display().to_string());
    let streams = Streams::open(settings(&server.url())).unwrap();
    let _consumer = stage(&streams, "orders");

    let options = [
        "--tls-ca",
        &ca,
        "--tls-certificate",
        &certificate,
        "--tls-key",
        &key,
    ];
    let ui = dashboard(&url, &options);
    check_all_pages(&ui, &["orders"]);

    // The suggested commands need the same options.
    assert!(ui.problems().contains(&ca), "{}", ui.problems());

    query(&server, "CLIENT KILL TYPE normal");
    run(&server, &["topics", "create", "created-later"]).stdout(0);
    ui.wait_for("", "created-later");
}

/// Serves `upstream` under [`PREFIX`], which it removes from the path. Records the paths outside of the prefix.
fn start_proxy(upstream: &str, outside: &Arc<Mutex<Vec<String>>>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let upstream = upstream.to_owned();
    let outside = Arc::clone(outside);
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let upstream = upstream.clone();
            let outside = Arc::clone(&outside);
            thread::spawn(move || forward(&client, &upstream, &outside));
        }
    });
    address
}

/// Forwards one request, and closes the connection.
fn forward(mut client: &TcpStream, upstream: &str, outside: &Mutex<Vec<String>>) -> io::Result<()> {
    let lines = BufReader::new(client).lines().map_while(Result::ok);
    let mut lines: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let Some(first) = lines.first_mut() else {
        return Ok(());
    };
    let Some(rest) = first.strip_prefix(&format!("GET {PREFIX}")) else {
        outside.lock().push(first.clone());
        return client.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n");
    };

    *first = format!("GET /{}", rest.trim_start_matches('/'));
    lines.retain(|line| !line.starts_with("Connection:"));
    let mut server = TcpStream::connect(upstream)?;
    write!(
        server,
        "{}\r\nConnection: close\r\n\r\n",
        lines.join("\r\n")
    )?;

    let mut response = BufReader::new(server);
    let mut status = String::new();
    response.read_line(&mut status)?;
    write!(client, "{status}Connection: close\r\n")?;
    io::copy(&mut response, &mut client).map(drop)
}

#[test]
fn browser_stays_under_the_path_of_a_reverse_proxy() {
    const TOKEN: &str = "0123456789abcdef";

    let Some(mut browser) = Browser::start() else {
        return;
    };
    let server = server();
    let streams = Streams::open(settings(&server.url())).unwrap();
    let _consumer = stage(&streams, "orders");
    let mut command = program_for(&server, &["ui", "--listen", "127.0.0.1:0"]);
    let ui = Dashboard::spawn(command.env("STREAMLANE_UI_TOKEN", TOKEN));
    let outside = Arc::default();
    let proxy = start_proxy(&ui.address, &outside);

    let mut anonymous = TcpStream::connect(proxy).unwrap();
    write!(anonymous, "GET {PREFIX}/ HTTP/1.1\r\nHost: {proxy}\r\n\r\n").unwrap();
    let response = io::read_to_string(anonymous).unwrap();
    assert!(
        response.starts_with("HTTP/1.1 401") && response.contains("Basic realm"),
        "{response}"
    );

    // The browser answers the challenge with these credentials, and keeps them as it does after its prompt.
    browser.open(&format!("http://operator:{TOKEN}@{proxy}{PREFIX}/"));

    let shows = |text: &str| {
        format!("document.readyState == 'complete' && document.body.textContent.includes({text:?})")
    };
    for (slash, topic) in [("/", "with-slash"), ("", "without-slash")] {
        browser.open(&format!("http://{proxy}{PREFIX}{slash}"));
        browser.eval("window.isSamePage = true");
        run(&server, &["topics", "create", topic]).stdout(0);
        browser.wait_for(&format!("window.isSamePage && {}", shows(topic)));
        let has_assets =
            "document.styleSheets[0].cssRules.length > 0 && document.images[0].naturalWidth > 0";
        assert_eq!(browser.eval(has_assets), true);

        for (link, text) in [
            ("a[href$=billing]", "Mode: ordered"),
            ("a[href*=dead-letters]", "now-orders"),
            ("a[href$=orders]", "Format: "),
            ("a[href*=delayed]", "later-orders"),
            ("a.brand", "Topics"),
        ] {
            browser.eval(&format!(
                "window.isPrevious = true; document.querySelector({link:?}).click()"
            ));
            browser.wait_for(&format!("!window.isPrevious && {}", shows(text)));
            assert_eq!(
                browser.eval("location.pathname"),
                format!("{PREFIX}{slash}")
            );
        }
    }

    assert_eq!(*outside.lock(), [""; 0]);
    let is_other = |error: &&serde_json::Value| !error.to_string().contains("503");
    assert_eq!(browser.errors.iter().find(is_other), None);
}
