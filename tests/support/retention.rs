//! Topics with old entries, and background trimmers.

use std::{thread, time::Duration};

use streamlane::{
    config::{TopicSettings, Trim, WhenFull},
    testing::PrivateServer,
    *,
};

use super::{PAST_MS, SECOND, stream_key, wait_up_to};

/// Timeout that allows for several trim passes.
pub const TRIM_TIMEOUT: Duration = Duration::from_secs(40);

/// Returns settings for a topic that deletes its oldest messages even if they are unread.
pub fn dropping() -> TopicSettings {
    TopicSettings::default().when_full(WhenFull::DropOldest)
}

/// The id of the n-th old entry.
pub fn old_id(n: u64) -> String {
    format!("{}-0", PAST_MS + n)
}

/// Like [`add_old_topic`], with an age limit of one hour.
pub fn add_expired_topic(server: &PrivateServer, topic: &str, n: u64) {
    let meta = format!("re:m:{{{topic}}}");
    server
        .command(&["HSET", &meta, "retentionSeconds", "3600"])
        .unwrap();
    add_old_topic(server, topic, n);
}

/// Creates a single-partition topic with `n` old entries.
pub fn add_old_topic(server: &PrivateServer, topic: &str, n: u64) {
    let meta = format!("re:m:{{{topic}}}");
    server
        .command(&["HSET", &meta, "partitions", "1", "v", "1"])
        .unwrap();
    add_old_entries(server, topic, 0..n);
}

/// Adds the entries atomically. They have already expired, so a trim that has seen only the first ones could delete the
/// others unchecked.
pub fn add_old_entries(server: &PrivateServer, topic: &str, range: std::ops::Range<u64>) {
    let mut client = server.client().unwrap();
    client.command(&["MULTI"]).unwrap();

    for n in range {
        let entry = [
            "XADD",
            &stream_key(topic, 0),
            &old_id(n),
            "b",
            "x",
            "t",
            "T",
            "k",
            "",
        ];
        client.send(&entry).unwrap();
        client.receive().unwrap();
    }

    client.command(&["EXEC"]).unwrap();
}

pub fn set_position(server: &PrivateServer, topic: &str, consumer: &str, at: u64) {
    let key = format!("re:p:{{{topic}}}:{consumer}");
    server.command(&["HSET", &key, "0", &old_id(at)]).unwrap();
}

pub fn retention_settings(age: Duration) -> TopicSettings {
    let topic = TopicSettings::default()
        .partitions(1)
        .trim(Trim::Exact)
        .max_len(10_000)
        .retention(age);
    // The interval is a tenth of the age, but at least a second.
    if age > 10 * SECOND {
        return topic.background_trim_interval(SECOND);
    }
    topic
}

/// Simulates a process that uses the topic until the returned publisher is dropped.
pub fn open_trimmer(
    url: &str,
    topic: &str,
    settings: TopicSettings,
    pod: &str,
) -> (Streams, Publisher) {
    let settings = Settings::default()
        .url(url)
        .instance_name(pod)
        .with_topic(topic, settings);
    let streams = Streams::open(settings).unwrap();
    let publisher = streams.publisher(topic).unwrap();
    (streams, publisher)
}

#[track_caller]
pub fn wait_for_trim(description: &str, condition: impl FnMut() -> bool) {
    wait_up_to(TRIM_TIMEOUT, description, condition);
}

/// Sleeps for several trim intervals.
pub fn sleep_trim_intervals() {
    thread::sleep(3 * SECOND);
}
