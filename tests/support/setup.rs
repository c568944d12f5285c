//! Starts servers, connects clients and creates topics.

use std::{fmt::Display, time::Duration};

use streamlane::{admin::Admin, config::TopicSettings, testing::PrivateServer, *};

use super::{capture_logs, publish_to};

pub fn server() -> PrivateServer {
    capture_logs();
    PrivateServer::builder().tcp().start().unwrap()
}

/// Returns settings for one topic with trimming effectively disabled.
pub fn settings(url: &str, topic: &str, partitions: u32) -> Settings {
    capture_logs();
    Settings::default().url(url).with_topic(
        topic,
        TopicSettings::default()
            .partitions(partitions)
            .max_len(1_000_000),
    )
}

/// Returns the error of `open`, without waiting for its retries.
#[track_caller]
pub fn open_error(settings: Settings) -> streamlane::Error {
    Streams::open(settings.start_timeout(Duration::from_millis(1))).unwrap_err()
}

/// Adds options to the `url` of settings.
pub trait UrlOptions: Sized {
    fn url_option(self, name: &str, value: impl Display) -> Self;

    fn username(self, name: impl Display) -> Self {
        self.url_option("user", name)
    }
}

impl UrlOptions for Settings {
    fn url_option(self, name: &str, value: impl Display) -> Self {
        let url = self.url.as_ref().unwrap().reveal().to_owned();
        let separator = match (url.contains("://"), url.contains('?')) {
            (false, _) => ',',
            (true, false) => '?',
            (true, true) => '&',
        };
        self.url(format!("{url}{separator}{name}={value}"))
    }
}

/// Returns settings with the defaults of `RedisEvents`.
pub fn redis_events_settings(url: &str) -> Settings {
    Settings::import_redis_events_with("{}", [])
        .unwrap()
        .key_prefix("re:")
        .url(url)
}

pub fn open(url: &str, topic: &str, partitions: u32) -> Streams {
    Streams::open(settings(url, topic, partitions)).unwrap()
}

/// Connects under the given pod name, to simulate a separate process.
pub fn open_as_pod(server: &PrivateServer, topic: &str, partitions: u32, pod: &str) -> Streams {
    let settings = settings(&server.url(), topic, partitions);
    Streams::open(settings.instance_name(pod)).unwrap()
}

pub fn open_with_timeout(url: &str, topic: &str, timeout: Duration) -> Streams {
    Streams::open(settings(url, topic, 1).publish_timeout(timeout)).unwrap()
}

pub fn open_with_topic(url: &str, topic: &str, of_topic: TopicSettings) -> Streams {
    let settings = Settings::default().url(url);
    Streams::open(settings.with_topic(topic, of_topic)).unwrap()
}

pub fn connect_admin(server: &PrivateServer) -> Admin {
    Streams::connect(server.url()).unwrap().admin()
}

pub fn admin_with_topic(server: &PrivateServer, topic: &str, partitions: u32) -> Admin {
    let admin = Streams::connect(server.url()).unwrap().admin();
    let settings = TopicSettings::default().partitions(partitions);
    admin.create(topic, settings).unwrap();
    admin
}

/// Adds partitions, even if consumers have a backlog.
pub fn grow_topic(server: &PrivateServer, topic: &str, partitions: u32) {
    connect_admin(server)
        .grow(topic, partitions)
        .force()
        .apply()
        .unwrap();
}

/// Starts a server with a single-partition topic that holds the bodies `0..n`.
pub fn topic_with_messages(topic: &str, n: u32) -> (PrivateServer, Streams, Vec<StreamId>) {
    let server = server();
    let streams = open(&server.url(), topic, 1);
    let bodies: Vec<String> = (0..n).map(|n| n.to_string()).collect();
    let bodies: Vec<&str> = bodies.iter().map(String::as_str).collect();
    let ids = publish_to(&streams, topic, 0, &bodies);
    (server, streams, ids)
}
